//! The cost of an operation depends on the rows that it concerns, even if one aggregate has most of a table.

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    Consumer,
    admin::{
        erasure::{self, EraseOptions},
        repair::Audit,
        sagas::{self, SagaFilter},
        unstable::events::{self, EventFilter},
    },
    replay::{Replay, ReplayError, Selection},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Broker, add, event, make_ledger},
    cost::cost,
    fixtures::tally::Tally,
    load::{FillSpec, fill},
    mysql_series,
    publisher::Recorder,
    retention::age,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

const ROWS: i64 = 5_000;

/// Returns the database with a pool of one connection, as [`cost`] requires.
async fn session(db: &TestDb) -> TestDb {
    let mut session = db.share();
    session.conn = db.connect_with(1).await;
    session
}

/// The consumer's polls must recognize the head without reading the events behind it.
#[databases(mariadb)]
async fn retry_poll_does_not_read_the_blocked_events(db: TestDb) {
    make_ledger(&db.conn).await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', uuid(), '/ledger/stuck', 'ledger', 'stuck', n + 1, '{{}}',
           CASE n WHEN 0 THEN 'unavailable' ELSE 'behind_parked' END,
           CASE n WHEN 0 THEN UTC_TIMESTAMP(6) + INTERVAL 1 HOUR END
         FROM ({}) numbers",
        mysql_series(ROWS)
    ))
    .await;
    let (pool, statements) = db.connect_recording().await;
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(pool, "billing").on(add::<1>).run(source));
    for sequence in 1..=20 {
        broker.settle(&event("a", sequence)).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();

    let session = session(&db).await;
    let polls: Vec<_> = statements.try_iter().filter(|poll| poll.sql.contains("ORDER BY p.retry_at")).collect();
    assert!(!polls.is_empty());
    for poll in polls {
        let work = async { session.conn.query_all_raw(poll).await.unwrap() };
        let rows = cost(&session, "outbox_consumer_parked", work).await;
        assert!(rows < ROWS / 10, "a poll read {rows} rows");
    }
}

#[databases(sqlite, mariadb)]
async fn old_page_of_an_aggregate_does_not_read_the_newer_events(db: TestDb) {
    fill(&db, FillSpec::new(1, 1, ROWS)).await;
    let session = session(&db).await;
    let scan = cost(&session, "outbox_events", session.count("SELECT max(size_bytes) FROM outbox_events")).await;
    let middle = ROWS / 2;

    let mut filter = EventFilter::default();
    let history = async {
        let page = Tally::history(&session.conn, 1, Some(middle + 2), 1).await.unwrap();
        assert_eq!(page.entries[0].sequence, middle + 1);
        filter.after = Some(page.entries[0].context.event_id);
    };
    let history = cost(&session, "outbox_events", history).await;
    assert!(history < scan / 4, "a page of the history cost {history}, and a scan {scan}");

    (filter.aggregate_type, filter.aggregate_id) = (Some("tally"), Some("1"));
    let listing = async {
        let page = events::list(&session.conn, &filter, 2).await.unwrap();
        assert_eq!(page.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [middle, middle - 1]);
    };
    let listing = cost(&session, "outbox_events", listing).await;
    assert!(listing < scan / 4, "a page of the listing cost {listing}, and a scan {scan}");
}

#[databases(mariadb)]
async fn erasure_does_not_read_the_earlier_events_for_each_page(db: TestDb) {
    const EVENTS: i64 = 2_000;
    fill(&db, FillSpec::new(1, 1, EVENTS)).await;
    let session = session(&db).await;
    let audit = Audit::new("ada", "erasure request");
    erasure::erase(&session.conn, "tally", "1", audit, EraseOptions::default()).await.unwrap();
    // Unlike `cost`, MariaDB's counter includes the index entries that the storage engine rejects. MySQL has none.
    let counter = if db.is_mysql().await { "Handler_read_next" } else { "Handler_icp_attempts" };
    let status = Statement::from_string(DbBackend::MySql, format!("SHOW SESSION STATUS LIKE '{counter}'"));
    let row = session.conn.query_one_raw(status).await.unwrap().unwrap();
    let entries: i64 = row.try_get_by_index::<String>(1).unwrap().parse().unwrap();
    assert!(entries < 3 * EVENTS, "{entries} index entries were examined");
}

