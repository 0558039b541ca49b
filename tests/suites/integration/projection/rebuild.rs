//! Rebuilding a projection in place.

use std::{future::pending, time::Duration};

use futures_util::future::select_all;
use outbox_runtime::{
    admin::{self, ConsumerProgress, Rebuild, RebuildError},
    consumer::ConsumerState,
    prelude::*,
    transport::StartFrom,
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::{
        AUDIT, last_errors,
        shop::{self, Gate},
        until,
    },
    database_transport::{publish_to_feed, until_read},
    projection::{
        Activity, Buy, LEASE, User, Visited, apply, catch_up, caught_up, expire, gated, is_caught_up, join, model,
        order, rebuild, rebuild_on_broker, rebuild_running, reset, seed, start, start_on_broker, totals,
        until_progress,
    },
    wait::within,
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};

/// Returns the model, and the numbers of processed events and of positions.
async fn contents(db: &TestDb) -> ((i64, i64), i64, i64) {
    (model(db).await, db.rows("outbox_consumer_processed").await, db.rows("outbox_consumer_positions").await)
}

/// Returns the error of a rebuild, which must change nothing but the stored request.
async fn refusal(db: &TestDb, name: &str) -> RebuildError {
    let without_request = |text: String| {
        let mut record: serde_json::Value = serde_json::from_str(&text).unwrap();
        record.as_object_mut().unwrap().remove("rebuild");
        // The instance releases its lease to serve the request, and claiming it again starts a generation.
        record.as_object_mut().unwrap().remove("generation");
        record
    };
    let state = async || {
        let records = db.texts("SELECT record FROM outbox_consumer_registry ORDER BY consumer_name").await;
        (contents(db).await, records.into_iter().map(without_request).collect::<Vec<_>>())
    };
    let before = state().await;
    let error = rebuild_running(db, name).await.unwrap_err();
    assert_eq!(state().await, before, "{error:?}");
    error
}

