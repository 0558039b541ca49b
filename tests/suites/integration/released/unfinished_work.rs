//! Continues the application's work on each dump with the current library.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use outbox_runtime::{
    admin::{
        repair::{self, Change, EventRepair, Target},
        sagas,
        unstable::{Severity, examine},
    },
    aggregate::with_tenant,
    prelude::*,
    saga::Phase,
};
use outbox_test_support::{Kind, RETRY, TestDb, database_transport::unread, released::formats};
use tokio::time::sleep;

use super::{
    catalog,
    hotel::{
        Run, TENANT, book_once,
        events::Booking,
        first_run,
        service::{opening, partner_broker, service, with_schedule},
    },
    load,
};

/// The actions of each reader for each aggregate, in order. An entry has the run, the event's number and a description.
const JOURNAL: &[&str] = &[
    "billing, booking 1: old #1 100 cents on old receipt 1, new #2 1 nights, new #3 9 nights",
    // The effect was recorded, but its event was not applied.
    "billing, booking 2: new #1 200 cents on old receipt 2, new #2 2 nights",
    "billing, booking 3: new #1 300 cents on old receipt 3",
    "billing, booking 4: old #1 400 cents on old receipt 4, new #2 30 nights, new #3 4 nights",
    "billing, booking 6: old #1 600 cents on old receipt 6, old #2 6 nights",
    "billing, booking 8: new #1 800 cents on new receipt 8, new #2 8 nights",
    "billing, booking acme/1: old #1 700 cents on old receipt 1, new #2 7 nights",
    "billing, booking acme/5: old #1 500 cents on old receipt 5, old #2 5 nights",
    "broker, booking 1: old #1 booked, new #2 extended, new #3 extended, new #4 reminder_due",
    "broker, booking 2: old #1 booked, old #2 extended",
    "broker, booking 3: old #1 booked",
    "broker, booking 4: old #1 booked, old #2 extended, old #3 extended",
    "broker, booking 6: new #1 booked, new #2 extended",
    "broker, booking 8: new #1 booked, new #2 extended",
    "broker, booking acme/1: old #1 booked, new #2 extended, new #3 reminder_due",
    "broker, booking acme/5: new #1 booked, new #2 extended",
    "broker, calendar nights: new #1 night_ended, new #2 night_ended, new #3 night_ended",
    "broker, excursion 1: old #1 reserve_seat, old #2 assign_guide, new #3 tour_confirmed",
    "broker, lodger 1: old #1 registered",
    "broker, lodger 2: old #1 registered, old #2 outbox.erased",
    "broker, lodger 3: old #1 registered, new #2 outbox.erased",
    "broker, lodger 4: old #1 registered",
    "broker, lodger 5: new #1 registered, new #2 outbox.erased",
    "broker, lodger 6: new #1 registered",
    "broker, tour 1: old #1 tour_requested, old #2 seat_reserved, old #3 tour_paid, new #4 guide_assigned",
    "desk, booking 1: new #4 breakfast",
    "desk, booking acme/1: new #3 checkout",
    "desk, calendar nights: new #1 night 1, new #2 night 2, new #3 night 3",
    "desk, lodger 1: old #1 welcomed",
    "desk, lodger 2: old #1 welcomed, old #2 forgotten",
    "desk, lodger 3: old #1 welcomed, new #2 forgotten",
    "desk, lodger 4: old #1 welcomed",
    "desk, lodger 5: new #1 no address, new #2 forgotten",
    "desk, lodger 6: new #1 welcomed",
    "gateway, booking 1: old #1 charged",
    "gateway, booking 2: old #1 charged",
    // The call with an unknown outcome is repeated with the same key.
    "gateway, booking 3: old #1 charged, new #1 known key",
    "gateway, booking 4: old #1 charged",
    "gateway, booking 6: old #1 charged",
    "gateway, booking 8: new #1 charged",
    "gateway, booking acme/1: old #1 charged",
    "gateway, booking acme/5: old #1 charged",
    "guides, excursion 1: old #1 seat, new #2 guide, new #3 old seat + new guide + 900 cents",
    "partner, booking 1: new #1 replayed",
];

