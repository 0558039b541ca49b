//! CLI diagnosis and repair of blocked consumers and broker outages.

use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{Consumer, Delivery, RetryPolicy, Tx, transport::PublishError};
use outbox_test_support::{
    ConsumerBuilderExt as _, RETRY, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Added, Broker, add, effects, event, event_of, last_sequence, make_ledger, until},
    fixtures, mysql_series,
    publisher::{Failing, Recorder},
    relay::{fast_relay, save_orders},
    retention::age,
    wait::within,
};

const AUDIT: [&str; 5] = ["--actor", "ada", "--reason", "lost in the move", "--yes"];

#[databases(sqlite, postgres, mariadb)]
async fn quarantined_consumer_event_is_listed_and_replaced(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(RetryPolicy::default().max_attempts(1)).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if event.amount < 5 {
                anyhow::bail!("too little");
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

    let output = outbox_ok(&db, &["status"]).await;
    assert!(output.stdout.contains("billing") && output.stdout.contains("quarantined"), "{output:?}");
    let list = outbox_ok(&db, &["parked", "list", "--consumer", "billing", "--json"]).await.json();
    assert!(list[0]["error"].as_str().unwrap().contains("too little"), "{list}");
    let id = bad.context.event_id.to_string();
    // Even a dry run detects that there is no gap to accept.
    let accept = ["parked", "accept-gap", &id, "--consumer", "billing", "--dry-run"];
    let failed = outbox(&db, &[&accept[..], &AUDIT].concat()).await;
    assert!(failed.code == ExitCode::FAILURE && failed.stderr.contains("missing"), "{failed:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let replace = ["parked", "replace", &id, "--consumer", "billing", "--payload", path];
    std::fs::write(path, r#"{"amount": "many"}"#).unwrap();
    let failed = outbox(&db, &[&replace[..], &AUDIT].concat()).await;
    assert!(failed.stderr.contains("does not match") && failed.stderr.contains("amount"), "{failed:?}");
    std::fs::write(path, r#"{"amount": 1, "amont": 7}"#).unwrap();
    for mode in [&[][..], &["--dry-run"]] {
        let failed = outbox(&db, &[&replace[..], &AUDIT, mode].concat()).await;
        assert!(failed.stderr.contains("field `amont` does not exist in version 1"), "{failed:?}");
    }
    std::fs::write(path, r#"{"amount": 7}"#).unwrap();
    outbox_ok(&db, &[&replace[..], &AUDIT].concat()).await;
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(db.count("SELECT amount FROM ledger").await, 7);
    let audit_sql = "SELECT count(*) FROM outbox_consumer_repairs WHERE actor = 'ada' AND reason = 'lost in the move'";
    assert_eq!(db.count(audit_sql).await, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn gap_is_reported_and_accepted(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let early = event("a", 3);
    broker.settle(&early).await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("`billing` cannot apply 1 event until earlier"), "{doctor:?}");
    let id = early.context.event_id.to_string();
    let shown = outbox_ok(&db, &["parked", "show", &id, "--consumer", "billing"]).await;
    assert!(
        shown.stdout.contains("reason      gap") && shown.stdout.contains("sequence 2 of its aggregate is missing"),
        "{shown:?}"
    );
    let accept = [&["parked", "accept-gap", &id, "--consumer", "billing"][..], &AUDIT].concat();
    outbox_ok(&db, &[&accept[..], &["--dry-run"]].concat()).await;
    let retried = outbox(&db, &["parked", "retry", &id, "--consumer", "billing"]).await;
    assert!(retried.stderr.contains(&format!("cannot retry event {id}: sequence 2")), "{retried:?}");
    let skipped = outbox(&db, &[&["parked", "skip", &id, "--consumer", "billing"][..], &AUDIT].concat()).await;
    assert!(skipped.stderr.contains(&format!("cannot remove event {id}: sequence 2")), "{skipped:?}");
    let misspelt = outbox(&db, &["parked", "show", &id, "--consumer", "biling"]).await;
    assert!(misspelt.stderr.contains("known consumers: billing"), "{misspelt:?}");
    let list = outbox_ok(&db, &["parked", "list"]).await;
    assert!(list.stdout.contains("1 parked event; run `outbox parked list --consumer billing`"), "{list:?}");
    let shown = outbox(&db, &["parked", "show", &id]).await;
    assert!(shown.stderr.contains("--consumer with one of: billing"), "{shown:?}");
    let accepted = outbox_ok(&db, &accept).await;
    assert!(accepted.stdout.contains("gap of 1 missing event."), "{accepted:?}");
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 3]);

    let wild = event("a", i64::MAX);
    broker.settle(&wild).await;
    let id = wild.context.event_id.to_string();
    let accept = ["parked", "accept-gap", &id, "--consumer", "billing", "--dry-run"];
    let preview = outbox_ok(&db, &[&accept[..], &AUDIT].concat()).await;
    assert!(preview.stdout.contains("9223372036854775803 missing events"), "{preview:?}");
    outbox_ok(&db, &[&["parked", "discard", &id, "--consumer", "billing"][..], &AUDIT].concat()).await;
    assert_eq!((db.rows("outbox_consumer_parked").await, last_sequence(&db.conn, "a").await), (0, Some(3)));
}

/// Returns SQL that parks one event per row of `numbers`, a table expression with the sequence in column `n`.
fn park_sql(db: &TestDb, reason: &str, numbers: &str) -> String {
    let event_id = db.by_kind(
        "printf('00000000-0000-7000-8000-%012d', n)",
        "CAST('00000000-0000-7000-8000-' || lpad(CAST(n AS text), 12, '0') AS uuid)",
        "concat('00000000-0000-7000-8000-', lpad(n, 12, '0'))",
    );
    format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
         SELECT 'billing', {event_id}, '/ledger/a', 'ledger', 'a', n, '{{}}', '{reason}' FROM {numbers}"
    )
}

/// Uses an inbox-only database with more blocked events than the status query counts.
#[databases(sqlite, extended(postgres, mariadb))]
async fn quarantined_event_is_reported_despite_many_blocked_events(migrated: TestDb) {
    let db = TestDb::empty(migrated.kind).await;
    outbox_ok(&db, &["migrate", "--part", "inbox"]).await;
    let on_mysql = format!("(SELECT n FROM ({}) s WHERE n >= 2) numbers", mysql_series(25_001));
    let many = db.by_kind(
        "(WITH RECURSIVE s (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM s WHERE n < 25000) \
         SELECT n FROM s) numbers",
        "generate_series(2, 25000) AS numbers (n)",
        &on_mysql,
    );
    db.run(&park_sql(&db, "behind_parked", many)).await;
    db.run(&park_sql(&db, "quarantined", "(SELECT 1 AS n) numbers")).await;
    let status = outbox_runtime::admin::unstable::status(&db.conn).await.unwrap();
    let counts: Vec<_> = status.parked.iter().map(|parked| (parked.reason.is_some(), parked.events)).collect();
    assert!(counts.contains(&(true, 1)) && counts.contains(&(false, 20_000)), "{counts:?}");
    let doctor = outbox(&db, &["doctor"]).await;
    assert_eq!(doctor.code, ExitCode::from(3), "{doctor:?}");
    assert!(doctor.stdout.contains("`billing` has quarantined 1 event;"), "{doctor:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn newer_event_version_is_listed_until_consumer_is_upgraded(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let running = tokio::spawn(old.run(source));
    broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
    let list = outbox_ok(&db, &["parked", "list", "--consumer", "billing"]).await;
    assert!(list.stdout.contains("newer version"), "{list:?}");
    running.abort();

    let new = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
    let mut status = new.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(new.run(source));
    until(&mut status, |status| status.applied == 1).await;
    let list = outbox_ok(&db, &["parked", "list", "--consumer", "billing"]).await;
    assert_eq!(list.stdout.trim(), "Consumer `billing` has no events awaiting repair.");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_broker_outage(db: TestDb) {
    fixtures::create_tables(&db).await;
    let is_available = Arc::new(AtomicBool::new(false));
    let available = Arc::clone(&is_available);
    let decide = move |_: &outbox_runtime::Envelope| {
        if available.load(Ordering::SeqCst) { Ok(()) } else { Err(PublishError::unavailable("connection refused")) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).lease(Duration::from_secs(10)).start().await.unwrap();
    relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
    save_orders(&db, 3, 1).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("the broker may be unavailable"), "{doctor:?}");
    // The relay recovers without operator action.
    is_available.store(true, Ordering::SeqCst);
    publisher.recorder.wait_for(3).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert_ne!(doctor.code, ExitCode::FAILURE);
    assert!(!doctor.stdout.contains("the broker may be unavailable"), "{doctor:?}");
    relay.stop().await.unwrap();
}

/// Runs its arguments on a terminal. Prints a line once they prompt, and confirms when its own input closes.
const CONFIRM_LATER: &str = r"
import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
output = b''
while b'[y/N]' not in output:
    output += os.read(terminal, 4096)
print(flush=True)
sys.stdin.read()
os.write(terminal, b'y')
try:
    while chunk := os.read(terminal, 4096):
        sys.stdout.buffer.write(chunk)
except OSError:
    pass
";

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "requires Python"]
async fn skip_conflicts_with_a_repair_made_during_its_prompt(db: TestDb) {
    use outbox_runtime::admin::repair::{self, Change, EventRepair, Target};
    use tokio::io::AsyncReadExt as _;

    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .on(async |_: Added, _: Delivery, _: &Tx| Err(outbox_runtime::consumer::permanent("too little")));
    let (mut broker, source) = Broker::new();
    let bad = event("a", 1);
    let run = tokio::spawn(consumer.run(source));
    broker.settle(&bad).await;
    drop(broker);
    run.await.unwrap().unwrap();

    let id = bad.context.event_id;
    let mut skip = tokio::process::Command::new("python3")
        .args(["-c", CONFIRM_LATER, env!("CARGO_BIN_EXE_outbox-cli"), "--database-url", &db.url])
        .args(["parked", "skip", &id.to_string(), "--consumer", "billing"])
        .args(&AUDIT[..4])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    within(skip.stdout.as_mut().unwrap().read_u8()).await.unwrap();
    let target = Target::Consumer("billing");
    let payload = serde_json::json!({ "amount": 7 });
    let replacement = repair::Replacement::unchecked("ledger.added", 1, &payload).unwrap();
    EventRepair::new(target, id, Change::Replace(replacement)).apply(&db.conn, RETRY).await.unwrap();
    let output = String::from_utf8(within(skip.wait_with_output()).await.unwrap().stdout).unwrap();
    assert_eq!(repair::envelope(&db.conn, target, id).await.unwrap().unwrap().payload, payload, "{output}");
    assert!(output.contains("changed"), "{output}");
}
