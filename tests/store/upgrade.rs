//! A database that an earlier version made and left in the middle of its work.
//!
//! The rows are written by SQL that never changes, as those versions wrote them.

use std::time::Duration;

use outbox_runtime::{Consumer, Delivery, LocalBus, RetryPolicy, Tx, admin::quarantine, lane_of, migrations};
use sea_orm_migration::{MigrationTrait, MigratorTrait};

use crate::{
    drill::until,
    fixtures::order::OrderEvent,
    relay::quick,
    support::{Kind, TestDb, publisher::Recorder},
};

/// In the order of the list.
struct Listed;
impl MigratorTrait for Listed {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        migrations()
    }
}

/// In the order in which they were added to it.
struct Dated;
impl MigratorTrait for Dated {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        let mut all = migrations();
        all.sort_by_key(|migration| migration.name().to_owned());
        all
    }
}

/// One event: its number among all, its aggregate, its sequence, whether it is pending, and whether it is flagged.
struct Row(u32, &'static str, i64, bool, bool);

/// `plain` is pending, `late` due by its schedule, `failing` is tried again, `poison` in quarantine, `going` half let go.
const EVENTS: [Row; 14] = [
    Row(1, "plain", 1, false, false),
    Row(2, "plain", 2, true, false),
    Row(3, "plain", 3, true, false),
    Row(4, "late", 1, true, true),
    Row(5, "late", 2, true, true),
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
    let at = db.either("1760000000000000", "'2025-10-09T08:53:20Z'", "'2025-10-09 08:53:20'");
    let yes = |is: bool| match (db.kind, is) {
        (Kind::Postgres, is) => is.to_string(),
        (_, is) => i32::from(is).to_string(),
    };
    for Row(number, aggregate, sequence, is_pending, is_held) in EVENTS {
        let id = id(number);
        db.run(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
               schema_version, payload, headers, occurred_at) \
             VALUES ('{id}', 'order', '{aggregate}', {sequence}, 'order.raised', 1, '{{\"by_cents\": {sequence}}}', '{{}}', {at})"
        ))
        .await;
        if is_pending {
            let lane = lane_of("order", aggregate, 64).unwrap();
            let available = if number == 4 { at } else { "NULL" };
            db.run(&format!(
                "INSERT INTO outbox_pending (lane, event_id, available_at, held) VALUES ({lane}, '{id}', {available}, {})",
                yes(is_held)
            ))
            .await;
        }
    }
    for (aggregate, last) in [("plain", 3), ("late", 2), ("failing", 3), ("poison", 2), ("going", 4)] {
        db.run(&format!("INSERT INTO outbox_sequences VALUES ('order', '{aggregate}', {last})")).await;
    }
    for (aggregate, head, state, through, retry) in [
        ("late", 4, "scheduled", "NULL", at),
        ("failing", 6, "retrying", "NULL", at),
        ("poison", 9, "quarantined", "NULL", "NULL"),
        ("going", 11, "releasing", "2", at),
    ] {
        let lane = lane_of("order", aggregate, 64).unwrap();
        db.run(&format!(
            "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state, \
               released_through, attempt_count, retry_at) \
             VALUES ('order', '{aggregate}', {lane}, '{}', 1, '{state}', {through}, 3, {retry})",
            id(head)
        ))
        .await;
    }
}

/// A failing event and one that waits behind it.
async fn write_inbox(db: &TestDb) {
    let at = db.either("1760000000000000", "'2025-10-09T08:53:20Z'", "'2025-10-09 08:53:20'");
    for (sequence, reason, retry) in [(1, "failing", at), (2, "behind_parked", "NULL")] {
        let id = id(100 + sequence);
        let envelope = format!(
            "{{\"event_id\": \"{id}\", \"aggregate_type\": \"order\", \"aggregate_id\": \"parked\", \
             \"aggregate_sequence\": {sequence}, \"occurred_at\": \"2025-10-09T08:53:20Z\", \"headers\": {{}}, \
             \"event_type\": \"order.raised\", \"schema_version\": 1, \"payload\": {{\"by_cents\": {sequence}}}}}"
        );
        db.run(&format!(
            "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, \
               envelope, reason, attempt_count, retry_at) \
             VALUES ('billing', '{id}', 'order', 'parked', {sequence}, '{envelope}', '{reason}', 1, {retry})"
        ))
        .await;
    }
    db.run("INSERT INTO consumer_positions VALUES ('billing', 'order', 'parked', 0)").await;
}

