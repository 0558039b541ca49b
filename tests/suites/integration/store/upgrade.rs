//! Upgrades a database that version 0.1.0 left with unfinished work.
//!
//! The tables and rows are plain SQL in the 0.1.0 format. Do not adapt them to later schemas.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx,
    admin::repair::{self, Change, EventRepair, Target},
    relay::lane_of,
    testing::LocalTransport,
};
use outbox_test_support::{
    Kind, RETRY, TestDb, fixtures::order::OrderEvent, publisher::Recorder, relay::fast_relay, released, wait::until,
};

/// An event: ID suffix, aggregate, sequence, whether it is pending, and whether it is held.
struct Row(u32, &'static str, i64, bool, bool);

/// `plain` is pending, `late` also has a due timer, `failing` is being retried, `poison` is quarantined, and `going` is
/// partly released.
const EVENTS: [Row; 13] = [
    Row(1, "plain", 1, false, false),
    Row(2, "plain", 2, true, false),
    Row(3, "plain", 3, true, false),
    Row(4, "late", 1, true, false),
    Row(6, "failing", 1, true, true),
    Row(7, "failing", 2, true, true),
    Row(8, "failing", 3, true, false),
    Row(9, "poison", 1, true, true),
    Row(10, "poison", 2, true, true),
    Row(11, "going", 1, false, false),
    Row(12, "going", 2, true, false),
    Row(13, "going", 3, true, true),
    Row(14, "going", 4, true, true),
];

fn id(number: u32) -> String {
    format!("01900000-0000-7000-8000-{number:012x}")
}

async fn write_outbox(db: &TestDb) {
    let at = db.by_kind("1760000000000000", "'2025-10-09T08:53:20Z'", "'2025-10-09 08:53:20'");
    let sql_bool = |value: bool| match (db.kind, value) {
        (Kind::Postgres, value) => value.to_string(),
        (_, value) => i32::from(value).to_string(),
    };
    for Row(number, aggregate, sequence, is_pending, is_held) in EVENTS {
        let id = id(number);
        db.run(&format!(
            "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
               event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
               schema_version, payload, headers, occurred_at) \
             VALUES ((SELECT producer_id FROM outbox_meta), 'order', '{aggregate}', \
               '{id}', 'order', '{aggregate}', {sequence}, 'order.raised', 1, \
               '{{\"by_cents\": {sequence}}}', '{{}}', {at})"
        ))
        .await;
        if is_pending {
            let lane = lane_of("order", aggregate, 64).unwrap();
            let held = sql_bool(is_held);
            db.run(&format!("INSERT INTO outbox_pending (lane, event_id, held) VALUES ({lane}, '{id}', {held})")).await;
        }
    }
    for (aggregate, last) in [("plain", 3), ("late", 1), ("failing", 3), ("poison", 2), ("going", 4)] {
        let row = format!("'order', '{aggregate}', {last}, producer_id, NULL");
        db.run(&format!("INSERT INTO outbox_sequences SELECT {row} FROM outbox_meta")).await;
    }
    db.run(&format!(
        "INSERT INTO outbox_timers (owner, aggregate_key, name, timer_id, due_at, fire_at, sequence_name, sequence_id, \
           aggregate_type, aggregate_id, event_type, schema_version, headers, payload) \
         VALUES ('order', 'late', 'raise', '{}', {at}, {at}, 'order', 'late', \
           'order', 'late', 'order.raised', 1, '{{}}', '{{\"by_cents\": 2}}')",
        id(5)
    ))
    .await;
    for (aggregate, head, state, through, retry) in [
        ("failing", 6, "retrying", "NULL", at),
        ("poison", 9, "quarantined", "NULL", "NULL"),
        ("going", 11, "releasing", "2", at),
    ] {
        let lane = lane_of("order", aggregate, 64).unwrap();
        db.run(&format!(
            "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, \
               released_through, attempt_count, retry_at) \
             VALUES ('order', '{aggregate}', {lane}, '{}', 1, '{state}', {through}, 3, {retry})",
            id(head)
        ))
        .await;
    }
}

/// Parks a failing event and the event that it blocks.
async fn write_inbox(db: &TestDb) {
    let at = db.by_kind("1760000000000000", "'2025-10-09T08:53:20Z'", "'2025-10-09 08:53:20'");
    for (sequence, reason, retry) in [(1, "failing", at), (2, "behind_parked", "NULL")] {
        let id = id(100 + sequence);
        let envelope = format!(
            "{{\"event_id\": \"{id}\", \"aggregate_type\": \"order\", \"aggregate_id\": \"parked\", \
             \"aggregate_sequence\": {sequence}, \"occurred_at\": \"2025-10-09T08:53:20Z\", \"headers\": {{}}, \
             \"event_type\": \"order.raised\", \"schema_version\": 1, \"payload\": {{\"by_cents\": {sequence}}}}}"
        );
        db.run(&format!(
            "INSERT INTO outbox_consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, \
               aggregate_sequence, envelope, reason, attempt_count, retry_at, ordering_key) \
             VALUES ('billing', '{id}', 'order', 'parked', {sequence}, '{envelope}', '{reason}', 1, {retry}, \
               '/order/parked')"
        ))
        .await;
    }
    let record = r#"{"created_at": "2025-10-09T08:53:20Z", "start": "1970-01-01T00:00:00Z", "input": {"broker": {}},
        "stage": "live", "event_types": {"order.raised": "2025-10-09T08:53:20Z"}}"#;
    db.run(&format!("INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('billing', '{record}')"))
        .await;
    db.run("INSERT INTO outbox_consumer_positions VALUES ('billing', '/order/parked', 0, NULL, 0, NULL)").await;
}

async fn drain_outbox(db: &TestDb) {
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    // The quarantined event and its successor stay pending.
    recorder.wait_for(10).await;
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 2).await;
    assert_eq!(recorder.sequences("poison"), Vec::<i64>::new());
    let quarantined = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap();
    assert_eq!((quarantined.len(), quarantined[0].event_id.to_string()), (1, id(9)));
    EventRepair::new(Target::Outbox, quarantined[0].event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    recorder.wait_for(12).await;
    for (aggregate, expected) in [
        ("plain", vec![2, 3]),
        ("late", vec![1, 2]),
        ("failing", vec![1, 2, 3]),
        ("poison", vec![1, 2]),
        ("going", vec![2, 3, 4]),
    ] {
        assert_eq!(recorder.sequences(aggregate), expected, "{aggregate}");
    }
    assert_eq!(recorder.log().len(), 12);
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    relay.stop().await.unwrap();
}

async fn drain_inbox(db: &TestDb) {
    let transport = LocalTransport::new(["billing"]).unwrap();
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(RetryPolicy::default().backoff(Duration::from_millis(5), Duration::from_millis(50)))
        .on(async move |_: OrderEvent, delivery: Delivery, _: &Tx| {
            sender.send(delivery.aggregate_sequence()).unwrap();
            Ok(())
        });
    let source = transport.source("billing").unwrap();
    let running = tokio::spawn(consumer.run(source));
    assert_eq!((received.recv().await, received.recv().await), (Some(1), Some(2)));
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_consumer_parked", |parked| parked == 0).await;
    running.abort();
}

#[databases(sqlite, postgres, mariadb)]
async fn rows_written_by_0_1_0_are_published_and_consumed(kind: Kind) {
    let db = TestDb::empty(kind).await;
    db.run(&released::schema(1, db.conn.get_database_backend())).await;
    write_outbox(&db).await;
    write_inbox(&db).await;
    db.migrate().await;
    drain_outbox(&db).await;
    drain_inbox(&db).await;
}
