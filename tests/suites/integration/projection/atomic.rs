//! A rebuild applies the log in the transaction of its reset, so queries see the old rows or the new ones.

use std::sync::Mutex;

use outbox_runtime::{
    ServiceError,
    admin::{
        Rebuild, RebuildError,
        repair::{Change, EventRepair, Target},
    },
    consumer::{ConsumerError, permanent},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, fast_retries, shop::Gate, until},
    database_transport::{new_transport, publish_to_feed},
    projection::{
        Activity, LEASE, Ordered, Visited, apply, catch_up, caught_up, expire, join, model, order, rebuild_running,
        reset, seed, start, totals, totals_then, visit,
    },
    replace,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionSession as _, TransactionTrait as _};
use uuid::Uuid;

use super::versions::{run_first_version, until_model, until_reported};

const PARKED: &str = "SELECT count(*) FROM outbox_consumer_parked";

/// Counts each order three times, and rejects those of the user `rejected`.
fn tripled(db: &DatabaseConnection, gate: &Gate, rejected: Option<i64>) -> ProjectionBuilder {
    let gate = gate.clone();
    let projection = Projection::builder(db.clone(), "totals").table("totals").retries(fast_retries());
    projection.on(async move |event: Activity, delivery: Delivery, tx: &Tx| {
        gate.pass(&delivery).await;
        let Activity::Ordered(Ordered { user }) = event else { return apply(event, delivery, tx).await };
        if Some(user) == rejected {
            return Err(permanent("injected failure"));
        }
        tx.execute_unprepared(&format!("UPDATE totals SET orders = orders + 3 WHERE id = {user}")).await?;
        Ok(())
    })
}

fn rejecting(db: &TestDb, user: i64) -> ProjectionBuilder {
    tripled(&db.conn, &Gate::new(|_| false), Some(user))
}

/// Blocks after the rows of all users have been inserted.
fn gate_before_orders() -> Gate {
    Gate::new(|delivery| delivery.aggregate_type() == "buy")
}

async fn until_parked(db: &TestDb) -> Uuid {
    db.until(PARKED, 1).await;
    db.texts("SELECT CAST(event_id AS char(36)) FROM outbox_consumer_parked").await[0].parse().unwrap()
}

async fn repair(db: &TestDb, event_id: Uuid, change: Change) {
    EventRepair::new(Target::Consumer("totals"), event_id, change).apply(&db.conn, AUDIT).await.unwrap();
}

/// Asserts that `projection` fails to start, and records nothing.
async fn assert_refused(db: &TestDb, projection: ProjectionBuilder, phrase: &str) {
    let record = async || db.texts("SELECT record FROM outbox_consumer_registry").await;
    let before = (record().await, db.rows("outbox_consumer_instances").await);
    let result = within(projection.version(2).start(new_transport(db).source())).await;
    let Err(ConsumerError::InvalidConfig(problem)) = &result else { panic!("{result:?}") };
    assert!(problem.contains(phrase) && problem.contains("`allow_incomplete_rebuild`"), "{problem}");
    assert_eq!((record().await, db.rows("outbox_consumer_instances").await), before);
}

