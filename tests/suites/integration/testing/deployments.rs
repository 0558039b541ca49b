//! A test service runs the startup checks of production, and continues the work of an earlier one.

use outbox_runtime::{
    ServiceError,
    consumer::ConsumerError,
    now,
    prelude::*,
    testing::{ProblemKind, TestError, TestService, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{Closed, Opened, Raised, Tally},
    test_service::{DAY, assert_problem, deploy, service, settle},
};

use super::fixture::*;

#[track_caller]
fn assert_invalid(result: Result<TestService, TestError>, part: &str) {
    let Err(TestError::Service(ServiceError::Consumer { source, .. })) = &result else { panic!("{result:?}") };
    assert!(matches!(source, ConsumerError::InvalidConfig(problem) if problem.contains(part)), "{source:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn invalid_services_do_not_start(kind: Kind) {
    let db = database(kind).await;
    open(&db, 1).await;
    assert_invalid(deploy(&db, [consumer(&db, "idle")]).await, "no handlers");
    let undeclared = Projection::builder(db.conn.clone(), "report").on(note_id::<Opened>);
    assert_invalid(deploy(&db, [undeclared]).await, "declares no tables");
    assert_invalid(deploy(&db, [report(&db).table("typo").on(note_id::<Opened>)]).await, "typo");
    let unordered = on_broker(&db, "report").projection("report", |report| report.table("notes").on(note_id::<Opened>));
    assert_invalid(TestService::new(unordered).await, "order_by_aggregate");
    let result = TestService::new(service(&db).relay(|relay| relay)).await;
    assert!(matches!(result, Err(TestError::Service(ServiceError::InvalidConfig(_)))), "{result:?}");

    // The second consumer would discard every event as a duplicate.
    assert_invalid(deploy(&db, [payments(&db), consumer(&db, "payments").on(open_account)]).await, "payments");
    let replica = || service(&db).consumer("payments", |payments| payments.on(pay_tally));
    let error = TestService::builder().service(replica()).service(replica()).start().await.unwrap_err();
    let TestError::Invalid(text) = &error else { panic!("{error:?}") };
    assert!(text.contains("`payments`") && text.contains("all replicas"), "{text}");
    assert_eq!(db.rows("outbox_pending").await, 1);
}

#[tokio::test]
async fn database_must_be_migrated() {
    let db = TestDb::empty(Kind::Sqlite).await;
    let result = deploy(&db, [accounts(&db)]).await;
    assert!(matches!(result, Err(TestError::Service(ServiceError::Store(_)))), "{result:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_projection_waits_until_its_table_is_empty(kind: Kind) {
    let db = database(kind).await;
    db.run("INSERT INTO notes VALUES (0, 'old')").await;
    let app = deploy(&db, [report(&db).on(note_id::<Opened>)]).await.unwrap();
    open(&db, 1).await;
    assert_problem(app.settle().await, "report", ProblemKind::Waiting, "rows");
    assert_eq!(notes(&db).await, ["old"]);
    db.run("DELETE FROM notes").await;
    app.settle().await.unwrap();
    assert_eq!(notes(&db).await, ["1"]);
}

async fn assert_continues(db: &TestDb, start: impl AsyncFn() -> Result<TestService, TestError>) {
    let app = start().await.unwrap();
    let due_at = now() + 30 * DAY;
    let mut tally = Tally::open(1, 5);
    tally.schedule_timer("expiry", due_at, Closed { total: 5 });
    tally.save(&db.conn).await.unwrap();
    app.fire_next_timer().await.unwrap();
    drop(app);

    let app = start().await.unwrap();
    assert!(now() > due_at);
    assert_eq!(app.settle().await.unwrap().deliveries().len(), 1);
    assert_eq!(notes(db).await, ["1"]);

    let next = start().await.unwrap();
    drop(app);
    assert!(now() > due_at);
    assert!(next.settle().await.unwrap().is_empty());
    assert_eq!(db.rows("outbox_consumer_instances").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn next_deployment_takes_over_the_feed_the_lease_and_the_time(kind: Kind) {
    let db = database(kind).await;
    assert_continues(&db, || deploy(&db, [report(&db).on(note_id::<Closed>)])).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn next_deployment_receives_the_backlog_of_the_broker(kind: Kind) {
    let db = database(kind).await;
    let start = || TestService::new(on_broker(&db, "expiry").consumer("expiry", |expiry| expiry.on(note_id::<Closed>)));
    assert_continues(&db, start).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn deployment_of_an_earlier_process_is_not_a_crash(kind: Kind) {
    let db = database(kind).await;
    let _first = deploy(&db, [accounts(&db)]).await.unwrap();
    open(&db, 1).await;
    // The first half of an instance's ID identifies its process.
    db.run("UPDATE outbox_consumer_instances SET instance_id = '00000000-0000-0000-0000-000000000001'").await;
    settle(&db, [accounts(&db)]).await.unwrap();
    assert_eq!(db.rows("accounts").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn added_consumer_needs_a_start_and_follows_it(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [accounts(&db)]).await.unwrap();
    app.advance(30 * DAY).await.unwrap();
    open(&db, 1).await;
    app.settle().await.unwrap();

    let added = |name: &str| consumer(&db, name).on(note_id::<Opened>);
    let consumers =
        [added("unset"), added("new").start_from(StartFrom::Now), added("all").start_from(StartFrom::Beginning)];
    let app = deploy(&db, consumers).await.unwrap();
    open(&db, 2).await;
    let transcript = assert_problem(app.settle().await, "unset", ProblemKind::Waiting, "start_from");
    let mut applied: Vec<_> = transcript
        .deliveries()
        .iter()
        .map(|next| format!("{} {}", next.consumer, next.event.context.aggregate_id))
        .collect();
    applied.sort();
    assert_eq!(applied, ["all 1", "all 2", "new 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn added_projection_catches_up_and_an_added_handler_needs_a_rebuild(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [accounts(&db)]).await.unwrap();
    for id in [2, 1] {
        let mut tally = Tally::open(id, 5);
        tally.raise(1);
        tally.save(&db.conn).await.unwrap();
        app.advance(DAY).await.unwrap();
    }
    let release = || report(&db).on(note_id::<Opened>);
    settle(&db, [release()]).await.unwrap();
    assert_eq!(notes(&db).await, ["2", "1"]);
    let result = settle(&db, [release().on(note_id::<Raised>)]).await;
    assert_problem(result, "report", ProblemKind::NeedsRebuild, Raised::TYPE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_deployment_of_an_exploration_starts_after_its_fixtures(kind: Kind) {
    explore(async || {
        let db = database(kind).await;
        open(&db, 1).await;
        let app = deploy(&db, [consumer(&db, "new").on(note_id::<Opened>).start_from(StartFrom::Now)]).await?;
        open(&db, 2).await;
        app.settle().await?;
        assert_eq!(notes(&db).await, ["2"]);
        Ok(db)
    })
    .seeds(2)
    .await
    .unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn exploration_needs_an_exemption_after_a_rollback_removes_a_handler(kind: Kind) {
    async fn test(kind: Kind) -> anyhow::Result<TestDb> {
        let db = database(kind).await;
        let app = deploy(&db, [report(&db).on(note_id::<Opened>).on(note_id::<Raised>)]).await?;
        let mut tally = Tally::open(1, 5);
        tally.raise(1);
        tally.save(&db.conn).await?;
        app.settle().await?;
        settle(&db, [report(&db).on(note_id::<Opened>)]).await?;
        Ok(db)
    }
    let error = explore(|| test(kind)).await.unwrap_err();
    assert!(error.to_string().contains("cannot check `report`: cannot rebuild without a handler"), "{error}");
    explore(|| test(kind)).unchecked("report").seeds(1).await.unwrap();
}
