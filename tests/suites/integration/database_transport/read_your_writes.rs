//! Waiting for a consumer to apply an event.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{
        Consumption,
        repair::{Change, EventRepair, Reason, Target},
        wait_for_consumer,
    },
    consumer::permanent,
    transport::StartFrom,
};
use outbox_test_support::{
    Kind, RETRY, TestDb,
    consumer::run_and_stop,
    database_transport::{consumer, create_tables, enable_fanout, new_transport, open, publish_all, raise, register},
    fixtures::{
        order::OrderEvent,
        tally::{Tally, TallyEvent},
    },
    publisher::Recorder,
    relay::hold_for_an_hour,
};

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(30);

async fn reject_second(_: TallyEvent, delivery: Delivery, _: &Tx) -> Result<(), HandlerError> {
    if delivery.aggregate_sequence() == 2 { Err(permanent("out of stock")) } else { Ok(()) }
}

async fn handle_order(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn wait_succeeds_only_after_the_consumer_has_passed_the_event(db: TestDb) {
    let remote = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    create_tables(&remote).await;
    let transport = new_transport(&db);
    register(&db, "absent").await;
    let builder = |name: &str| Consumer::builder(db.conn.clone(), name).start_from(StartFrom::Beginning);
    let consumers = [
        consumer(&remote.conn, "remote").start(transport.source()).await.unwrap(),
        builder("orders").on(handle_order).start(transport.source()).await.unwrap(),
        builder("strict").on(reject_second).start(transport.source()).await.unwrap(),
    ];
    let mut tally = open(&db, 1, 1).await;
    let second = raise(&db, &mut tally).await;
    let third = raise(&db, &mut tally).await;

    assert_eq!(wait_for_consumer(&remote.conn, "remote", third, LONG).await.unwrap(), Consumption::Applied);
    assert_eq!(remote.rows("applied").await, 3);
    let wait = |name: &'static str, id: uuid::Uuid, timeout: Duration| wait_for_consumer(&db.conn, name, id, timeout);
    assert_eq!(wait("orders", third, LONG).await.unwrap(), Consumption::Unhandled);
    assert_eq!(wait("absent", third, SHORT).await.unwrap(), Consumption::TimedOut);
    assert_eq!(wait("strict", second, LONG).await.unwrap(), Consumption::Parked(Some(Reason::Quarantined)));
    db.until("SELECT count(*) FROM outbox_consumer_parked", 2).await;
    assert_eq!(wait("strict", third, SHORT).await.unwrap(), Consumption::Parked(None));

    EventRepair::new(Target::Consumer("strict"), second, Change::Skip).apply(&db.conn, RETRY).await.unwrap();
    assert_eq!(wait("strict", second, LONG).await.unwrap(), Consumption::Skipped);
    assert_eq!(wait("strict", third, LONG).await.unwrap(), Consumption::Applied);
    for running in consumers {
        running.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_skipped_in_the_outbox_counts_as_applied_only_in_the_feed(db: TestDb) {
    enable_fanout(&db).await;
    create_tables(&db).await;
    for name in ["single", "batched"] {
        register(&db, name).await;
    }
    let mut tally = Tally::open(1, 0);
    let opened = tally.save(&db.conn).await.unwrap().events[0].event_id;
    let broker = Recorder::new();
    publish_all(&db, broker.clone()).await;
    let skipped = raise(&db, &mut tally).await;
    hold_for_an_hour(&db, "true").await;
    EventRepair::new(Target::Outbox, skipped, Change::Skip).apply(&db.conn, RETRY).await.unwrap();
    publish_all(&db, broker.clone()).await;

    for (name, batch_size) in [("single-on-broker", 1), ("batched-on-broker", 10)] {
        run_and_stop(consumer(&db.conn, name).batch_size(batch_size), &broker.log()).await;
        assert_eq!(wait_for_consumer(&db.conn, name, opened, LONG).await.unwrap(), Consumption::Applied);
        assert_eq!(wait_for_consumer(&db.conn, name, skipped, LONG).await.unwrap(), Consumption::Skipped);
    }
    for (name, batch_size) in [("single", 1), ("batched", 10), ("late", 1)] {
        let running = consumer(&db.conn, name).batch_size(batch_size).start(new_transport(&db).source()).await.unwrap();
        assert_eq!(wait_for_consumer(&db.conn, name, opened, LONG).await.unwrap(), Consumption::Applied);
        assert_eq!(wait_for_consumer(&db.conn, name, skipped, LONG).await.unwrap(), Consumption::Applied);
        running.stop().await.unwrap();
    }
}