#[databases(sqlite, postgres, mariadb)]
async fn raised_version_keeps_the_old_rows_until_it_commits_on_one_connection(db: TestDb) {
    run_first_version(&db).await;
    let (pool, gate) = (db.connect_with(1).await, gate_before_orders());
    let _new = start(&db, tripled(&pool, &gate, None).version(2)).await;
    gate.wait_for_arrivals(1).await;
    assert_eq!(model(&db).await, (2, 2));
    gate.open();
    within(async {
        loop {
            match model(&db).await {
                (2, 2) => tokio::task::yield_now().await,
                other => return assert_eq!(other, (2, 6)),
            }
        }
    })
    .await;
    order(&db, 1..=1).await;
    until_model(&db, (2, 9)).await;
    assert_eq!(gate.arrivals(), 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn crash_keeps_the_old_rows_and_starts_the_rebuild_again(db: TestDb) {
    run_first_version(&db).await;
    let gate = gate_before_orders();
    let crashing = start(&db, tripled(&db.conn, &gate, None).version(2).lease(LEASE)).await;
    gate.wait_for_arrivals(1).await;
    drop(crashing);
    assert_eq!(model(&db).await, (2, 2));
    assert_eq!(catch_up(&db, rejecting(&db, 0).version(2)).await.applied, 4);
    assert_eq!(model(&db).await, (2, 6));
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_event_keeps_the_old_rows_until_it_is_skipped(db: TestDb) {
    run_first_version(&db).await;
    let _new = start(&db, rejecting(&db, 2).version(2)).await;
    let event_id = until_parked(&db).await;
    assert_eq!(model(&db).await, (2, 2));
    repair(&db, event_id, Change::Skip).await;
    until_model(&db, (2, 3)).await;
    assert_eq!(db.count(PARKED).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_release_continues_after_a_failed_rebuild_and_a_fix_completes_it(db: TestDb) {
    run_first_version(&db).await;
    let faulty = start(&db, rejecting(&db, 2).version(2)).await;
    let event_id = until_parked(&db).await;
    until_reported(&db, &event_id.to_string()).await;
    within(faulty.stop()).await.unwrap();

    let old = start(&db, totals(&db.conn)).await;
    order(&db, 1..=1).await;
    until_model(&db, (2, 3)).await;
    assert_eq!(db.count(PARKED).await, 0);
    within(old.stop()).await.unwrap();

    catch_up(&db, rejecting(&db, 0).version(2)).await;
    assert_eq!(model(&db).await, (2, 9));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_beyond_the_old_rows_is_an_ordinary_halt(db: TestDb) {
    run_first_version(&db).await;
    join(&db, 3..=3).await;
    order(&db, 3..=3).await;
    publish_to_feed(&db).await;
    let new = start(&db, rejecting(&db, 3).version(2)).await;
    until(&mut new.status(), |status| status.halted_at.is_some()).await;
    assert_eq!(model(&db).await, (3, 6));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn requested_rebuild_keeps_the_old_rows_until_its_failed_event_is_replaced(db: TestDb) {
    run_first_version(&db).await;
    let _instance = start(&db, rejecting(&db, 2)).await;
    let error = rebuild_running(&db, "totals").await.unwrap_err();
    let RebuildError::Halted { event_id, .. } = &error else { panic!("{error:?}") };
    assert!(error.to_string().contains("queries see the old rows"), "{error}");
    assert_eq!(model(&db).await, (2, 2));
    repair(&db, *event_id, replace(&Ordered { user: 1 })).await;
    until_model(&db, (2, 6)).await;
}

#[databases(sqlite)]
async fn requested_rebuild_reports_why_its_tables_are_incomplete(db: TestDb) {
    seed(&db, 2).await;
    let custom = totals(&db.conn).reset(reset);
    for (projection, expected) in [(totals(&db.conn), None), (custom, Some("it has its own `reset`"))] {
        let instance = start(&db, projection).await;
        caught_up(&instance).await;
        let reported = Mutex::new(None);
        let request = Rebuild::new("totals");
        let rebuild = request.run_with_progress(&db.conn, AUDIT, |_, reason| {
            *reported.lock().unwrap() = reason.map(str::to_owned);
        });
        within(rebuild).await.unwrap();
        assert_eq!(reported.lock().unwrap().as_deref(), expected);
        within(instance.stop()).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn raised_version_that_cannot_be_atomic_fails_to_start(db: TestDb) {
    run_first_version(&db).await;
    let projection = || totals(&db.conn);
    for (projection, phrase) in [
        (projection().batch_size(1), "`batch_size`"),
        (projection().batch_key(|_| None), "`batch_key`"),
        (projection().reset(reset), "`reset`"),
        (projection().rate_limit(10), "rate limit"),
        (projection().unmanaged_tables(), "unmanaged tables"),
        (projection().order_by_aggregate().into(), "`order_by_aggregate`"),
    ] {
        assert_refused(&db, projection, phrase).await;
    }
    catch_up(&db, rejecting(&db, 0).batch_size(1).version(2).allow_incomplete_rebuild()).await;
    assert_eq!(model(&db).await, (2, 6));
}

#[databases(sqlite)]
async fn trigger_or_long_log_keeps_a_raised_version_from_starting(db: TestDb) {
    run_first_version(&db).await;
    db.run("CREATE TRIGGER watch AFTER INSERT ON totals BEGIN SELECT 1; END").await;
    assert_refused(&db, totals(&db.conn), "has a trigger").await;
    db.run("DROP TRIGGER watch").await;
    visit(&db, 1..=4_997).await;
    assert_refused(&db, totals(&db.conn), "more than 5000 events").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn raised_version_that_cannot_reset_its_tables_fails_to_start(db: TestDb) {
    run_first_version(&db).await;
    db.run("CREATE TABLE seeded (id bigint PRIMARY KEY)").await;
    db.run("INSERT INTO seeded VALUES (1)").await;
    assert_refused(&db, totals(&db.conn).table("seeded"), "`seeded` has rows").await;
    db.run("DELETE FROM seeded").await;
    db.run("CREATE TABLE notes (parent bigint, FOREIGN KEY (parent) REFERENCES seeded (id))").await;
    assert_refused(&db, totals(&db.conn).table("seeded"), "`notes` has a foreign key").await;
    assert_eq!(expire(&db).await, 4);
    assert_refused(&db, totals(&db.conn), "have expired").await;

    let _old = start(&db, totals(&db.conn)).await;
    order(&db, 1..=1).await;
    until_model(&db, (2, 3)).await;
}

#[databases(sqlite)]
async fn refused_service_starts_none_of_its_readers(db: TestDb) {
    run_first_version(&db).await;
    assert_eq!(expire(&db).await, 4);
    for (projection, phrase) in [(totals(&db.conn).reset(reset), "`reset`"), (totals(&db.conn), "have expired")] {
        let service = Service::builder(db.conn.clone())
            .consumer("added", |consumer| consumer.on(async |_: Visited, _: Delivery, _: &Tx| Ok(())))
            .projection("totals", |_| projection.version(2));
        let error = within(service.start()).await.unwrap_err();
        assert!(matches!(&error, ServiceError::Consumer { name, .. } if name == "totals"), "{error:?}");
        assert!(format!("{error:?}").contains(phrase), "{error:?}");
        assert_eq!(db.texts("SELECT consumer_name FROM outbox_consumer_registry").await, ["totals"]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_that_needs_its_own_transaction_clears_nothing_without_the_option(db: TestDb) {
    async fn use_savepoint(_: Ordered, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        Ok(tx.begin().await?.commit().await?)
    }
    run_first_version(&db).await;
    db.run("UPDATE totals SET orders = 7").await;
    let refused = start(&db, totals_then(&db, use_savepoint).version(2)).await;
    until_reported(&db, "`allow_incomplete_rebuild`").await;
    within(refused.stop()).await.unwrap();
    assert_eq!(model(&db).await, (2, 14));
    catch_up(&db, totals_then(&db, use_savepoint).version(2).allow_incomplete_rebuild()).await;
    assert_eq!(model(&db).await, (2, 2));
}
