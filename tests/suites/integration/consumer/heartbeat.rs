//! The reports on consumers that their heartbeats allow.

use std::{future::ready, process::ExitCode};

use outbox_runtime::{
    Consumer,
    admin::{
        self, AdminError, ConsumerState,
        unstable::{InboxPolicy, Severity},
    },
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::{AUDIT, Broker, Lagging, add, event, event_of, make_ledger, until, until_health},
    retention::age,
    wait::within,
};

/// Returns the findings about consumers' health that have `severity`.
pub async fn findings(db: &TestDb, severity: Severity) -> Vec<String> {
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap().into_iter();
    let matching = findings.filter(|finding| finding.subject == "consumer health" && finding.severity == severity);
    matching.map(|finding| finding.found).collect()
}

async fn start(db: &TestDb) -> (Broker, Consumer) {
    let (broker, source) = Broker::new();
    (broker, within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).start(source)).await.unwrap())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_consumer_is_reported_until_it_is_removed(db: TestDb) {
    let (_first, old) = start(&db).await;
    let (_second, new) = start(&db).await;
    until_health(&db, |health| health.ready_instances() == 2).await;
    within(old.stop()).await.unwrap();
    let health = until_health(&db, |health| health.instances.len() == 1).await;
    assert_eq!((health.state, health.stopped_for), (ConsumerState::Running, None));
    let refused = admin::unstable::remove_consumer(&db.conn, "billing", InboxPolicy::Keep, AUDIT).await;
    assert_error!(refused, Err(AdminError::InUse), "cannot remove consumer");

    within(new.stop()).await.unwrap();
    until_health(&db, |health| health.state == ConsumerState::Stopped).await;
    age(&db, "outbox_consumer_instances", "heartbeat_at", 2, "1 = 1").await;
    assert!(findings(&db, Severity::Problem).await.concat().contains("`billing` has been stopped"));
    assert_eq!(outbox(&db, &["doctor"]).await.code, ExitCode::from(3));
    assert!(outbox_ok(&db, &["status"]).await.stdout.contains("stopped for 2h"));

    let remove = |flag| ["consumers", "remove", "billing", "--actor", "ada", "--reason", "obsolete", flag];
    outbox_ok(&db, &remove("--dry-run")).await;
    assert_eq!(db.rows("outbox_consumer_instances").await, 2);
    outbox_ok(&db, &remove("--yes")).await;
    assert!(findings(&db, Severity::Problem).await.is_empty());
    let pause = ["consumers", "pause", "billing", "--actor", "ada", "--reason", "obsolete", "--yes"];
    assert!(outbox(&db, &pause).await.stderr.contains("unknown consumer `billing`"));
    // This clears the copies that a removal by an older release has kept.
    outbox_ok(&db, &remove("--yes")).await;
    let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.kind.as_str()).collect::<Vec<_>>(), ["remove"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn heartbeat_has_the_lag_progress_and_last_error(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let builder = Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning).on(add::<1>);
    let _consumer = within(builder.start(Lagging(source, Lag::new(2_000, true)))).await.unwrap();
    broker.settle(&event("a", 1)).await;
    let newer = event_of("ledger.added", 2, "b", 1);
    broker.settle(&newer).await;
    let health = until_health(&db, |health| {
        health.state == ConsumerState::Running && health.last_progress.is_some() && health.last_error.is_some()
    })
    .await;
    assert_eq!((health.state, health.lag, health.has_lost_messages), (ConsumerState::Running, Some(2_000), true));
    assert!(health.last_error.unwrap().1.contains(&newer.context.event_id.to_string()));
    let warnings = findings(&db, Severity::Warning).await.concat();
    assert!(warnings.contains("2000 events behind") && warnings.contains("broker dropped"), "{warnings}");
    assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["consumers"][0]["lag"], 2_000);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn heartbeat_shows_a_drained_broker_only_if_its_partitions_are_acknowledged(db: TestDb) {
    let cases = [
        ("estimated", Lag::default(), "IS NULL"),
        ("behind", Lag::default().with_partition("0", 4..5), "< started_at"),
        ("drained", Lag::default().with_partition("0", 5..5), "<= heartbeat_at"),
    ];
    for (name, lag, condition) in cases {
        let (_broker, source) = Broker::new();
        let builder = Consumer::builder(db.conn.clone(), name).start_from(StartFrom::Beginning).on(add::<1>);
        let consumer = within(builder.start(Lagging(source, lag))).await.unwrap();
        until(&mut consumer.status(), |status| status.lag.is_some()).await;
        within(consumer.stop()).await.unwrap();
        let filter = format!("consumer_name = '{name}' AND drained_at {condition}");
        assert_eq!(
            db.count(&format!("SELECT count(*) FROM outbox_consumer_instances WHERE {filter}")).await,
            1,
            "{name}"
        );
    }
    let recent = "SELECT count(*) FROM outbox_consumer_instances
                  WHERE drained_at > (SELECT min(started_at) FROM outbox_consumer_instances)";
    assert_eq!(db.count(recent).await, 1);
}

#[tokio::test]
async fn killed_consumer_is_reported_and_replaced() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (_broker, killed) = start(&db).await;
    until_health(&db, |health| health.state == ConsumerState::Running).await;
    let mut status = killed.status();
    drop(killed);
    until(&mut status, |status| status.state() == ConsumerState::Stopped).await;
    db.run("UPDATE outbox_consumer_instances SET heartbeat_at = heartbeat_at - 31000000").await;
    assert_eq!(findings(&db, Severity::Problem).await.len(), 1);

    age(&db, "outbox_consumer_instances", "heartbeat_at", 2, "1 = 1").await;
    let _running = start(&db).await;
    assert_eq!(db.rows("outbox_consumer_instances").await, 1);
    assert!(findings(&db, Severity::Problem).await.is_empty());
}

struct Forbidden;

impl Source for Forbidden {
    fn next(&mut self) -> impl Future<Output = Result<Option<Incoming>, SourceError>> + Send {
        ready(Err(SourceError::fatal("access denied")))
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

#[tokio::test]
async fn consumer_that_fails_after_every_restart_is_reported() {
    let db = TestDb::new(Kind::Sqlite).await;
    let run = || Box::pin(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(Forbidden));
    within(run()).await.unwrap_err();
    db.run(
        "UPDATE outbox_consumer_instances \
         SET started_at = started_at - 60000000, heartbeat_at = heartbeat_at - 60000000",
    )
    .await;
    within(run()).await.unwrap_err();
    assert!(findings(&db, Severity::Problem).await.concat().contains("`billing` has been stopped"));

    let (_broker, fixed) = start(&db).await;
    within(fixed.stop()).await.unwrap();
    assert!(findings(&db, Severity::Problem).await.is_empty());
}
