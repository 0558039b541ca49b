//! The command line where a consumer is stuck, or the broker is gone.

use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, PublishError, RetryPolicy, Tx,
    replay::{Replay, Selection},
};

use super::outbox::{done, outbox};
use crate::{
    consumer::fixture::*,
    fixtures,
    fixtures::order::OrderEvent,
    relay::{age, orders, quick},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

const AUDIT: [&str; 5] = ["--actor", "ada", "--reason", "lost in the move", "--yes"];

each_database! {
    async fn an_event_that_a_consumer_refuses_is_replaced(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(RetryPolicy::default().max_attempts(1)).on(
            async |event: Added, delivery: Delivery, tx: &Tx| {
                if event.amount < 5 {
                    Err("too little")?;
                }
                add(event, delivery, tx).await
            },
        );
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        let bad = event("a", 1);
        broker.settle(&bad).await;
        until(&mut status, |status| status.quarantined == 1).await;

        let screen = done(&db, &["status"]).await;
        assert!(screen.text.contains("billing") && screen.text.contains("quarantined"), "{screen:?}");
        let list = done(&db, &["quarantine", "list", "--consumer", "billing", "--json"]).await.json();
        assert!(list[0]["error"].as_str().unwrap().contains("too little"), "{list}");
        let id = bad.context.event_id.to_string();
        // Nothing is missing before it, and a dry run knows.
        let accept = ["quarantine", "accept-gap", &id, "--consumer", "billing", "--dry-run"];
        let refused = outbox(&db, &[&accept[..], &AUDIT].concat()).await;
        assert!(refused.code == ExitCode::FAILURE && refused.complaint.contains("missing"), "{refused:?}");
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let replace = ["quarantine", "replace", &id, "--consumer", "billing", "--payload", path];
        std::fs::write(path, r#"{"amount": "many"}"#).unwrap();
        let refused = outbox(&db, &[&replace[..], &AUDIT].concat()).await;
        assert!(refused.complaint.contains("does not parse") && refused.complaint.contains("amount"), "{refused:?}");
        std::fs::write(path, r#"{"amount": 7}"#).unwrap();
        done(&db, &[&replace[..], &AUDIT].concat()).await;
        until(&mut status, |status| status.applied == 1).await;
        assert_eq!(db.count("SELECT amount FROM ledger").await, 7);
        let noted = "SELECT count(*) FROM consumer_repairs WHERE actor = 'ada' AND reason = 'lost in the move'";
        assert_eq!(db.count(noted).await, 1);
    }
}

each_database! {
    async fn a_gap_is_found_and_accepted(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        let early = event("a", 3);
        broker.settle(&early).await;
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(doctor.text.contains("`billing` has parked 1 (gap)"), "{doctor:?}");
        let id = early.context.event_id.to_string();
        let shown = done(&db, &["quarantine", "show", &id, "--consumer", "billing"]).await;
        assert!(shown.text.contains("reason      gap") && shown.text.contains("number 2 of its aggregate has not come"), "{shown:?}");
        let accept = [&["quarantine", "accept-gap", &id, "--consumer", "billing"][..], &AUDIT].concat();
        done(&db, &[&accept[..], &["--dry-run"]].concat()).await;
        let retried = outbox(&db, &["quarantine", "retry", &id, "--consumer", "billing"]).await;
        assert!(retried.complaint.contains("trying again does not help: number 2"), "{retried:?}");
        let skipped = outbox(&db, &[&["quarantine", "skip", &id, "--consumer", "billing"][..], &AUDIT].concat()).await;
        assert!(skipped.complaint.contains("waits for number 2"), "{skipped:?}");
        let misspelt = outbox(&db, &["quarantine", "show", &id, "--consumer", "biling"]).await;
        assert!(misspelt.complaint.contains("With --consumer: billing"), "{misspelt:?}");
        let list = done(&db, &["quarantine", "list"]).await;
        assert!(list.text.contains("With --consumer: billing"), "{list:?}");
        done(&db, &accept).await;
        until(&mut status, |status| status.applied == 2).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 3]);
    }
}

each_database! {
    async fn a_rebuild_that_nobody_runs_is_told(db: TestDb) {
        fixtures::create_tables(&db).await;
        make_ledger(&db.conn).await;
        orders(&db, 1, 1).await;
        db.run("DELETE FROM outbox_pending").await;
        let refusing = Consumer::builder(db.conn.clone(), "billing")
            .on(async |_: OrderEvent, _: Delivery, _: &Tx| Err(HandlerError::from("no good")));
        let reset = async |_: &Tx| Ok::<_, HandlerError>(());
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing, reset);
        let id = replay.id().to_string();
        within(replay.run()).await.unwrap_err();
        let (mut broker, source) = Broker::new();
        tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
        broker.settle(&event("a", 1)).await;
        let status = done(&db, &["status"]).await;
        assert!(status.text.contains("for a rebuild") && status.text.contains(&id), "{status:?}");

        assert_eq!(severity_of_rebuild(&db, &id).await, "problem");
        db.run("UPDATE outbox_replays SET state = 'running'").await;
        assert_eq!(severity_of_rebuild(&db, &id).await, "note");
        // Where the log is in another database, only time tells.
        db.run("DELETE FROM outbox_replays").await;
        assert_eq!(severity_of_rebuild(&db, &id).await, "note");
        age(&db, "consumer_rebuilds", "since", 1, "1 = 1").await;
        assert_eq!(severity_of_rebuild(&db, &id).await, "problem");
    }
}

