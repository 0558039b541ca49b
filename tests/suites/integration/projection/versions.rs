//! Only one version of a projection writes to its tables, and another one rebuilds them.

use std::time::Duration;

use outbox_runtime::{
    admin::{self, ConsumerProgress, Rebuild, WaitError},
    consumer::ConsumerState,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{
        AUDIT, fast_retries,
        shop::{self, Gate},
        until,
    },
    database_transport::until_read,
    projection::{
        Activity, LEASE, Ordered, Visited, apply, assert_waits_for, catch_up, caught_up, expire, gated, join, model,
        order, reset, seed, start, start_on_broker, totals, totals_then, until_progress,
    },
    retention::HOUR,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionSession as _, TransactionTrait as _};
use tokio::time::sleep;

/// Longer than an instance with [`LEASE`] waits before a reset.
const PAST_WINDOW: Duration = Duration::from_secs(4);

/// Counts each order `version` times, so that the model shows which version has written it.
pub(super) fn release(db: &DatabaseConnection, version: u32) -> ProjectionBuilder {
    let projection = Projection::builder(db.clone(), "totals").table("totals").version(version);
    // Some tests add an option that needs this. The others still rebuild in one transaction.
    let projection = projection.allow_incomplete_rebuild();
    projection.on(async move |event: Activity, delivery: Delivery, tx: &Tx| {
        let Activity::Ordered(Ordered { user }) = event else { return apply(event, delivery, tx).await };
        tx.execute_unprepared(&format!("UPDATE totals SET orders = orders + {version} WHERE id = {user}")).await?;
        Ok(())
    })
}

