//! CLI commands that inspect, repair, migrate, replay and clean up the outbox.

use std::process::ExitCode;

use outbox_cli::{self as cli, clap::Parser as _};
use outbox_runtime::{
    RetryPolicy,
    testing::fault::{Fault, FaultPoint, arm},
    transport::PublishError,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    consumer::shop::publish,
    fixtures,
    load::{FillSpec, fill},
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, save_orders},
    retention::age,
};
use serde_json::Value;

/// Runs the CLI against `db` and asserts that it reports an unfinished erasure.
pub async fn outbox_unfinished(db: &TestDb, args: &[&str]) -> CliOutput {
    let output = outbox(db, args).await;
    assert_eq!(output.code, ExitCode::from(5), "{args:?}: {output:?}");
    output
}

#[databases(sqlite, postgres, mariadb)]
async fn poison_event_is_reported_and_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 3).await[0].to_string();
    save_orders(&db, 2, 1).await;
    let decide = move |event: &outbox_runtime::Envelope| {
        let is_bad = event.context.aggregate_id == bad && event.context.aggregate_sequence == 1;
        if is_bad && event.event_type != outbox_runtime::event::SKIPPED_EVENT {
            Err(PublishError::rejected("the broker says 422"))
        } else {
            Ok(())
        }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay =
        fast_relay(&db.conn, publisher.clone()).retries(RetryPolicy::default().max_attempts(1)).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    publisher.recorder.wait_for(2).await;
    db.until("SELECT count(*) FROM outbox_pending", 3).await;

    // Diagnose the blocked aggregate.
    let status = outbox_ok(&db, &["status"]).await;
    assert!(status.stdout.contains("1 quarantined"), "{status:?}");
    let doctor = outbox(&db, &["doctor"]).await;
    assert_eq!(doctor.code, ExitCode::from(3));
    assert!(doctor.stdout.contains("outbox parked list"), "{doctor:?}");
    let list = outbox_ok(&db, &["parked", "list", "--json"]).await.json();
    assert!(list[0]["error"].as_str().unwrap().ends_with("the broker says 422"), "{list}");
    let id = list[0]["event_id"].as_str().unwrap().to_owned();
    let waiting = outbox_ok(&db, &["events", "list", "--unpublished", "--json"]).await.json();
    let states: Vec<_> = waiting.as_array().unwrap().iter().map(|event| event["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["quarantined", "parked", "parked"]);
    let blocked = outbox_ok(&db, &["events", "list", "--state", "parked", "--json"]).await.json();
    assert_eq!(blocked.as_array().unwrap(), &waiting.as_array().unwrap()[1..]);
    let ready = outbox_ok(&db, &["events", "list", "--state", "pending"]).await;
    assert_eq!(ready.stdout.trim(), "No matching events.");
    let shown = outbox_ok(&db, &["events", "show", &id]).await;
    assert!(shown.stdout.contains("the broker says 422") && shown.stdout.contains("quarantined"), "{shown:?}");

    // A replay sends the other aggregates and reports the held one.
    let argv = ["outbox", "--database-url", &db.url, "replay", "--all-consumers", "--to", "bus", "--yes", "--json"];
    let cli = cli::Cli::try_parse_from(argv).unwrap().publisher("bus", Recorder::new());
    let mut stdout = Vec::new();
    assert_eq!(cli::run_to(cli, &mut stdout, &mut std::io::sink()).await, ExitCode::SUCCESS);
    let sent: Value = serde_json::from_slice(&stdout).unwrap();
    assert_eq!((&sent["events"], &sent["held"][0]["from_sequence"]), (&2.into(), &1.into()), "{sent}");

    // Without confirmation, nothing changes.
    let skip = ["parked", "skip", &id, "--actor", "ada", "--reason", "sent by hand"];
    let unconfirmed = outbox(&db, &skip).await;
    assert_eq!(unconfirmed.code, ExitCode::from(4), "{unconfirmed:?}");
    let dry_run = outbox_ok(&db, &[&skip[..], &["--dry-run"]].concat()).await;
    assert!(dry_run.stdout.contains("would be skipped"), "{dry_run:?}");
    assert_eq!(db.rows("outbox_repairs").await, 0);
    let retried = outbox_ok(&db, &["parked", "retry", "--all", "--dry-run", "--json"]).await.json();
    assert_eq!(retried["events"], 1);

    outbox_ok(&db, &[&skip[..], &["--yes"]].concat()).await;
    publisher.recorder.wait_for(5).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    let audit_sql =
        "SELECT count(*) FROM outbox_repairs WHERE actor = 'ada' AND reason = 'sent by hand' AND kind = 'skip'";
    assert_eq!(db.count(audit_sql).await, 1);
    let again = outbox(&db, &[&skip[..], &["--yes"]].concat()).await;
    assert_eq!(again.code, ExitCode::FAILURE);
    assert!(again.stderr.contains("is not quarantined or being retried"), "{again:?}");
    let shown = outbox_ok(&db, &["events", "show", &id]).await;
    assert!(shown.stdout.contains("skip by ada") && shown.stdout.contains("published"), "{shown:?}");
    relay.stop().await.unwrap();
}

/// An operator who retried an event too early can still skip it.
#[databases(sqlite, extended(postgres, mariadb))]
async fn event_awaiting_retry_can_be_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 2).await;
    let rejecting = Failing { recorder: Recorder::new(), decide: |_: &_| Err(PublishError::rejected("no")) };
    let relay = fast_relay(&db.conn, rejecting).retries(RetryPolicy::default().max_attempts(1)).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    let id = outbox_ok(&db, &["parked", "list", "--json"]).await.json()[0]["event_id"].as_str().unwrap().to_owned();
    outbox_ok(&db, &["parked", "retry", &id]).await;
    assert_eq!(outbox_ok(&db, &["parked", "list", "--json"]).await.json(), serde_json::json!([]));
    outbox_ok(&db, &["parked", "skip", &id, "--actor", "ada", "--reason", "it will fail again", "--yes"]).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(2).await;
    relay.stop().await.unwrap();
    assert_eq!(recorder.log()[0].event_type, outbox_runtime::event::SKIPPED_EVENT);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outbox_without_a_transport_does_not_require_a_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("no consumer has subscribed to this outbox, with 3 events pending"), "{doctor:?}");
    assert!(!doctor.stdout.contains("no relay"), "{doctor:?}");
    assert_eq!(doctor.code, ExitCode::from(3));
    let status = outbox_ok(&db, &["status"]).await;
    assert!(status.stdout.contains("transport  none") && !status.stdout.contains("No relay"), "{status:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn missing_relay_is_reported(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("INSERT INTO outbox_owner (only_row, profile) VALUES (true, '{}')").await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("no relay is running, with 0 events pending"), "{doctor:?}");
    save_orders(&db, 3, 1).await;
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("no relay is running, with 3 events pending"), "{doctor:?}");
    assert_eq!(doctor.code, ExitCode::from(3));
    let status = outbox_ok(&db, &["status"]).await;
    assert!(status.stdout.contains("No relay is running") && status.stdout.contains("3 events"), "{status:?}");

    // The leases of a crashed relay expire without operator action.
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
    let held = outbox_ok(&db, &["status", "--json"]).await.json();
    assert_eq!(held["relays"][0]["lanes"], 64, "{held}");
    assert_eq!(held["lanes"][63]["relay"], held["relays"][0]["relay"]);
    drop(relay);
    let top = outbox_ok(&db, &["top", "--json", "--interval", "100ms", "--count", "25"]).await;
    let lines: Vec<Value> = top.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 25);
    let last = &lines[24];
    assert_eq!((&last["relays"][0]["live"], &last["lanes"][63]["relay"]), (&false.into(), &Value::Null), "{last}");
    assert!(lines[1]["pending_change_per_second"].is_number());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn migrate_is_incremental_and_idempotent(migrated: TestDb) {
    let db = TestDb::empty(migrated.kind).await;
    let missing = outbox(&db, &["status"]).await;
    assert_eq!(missing.code, ExitCode::FAILURE);
    assert!(missing.stderr.contains("migrat"), "{missing:?}");
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("outbox migrate") && doctor.code == ExitCode::from(3), "{doctor:?}");
    // An application table with the name of an inbox table makes the whole migration fail.
    let conflicting = TestDb::empty(db.kind).await;
    conflicting.run("CREATE TABLE outbox_consumer_processed (theirs integer)").await;
    assert_eq!(outbox(&conflicting, &["migrate"]).await.code, ExitCode::FAILURE);
    assert!(outbox(&conflicting, &["migrate", "--dry-run"]).await.stderr.contains("`outbox_consumer_processed`"));
    assert_eq!(outbox(&conflicting, &["migrate", "--part", "outbox", "--dry-run"]).await.code, ExitCode::SUCCESS);
    let dry_run = outbox_ok(&db, &["migrate", "--part", "outbox", "--lanes", "16", "--dry-run", "--json"]).await.json();
    assert_eq!(dry_run["migrations"], serde_json::json!(["outbox"]));
    outbox_ok(&db, &["migrate", "--part", "outbox", "--lanes", "16"]).await;
    assert_eq!(db.rows("outbox_lanes").await, 16);
    outbox_ok(&db, &["status"]).await;
    // Add the inbox tables. A further run has nothing to apply.
    outbox_ok(&db, &["migrate"]).await;
    let rerun = outbox_ok(&db, &["migrate", "--json"]).await.json();
    assert_eq!(rerun["migrations"], serde_json::json!([]));
    assert_eq!(db.rows("outbox_lanes").await, 16);
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(!doctor.stdout.contains("migrate"), "{doctor:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn migrate_shares_its_ledger_with_the_library(kind: Kind) {
    let db = TestDb::empty(kind).await;
    outbox_ok(&db, &["migrate", "--part", "outbox"]).await;
    db.migrate().await;
    assert_eq!(outbox_ok(&db, &["migrate"]).await.stdout, "The schema is up to date.\n");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn dry_run_of_a_replay_reports_a_gap(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 2).await;
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 1").await;
    let dry_run = ["replay", "--to", "bus", "--aggregate-type", "order", "--dry-run"];
    let warned = outbox_ok(&db, &dry_run).await;
    assert!(warned.stderr.contains("the replay would fail: history gap: sequence 1 of order"), "{warned:?}");
    let accepted = outbox_ok(&db, &[&dry_run[..], &["--accept-gaps", "--json"]].concat()).await;
    assert_eq!(accepted.json()["events"], 1);
    assert!(!accepted.stderr.contains("history gap"), "{accepted:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_events_are_replayed_and_cleaned(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 3, 2).await[0].to_string();
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let dry_run = outbox_ok(&db, &["replay", "--to", "bus", "--dry-run", "--json"]).await.json();
    assert_eq!(dry_run["events"], 6);
    let one = ["replay", "--all-consumers", "--to", "bus", "--aggregate-type", "order", "--aggregate-id", &id];
    let dry_run = outbox_ok(&db, &[&one[..], &["--dry-run", "--json"]].concat()).await.json();
    assert_eq!(dry_run["events"], 2);
    let misspelt = ["replay", "--all-consumers", "--to", "bus", "--event-type", "order.riased"];
    for mode in ["--yes", "--dry-run"] {
        let failed = outbox(&db, &[&misspelt[..], &[mode]].concat()).await;
        assert_eq!(failed.code, ExitCode::FAILURE, "{failed:?}");
        assert!(failed.stderr.contains("log has no events of type `order.riased`"), "{failed:?}");
        let unknown = outbox(&db, &["replay", "--all-consumers", "--to", "buss", mode]).await;
        assert_eq!(unknown.code, ExitCode::FAILURE, "{unknown:?}");
        assert!(unknown.stderr.contains("unknown broker `buss`"), "{unknown:?}");
    }

    // An application that embeds the CLI can register the publisher.
    let recorder = Recorder::new();
    let argv = ["outbox", "--database-url", &db.url].into_iter().chain(one).chain(["--yes", "--json"]);
    let cli = cli::Cli::try_parse_from(argv).unwrap().publisher("bus", recorder.clone());
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let code = cli::run_to(cli, &mut stdout, &mut stderr).await;
    assert_eq!(code, ExitCode::SUCCESS, "{}", String::from_utf8_lossy(&stderr));
    assert_eq!(serde_json::from_slice::<Value>(&stdout).unwrap()["events"], 2);
    recorder.wait_for(2).await;

    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    save_orders(&db, 1, 1).await;
    let dry_run = outbox_ok(&db, &["cleanup", "--older-than", "1d", "--dry-run", "--json"]).await.json();
    assert_eq!((dry_run["deleted"].as_u64(), db.rows("outbox_events").await), (Some(6), 7));
    let unconfirmed = outbox(&db, &["cleanup", "--older-than", "1d"]).await;
    assert_eq!(unconfirmed.code, ExitCode::from(4), "{unconfirmed:?}");
    let cleaned = outbox_ok(&db, &["cleanup", "--older-than", "1d", "--yes", "--json"]).await.json();
    assert_eq!(cleaned["deleted"], 6);
    assert_eq!(db.rows("outbox_events").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_with_only_an_end_time_reports_gaps(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 4).await;
    db.run("DELETE FROM outbox_pending").await;
    let args = ["replay", "--all-consumers", "--to", "bus", "--until", "2100-01-01T00:00:00Z", "--yes", "--json"];
    let complete = outbox_ok(&db, &args).await;
    assert_eq!(complete.json()["events"], 4);
    assert_eq!(serde_json::from_str::<Value>(&complete.stderr).unwrap()["replay_id"], complete.json()["replay_id"]);
    for missing in [3, 1] {
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_sequence = {missing}")).await;
        let failed = outbox(&db, &args).await;
        assert!(failed.stderr.contains(&format!("history gap: sequence {missing} ")), "{failed:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_prints_resume_point_before_sending(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    db.run("DELETE FROM outbox_pending").await;
    let gated = Gated::new();
    let argv = ["outbox", "--database-url", &db.url, "replay", "--all-consumers", "--to", "bus", "--yes"];
    let cli = cli::Cli::try_parse_from(argv).unwrap().publisher("bus", gated.clone());
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    tokio::select! {
        code = cli::run_to(cli, &mut stdout, &mut stderr) => panic!("the replay ended with {code:?}"),
        () = gated.wait_for_arrivals(1) => {}
    }
    let stderr = String::from_utf8(stderr).unwrap();
    let point = stderr.split_whitespace().skip_while(|word| *word != "--resume").nth(1).unwrap();
    let resumed = outbox_ok(&db, &["replay", "--to", "bus", "--resume", point, "--yes", "--json"]).await;
    assert_eq!(resumed.json()["events"], db.rows("outbox_events").await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_prints_error_of_unavailable_broker(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    db.run("DELETE FROM outbox_pending").await;
    let is_up = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let decide = move |_: &outbox_runtime::Envelope| {
        let was_up = is_up.swap(true, std::sync::atomic::Ordering::Relaxed);
        if was_up { Ok(()) } else { Err(PublishError::unavailable("invalid peer certificate")) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let argv = ["outbox", "--database-url", &db.url, "replay", "--all-consumers", "--to", "bus", "--yes"];
    let cli = cli::Cli::try_parse_from(argv).unwrap().publisher("bus", publisher);
    let mut stderr = Vec::new();
    assert_eq!(cli::run_to(cli, &mut std::io::sink(), &mut stderr).await, ExitCode::SUCCESS);
    let stderr = String::from_utf8(stderr).unwrap();
    assert!(stderr.contains("warning: the broker is unavailable: invalid peer certificate"), "{stderr}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_reports_rejected_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 3).await;
    db.run("DELETE FROM outbox_pending").await;
    let second = db.log().await[1].event_id.clone();
    let decide = |event: &outbox_runtime::Envelope| match event.context.aggregate_sequence {
        2 => Err(PublishError::rejected("the broker says 422")),
        _ => Ok(()),
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let formats: [&[&str]; 2] = [&[], &["--json"]];
    let mut outputs = Vec::new();
    for format_flags in formats {
        let argv = [
            "outbox",
            "--database-url",
            &db.url,
            "replay",
            "--all-consumers",
            "--to",
            "bus",
            "--skip-rejected",
            "--yes",
        ];
        let cli =
            cli::Cli::try_parse_from(argv.iter().chain(format_flags)).unwrap().publisher("bus", publisher.clone());
        let mut stdout = Vec::new();
        assert_eq!(cli::run_to(cli, &mut stdout, &mut std::io::sink()).await, ExitCode::SUCCESS);
        outputs.push(String::from_utf8(stdout).unwrap());
    }
    let description = format!("event {second} (`order.raised` version 1, sequence 2 of order");
    assert!(outputs[0].contains(&description) && outputs[0].contains("the broker says 422"), "{outputs:?}");
    let json: Value = serde_json::from_str(&outputs[1]).unwrap();
    let reported = json["rejected_events"][0]["event_id"].as_str();
    assert_eq!((json["rejected"].as_u64(), reported), (Some(1), Some(&*second)), "{json}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn status_reports_unclaimed_lanes_with_large_backlog(db: TestDb) {
    fixtures::create_tables(&db).await;
    // Exceed the limit up to which the backlog is counted exactly.
    fill(&db, FillSpec::new(1, 64, 320)).await;
    let later = db.by_kind(
        "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + 3600000000",
        "clock_timestamp() + interval '1 hour'",
        "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    );
    db.run(&format!("INSERT INTO outbox_relays (relay_id, heartbeat_until) VALUES ('night', {later})")).await;
    db.run(&format!("UPDATE outbox_lanes SET claimed_by = 'night', claim_until = {later} WHERE lane <> 7")).await;
    // An old quarantined aggregate must not affect the age of the oldest ready event.
    age(&db, "outbox_events", "recorded_at", 2, "aggregate_id = '1'").await;
    db.run("UPDATE outbox_pending SET held = TRUE WHERE lane = 0").await;
    db.run(
        "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state) \
         SELECT aggregate_type, aggregate_id, 0, event_id, aggregate_sequence, 'quarantined' FROM outbox_events \
         WHERE aggregate_id = '1' AND aggregate_sequence = 1",
    )
    .await;
    let status = outbox_ok(&db, &["status"]).await;
    assert!(status.stdout.contains("64, 1 without a relay: 7\n"), "{status:?}");
    assert!(status.stdout.contains(", oldest 2h"), "{status:?}");
    assert!(status.stdout.contains(", oldest ready "), "{status:?}");
    let json = outbox_ok(&db, &["status", "--json"]).await.json();
    assert!(json["oldest_ready_age_seconds"].as_f64().unwrap() < 3_600.0, "{json}");
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault; requires nextest"]
async fn failed_cleanup_reports_partial_progress(db: TestDb) {
    fixtures::create_tables(&db).await;
    fill(&db, FillSpec::new(1, 10, 150)).await;
    db.run("DELETE FROM outbox_pending").await;
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    let _fault = arm(FaultPoint::DuringCleanup, Fault::Error, 2);
    let failed = outbox(&db, &["cleanup", "--older-than", "1d", "--yes"]).await;
    assert_eq!(failed.code, ExitCode::FAILURE, "{failed:?}");
    assert!(failed.stderr.contains("1000 events were deleted before the error"), "{failed:?}");
    assert_eq!(db.rows("outbox_events").await, 500);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_selects_events_by_their_publication(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 3).await;
    publish(&db).await;
    // These two are published two days after they were saved.
    fill(&db, FillSpec::new(1, 1, 2)).await;
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    save_orders(&db, 1, 4).await;
    publish(&db).await;
    let from = (chrono::Utc::now() - chrono::TimeDelta::hours(1)).to_rfc3339();
    let command = ["replay", "--consumer=mail", "--to=bus", "--from", &from, "--yes", "--json"];
    assert_eq!(outbox_ok(&db, &command).await.json()["events"], 6);
}

#[test]
fn replay_must_state_its_recipients() {
    let parses = |extra: &[&str]| {
        let argv = [&["outbox", "--database-url", "sqlite::memory:", "replay", "--to", "bus"][..], extra].concat();
        cli::Cli::try_parse_from(argv).is_ok()
    };
    let id = "0193d7f0-0000-7000-8000-000000000000";
    let all = "--all-consumers";
    let one = "--consumer=billing";
    assert!(parses(&[all]) && parses(&[one]) && parses(&["--resume", id]));
    assert!(!parses(&[]) && !parses(&[all, one]));
    assert!(!parses(&[all, "--resume", id]) && !parses(&[one, "--resume", id]));
}

#[test]
fn debug_output_omits_passwords() {
    let argv = [
        "outbox",
        "--database-url",
        "postgres://ada:secret@db",
        "replay",
        "--all-consumers",
        "--to",
        "nats://ada:secret@broker",
    ];
    let cli = cli::Cli::try_parse_from(argv).unwrap();
    assert!(!format!("{cli:?}").contains("secret"), "{cli:?}");
}

#[test]
fn retry_requires_either_an_event_id_or_all() {
    let parses = |args: &[&str]| cli::Cli::try_parse_from(["outbox", "parked", "retry"].iter().chain(args)).is_ok();
    let id = "01a28724-b7e8-703b-8da1-aec946b7bcb9";
    assert!(parses(&[id]));
    assert!(parses(&["--all", "--consumer", "billing", "--aggregate-type", "order"]));
    assert!(!parses(&[]));
    assert!(!parses(&["--aggregate-type", "order"]));
    assert!(!parses(&[id, "--all"]));
    assert!(!parses(&[id, "--aggregate-type", "order"]));
    assert!(!parses(&[id, "--error", "503"]));
    assert!(!parses(&["--all", "--cause", "qaurantined"]));
    assert!(parses(&["--all", "--consumer", "billing", "--event-type", "order.placed", "--cause", "newer-version"]));
}