const LEDGER: &[&str] = &[
    "old booking 1: 100 cents",
    "old booking 2: 200 cents",
    "old booking 2: 2 nights",
    "old booking 3: 300 cents",
    "old booking 4: 400 cents",
    "old booking 4: 30 nights",
    "old booking 4: 4 nights",
    "old booking acme/5: 500 cents",
    "old booking acme/5: 5 nights",
    "old booking 6: 600 cents",
    "old booking 6: 6 nights",
    "old booking acme/1: 700 cents",
    "new booking 1: 1 nights",
    "new booking acme/1: 7 nights",
    "new booking 8: 800 cents",
    "new booking 8: 8 nights",
    "new booking 1: 9 nights",
];

const DOCUMENTS: &[&str] = &["old ada@kept.example", "new dee@kept.example", "new fay@kept.example"];

async fn journal(db: &TestDb) -> Vec<String> {
    let sqlite = "SELECT subject || ': ' || entry FROM hotel_journal ORDER BY line";
    let others = "SELECT CONCAT(subject, ': ', entry) FROM hotel_journal ORDER BY line";
    let mut subjects = BTreeMap::<String, Vec<String>>::new();
    for row in db.texts(db.by_kind(sqlite, others, others)).await {
        let (subject, entry) = row.split_once(": ").unwrap();
        subjects.entry(subject.to_owned()).or_default().push(entry.to_owned());
    }
    subjects.iter().map(|(subject, entries)| format!("{subject}: {}", entries.join(", "))).collect()
}

/// Returns the reasons of the consumers' parked events, and then the states of the relay's holds.
async fn obstacles(db: &TestDb) -> Vec<String> {
    let parked = "SELECT reason FROM outbox_consumer_parked ORDER BY consumer_name, aggregate_id, aggregate_sequence";
    [db.texts(parked).await, db.texts("SELECT state FROM outbox_holds ORDER BY sequence_id").await].concat()
}

/// Waits until nothing but the expected obstacles and `held` events remain.
async fn until_idle(db: &TestDb, expected: &[&str], held: i64, context: &str) {
    let started = Instant::now();
    loop {
        // Work moves in this order. Only the saga's participant adds events, before its command leaves the inbox.
        let timers = db.rows("outbox_timers").await;
        let obstacles = obstacles(db).await;
        let sagas = db.rows("outbox_consumer_sagas WHERE finished_at IS NULL").await;
        let pending = db.rows("outbox_pending").await;
        let unread = unread(db).await;
        let documents = db.rows("outbox_consumer_documents WHERE stale_since IS NOT NULL OR attempt_count > 0").await;
        if obstacles == expected && (timers, sagas, pending, unread, documents) == (1, 0, held, 0, 0) {
            return;
        }
        assert!(
            started.elapsed() < Duration::from_mins(1),
            "{context}: {timers} timers, {obstacles:?}, {sagas} sagas, {pending} pending events, \
             {unread} unread events, {documents} documents\n{:#?}\n{:#?}",
            journal(db).await,
            examine(&db.conn).await
        );
        sleep(Duration::from_millis(50)).await;
    }
}