/// What `doctor` thinks of it.
async fn severity_of_rebuild(db: &TestDb, replay: &str) -> String {
    let findings = outbox(db, &["doctor", "--json"]).await.json();
    let names_it = |finding: &&serde_json::Value| finding["found"].as_str().unwrap().contains(replay);
    let finding = findings.as_array().unwrap().iter().find(names_it).unwrap_or_else(|| panic!("{findings}"));
    finding["severity"].as_str().unwrap().to_owned()
}

/// `numbers`: a table of them.
fn park(db: &TestDb, reason: &str, numbers: &str) -> String {
    let event_id = db.either(
        "printf('00000000-0000-7000-8000-%012d', n)",
        "CAST('00000000-0000-7000-8000-' || lpad(CAST(n AS text), 12, '0') AS uuid)",
        "concat('00000000-0000-7000-8000-', lpad(n, 12, '0'))",
    );
    format!(
        "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
         SELECT 'billing', {event_id}, 'ledger', 'a', n, '{{}}', '{reason}' FROM {numbers}"
    )
}

each_database! {
    /// A database of a consumer's own, and more behind the event than anybody counts.
    async fn one_event_is_seen_before_all_that_wait_behind_it(both: TestDb) {
        let db = TestDb::empty(both.kind).await;
        done(&db, &["migrate", "--part", "inbox"]).await;
        let on_mysql = format!("(SELECT n FROM ({}) s WHERE n >= 2) numbers", crate::support::mysql_series(25_001));
        let many = db.either(
            "(WITH RECURSIVE s (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM s WHERE n < 25000) SELECT n FROM s) numbers",
            "generate_series(2, 25000) AS numbers (n)",
            &on_mysql,
        );
        db.run(&park(&db, "behind_parked", many)).await;
        db.run(&park(&db, "quarantined", "(SELECT 1 AS n) numbers")).await;
        let status = outbox_runtime::admin::status(&db.conn).await.unwrap();
        let counted: Vec<_> = status.parked.iter().map(|parked| (parked.reason.is_some(), parked.events)).collect();
        assert!(counted.contains(&(true, 1)) && counted.contains(&(false, 20_000)), "{counted:?}");
        let doctor = outbox(&db, &["doctor"]).await;
        assert_eq!(doctor.code, ExitCode::from(3), "{doctor:?}");
        assert!(doctor.text.contains("`billing` has parked 1 (quarantined)"), "{doctor:?}");
    }
}

each_database! {
    async fn a_newer_version_waits_for_the_newer_program(db: TestDb) {
        make_ledger(&db.conn).await;
        let (mut broker, source) = Broker::new();
        let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let running = tokio::spawn(old.run(source));
        broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
        let list = done(&db, &["quarantine", "list", "--consumer", "billing"]).await;
        assert!(list.text.contains("newer version"), "{list:?}");
        running.abort();

        let new = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
        let mut status = new.status();
        let (_broker, source) = Broker::new();
        tokio::spawn(new.run(source));
        until(&mut status, |status| status.applied == 1).await;
        let list = done(&db, &["quarantine", "list", "--consumer", "billing"]).await;
        assert_eq!(list.text.trim(), "Nothing of consumer `billing` waits for a repair.");
    }
}

each_database! {
    async fn a_broker_that_is_gone_is_suspected(db: TestDb) {
        fixtures::create_tables(&db).await;
        let is_back = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&is_back);
        let judge = move |_: &outbox_runtime::Envelope| {
            if seen.load(Ordering::SeqCst) { Ok(()) } else { Err(PublishError::unavailable("connection refused")) }
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let relay = quick(&db.conn, publisher.clone()).lease(Duration::from_secs(10)).start().await.unwrap();
        relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
        orders(&db, 3, 1).await;
        age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(doctor.text.contains("the broker does not answer"), "{doctor:?}");
        // It needs nobody.
        is_back.store(true, Ordering::SeqCst);
        publisher.recorder.wait_for(3).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        let doctor = outbox(&db, &["doctor"]).await;
        assert_ne!(doctor.code, ExitCode::FAILURE);
        assert!(!doctor.text.contains("the broker does not answer"), "{doctor:?}");
        relay.stop().await.unwrap();
    }
}