pub(super) async fn until_model(db: &TestDb, expected: (i64, i64)) {
    within(async {
        while model(db).await != expected {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until the instance stands by and has stored a heartbeat. It must be the first one of its version.
pub(super) async fn until_standby(db: &TestDb, instance: &Consumer, version: u32) {
    let status = until(&mut instance.status(), |status| status.state() == ConsumerState::Standby).await;
    assert!(status.health().ready && !status.caught_up, "{status:?}");
    db.until(&format!("SELECT count(*) FROM outbox_consumer_instances WHERE version = {version}"), 1).await;
}

pub(super) async fn until_reported(db: &TestDb, phrase: &str) -> ConsumerProgress {
    until_progress(db, |progress| progress.to_string().contains(phrase)).await
}

/// Asserts that a wait ends long before its timeout.
async fn assert_wait_fails(db: &TestDb, phrase: &str) {
    let error = within(admin::wait_until_caught_up(&db.conn, "totals", HOUR)).await.unwrap_err();
    assert!(matches!(&error, WaitError::Waiting { reason, .. } if reason.contains(phrase)), "{error:?}");
}

/// Lets version 1 apply two users and their orders, and stops it.
pub(super) async fn run_first_version(db: &TestDb) {
    seed(db, 2).await;
    catch_up(db, release(&db.conn, 1)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn brief_rollback_writes_nothing_and_the_second_rollout_continues(db: TestDb) {
    seed(&db, 10).await;
    catch_up(&db, release(&db.conn, 1)).await;
    catch_up(&db, release(&db.conn, 2)).await;
    assert_eq!(model(&db).await, (10, 20));

    let old = start(&db, release(&db.conn, 1)).await;
    order(&db, 1..=10).await;
    let progress = until_reported(&db, "belong to version 2").await;
    assert!(matches!(progress, ConsumerProgress::Waiting { .. }), "{progress}");
    assert_wait_fails(&db, "belong to version 2").await;
    let status = until(&mut old.status(), |status| status.state() == ConsumerState::Standby).await;
    assert!(status.health().ready && !status.caught_up, "{status:?}");
    within(old.stop()).await.unwrap();
    assert_eq!(model(&db).await, (10, 20));

    // A second reset would delete this row.
    db.run("INSERT INTO totals VALUES (0, 0)").await;
    let _new = start(&db, release(&db.conn, 2)).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (11, 40));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lower_version_rebuilds_once_the_higher_one_has_stopped(db: TestDb) {
    seed(&db, 2).await;
    let new = start(&db, release(&db.conn, 2)).await;
    caught_up(&new).await;
    let old = start(&db, release(&db.conn, 1).lease(LEASE)).await;
    until_standby(&db, &old, 1).await;
    order(&db, 1..=1).await;
    until_model(&db, (2, 6)).await;

    within(new.stop()).await.unwrap();
    until_model(&db, (2, 3)).await;
    order(&db, 2..=2).await;
    until_model(&db, (2, 4)).await;

    within(old.stop()).await.unwrap();
    catch_up(&db, release(&db.conn, 2)).await;
    assert_eq!(model(&db).await, (2, 8));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn lower_version_never_commits_incomplete_tables_without_a_request(db: TestDb) {
    async fn use_savepoint(_: Ordered, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        Ok(tx.begin().await?.commit().await?)
    }
    seed(&db, 2).await;
    catch_up(&db, release(&db.conn, 2)).await;
    let _old = start(&db, totals_then(&db, use_savepoint).allow_incomplete_rebuild().lease(LEASE)).await;
    db.until("SELECT count(*) FROM outbox_consumer_instances WHERE refusal IS NOT NULL", 1).await;
    until_reported(&db, "belong to version 2").await;
    assert_eq!(model(&db).await, (2, 4));
}

#[databases(sqlite, postgres, mariadb)]
async fn table_that_is_added_with_an_event_type_is_filled_by_a_higher_version(db: TestDb) {
    async fn list_buyer(Ordered { user }: Ordered, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        tx.execute_unprepared(&format!("INSERT INTO buyers VALUES ({user})")).await?;
        Ok(())
    }
    let extended = || totals_then(&db, list_buyer).table("buyers").on(async |_: Visited, _: Delivery, _: &Tx| Ok(()));
    seed(&db, 10).await;
    catch_up(&db, totals(&db.conn)).await;
    db.run("CREATE TABLE buyers (id bigint NOT NULL)").await;
    let instance = start(&db, extended()).await;
    let progress = until_reported(&db, "was added later").await;
    assert!(matches!(progress, ConsumerProgress::NeedsRebuild { .. }), "{progress}");
    order(&db, 1..=2).await;
    db.until("SELECT count(*) FROM buyers", 2).await;
    within(instance.stop()).await.unwrap();

    catch_up(&db, extended().version(2)).await;
    assert_eq!(db.rows("buyers").await, 12);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn higher_version_waits_until_the_lower_one_has_stopped(db: TestDb) {
    seed(&db, 2).await;
    let old = start(&db, release(&db.conn, 1)).await;
    caught_up(&old).await;
    let new = start(&db, release(&db.conn, 2).lease(LEASE)).await;
    until_standby(&db, &new, 2).await;
    assert_wait_fails(&db, "version 2 waits for version 1").await;
    sleep(PAST_WINDOW).await;
    order(&db, 1..=1).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (2, 3));

    within(old.stop()).await.unwrap();
    until_model(&db, (2, 6)).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn restart_of_the_lower_version_beside_a_canary_clears_nothing(db: TestDb) {
    seed(&db, 2).await;
    let old = start(&db, release(&db.conn, 1)).await;
    caught_up(&old).await;
    let canary = start(&db, release(&db.conn, 2)).await;
    until_standby(&db, &canary, 2).await;
    order(&db, 1..=1).await;
    until_read(&db).await;
    within(old.stop()).await.unwrap();
    sleep(LEASE * 2).await;
    catch_up(&db, release(&db.conn, 1)).await;
    assert_eq!(model(&db).await, (2, 3));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn canary_neither_overtakes_nor_blocks_an_intermediate_version(db: TestDb) {
    seed(&db, 2).await;
    let old = start(&db, release(&db.conn, 1).lease(LEASE * 3)).await;
    caught_up(&old).await;
    let fleet = start(&db, release(&db.conn, 2).lease(LEASE * 3)).await;
    until_standby(&db, &fleet, 2).await;
    let canary = start(&db, release(&db.conn, 3).lease(LEASE * 2)).await;
    until_standby(&db, &canary, 3).await;
    drop(old);
    caught_up(&fleet).await;
    assert_eq!(model(&db).await, (2, 4));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn canary_that_reconnects_first_after_an_outage_clears_nothing(db: TestDb) {
    seed(&db, 2).await;
    let (old_pool, canary_pool) = (db.connect_with(1).await, db.connect_with(1).await);
    let on_pool = |pool: &DatabaseConnection, version| release(pool, version).outbox(db.conn.clone()).lease(LEASE * 4);
    let (old, mut broker) = start_on_broker(on_pool(&old_pool, 1)).await;
    caught_up(&old).await;
    let (canary, _idle) = start_on_broker(on_pool(&canary_pool, 2)).await;
    until_standby(&db, &canary, 2).await;

    // Without their only connections, the instances send no heartbeats for more than three leases.
    let canary_outage = canary_pool.begin().await.unwrap();
    let old_outage = old_pool.begin().await.unwrap();
    sleep(LEASE * 13).await;
    canary_outage.rollback().await.unwrap();
    sleep(LEASE * 3).await;
    old_outage.rollback().await.unwrap();
    assert_eq!(model(&db).await, (2, 2));
    order(&db, 1..=1).await;
    broker.settle(&shop::publish(&db).await[0]).await;
    assert_eq!(model(&db).await, (2, 3));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn frozen_lower_version_commits_nothing_after_the_reset(db: TestDb) {
    seed(&db, 1).await;
    let pool = db.connect_with(1).await;
    let (old, mut broker) = start_on_broker(release(&pool, 1).outbox(db.conn.clone()).lease(LEASE)).await;
    caught_up(&old).await;
    let frozen = pool.begin().await.unwrap();
    let new = || release(&db.conn, 2).outbox(db.conn.clone()).lease(LEASE * 2);
    let replicas = [start_on_broker(new()).await, start_on_broker(new()).await];
    for (replica, _) in &replicas {
        caught_up(replica).await;
    }
    // The lease is free from now on, so only its version keeps the old instance from claiming it.
    for (replica, _broker) in replicas {
        within(replica.stop()).await.unwrap();
    }

    order(&db, 1..=1).await;
    broker.deliver(&shop::publish(&db).await[0]).await;
    frozen.rollback().await.unwrap();
    until_reported(&db, "belong to version 2").await;
    until(&mut old.status(), |status| status.state() == ConsumerState::Standby).await;
    assert!(broker.no_more_acks());
    assert_eq!(model(&db).await, (1, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_resumes_after_a_crash_without_a_second_reset(db: TestDb) {
    run_first_version(&db).await;
    let gate = Gate::new(|delivery| delivery.aggregate_type() == "buy");
    let crashing = start(&db, gated(&db, &gate).version(2).allow_incomplete_rebuild().lease(LEASE)).await;
    gate.wait_for_arrivals(1).await;
    drop(crashing);
    assert_eq!(model(&db).await, (2, 0));
    assert_eq!(catch_up(&db, release(&db.conn, 2)).await.applied, 2);
    assert_eq!(model(&db).await, (2, 4));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn fix_continues_at_the_failed_event_and_a_higher_version_starts_again(db: TestDb) {
    async fn reject_second(Ordered { user }: Ordered, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
        anyhow::ensure!(user != 2, "injected failure");
        Ok(())
    }
    run_first_version(&db).await;
    let unbatched = totals_then(&db, reject_second).batch_size(1).allow_incomplete_rebuild();
    let faulty = start(&db, unbatched.version(2).retries(fast_retries())).await;
    until(&mut faulty.status(), |status| status.halted_at.is_some()).await;
    within(faulty.stop()).await.unwrap();
    assert_eq!(model(&db).await, (2, 1));

    let fixed = start(&db, release(&db.conn, 2)).await;
    until_model(&db, (2, 3)).await;
    within(fixed.stop()).await.unwrap();
    catch_up(&db, release(&db.conn, 3)).await;
    assert_eq!(model(&db).await, (2, 6));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn paused_projection_is_reset_only_after_it_is_resumed(db: TestDb) {
    run_first_version(&db).await;
    admin::unstable::pause_consumer(&db.conn, "totals", AUDIT).await.unwrap();
    let _new = start(&db, release(&db.conn, 2).lease(LEASE)).await;
    sleep(PAST_WINDOW).await;
    assert_eq!(model(&db).await, (2, 2));
    admin::unstable::resume_consumer(&db.conn, "totals", AUDIT).await.unwrap();
    until_model(&db, (2, 4)).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn higher_version_clears_nothing_after_expiry_until_the_loss_is_accepted(db: TestDb) {
    run_first_version(&db).await;
    assert_eq!(expire(&db).await, 4);
    let _new = start(&db, release(&db.conn, 2).accept_partial_history(true)).await;
    until_reported(&db, "version 2 cannot rebuild").await;
    assert_wait_fails(&db, "expired").await;
    assert_eq!(model(&db).await, (2, 2));

    within(Rebuild::new("totals").accept_partial_history(true).run(&db.conn, AUDIT)).await.unwrap();
    join(&db, 3..=3).await;
    until_model(&db, (1, 0)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn higher_version_of_unmanaged_tables_needs_a_reset(db: TestDb) {
    let unmanaged =
        || Projection::builder(db.conn.clone(), "totals").unmanaged_tables().allow_incomplete_rebuild().on(apply);
    seed(&db, 2).await;
    catch_up(&db, unmanaged()).await;
    db.run("UPDATE totals SET orders = 7").await;
    let refused = start(&db, unmanaged().version(2)).await;
    until_reported(&db, "pass a function that resets them to `reset`").await;
    within(refused.stop()).await.unwrap();
    assert_eq!(model(&db).await, (2, 14));
    catch_up(&db, unmanaged().version(2).reset(reset)).await;
    assert_eq!(model(&db).await, (2, 2));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn higher_version_without_a_log_can_keep_the_tables(db: TestDb) {
    seed(&db, 1).await;
    let (old, mut broker) = start_on_broker(release(&db.conn, 1)).await;
    join(&db, 2..=2).await;
    broker.settle(&shop::publish(&db).await[0]).await;
    within(old.stop()).await.unwrap();

    let (_new, mut broker) = start_on_broker(release(&db.conn, 2)).await;
    until_reported(&db, "version 2 cannot rebuild").await;
    assert!(admin::unstable::keep_tables(&db.conn, "totals", AUDIT).await.unwrap());
    assert!(!admin::unstable::keep_tables(&db.conn, "totals", AUDIT).await.unwrap());
    order(&db, 2..=2).await;
    broker.settle(&shop::publish(&db).await[0]).await;
    assert_eq!(model(&db).await, (1, 2));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn higher_version_keeps_rows_that_the_projection_never_owned(db: TestDb) {
    seed(&db, 2).await;
    db.run("INSERT INTO totals VALUES (0, 7)").await;
    let old = start(&db, release(&db.conn, 1)).await;
    assert_waits_for(&db, "rows").await;
    within(old.stop()).await.unwrap();
    let new = start(&db, release(&db.conn, 2)).await;
    until(&mut new.status(), |status| status.state() == ConsumerState::Waiting).await;
    assert_eq!(model(&db).await, (1, 7));
    db.run("DELETE FROM totals").await;
    until_model(&db, (2, 4)).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn higher_version_keeps_the_rows_of_a_newly_declared_table(db: TestDb) {
    run_first_version(&db).await;
    db.run("CREATE TABLE seeded (id bigint NOT NULL)").await;
    db.run("INSERT INTO seeded VALUES (1)").await;
    let _new = start(&db, release(&db.conn, 2).table("seeded")).await;
    until_reported(&db, "`seeded` has rows").await;
    assert_eq!((db.rows("seeded").await, model(&db).await), (1, (2, 2)));

    within(Rebuild::new("totals").run(&db.conn, AUDIT)).await.unwrap();
    assert_eq!((db.rows("seeded").await, model(&db).await), (0, (2, 4)));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lower_version_starts_although_its_table_was_dropped(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, release(&db.conn, 2)).await;
    let old = start(&db, release(&db.conn, 1).table("dropped")).await;
    until_standby(&db, &old, 1).await;
}
