//! Where a consumer starts, and how it is renamed.

use chrono::Utc;
use outbox_runtime::{
    admin,
    consumer::{ConsumerError, ConsumerState},
    prelude::*,
    transport::StartFrom,
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, until},
    database_transport::{new_transport, publish_to_feed, until_read},
    projection::{Ordered, User, Visited, assert_waits_for, catch_up, caught_up, expire, order, start},
    retention::{HOUR, age, published_long_ago},
    wait::within,
};

const BILLS: &str = "SELECT count(*) FROM outbox_events WHERE event_type = 'user.visited'";

/// Returns a consumer that makes an external call and emits an event for each order.
fn worker(db: &TestDb, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), name)
        .effects(async |event: Ordered, _: Delivery, effects: Effects| {
            effects.idempotent("charge", async |_| Ok(event.user)).await?;
            Ok(())
        })
        .on(async |Ordered { user }: Ordered, _: Delivery, tx: &Tx| {
            User::append(tx, user, Visited { user }).await?;
            Ok(())
        })
}

async fn assert_billed(db: &TestDb, orders: i64) {
    until_read(db).await;
    assert_eq!((db.count(BILLS).await, db.rows("outbox_consumer_effects").await), (orders, orders));
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

/// Publishes two orders, and makes all events two hours older.
async fn order_long_ago(db: &TestDb) {
    order(db, 1..=2).await;
    published_long_ago(db).await;
    age(db, "outbox_events", "occurred_at", 2, "1 = 1").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_consumer_waits_until_it_is_given_a_start(db: TestDb) {
    order_long_ago(&db).await;
    let instance = start(&db, worker(&db, "billing")).await;
    assert_waits_for(&db, "start_from").await;
    order(&db, 3..=3).await;
    publish_to_feed(&db).await;
    assert!(until(&mut instance.status(), |status| status.state() == ConsumerState::Waiting).await.health().ready);
    assert_eq!((db.count(BILLS).await, admin::unstable::subscriptions(&db.conn).await.unwrap()[0].backlog), (0, 1));
    admin::unstable::start_consumer(&db.conn, "billing", StartFrom::Beginning, AUDIT).await.unwrap();
    assert_billed(&db, 3).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unpublished_events_need_no_start(db: TestDb) {
    order(&db, 1..=2).await;
    let instance = start(&db, worker(&db, "billing")).await;
    caught_up(&instance).await;
    assert_billed(&db, 2).await;
}

/// Starts a consumer after orders that are four and two hours old, and restarts it with another start.
async fn assert_start(db: &TestDb, first: StartFrom, second: StartFrom, earlier: i64) {
    order_long_ago(db).await;
    order_long_ago(db).await;
    catch_up(db, worker(db, "billing").start_from(first)).await;
    assert_eq!(db.count(BILLS).await, earlier);
    order(db, 1..=3).await;
    // A new subscription reads the log again, from the stored start.
    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    let instance = start(db, worker(db, "billing").start_from(second)).await;
    caught_up(&instance).await;
    assert_billed(db, earlier + 3).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn start_at_the_beginning_processes_old_events_completely(db: TestDb) {
    assert_start(&db, StartFrom::Beginning, StartFrom::Now, 4).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn start_now_never_processes_old_events(db: TestDb) {
    assert_start(&db, StartFrom::Now, StartFrom::Beginning, 0).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn start_at_a_time_processes_only_later_events(db: TestDb) {
    assert_start(&db, StartFrom::At(Utc::now() - 3 * HOUR), StartFrom::Beginning, 2).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_whose_events_have_expired_accepts_a_later_start(db: TestDb) {
    order_long_ago(&db).await;
    assert_eq!(expire(&db).await, 2);
    order(&db, 1..=1).await;
    let _instance = start(&db, worker(&db, "billing").start_from(StartFrom::Beginning)).await;
    assert_waits_for(&db, "a later start").await;
    admin::unstable::start_consumer(&db.conn, "billing", StartFrom::At(Utc::now() - HOUR), AUDIT).await.unwrap();
    assert_billed(&db, 1).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn renamed_consumer_bills_each_order_once_through_a_rollout_and_a_rollback(db: TestDb) {
    let old = start(&db, worker(&db, "billing")).await;
    caught_up(&old).await;
    order(&db, 1..=100).await;
    assert_billed(&db, 100).await;

    let new = start(&db, worker(&db, "invoicing").stored_as("billing").start_from(StartFrom::Beginning)).await;
    caught_up(&new).await;
    order(&db, 101..=105).await;
    assert_billed(&db, 105).await;
    within(old.stop()).await.unwrap();
    order(&db, 106..=110).await;
    assert_billed(&db, 110).await;
    let health = admin::consumer_health(&db.conn).await.unwrap();
    assert_eq!(health.iter().map(|health| health.alias.as_deref()).collect::<Vec<_>>(), [Some("invoicing")]);

    within(new.stop()).await.unwrap();
    let _rolled_back = start(&db, worker(&db, "billing")).await;
    order(&db, 110..=111).await;
    assert_billed(&db, 112).await;
    let refused = within(worker(&db, "invoicing").start(new_transport(&db).source())).await;
    let Err(ConsumerError::InvalidConfig(problem)) = &refused else { panic!("{refused:?}") };
    assert!(problem.contains("stored_as"), "{problem}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn returning_consumer_keeps_its_start_while_it_waits(db: TestDb) {
    let mailer = || worker(&db, "mailer").start_from(StartFrom::Now);
    catch_up(&db, mailer()).await;
    admin::unstable::unsubscribe(&db.conn, "mailer", AUDIT).await.unwrap();
    order(&db, 1..=2).await;
    publish_to_feed(&db).await;
    db.run("INSERT INTO outbox_expired SELECT event_type, max(recorded_at) FROM outbox_events GROUP BY event_type")
        .await;
    for _ in 0..2 {
        let instance = start(&db, mailer()).await;
        assert_eq!(
            until(&mut instance.status(), |status| status.state() == ConsumerState::Waiting || status.caught_up)
                .await
                .state(),
            ConsumerState::Waiting
        );
        instance.stop().await.unwrap();
    }
    catch_up(&db, mailer().join_mid_stream(true)).await;
    assert_eq!(db.count(BILLS).await, 2);
}

#[databases(sqlite)]
async fn older_release_stands_by_at_an_unknown_kind_and_keeps_unknown_fields(db: TestDb) {
    catch_up(&db, worker(&db, "billing")).await;
    db.run("UPDATE outbox_consumer_registry SET record = json_set(record, '$.kind', 'novel', '$.added', 1)").await;
    order(&db, 1..=2).await;
    let instance = start(&db, worker(&db, "billing")).await;
    assert!(until(&mut instance.status(), |status| status.state() == ConsumerState::Waiting).await.health().ready);
    assert_waits_for(&db, "novel").await;
    assert_eq!(db.count(BILLS).await, 0);

    db.run("UPDATE outbox_consumer_registry SET record = json_set(record, '$.kind', 'consumer', '$.waiting', 'novel')")
        .await;
    caught_up(&instance).await;
    assert_billed(&db, 2).await;
    assert_eq!(db.count("SELECT json_extract(record, '$.added') FROM outbox_consumer_registry").await, 1);
}
