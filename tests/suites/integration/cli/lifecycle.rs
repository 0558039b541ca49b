//! CLI commands that start, change and remove consumers, and the display of their progress.

use std::process::ExitCode;

use outbox_runtime::{Consumer, Delivery, HandlerError, Projection, Tx, admin, consumer::ConsumerState};
use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    consumer::{Broker, event, until, until_health},
    fixtures::{self, order::OrderEvent},
    relay::save_orders,
    retention::age,
    wait::within,
};
use serde_json::{Value, json};

use super::subscriptions::start_billing;

pub const CATCHING_UP: &str = "catching up: 250 of 1000 events, about 1m 30s left";

async fn ignore(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

/// Runs a subcommand of `consumers` with an actor and a reason.
async fn control(db: &TestDb, line: &str) -> CliOutput {
    let line = format!("consumers {line} --actor ada --reason ticket --json");
    outbox(db, &line.split(' ').collect::<Vec<_>>()).await
}

async fn assert_refused(db: &TestDb, line: &str, error: &str) {
    let output = control(db, line).await;
    assert!(output.code == ExitCode::FAILURE && output.stderr.contains(error), "{output:?}");
}

async fn list(db: &TestDb) -> Value {
    outbox_ok(db, &["consumers", "list", "--json"]).await.json()
}

/// Stores the projection `totals`, renamed to `revenue`, with the progress [`CATCHING_UP`]. Requires SQLite.
pub async fn store_catch_up(db: &TestDb) {
    let (_broker, source) = Broker::new();
    let builder = Projection::builder(db.conn.clone(), "revenue").stored_as("totals").unmanaged_tables().on(ignore);
    let projection = within(builder.order_by_aggregate().start(source)).await.unwrap();
    until_health(db, |_| true).await;
    projection.stop().await.unwrap();
    let patch = json!({ "stage": "reading", "catch_up": { "read": 250, "total": 1000, "micros_per_event": 120_000 } });
    db.run("UPDATE outbox_consumer_instances SET expires_at = 9000000000000000, is_withdrawn = false").await;
    let lease = "reader_id = (SELECT instance_id FROM outbox_consumer_instances)";
    db.run(&format!("UPDATE outbox_consumer_registry SET record = json_patch(record, '{patch}'), {lease}")).await;
}

#[databases(sqlite)]
async fn catch_up_is_shown_with_its_remaining_time(db: TestDb) {
    store_catch_up(&db).await;
    for command in [&["status"][..], &["consumers", "list"]] {
        let text = outbox_ok(&db, command).await.stdout;
        assert!(text.contains("totals (now revenue)  projection") && text.contains(CATCHING_UP), "{text}");
    }
    let progress = json!({ "state": "catching_up", "read": 250, "total": 1000, "remaining_seconds": 90 });
    let status = outbox_ok(&db, &["status", "--json"]).await.json();
    for row in [&list(&db).await[0], &status["consumers"][0]] {
        assert_eq!(json!([row["kind"], row["alias"], row["progress"]]), json!(["projection", "revenue", progress]));
    }
    let verified = outbox(&db, &["verify", "--consumer", "revenue", "--json"]).await;
    assert_eq!((verified.code, &verified.json()["progress"]), (ExitCode::from(5), &progress));
    assert_refused(&db, "start revenue --from now --dry-run", "projection").await;

    // The reader has crashed.
    db.run("UPDATE outbox_consumer_instances SET expires_at = 0").await;
    assert_eq!(list(&db).await[0]["progress"]["remaining_seconds"], Value::Null);
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("no instance is reading its logs"), "{doctor:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn waiting_consumer_is_given_its_start(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    db.run("DELETE FROM outbox_pending").await;
    age(&db, "outbox_events", "occurred_at", 1, "1 = 1").await;
    // The names are in the order of the list.
    let cases = [("a", "beginning", 3), ("b", "now", 0), ("c", "2020-01-31T12:00:00Z", 3)];
    for (row, (name, start, applied)) in cases.into_iter().enumerate() {
        let (_broker, source) = Broker::new();
        let builder = Consumer::builder(db.conn.clone(), name).outbox(db.conn.clone()).on(ignore);
        let consumer = within(builder.start(source)).await.unwrap();
        until(&mut consumer.status(), |status| status.state() == ConsumerState::Waiting).await;
        let line = format!("start {name} --from {start}");
        assert_eq!(control(&db, &line).await.code, ExitCode::from(4));
        assert_eq!(control(&db, &format!("{line} --dry-run")).await.json()["dry_run"], true);
        assert_eq!(list(&db).await[row]["progress"]["state"], "waiting");

        assert_eq!(control(&db, &format!("{line} --yes")).await.json()["action"], "start");
        assert_eq!(until(&mut consumer.status(), |status| status.caught_up).await.applied, applied, "{start}");
        consumer.stop().await.unwrap();
    }
    let again = outbox(&db, &["consumers", "start", "a", "--from=beginning", "--actor=ada", "--reason=x", "-y"]).await;
    assert_eq!(again.stdout, "Consumer `a` was not waiting, and already has this start.\n");
    assert_refused(&db, "start b --from beginning --yes", "already started").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn renamed_consumer_is_controlled_by_its_alias(db: TestDb) {
    let (mut broker, source) = Broker::new();
    let builder = Consumer::builder(db.conn.clone(), "invoicing").stored_as("billing").on(ignore);
    let consumer = within(builder.start(source)).await.unwrap();
    let mut early = event("a", 2);
    (early.event_type, early.payload) = ("order.raised".into(), json!({ "by_cents": 1 }));
    broker.settle(&early).await;
    consumer.stop().await.unwrap();

    let parked = outbox_ok(&db, &["parked", "list", "--consumer", "invoicing"]).await;
    assert!(parked.stdout.contains(&early.context.event_id.to_string()), "{parked:?}");
    for line in ["pause invoicing --yes", "drop-type invoicing order.raised --yes"] {
        let output = control(&db, line).await.json();
        assert_eq!(json!([output["consumer"], output["changed"]]), json!(["billing", true]));
        assert_eq!(output["parked"].as_u64(), line.starts_with("drop-type").then_some(1));
    }
    assert_refused(&db, "drop-type billing order.raised --yes", "does not handle").await;
    assert_refused(&db, "remove biling --dry-run", "known consumers: billing").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_consumer_is_removed_and_its_inbox_is_deleted_on_request(db: TestDb) {
    let service = start_billing(&db).await;
    assert_refused(&db, "remove billing --dry-run", "it is running").await;
    within(service.stop()).await.unwrap();
    age(&db, "outbox_consumer_instances", "heartbeat_at", 1, "1 = 1").await;
    db.run(
        "INSERT INTO outbox_consumer_omissions
           (consumer_name, event_id, only_effects, omission_id, aggregate_key, aggregate_sequence, event_type, in_doubt)
         SELECT consumer_name, event_id, TRUE, event_id, 'order', 1, 'order.placed', FALSE
         FROM outbox_consumer_processed",
    )
    .await;
    let steps = [
        ("--delete-inbox --dry-run", (2, 3)),
        ("--yes", (1, 3)),
        // An earlier release may have left copies, so a removed consumer can be removed again.
        ("--yes", (1, 3)),
        ("--delete-inbox --yes", (1, 0)),
    ];
    for (flags, expected) in steps {
        assert_eq!(control(&db, &format!("remove billing {flags}")).await.json()["action"], "remove");
        assert_eq!(
            (db.rows("outbox_subscriptions").await, db.rows("outbox_consumer_processed").await),
            expected,
            "{flags}"
        );
        assert_eq!(db.rows("outbox_consumer_omissions").await, expected.1, "{flags}");
    }
    assert_eq!(list(&db).await, json!([]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn positions_are_reset_to_the_given_outbox(db: TestDb) {
    within(start_billing(&db).await.stop()).await.unwrap();
    db.run("UPDATE outbox_consumer_positions SET last_sequence = 2").await;
    let other = TestDb::new(db.kind).await;
    let unrelated = control(&db, &format!("reset-positions billing --outbox {} --yes", other.url)).await;
    assert_eq!(unrelated.json()["positions"], 0);
    assert_eq!(control(&db, "reset-positions billing --yes").await.json()["positions"], 3);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_positions WHERE last_sequence = 1").await, 3);
    let entry = admin::unstable::audit_log(&db.conn, None, 1).await.unwrap().remove(0);
    assert_eq!([entry.actor, entry.reason], ["ada", "ticket"]);
}