async fn drain_outbox(db: &TestDb, made_by: &str) {
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).start().await.unwrap();
    // All but the two in quarantine.
    recorder.wait_for(10).await;
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 2).await;
    assert_eq!(recorder.sequences("poison"), Vec::<i64>::new(), "{made_by}");
    let quarantined = quarantine::list(&db.conn, None, 10).await.unwrap();
    assert_eq!((quarantined.len(), quarantined[0].event_id.to_string()), (1, id(9)), "{made_by}");
    quarantine::retry(&db.conn, quarantined[0].event_id).await.unwrap();
    recorder.wait_for(12).await;
    for (aggregate, expected) in [
        ("plain", vec![2, 3]),
        ("late", vec![1, 2]),
        ("failing", vec![1, 2, 3]),
        ("poison", vec![1, 2]),
        ("going", vec![2, 3, 4]),
    ] {
        assert_eq!(recorder.sequences(aggregate), expected, "{aggregate} of {made_by}");
    }
    assert_eq!(recorder.log().len(), 12, "{made_by}");
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
    until(db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    relay.stop().await.unwrap();
}

async fn drain_inbox(db: &TestDb, made_by: &str) {
    let bus = LocalBus::new(["billing"]).unwrap();
    let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(RetryPolicy::default().delays(Duration::from_millis(5), Duration::from_millis(50)))
        .on(async move |_: OrderEvent, delivery: Delivery, _: &Tx| {
            heard.send(delivery.aggregate_sequence()).unwrap();
            Ok(())
        });
    let source = bus.source("billing").unwrap();
    let running = tokio::spawn(consumer.run(source));
    assert_eq!((hears.recv().await, hears.recv().await), (Some(1), Some(2)), "{made_by}");
    until(db, Duration::from_secs(20), "SELECT count(*) FROM consumer_parked", |parked| parked == 0).await;
    running.abort();
}

async fn every_earlier_version_is_drained<M: MigratorTrait>(kind: Kind) {
    let all = M::migrations().len();
    for applied in 1..=all {
        let db = TestDb::empty(kind).await;
        M::up(&db.conn, Some(u32::try_from(applied).unwrap())).await.unwrap();
        let names: Vec<String> = M::migrations().iter().take(applied).map(|one| one.name().to_owned()).collect();
        let (made_by, has) = (names.join(", "), |part: &str| names.iter().any(|name| name.ends_with(part)));
        let (has_outbox, has_inbox) = (has("_outbox"), has("_000002_inbox"));
        if has_outbox {
            write_outbox(&db).await;
        }
        if has_inbox {
            write_inbox(&db).await;
        }
        // The list of today, whatever order the database was made in.
        Listed::up(&db.conn, None).await.unwrap();
        if has_outbox {
            drain_outbox(&db, &made_by).await;
        }
        if has_inbox {
            drain_inbox(&db, &made_by).await;
        }
    }
}

/// Both orders: the list is grouped by side, the dates are those of the releases.
async fn both_orders(kind: Kind) {
    every_earlier_version_is_drained::<Listed>(kind).await;
    every_earlier_version_is_drained::<Dated>(kind).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_earlier_version_migrates_and_is_drained_on_sqlite() {
    both_orders(Kind::Sqlite).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn every_earlier_version_migrates_and_is_drained_on_postgres() {
    both_orders(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn every_earlier_version_migrates_and_is_drained_on_mariadb() {
    both_orders(Kind::MariaDb).await;
}
