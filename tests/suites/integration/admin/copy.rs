//! Copies of a database. Components run in a child process, because `OUTBOX_COPY` applies to a whole process.

#![allow(clippy::print_stderr, reason = "the child process reports its calls to the test")]

use std::{env, future::ready, time::Duration};

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    MigrateOptions, StoreError,
    admin::{self, AdminError, repair::Audit},
    prelude::*,
    replay::{Replay, Selection},
    transport::{ConsumerInfo, Destination, Incoming, LagFuture, SourceError},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::outbox_ok,
    database_transport::{connect, create_tables, new_transport, open, record, until_instances, within},
    fixtures::tally::{Raised, TallyEvent},
    publisher::Recorder,
    relay::long_lease_relay,
};
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection, Statement};
use tokio::{process::Command, time::sleep};

const AUDIT: Audit<'static> = Audit::new("ada", "staging");
const CALL: &str = "<external call>";

struct Remote(&'static str);

impl Publisher for Remote {
    fn publish(&self, _: &Envelope) -> impl Future<Output = Result<(), PublishError>> + Send {
        eprintln!("{CALL}");
        ready(Ok(()))
    }

    fn destination(&self) -> Destination {
        Destination::broker(self.0, None)
    }
}

impl Source for Remote {
    fn connect(&mut self, _: &ConsumerInfo) -> impl Future<Output = Result<(), SourceError>> + Send {
        eprintln!("{CALL}");
        ready(Ok(()))
    }

    fn next(&mut self) -> impl Future<Output = Result<Option<Incoming>, SourceError>> + Send {
        ready(Ok(None))
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

fn billing(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.start_from(StartFrom::Beginning).on_with_effects(
        async |_: TallyEvent, _: Delivery, _: Effects| {
            eprintln!("{CALL}");
            Ok(())
        },
        async |event: TallyEvent, delivery: Delivery, outcome: EffectOutcome<()>, tx: &Tx| {
            let is_copy = env::var_os("OUTBOX_COPY").is_some();
            assert_eq!(outcome, if is_copy { EffectOutcome::DatabaseCopy } else { EffectOutcome::Completed(()) });
            record(event, delivery, tx).await
        },
    )
}

/// Runs a service until the consumer has applied the three events of [`save_work`].
async fn serve(db: DatabaseConnection, name: &str) {
    let service = Service::builder(db.clone()).consumer(name, billing);
    let service = service.start().await.unwrap();
    let sql = format!("SELECT 1 FROM applied WHERE consumer = '{name}'");
    while db.query_all_raw(Statement::from_string(db.get_database_backend(), &sql)).await.unwrap().len() < 3 {
        sleep(Duration::from_millis(20)).await;
    }
    service.stop().await.unwrap();
}

async fn relay(db: DatabaseConnection, publisher: impl Publisher) {
    Relay::builder(db, publisher.boxed()).start().await.unwrap().stop().await.unwrap();
}

async fn replay(db: DatabaseConnection, publisher: impl Publisher) {
    assert!(!Replay::publish(db, Selection::all(), publisher.boxed()).run().await.unwrap().was_stopped);
}

#[tokio::test]
#[ignore = "child process of the tests in this module"]
async fn child_process() {
    let Ok(url) = env::var("OUTBOX_TEST_COPY_URL") else { return };
    let db = Database::connect(url).await.unwrap();
    match env::var("OUTBOX_TEST_COMPONENT").unwrap().as_str() {
        "relay" => relay(db, Remote("NATS")).await,
        "webhook" => relay(db, Remote("HTTP")).await,
        "undescribed" => relay(db, Recorder::new()).await,
        "replay" => replay(db, Remote("NATS")).await,
        "webhook-replay" => replay(db, Remote("HTTP")).await,
        "feed-replay" => replay(db.clone(), DatabaseTransport::new(db)).await,
        "source" => billing(Consumer::builder(db, "remote")).run(Remote("NATS")).await.unwrap(),
        name => serve(db, name).await,
    }
}

/// Returns the number of external calls, or the output of a component that has failed without making any.
async fn run(db: &TestDb, component: &str, mode: Option<&str>) -> Result<usize, String> {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "admin::copy::child_process", "--ignored", "--nocapture"]).kill_on_drop(true);
    command.env("OUTBOX_TEST_COPY_URL", &db.url).env("OUTBOX_TEST_COMPONENT", component).env("RUST_BACKTRACE", "0");
    let output = within(command.envs(mode.map(|mode| ("OUTBOX_COPY", mode))).output()).await.unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    let calls = text.matches(CALL).count();
    assert!(output.status.success() || calls == 0, "{text}");
    if output.status.success() { Ok(calls) } else { Err(text) }
}

async fn assert_refused(db: &TestDb, components: &[&str], mode: Option<&str>, problem: &str) {
    for component in components {
        let error = run(db, component, mode).await.expect_err(component);
        assert!(error.contains(problem), "{component}: {error}");
    }
}

/// Saves two events and a timer that is due.
async fn save_work(db: &TestDb) {
    create_tables(db).await;
    let mut tally = open(db, 1, 1).await;
    tally.raise(1);
    tally.schedule_timer("reminder", Utc::now() - TimeDelta::hours(1), Raised { by: 1, total: 2 });
    tally.save(&db.conn).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn copy_runs_handlers_and_timers_without_effects(db: TestDb) {
    save_work(&db).await;
    admin::unstable::set_copy(&db.conn, true, AUDIT).await.unwrap();
    assert_eq!(run(&db, "billing", Some("offline")).await, Ok(0));
    assert_eq!(run(&db, "added", Some("own-broker")).await, Ok(0));
    assert_eq!(run(&db, "feed-replay", Some("offline")).await, Ok(0));
    assert_eq!(db.rows("applied").await, 6);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn mismatch_of_mark_and_variable_is_refused_and_loses_no_effect(db: TestDb) {
    let all = ["billing", "source", "relay", "replay"];
    save_work(&db).await;
    assert_refused(&db, &all, Some("own-broker"), "is not marked as a copy").await;
    admin::unstable::set_copy(&db.conn, true, AUDIT).await.unwrap();
    assert_refused(&db, &all, None, "is marked as a copy").await;
    assert_refused(&db, &all, Some("false"), "invalid `OUTBOX_COPY` value `false`").await;
    admin::unstable::set_copy(&db.conn, false, AUDIT).await.unwrap();
    assert_eq!(run(&db, "billing", None).await, Ok(3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn copy_uses_only_its_own_broker_and_no_webhooks(db: TestDb) {
    let brokers = ["relay", "replay", "source"];
    admin::unstable::set_copy(&db.conn, true, AUDIT).await.unwrap();
    assert_refused(&db, &brokers, Some("offline"), "can only use the database transport").await;
    assert_refused(&db, &["webhook", "webhook-replay", "undescribed"], Some("own-broker"), "cannot publish").await;
    for component in brokers {
        run(&db, component, Some("own-broker")).await.unwrap();
    }
}

async fn assert_in_use(db: &TestDb) {
    let result = admin::unstable::set_copy(&db.conn, true, AUDIT).await;
    assert_error!(result, Err(AdminError::InUse), "cannot mark the database");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn database_with_a_running_relay_or_consumer_cannot_be_marked(db: TestDb) {
    let relay = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap();
    assert_in_use(&db).await;
    relay.stop().await.unwrap();
    let (_sender, source) = tokio::sync::mpsc::channel::<Incoming>(1);
    let consumer = billing(Consumer::builder(db.conn.clone(), "billing")).start(source).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_instances", 1).await;
    assert_in_use(&db).await;
    consumer.stop().await.unwrap();
    admin::unstable::set_copy(&db.conn, true, AUDIT).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outbox_cannot_be_marked_while_subscribed_or_subscribed_while_marked(db: TestDb) {
    let mut source = connect(&new_transport(&db), "billing").await;
    until_instances(&db, 1).await;
    assert_in_use(&db).await;
    source.disconnect().await;
    admin::unstable::set_copy(&db.conn, true, AUDIT).await.unwrap();
    let error = new_transport(&db).source().connect(&ConsumerInfo::new("billing")).await.unwrap_err();
    assert!(format!("{error:?}").contains("is marked as a copy"), "{error:?}");
}

#[tokio::test]
async fn command_marks_either_schema_and_audits_only_changes() {
    let both = MigrateOptions::default();
    for (options, table) in [(both.outbox_only(), "outbox_meta"), (both.inbox_only(), "outbox_consumer_meta")] {
        let db = TestDb::empty(Kind::Sqlite).await;
        let result = admin::unstable::set_copy(&db.conn, true, AUDIT).await;
        assert!(matches!(result, Err(AdminError::Store(StoreError::NotMigrated))), "{result:?}");
        options.run(&db.conn).await.unwrap();
        for (flag, marked) in [("--dry-run", 0), ("--json", 1), ("--json", 1), ("--undo", 0)] {
            outbox_ok(&db, &["mark-copy", "--actor", "ada", "--reason", "staging", "--yes", flag]).await;
            assert_eq!(db.count(&format!("SELECT count(*) FROM {table} WHERE is_copy")).await, marked);
        }
        let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
        assert_eq!(entries.iter().map(|entry| &*entry.kind).collect::<Vec<_>>(), ["unmark_copy", "mark_copy"]);
        assert!(entries.iter().all(|entry| entry.consumer.is_none() && entry.actor == "ada"));
    }
}