/// Starts an instance, and waits until it has stored its declarations.
async fn start_live(db: &TestDb, projection: ProjectionBuilder) -> Consumer {
    let instance = start(db, projection).await;
    until(&mut instance.status(), |status| status.state() == ConsumerState::Running && status.caught_up).await;
    instance
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn four_replicas_stay_ready_during_a_rebuild(db: TestDb) {
    seed(&db, 10).await;
    let mut replicas = Vec::new();
    for _ in 0..4 {
        // The limit gives every replica time to notice the rebuild.
        let replica = start(&db, totals(&db.conn).rate_limit(10)).await;
        caught_up(&replica).await;
        replicas.push(replica);
    }
    db.run("UPDATE totals SET orders = 7").await;
    let mut statuses: Vec<_> = replicas.iter().map(Consumer::status).collect();
    let unready = statuses.iter_mut().map(|status| Box::pin(until(status, |status| !status.health().ready)));
    let rebuild = Box::pin(async {
        rebuild_running(&db, "totals").await.unwrap();
        order(&db, 1..=10).await;
        until_read(&db).await;
        until_progress(&db, |progress| matches!(progress, ConsumerProgress::Live { lag: Some(_), .. })).await;
    });
    tokio::select! {
        (status, ..) = select_all(unready) => panic!("{status:?}"),
        () = rebuild => {}
    }
    assert_eq!(model(&db).await, (10, 20));
}

/// The blocked handler would hold SQLite's only write lock.
#[databases(postgres, extended(mariadb))]
async fn replica_that_missed_the_reset_applies_nothing_during_the_catch_up(db: TestDb) {
    seed(&db, 1).await;
    let pool = db.connect_with(1).await;
    let (replica, broker) =
        start_on_broker(totals(&pool).order_by_aggregate().concurrency(4).outbox(db.conn.clone())).await;
    caught_up(&replica).await;
    let frozen = pool.begin().await.unwrap();
    let gate = Gate::new(|_| true);
    let meanwhile = Box::pin(async {
        gate.wait_for_arrivals(1).await;
        join(&db, 2..=2).await;
        let live = shop::publish(&db).await;
        broker.deliver(&live[0]).await;
        frozen.rollback().await.unwrap();
        until(&mut replica.status(), |status| status.state() == ConsumerState::Standby).await;
        broker.deliver(&live[0]).await;
        assert_eq!((model(&db).await, is_caught_up(&db).await), ((0, 0), false));
        gate.open();
    });
    let projection = gated(&db, &gate).order_by_aggregate().outbox(db.conn.clone());
    tokio::join!(rebuild_on_broker(&db.conn, projection), meanwhile).0.unwrap();
    until(&mut replica.status(), |status| status.applied == 3).await;
    assert_eq!(model(&db).await, (2, 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rebuild_interrupts_an_earlier_one(db: TestDb) {
    seed(&db, 30).await;
    catch_up(&db, totals(&db.conn)).await;
    let _instance = start(&db, totals(&db.conn).rate_limit(15)).await;
    let second = Box::pin(async {
        until_progress(&db, |progress| matches!(progress, ConsumerProgress::CatchingUp { .. })).await;
        db.until("SELECT count(*) FROM (SELECT id FROM totals LIMIT 1) applied", 1).await;
        rebuild_running(&db, "totals").await.unwrap();
    });
    let (first, ()) = tokio::join!(rebuild_running(&db, "totals"), second);
    assert!(matches!(first, Err(RebuildError::Interrupted(_))), "{first:?}");
    assert_eq!(model(&db).await, (30, 30));
}

#[databases(sqlite, postgres, mariadb)]
async fn instance_finishes_an_aborted_rebuild(db: TestDb) {
    seed(&db, 3).await;
    catch_up(&db, totals(&db.conn)).await;
    let gate = Gate::new(|delivery| delivery.aggregate_type() == "buy");
    let aborted = start(&db, gated(&db, &gate).lease(LEASE)).await;
    Rebuild::new("totals").request(&db.conn, AUDIT).await.unwrap();
    gate.wait_for_arrivals(1).await;
    drop(aborted);
    assert_eq!((model(&db).await, is_caught_up(&db).await), ((3, 0), false));
    assert_eq!(catch_up(&db, totals(&db.conn)).await.applied, 3);
    assert_eq!(model(&db).await, (3, 3));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_times_out_halts_a_rebuild_and_the_next_one_applies_it(db: TestDb) {
    seed(&db, 1).await;
    catch_up(&db, totals(&db.conn)).await;
    let hanging = Projection::builder(db.conn.clone(), "totals")
        .table("totals")
        .handler_timeout(Duration::from_millis(100))
        .on(async |_: Activity, _: Delivery, _: &Tx| pending().await);
    let error = rebuild(&db, hanging).await.unwrap_err();
    assert!(matches!(error, RebuildError::Halted { .. }), "{error:?}");
    assert!(last_errors(&db.conn, "1").await.concat().contains("`handler_timeout`"));
    rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!((model(&db).await, db.rows("outbox_consumer_parked").await), ((1, 1), 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn refused_rebuild_changes_nothing(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Now).on(apply)).await;
    catch_up(&db, totals(&db.conn).on(async |_: Visited, _: Delivery, _: &Tx| Ok(()))).await;
    for name in ["unknown", "billing"] {
        let error = refusal(&db, name).await;
        assert_error!(error, RebuildError::Refused, "no projection with this name");
    }
    let instance = start_live(&db, totals(&db.conn)).await;
    let error = refusal(&db, "totals").await;
    assert_error!(error, RebuildError::Refused, "without a handler for `user.visited`");
    within(instance.stop()).await.unwrap();

    let projection = || totals(&db.conn).drop_event_type("user.visited");
    let instance = start_live(&db, projection()).await;
    admin::unstable::pause_consumer(&db.conn, "totals", AUDIT).await.unwrap();
    let error = refusal(&db, "totals").await;
    assert_error!(error, RebuildError::Refused, "paused projection");
    admin::unstable::resume_consumer(&db.conn, "totals", AUDIT).await.unwrap();
    within(instance.stop()).await.unwrap();

    assert_eq!(expire(&db).await, 4);
    let instance = start_live(&db, projection()).await;
    let error = refusal(&db, "totals").await;
    assert!(matches!(&error, RebuildError::IncompleteHistory(problem) if problem.contains("expired")), "{error:?}");
    join(&db, 3..=3).await;
    publish_to_feed(&db).await;
    within(Rebuild::new("totals").accept_partial_history(true).run(&db.conn, AUDIT)).await.unwrap();
    assert_eq!(model(&db).await, (1, 0));
    within(instance.stop()).await.unwrap();

    let empty = TestDb::empty(db.kind).await;
    let before = contents(&db).await;
    let error = rebuild(&db, projection().order_by_aggregate().outbox(empty.conn.clone())).await.unwrap_err();
    assert_error!(error, RebuildError::Refused, "failed to reset");
    assert_eq!(contents(&db).await, before);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_reset_changes_nothing_and_the_projection_continues(db: TestDb) {
    seed(&db, 2).await;
    for (mistake, orders) in [("error", 4), ("ignored error", 6), ("event", 8)] {
        let failing = async move |tx: &Tx| {
            reset(tx).await?;
            anyhow::ensure!(mistake != "error", "injected failure");
            if mistake == "event" {
                User::append(tx, 1, Visited { user: 1 }).await?;
            } else {
                let _ = tx.execute_unprepared("DELETE FROM no_such_table").await;
            }
            Ok(())
        };
        let instance = start_live(&db, totals(&db.conn).reset(failing)).await;
        let error = refusal(&db, "totals").await;
        assert!(
            matches!(&error, RebuildError::Refused(why) if why.contains("failed to reset")),
            "{mistake}: {error:?}"
        );
        order(&db, 1..=2).await;
        until_read(&db).await;
        assert_eq!(model(&db).await, (2, orders));
        within(instance.stop()).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn moved_aggregate_is_rebuilt_only_from_both_shards(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    seed(&db, 1).await;
    let from = db.begin().await;
    let to = other.begin().await;
    assert_eq!(admin::copy_sequence::<Buy>(&from, &to, 1).await.unwrap(), Some(1));
    to.commit().await.unwrap();
    from.commit().await.unwrap();
    order(&other, 1..=1).await;
    let both = || totals(&db.conn).order_by_aggregate().outbox(other.conn.clone()).outbox(db.conn.clone());
    let (instance, _broker) = start_on_broker(both()).await;
    caught_up(&instance).await;
    within(instance.stop()).await.unwrap();
    let before = contents(&db).await;
    for shard in [&db, &other] {
        let projection = totals(&db.conn).order_by_aggregate().outbox(shard.conn.clone());
        let error = rebuild_on_broker(&db.conn, projection).await.unwrap_err();
        assert!(matches!(error, RebuildError::IncompleteHistory(_)), "{error:?}");
        assert_eq!(contents(&db).await, before);
    }
    rebuild_on_broker(&db.conn, both()).await.unwrap();
    assert_eq!(model(&db).await, (1, 2));
}
