//! The command line, used as somebody would who is woken at night.

use std::process::ExitCode;

use outbox_runtime::{
    PublishError, RetryPolicy,
    clap::Parser as _,
    cli,
    testing::fault::{Fault, FaultPoint, arm},
};
use serde_json::Value;

use crate::{
    drill::{Filling, fill},
    fixtures,
    relay::{orders, quick},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

/// What a command said, and how it ended.
#[derive(Debug)]
pub struct CliOutput {
    pub code: ExitCode,
    pub text: String,
    pub complaint: String,
}

impl CliOutput {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Runs `outbox …` on this database.
pub async fn outbox(db: &TestDb, args: &[&str]) -> CliOutput {
    let all = ["outbox", "--database-url", &db.url].into_iter().chain(args.iter().copied());
    let cli = cli::Cli::try_parse_from(all).unwrap_or_else(|error| panic!("{error}"));
    let (mut text, mut complaint) = (Vec::new(), Vec::new());
    let code = cli::run_to(cli, &mut text, &mut complaint).await;
    CliOutput { code, text: String::from_utf8(text).unwrap(), complaint: String::from_utf8(complaint).unwrap() }
}

/// It must succeed.
pub async fn done(db: &TestDb, args: &[&str]) -> CliOutput {
    let said = outbox(db, args).await;
    assert_eq!(said.code, ExitCode::SUCCESS, "{args:?}: {said:?}");
    said
}

each_database! {
    async fn a_poison_event_is_found_and_skipped(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = orders(&db, 1, 3).await[0].to_string();
        orders(&db, 2, 1).await;
        let judge = move |event: &outbox_runtime::Envelope| {
            let is_bad = event.context.aggregate_id == bad && event.context.aggregate_sequence == 1;
            if is_bad && event.event_type != outbox_runtime::SKIPPED_EVENT {
                Err(PublishError::rejected("the broker says 422"))
            } else {
                Ok(())
            }
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let relay = quick(&db.conn, publisher.clone())
            .retries(RetryPolicy::default().max_attempts(1))
            .start()
            .await
            .unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        publisher.recorder.wait_for(2).await;
        db.until("SELECT count(*) FROM outbox_pending", 3).await;

        // What is stuck, since when, and why?
        let status = done(&db, &["status"]).await;
        assert!(status.text.contains("1 in quarantine"), "{status:?}");
        let doctor = outbox(&db, &["doctor"]).await;
        assert_eq!(doctor.code, ExitCode::from(3));
        assert!(doctor.text.contains("outbox quarantine list"), "{doctor:?}");
        let list = done(&db, &["quarantine", "list", "--json"]).await.json();
        assert!(list[0]["error"].as_str().unwrap().ends_with("the broker says 422"), "{list}");
        let id = list[0]["event_id"].as_str().unwrap().to_owned();
        let waiting = done(&db, &["events", "list", "--unpublished", "--json"]).await.json();
        let states: Vec<_> = waiting.as_array().unwrap().iter().map(|event| event["state"].as_str().unwrap()).collect();
        assert_eq!(states, ["quarantined", "waiting", "waiting"]);
        let behind = done(&db, &["events", "list", "--state", "waiting", "--json"]).await.json();
        assert_eq!(behind.as_array().unwrap(), &waiting.as_array().unwrap()[1..]);
        let free = done(&db, &["events", "list", "--state", "pending"]).await;
        assert_eq!(free.text.trim(), "No such events.");
        let shown = done(&db, &["events", "show", &id]).await;
        assert!(shown.text.contains("the broker says 422") && shown.text.contains("quarantined"), "{shown:?}");

        // Others may be sent again meanwhile; it says what is left out.
        let all = ["outbox", "--database-url", &db.url, "replay", "--to", "bus", "--yes", "--json"];
        let cli = cli::Cli::try_parse_from(all).unwrap().publisher("bus", Recorder::new());
        let mut text = Vec::new();
        assert_eq!(cli::run_to(cli, &mut text, &mut std::io::sink()).await, ExitCode::SUCCESS);
        let sent: Value = serde_json::from_slice(&text).unwrap();
        assert_eq!((&sent["events"], &sent["held"][0]["from_sequence"]), (&2.into(), &1.into()), "{sent}");

        // Nobody is there to confirm, and nothing changes.
        let skip = ["quarantine", "skip", &id, "--actor", "ada", "--reason", "sent by hand"];
        let asked = outbox(&db, &skip).await;
        assert_eq!(asked.code, ExitCode::from(4), "{asked:?}");
        let planned = done(&db, &[&skip[..], &["--dry-run"]].concat()).await;
        assert!(planned.text.contains("would be skipped"), "{planned:?}");
        assert_eq!(db.rows("outbox_repairs").await, 0);
        let retried = done(&db, &["quarantine", "retry", "--all", "--dry-run", "--json"]).await.json();
        assert_eq!(retried["events"], 1);

        done(&db, &[&skip[..], &["--yes"]].concat()).await;
        publisher.recorder.wait_for(5).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        let noted =
            "SELECT count(*) FROM outbox_repairs WHERE actor = 'ada' AND reason = 'sent by hand' AND kind = 'skip'";
        assert_eq!(db.count(noted).await, 1);
        let again = outbox(&db, &[&skip[..], &["--yes"]].concat()).await;
        assert_eq!(again.code, ExitCode::FAILURE);
        assert!(again.complaint.contains("does not wait for a repair"), "{again:?}");
        let shown = done(&db, &["events", "show", &id]).await;
        assert!(shown.text.contains("skip by ada") && shown.text.contains("published"), "{shown:?}");
        relay.stop().await.unwrap();
    }
}

each_database! {
    /// Somebody has let it go too early.
    async fn what_is_being_tried_again_can_be_repaired(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 1, 2).await;
        let refusing = Failing { recorder: Recorder::new(), judge: |_: &_| Err(PublishError::rejected("no")) };
        let relay = quick(&db.conn, refusing).retries(RetryPolicy::default().max_attempts(1)).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        relay.stop().await.unwrap();
        let id = done(&db, &["quarantine", "list", "--json"]).await.json()[0]["event_id"].as_str().unwrap().to_owned();
        done(&db, &["quarantine", "retry", &id]).await;
        assert_eq!(done(&db, &["quarantine", "list", "--json"]).await.json(), serde_json::json!([]));
        done(&db, &["quarantine", "skip", &id, "--actor", "ada", "--reason", "it will fail again", "--yes"]).await;
        let recorder = Recorder::new();
        let relay = quick(&db.conn, recorder.clone()).start().await.unwrap();
        recorder.wait_for(2).await;
        relay.stop().await.unwrap();
        assert_eq!(recorder.log()[0].event_type, outbox_runtime::SKIPPED_EVENT);
    }
}

each_database! {
    async fn without_a_relay_it_says_so(db: TestDb) {
        fixtures::create_tables(&db).await;
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(doctor.text.contains("none runs, and 0 events wait"), "{doctor:?}");
        assert!(!doctor.text.contains("may not"), "{doctor:?}");
        orders(&db, 3, 1).await;
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(doctor.text.contains("none runs, and 3 events wait"), "{doctor:?}");
        assert_eq!(doctor.code, ExitCode::from(3));
        let status = done(&db, &["status"]).await;
        assert!(status.text.contains("No relay runs") && status.text.contains("3 events"), "{status:?}");

        // One that died holds its leases for a while: nobody needs to free them.
        let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
        relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
        let held = done(&db, &["status", "--json"]).await.json();
        assert_eq!(held["relays"][0]["lanes"], 64, "{held}");
        assert_eq!(held["lanes"][63]["relay"], held["relays"][0]["relay"]);
        drop(relay);
        let top = done(&db, &["top", "--json", "--interval", "100ms", "--count", "25"]).await;
        let lines: Vec<Value> = top.text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 25);
        let last = &lines[24];
        assert_eq!((&last["relays"][0]["live"], &last["lanes"][63]["relay"]), (&false.into(), &Value::Null), "{last}");
        assert!(lines[1]["pending_change_per_second"].is_number());
    }
}

each_database! {
    async fn tables_are_made_once(migrated: TestDb) {
        let db = TestDb::empty(migrated.kind).await;
        let missing = outbox(&db, &["status"]).await;
        assert_eq!(missing.code, ExitCode::FAILURE);
        assert!(missing.complaint.contains("migrat"), "{missing:?}");
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(doctor.text.contains("outbox migrate") && doctor.code == ExitCode::from(3), "{doctor:?}");
        // Half of it would be somebody else's.
        let taken = TestDb::empty(db.kind).await;
        taken.run("CREATE TABLE processed_events (theirs integer)").await;
        assert_eq!(outbox(&taken, &["migrate"]).await.code, ExitCode::FAILURE);
        assert!(!outbox(&taken, &["doctor"]).await.text.contains("outbox_migrations"));
        assert_eq!(outbox(&taken, &["migrate", "--part", "outbox", "--dry-run"]).await.code, ExitCode::SUCCESS);
        let planned = done(&db, &["migrate", "--part", "outbox", "--lanes", "16", "--dry-run", "--json"]).await.json();
        assert_eq!(planned["migrations"], serde_json::json!(["m20261201_000001_outbox_v1"]));
        done(&db, &["migrate", "--part", "outbox", "--lanes", "16"]).await;
        assert_eq!(db.rows("outbox_lanes").await, 16);
        done(&db, &["status"]).await;
        // The other half later, and then nothing is left to do.
        done(&db, &["migrate"]).await;
        let done_before = done(&db, &["migrate", "--json"]).await.json();
        assert_eq!(done_before["migrations"], serde_json::json!([]));
        assert_eq!(db.rows("outbox_lanes").await, 16);
        let doctor = outbox(&db, &["doctor"]).await;
        assert!(!doctor.text.contains("migrate"), "{doctor:?}");
    }
}

each_database! {
    async fn the_tables_of_a_program_are_left_to_its_migrator(db: TestDb) {
        fixtures::create_tables(&db).await;
        let refused = outbox(&db, &["migrate"]).await;
        assert!(refused.complaint.contains("the migrator of your program"), "{refused:?}");
    }
}

each_database! {
    async fn a_missing_index_is_found(db: TestDb) {
        fixtures::create_tables(&db).await;
        db.run(db.either(
            "DROP INDEX outbox_pending_reading",
            "DROP INDEX outbox_pending_reading",
            "DROP INDEX outbox_pending_reading ON outbox_pending",
        ))
        .await;
        let doctor = outbox(&db, &["doctor", "--json"]).await;
        assert_eq!(doctor.code, ExitCode::from(3));
        let found = doctor.json();
        let indexes = found.as_array().unwrap().iter().find(|found| found["subject"] == "indexes").unwrap();
        assert!(indexes["found"].as_str().unwrap().contains("outbox_pending_reading of outbox_pending"), "{indexes}");
    }
}

each_database! {
    async fn old_events_are_replayed_and_cleaned(db: TestDb) {
        fixtures::create_tables(&db).await;
        let id = orders(&db, 3, 2).await[0].to_string();
        let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        relay.stop().await.unwrap();
        let planned = done(&db, &["replay", "--to", "bus", "--dry-run", "--json"]).await.json();
        assert_eq!(planned["events"], 6);
        let one = ["replay", "--to", "bus", "--aggregate-type", "order", "--aggregate-id", &id];
        let planned = done(&db, &[&one[..], &["--dry-run", "--json"]].concat()).await.json();
        assert_eq!(planned["events"], 2);
        for (condition, name, of) in [("--aggregate-type", "odrer", "aggregate type"), ("--event-type", "order.riased", "event type")] {
            let misspelt = ["replay", "--to", "bus", condition, name];
            let planned = done(&db, &[&misspelt[..], &["--dry-run"]].concat()).await;
            let said = format!("the log has nothing of the {of} `{name}`");
            assert!(planned.text.to_lowercase().contains(&said), "{planned:?}");
            let refused = outbox(&db, &[&misspelt[..], &["--yes"]].concat()).await;
            assert_eq!(refused.code, ExitCode::FAILURE, "{refused:?}");
            assert!(refused.complaint.contains(&said), "{refused:?}");
        }
        let unknown = outbox(&db, &[&one[..], &["--yes"]].concat()).await;
        assert!(unknown.complaint.contains("knows no broker `bus`"), "{unknown:?}");

        // A program of one's own knows it.
        let recorder = Recorder::new();
        let all = ["outbox", "--database-url", &db.url].into_iter().chain(one).chain(["--yes", "--json"]);
        let cli = cli::Cli::try_parse_from(all).unwrap().publisher("bus", recorder.clone());
        let (mut text, mut complaint) = (Vec::new(), Vec::new());
        let code = cli::run_to(cli, &mut text, &mut complaint).await;
        assert_eq!(code, ExitCode::SUCCESS, "{}", String::from_utf8_lossy(&complaint));
        assert_eq!(serde_json::from_slice::<Value>(&text).unwrap()["events"], 2);
        recorder.wait_for(2).await;

        crate::relay::age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
        orders(&db, 1, 1).await;
        let planned = done(&db, &["cleanup", "--older-than", "1d", "--dry-run", "--json"]).await.json();
        assert_eq!((planned["deleted"].as_u64(), db.rows("outbox_events").await), (Some(6), 7));
        let asked = outbox(&db, &["cleanup", "--older-than", "1d"]).await;
        assert_eq!(asked.code, ExitCode::from(4), "{asked:?}");
        let cleaned = done(&db, &["cleanup", "--older-than", "1d", "--yes", "--json"]).await.json();
        assert_eq!(cleaned["deleted"], 6);
        assert_eq!(db.rows("outbox_events").await, 1);
    }
}

each_database! {
    async fn what_a_replay_leaves_out_is_named(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 1, 3).await;
        db.run("DELETE FROM outbox_pending").await;
        let second = db.log().await[1].event_id.clone();
        let judge = |event: &outbox_runtime::Envelope| match event.context.aggregate_sequence {
            2 => Err(PublishError::rejected("the broker says 422")),
            _ => Ok(()),
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let forms: [&[&str]; 2] = [&[], &["--json"]];
        let mut said = Vec::new();
        for form in forms {
            let all = ["outbox", "--database-url", &db.url, "replay", "--to", "bus", "--continue-on-error", "--yes"];
            let cli = cli::Cli::try_parse_from(all.iter().chain(form)).unwrap().publisher("bus", publisher.clone());
            let mut text = Vec::new();
            assert_eq!(cli::run_to(cli, &mut text, &mut std::io::sink()).await, ExitCode::SUCCESS);
            said.push(String::from_utf8(text).unwrap());
        }
        let named = format!("event {second} (`order.raised` version 1, number 2 of order");
        assert!(said[0].contains(&named) && said[0].contains("the broker says 422"), "{said:?}");
        let json: Value = serde_json::from_str(&said[1]).unwrap();
        let reported = json["bad_events"][0]["event_id"].as_str();
        assert_eq!((json["rejected"].as_u64(), reported), (Some(1), Some(&*second)), "{json}");
    }
}

each_database! {
    async fn lanes_without_a_relay_are_named_beside_any_backlog(db: TestDb) {
        fixtures::create_tables(&db).await;
        // More than are counted one by one.
        fill(&db, Filling::new(1, 64, 320)).await;
        let later = db.either(
            "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + 3600000000",
            "clock_timestamp() + interval '1 hour'",
            "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
        );
        db.run(&format!("INSERT INTO outbox_relays (relay_id, heartbeat_until) VALUES ('night', {later})")).await;
        db.run(&format!("UPDATE outbox_lanes SET claimed_by = 'night', claim_until = {later} WHERE lane <> 7")).await;
        // One has been refused for hours, which says nothing of the others.
        crate::relay::age(&db, "outbox_events", "recorded_at", 2, "aggregate_id = '1'").await;
        db.run("UPDATE outbox_pending SET held = TRUE WHERE lane = 0").await;
        db.run(
            "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state) \
             SELECT aggregate_type, aggregate_id, 0, event_id, aggregate_sequence, 'quarantined' FROM outbox_events \
             WHERE aggregate_id = '1' AND aggregate_sequence = 1",
        )
        .await;
        let status = done(&db, &["status"]).await;
        assert!(status.text.contains("64, 1 without a relay: 7\n"), "{status:?}");
        assert!(status.text.contains("the oldest waits for 2h"), "{status:?}");
        assert!(status.text.contains("the oldest that nothing holds for "), "{status:?}");
        let json = done(&db, &["status", "--json"]).await.json();
        assert!(json["oldest_ready_age_seconds"].as_f64().unwrap() < 3_600.0, "{json}");
    }
}

each_database! {
    ignore = "arms a process-wide fault; requires nextest";
    async fn cleanup_that_fails_half_way_says_how_far_it_was(db: TestDb) {
        fixtures::create_tables(&db).await;
        fill(&db, Filling::new(1, 10, 150)).await;
        db.run("DELETE FROM outbox_pending").await;
        crate::relay::age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
        let _second = arm(FaultPoint::DuringCleanup, Fault::Error, 2);
        let failed = outbox(&db, &["cleanup", "--older-than", "1d", "--yes"]).await;
        assert_eq!(failed.code, ExitCode::FAILURE, "{failed:?}");
        assert!(failed.complaint.contains("1000 events were deleted before that"), "{failed:?}");
        assert_eq!(db.rows("outbox_events").await, 500);
    }
}

#[test]
fn no_password_is_shown_where_somebody_logs_the_command() {
    let all = ["outbox", "--database-url", "postgres://ada:secret@db", "replay", "--to", "nats://ada:secret@broker"];
    let cli = cli::Cli::try_parse_from(all).unwrap();
    assert!(!format!("{cli:?}").contains("secret"), "{cli:?}");
}

#[test]
fn retry_requires_either_an_event_id_or_all() {
    let parses = |args: &[&str]| cli::Cli::try_parse_from(["outbox", "quarantine", "retry"].iter().chain(args)).is_ok();
    let id = "01a28724-b7e8-703b-8da1-aec946b7bcb9";
    assert!(parses(&[id]));
    assert!(parses(&["--all", "--consumer", "billing", "--aggregate-type", "order"]));
    assert!(!parses(&[]));
    assert!(!parses(&["--aggregate-type", "order"]));
    assert!(!parses(&[id, "--all"]));
    assert!(!parses(&[id, "--aggregate-type", "order"]));
    assert!(!parses(&["--all", "--consumer", "billing", "--event-type", "order.placed"]));
}