/// Runs the application a second time on a migrated database, and checks the results of both runs.
async fn finish(db: &TestDb, context: &str) {
    let parked = ["failing", "behind_parked", "failing", "quarantined", "behind_parked", "failing", "failing"];
    assert_eq!(obstacles(db).await, [&parked[..], &["retrying", "quarantined"]].concat(), "{context}");
    // The library caps a saga's timeouts, so the deadlines of a dump would eventually pass.
    let future = db.by_kind("16725225600000000", "'2500-01-01T00:00:00Z'", "'2500-01-01'");
    for table in ["outbox_consumer_sagas", "outbox_consumer_saga_buffer"] {
        assert_eq!(db.rows(&format!("{table} WHERE deadline IS NOT NULL")).await, 1, "{context}");
        db.run(&format!("UPDATE {table} SET deadline = {future}")).await;
    }

    assert_eq!(book_once(&db.conn, Run::Second, 8, 800).await.unwrap(), "old booking 8", "{context}");
    first_run::extend(&db.conn, 1, 9).await.unwrap();
    let broker = partner_broker().unwrap();
    let service = service(&db.conn, Run::Second, &broker).unwrap();
    let running = with_schedule(service, opening(&db.conn).await.unwrap()).start().await.unwrap();

    until_idle(db, &["quarantined", "behind_parked", "quarantined"], 2, context).await;
    for target in [Target::Consumer("billing"), Target::Outbox] {
        let quarantined = repair::list(&db.conn, target, None, 10).await.unwrap();
        assert_eq!(quarantined.len(), 1, "{context}: {quarantined:?}");
        EventRepair::new(target, quarantined[0].event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    }
    until_idle(db, &[], 0, context).await;
    let mut findings = examine(&db.conn).await.unwrap();
    running.stop().await.unwrap();

    let journal = journal(db).await;
    catalog::assert_same(&journal.into_iter().collect(), &JOURNAL.iter().map(|&line| line.into()).collect(), context);
    assert_eq!(db.texts("SELECT entry FROM hotel_ledger ORDER BY line").await, LEDGER, "{context}");
    let documents = db.texts("SELECT content FROM hotel_documents WHERE content IS NOT NULL ORDER BY id").await;
    assert_eq!(documents, DOCUMENTS, "{context}");

    let saga = sagas::find(&db.conn, "excursion", "1").await.unwrap().unwrap();
    assert_eq!(saga.progress.phase(), Phase::Completed, "{context}");
    let timers = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Booking::timers_for(tx, 2).await?)).await.unwrap();
    let timers: Vec<_> = timers.iter().map(|timer| format!("{} {}", timer.name, timer.due_at)).collect();
    assert_eq!(timers, ["jubilee 2500-01-02 03:04:05 UTC"], "{context}");

    let rows = catalog::rows(db).await;
    assert!(rows.iter().any(|row| row.starts_with("outbox_events:") && row.contains("@kept.example")), "{context}");
    assert_eq!(rows.iter().find(|row| row.contains("@erased.example")), None, "{context}");

    findings.retain(|finding| ["tables", "indexes"].contains(&finding.subject));
    assert!(!findings.is_empty(), "{context}");
    assert!(findings.iter().all(|finding| finding.severity == Severity::Good), "{context}: {findings:#?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn work_of_every_format_is_finished_exactly_once(kind: Kind) {
    // A service spends most of its time waiting for its next poll, so the formats run concurrently.
    join_all(formats().into_iter().map(async |format| {
        let db = load(kind, format).await;
        db.migrate().await;
        Box::pin(finish(&db, &format!("format {format}"))).await;
    }))
    .await;
}

#[databases(sqlite, postgres, mariadb)]
async fn idempotency_key_of_a_tenant_replays_its_response(kind: Kind) {
    for format in formats() {
        let db = load(kind, format).await;
        db.migrate().await;
        let events = db.rows("outbox_events").await;
        let response = with_tenant(TENANT, book_once(&db.conn, Run::Second, 1, 700)).await.unwrap();
        assert_eq!((response.as_str(), db.rows("outbox_events").await), ("old booking 1", events), "format {format}");
    }
}

/// The first run will write the dumps of the next format, so it must keep working with the current library.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_of_the_current_library_is_finished_exactly_once() {
    let db = TestDb::empty(Kind::Sqlite).await;
    Box::pin(first_run::run(&db.conn)).await.unwrap();
    Box::pin(finish(&db, "the current library")).await;
}