#[databases(sqlite, mariadb)]
async fn page_of_sagas_does_not_read_the_other_pages(db: TestDb) {
    let recursive = format!(
        "WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n + 1 < {ROWS}) SELECT n FROM r"
    );
    let series = if db.kind == Kind::MariaDb { mysql_series(ROWS) } else { recursive };
    let now = db.by_kind("0", "now()", "UTC_TIMESTAMP(6)");
    db.run(&format!(
        "INSERT INTO outbox_consumer_sagas (saga_name, saga_key, phase, step, record, revision, started_at)
         SELECT 'checkout', 10000 + n, 'running', 'charge', '{{}}', 1, {now} FROM ({series}) numbers"
    ))
    .await;
    let session = session(&db).await;
    let table = "outbox_consumer_sagas";
    let scan = cost(&session, table, session.count("SELECT max(revision) FROM outbox_consumer_sagas")).await;
    let later = (Some(("checkout", "14000")), ["14001", "14002"]);
    let first = (None, ["10000", "10001"]);
    for (name, (after, expected)) in [(None, later), (Some("checkout"), later), (Some("checkout"), first)] {
        let mut filter = SagaFilter::default();
        (filter.name, filter.after) = (name, after);
        let page = async {
            let page = sagas::list(&session.conn, &filter, 2).await.unwrap();
            assert_eq!(page.iter().map(|saga| saga.key.as_str()).collect::<Vec<_>>(), expected);
        };
        let page = cost(&session, table, page).await;
        assert!(page < scan / 4, "a page of {name:?} after {after:?} cost {page}, and a scan {scan}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_of_recent_publications_does_not_read_the_older_log(db: TestDb) {
    fill(&db, FillSpec::new(100, ROWS / 5, 5)).await;
    fill(&db, FillSpec::new(1, 2, 3)).await;
    db.run("DELETE FROM outbox_pending").await;
    // Two days later, the events of two aggregates are published. The second one is a day late.
    age(&db, "outbox_events", "recorded_at", -48, "sequence_id = '1'").await;
    age(&db, "outbox_events", "recorded_at", -24, "sequence_id = '2'").await;
    db.run("INSERT INTO outbox_published (event_id) SELECT event_id FROM outbox_events WHERE sequence_id = '2'").await;
    age(&db, "outbox_published", "published_at", -48, "1 = 1").await;
    db.run(db.by_kind("ANALYZE", "ANALYZE", "ANALYZE TABLE outbox_events")).await;

    let session = session(&db).await;
    let selection = Selection::all().published_since(Utc::now() + TimeDelta::hours(47));
    let scan = cost(&session, "outbox_events", session.count("SELECT max(size_bytes) FROM outbox_events")).await;
    let preview = async {
        assert_eq!(selection.count(&session.conn).await.unwrap(), 6);
        selection.check_gaps(&session.conn).await.unwrap();
    };
    let preview = cost(&session, "outbox_events", preview).await;
    assert!(preview < scan, "the preview cost {preview}, and a scan {scan}");

    let recorder = Recorder::new();
    Replay::publish(db.conn.clone(), selection.clone(), recorder.clone()).run().await.unwrap();
    assert_eq!(recorder.log().len(), 6);
    db.run("DELETE FROM outbox_events WHERE sequence_id = '2' AND aggregate_sequence = 2").await;
    let gap = selection.check_gaps(&db.conn).await;
    assert!(matches!(gap, Err(ReplayError::HistoryGap { expected: 2, found: Some(3), .. })), "{gap:?}");
}
