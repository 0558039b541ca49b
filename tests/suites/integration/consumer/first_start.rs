//! Which earlier events make a new consumer wait for a start, and which events it owes after one.

use outbox_runtime::{consumer::ConsumerState, prelude::*, testing::LocalTransport};
use outbox_test_support::{
    TestDb,
    consumer::{
        Broker,
        shop::{book, booked, bookings, publish, raise, shop},
        until,
    },
    database_transport::{create_tables, open, publish_to_feed, record},
    fixtures::{
        order,
        tally::{Closed, Tally},
    },
    relay::save_orders,
    retention::{age, published_long_ago},
    wait::within,
};

use super::mailer::{open_tallies, start_on_feed};

async fn seed_orders(db: &TestDb) {
    create_tables(db).await;
    db.create_table(order::Entity).await;
    save_orders(db, 3, 2).await;
}

async fn seed_tallies(db: &TestDb) {
    create_tables(db).await;
    open_tallies(db, 3, 2).await;
}

async fn age_events(db: &TestDb) {
    for column in ["occurred_at", "recorded_at"] {
        age(db, "outbox_events", column, 25, "1 = 1").await;
    }
}

async fn expire_events(db: &TestDb) {
    db.run("INSERT INTO outbox_expired SELECT event_type, max(recorded_at) FROM outbox_events GROUP BY event_type")
        .await;
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_events").await;
}

/// Runs a consumer of tallies that has no start. Returns whether it waits instead of applying an event.
async fn waits_for_start(db: &TestDb) -> bool {
    let consumer = start_on_feed(db, Consumer::builder(db.conn.clone(), "mailer").on(record)).await;
    let _ = open(db, 0, 1).await;
    let status =
        until(&mut consumer.status(), |status| status.state() == ConsumerState::Waiting || status.applied > 0).await;
    within(consumer.stop()).await.unwrap();
    status.applied == 0
}

#[databases(sqlite, postgres, mariadb)]
async fn published_events_of_other_aggregates_need_no_start(db: TestDb) {
    seed_orders(&db).await;
    publish_to_feed(&db).await;
    assert!(!waits_for_start(&db).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_of_other_aggregates_need_no_start(db: TestDb) {
    seed_orders(&db).await;
    expire_events(&db).await;
    assert!(!waits_for_start(&db).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_pending_events_of_other_aggregates_need_no_start(db: TestDb) {
    seed_orders(&db).await;
    age_events(&db).await;
    assert!(!waits_for_start(&db).await);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn events_pending_for_over_a_day_need_a_start(db: TestDb) {
    seed_tallies(&db).await;
    age_events(&db).await;
    assert!(waits_for_start(&db).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn recent_pending_events_need_no_start(db: TestDb) {
    seed_tallies(&db).await;
    assert!(!waits_for_start(&db).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_need_a_start(db: TestDb) {
    seed_tallies(&db).await;
    expire_events(&db).await;
    assert!(waits_for_start(&db).await);
}

/// Runs a service with a new queue on a broker, whose consumer handles only the closing of a tally. Returns whether it
/// waits instead of beginning.
async fn waits_on_broker(db: &TestDb, has_log: bool) -> bool {
    seed_tallies(db).await;
    published_long_ago(db).await;
    let service = Service::builder(db.conn.clone()).transport(LocalTransport::new(["mailer"]).unwrap());
    let service = service.consumer("mailer", |consumer| {
        let consumer = consumer.on(async |_: Closed, _: Delivery, _: &Tx| Ok(()));
        if has_log { consumer.outbox(db.conn.clone()) } else { consumer }
    });
    let service = within(service.start()).await.unwrap();
    let mut status = service.status().consumer("mailer").unwrap();
    let status = until(&mut status, |status| status.state() == ConsumerState::Waiting || status.caught_up).await;
    within(service.stop()).await.unwrap();
    !status.caught_up
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unhandled_events_need_no_start_on_a_broker_with_the_log(db: TestDb) {
    assert!(!waits_on_broker(&db, true).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unhandled_events_need_a_start_on_a_broker_without_the_log(db: TestDb) {
    assert!(waits_on_broker(&db, false).await);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn new_type_of_an_existing_aggregate_needs_no_start(db: TestDb) {
    seed_tallies(&db).await;
    expire_events(&db).await;
    let consumer = Consumer::builder(db.conn.clone(), "mailer").on(async |_: Closed, _: Delivery, _: &Tx| Ok(()));
    let consumer = start_on_feed(&db, consumer).await;
    let close = async |tx: &Tx| {
        let mut tally = Tally::load(tx, 1).await?;
        tally.close();
        tally.save(tx).await?;
        anyhow::Ok(())
    };
    transact(&db.conn, close).await.unwrap();
    let status =
        until(&mut consumer.status(), |status| status.state() == ConsumerState::Waiting || status.applied > 0).await;
    assert_eq!(status.applied, 1);
    within(consumer.stop()).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_owed_event_is_applied_although_a_later_one_overtakes_it(db: TestDb) {
    let (ids, _) = shop(&db, 1, 2).await;
    let builder = Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Now).outbox(db.conn.clone());
    let (mut broker, source) = Broker::new();
    let consumer = within(builder.on(book).start(source)).await.unwrap();
    db.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#, 1).await;
    raise(&db.conn, ids[0], 1).await;
    raise(&db.conn, ids[0], 1).await;
    for event in publish(&db).await.iter().rev() {
        broker.settle(event).await;
    }
    db.until("SELECT count(*) FROM ledger WHERE seq = 4", 1).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 3..=4));
    within(consumer.stop()).await.unwrap();
}
