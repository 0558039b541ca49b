//! A default projection halts at an event that it cannot apply, and other setups must opt out of that.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        self, ConsumerProgress, Consumption,
        repair::{Change, Reason},
        verify::{Verdict, Verify},
    },
    consumer::{ConsumerError, ConsumerState, permanent, unavailable},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{fast_retries, make_ledger, until},
    database_transport::{new_transport, publish_to_feed, until_read},
    projection::{
        Activity, Joined, Ordered, Visited, apply, catch_up, caught_up, create_model, join,
        journal::{applied, journal, record, without_handlers},
        model, order, rebuild_running, require_user, start, totals_then, until_progress, visit,
    },
    replace,
    retention::HOUR,
    wait::within,
};

use super::journal::*;

#[databases(sqlite, postgres, mariadb)]
async fn no_event_overtakes_a_failure_in_a_batch_or_after_a_takeover(db: TestDb) {
    make_ledger(&db.conn).await;
    catch_up(&db, journal(&db)).await;
    join(&db, 1..=5).await;
    for batch_size in [64, 1] {
        let instance = start(&db, failing(&db).batch_size(batch_size).retries(fast_retries().max_attempts(1))).await;
        // Retries continue beyond `max_attempts`.
        until(&mut instance.status(), |status| status.failures >= 3).await;
        until_halted(&db, 2, Reason::Failing).await;
        within(instance.stop()).await.unwrap();
        assert_eq!(applied(&db).await, "1");
        assert_eq!(db.rows("outbox_consumer_parked").await, 1);
    }
    assert_eq!(catch_up(&db, journal(&db)).await.halted_at, None);
    assert_eq!(applied(&db).await, "1 2 3 4 5");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_of_a_batch_handler_halts_a_catch_up(db: TestDb) {
    make_ledger(&db.conn).await;
    join(&db, 1..=5).await;
    publish_to_feed(&db).await;
    let in_bulk = without_handlers(&db).on_batch(async |events: Vec<(Activity, Delivery)>, tx: &Tx| {
        for (event, delivery) in events {
            anyhow::ensure!(delivery.aggregate_id() != "2", "injected failure");
            record(event, delivery, tx).await?;
        }
        Ok(())
    });
    let instance = start(&db, in_bulk).await;
    let event = until_halted(&db, 2, Reason::Failing).await;
    assert!(!until(&mut instance.status(), |status| status.halted_at == Some(event)).await.caught_up);
    within(instance.stop()).await.unwrap();
    assert_eq!(applied(&db).await, "1");
    catch_up(&db, journal(&db)).await;
    assert_eq!(applied(&db).await, "1 2 3 4 5");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unavailable_dependency_halts_a_projection(db: TestDb) {
    make_ledger(&db.conn).await;
    join(&db, 1..=3).await;
    let instance = start(&db, failing_with(&db, || unavailable("injected outage"))).await;
    let event = until_halted(&db, 2, Reason::Unavailable).await;
    until(&mut instance.status(), |status| status.halted_at == Some(event)).await;
    within(instance.stop()).await.unwrap();
    catch_up(&db, journal(&db)).await;
    assert_eq!(applied(&db).await, "1 2 3");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn undecodable_events_halt_a_projection_until_they_are_replaced(db: TestDb) {
    make_ledger(&db.conn).await;
    join(&db, 1..=4).await;
    db.run("UPDATE outbox_events SET payload = '{}' WHERE aggregate_id = '2'").await;
    db.run("UPDATE outbox_events SET schema_version = 2 WHERE aggregate_id = '3'").await;
    let instance = start(&db, journal(&db).batch_size(64)).await;
    for (user, reason, prefix) in [(2, Reason::Quarantined, "1"), (3, Reason::NewerVersion, "1 2")] {
        let event = until_halted(&db, user, reason).await;
        until(&mut instance.status(), |status| status.halted_at == Some(event)).await;
        assert_eq!(applied(&db).await, prefix);
        repair_event(&db, event, replace(&Joined { user })).await;
    }
    caught_up(&instance).await;
    assert_eq!(applied(&db).await, "1 2 3 4");

    // A rebuild repeats the replacements, so the newer version in the log does not prevent it.
    rebuild_running(&db, "journal").await.unwrap();
    assert_eq!(applied(&db).await, "1 2 3 4");
}

#[databases(sqlite, postgres, mariadb)]
async fn halt_is_reported_and_affects_neither_readiness_nor_other_readers(db: TestDb) {
    make_ledger(&db.conn).await;
    create_model(&db).await;
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .projection("journal", |_| failing_with(&db, || permanent("injected failure")))
        .projection("totals", |projection| projection.table("totals").on(apply));
    let service = within(service.start()).await.unwrap();
    until_current(&db).await;
    join(&db, 1..=3).await;
    let event = until_halted(&db, 2, Reason::Quarantined).await;
    let mut status = service.status().consumer("journal").unwrap();
    until(&mut status, |status| status.halted_at == Some(event)).await;

    join(&db, 4..=4).await;
    admin::wait_until_caught_up(&db.conn, "totals", TIMEOUT).await.unwrap();
    assert_eq!(model(&db).await, (4, 0));
    assert!(service.status().health().ready);
    assert!(!status.borrow().caught_up);
    let parked = Consumption::Parked(Some(Reason::Quarantined));
    for (user, expected) in [(1, Consumption::Applied), (2, parked), (4, Consumption::Halted(event))] {
        let wait = admin::wait_for_consumer(&db.conn, "journal", event_of(&db, user).await, HOUR);
        assert_eq!(within(wait).await.unwrap(), expected);
    }
    let report =
        Verify::new(db.conn.clone(), "journal").outbox(db.conn.clone()).wait(Duration::ZERO).run().await.unwrap();
    assert_eq!(report.verdict(), Verdict::Unknown);
    assert!(matches!(report.progress, Some(ConsumerProgress::Halted { event_id, .. }) if event_id == event));
    assert_eq!(db.rows("outbox_consumer_parked WHERE attempt_count = 1").await, 1, "a permanent error was retried");
    assert_eq!(applied(&db).await, "1");

    repair_event(&db, event, Change::Skip).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1 3 4");
    within(service.stop()).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn fixed_release_waits_for_neither_the_lease_nor_the_next_retry(db: TestDb) {
    make_ledger(&db.conn).await;
    let slow = || fast_retries().backoff(HOUR, HOUR);
    let old = start(&db, failing(&db).lease(HOUR).retries(slow())).await;
    caught_up(&old).await;
    let new = start(&db, journal(&db).retries(slow())).await;
    until(&mut new.status(), |status| status.state() == ConsumerState::Standby).await;
    join(&db, 1..=3).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1 2 3");
    assert!(old.status().borrow().failures > 0);
}

/// Deploys a handler for `E`, rolls it back, and deploys it again. `emit` appends such an event for user 2.
async fn assert_rollback_halts<E: EventSet + Send + 'static>(db: &TestDb, emit: impl Future<Output = ()>) {
    make_ledger(&db.conn).await;
    let old_release = || without_handlers(db).lease(HOUR).on(record::<Joined>);
    let old = start(db, old_release()).await;
    caught_up(&old).await;
    let new = start(db, old_release().on(record::<E>)).await;
    within(new.stop()).await.unwrap();

    join(db, 1..=1).await;
    emit.await;
    join(db, 3..=4).await;
    let event = until_halted(db, 2, Reason::NewerVersion).await;
    until(&mut old.status(), |status| status.halted_at == Some(event)).await;
    let restarted = start(db, old_release()).await;
    until(&mut restarted.status(), |status| status.halted_at == Some(event)).await;
    assert_eq!(applied(db).await, "1");

    let _new = start(db, old_release().on(record::<E>)).await;
    until_current(db).await;
    assert_eq!(applied(db).await, "1 2 3 4");
}

#[databases(sqlite, postgres, mariadb)]
async fn old_release_halts_at_a_type_that_a_new_one_has_added(db: TestDb) {
    assert_rollback_halts::<Visited>(&db, visit(&db, 2..=2)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_release_halts_at_an_aggregate_that_a_new_one_has_added(db: TestDb) {
    assert_rollback_halts::<Ordered>(&db, order(&db, 2..=2)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn child_before_its_parent_halts_a_projection_unless_it_orders_by_aggregate(db: TestDb) {
    create_model(&db).await;
    order(&db, 1..=1).await;
    let child = event_of(&db, 1).await;
    join(&db, 1..=1).await;
    let projection = || totals_then(&db, require_user).retries(fast_retries().max_attempts(10_000));
    let instance = start(&db, projection()).await;
    until(&mut instance.status(), |status| status.failures >= 3 && status.halted_at == Some(child)).await;
    within(instance.stop()).await.unwrap();
    assert_eq!(model(&db).await, (0, 0));
    catch_up(&db, projection().order_by_aggregate()).await;
    assert_eq!(model(&db).await, (1, 1));
}

async fn assert_needs_option<S: Source + 'static>(builder: impl Fn() -> ProjectionBuilder, source: impl Fn() -> S) {
    let refused = within(builder().start(source())).await;
    let Err(ConsumerError::InvalidConfig(problem)) = &refused else { panic!("{}: {refused:?}", builder().name()) };
    assert!(problem.contains("order_by_aggregate"), "{problem}");
    let instance = within(builder().order_by_aggregate().start(source())).await.unwrap();
    within(instance.stop()).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn setups_without_one_order_must_order_by_aggregate(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    let named = |name: &str| Projection::builder(db.conn.clone(), name).unmanaged_tables().on(apply);
    assert_needs_option(|| named("broker").outbox(db.conn.clone()), || IdleSource::new(true).1).await;
    assert_needs_option(|| named("concurrent").settings(concurrency(2)), || new_transport(&db).source()).await;
    assert_needs_option(|| named("merged").outbox(other.conn.clone()), || new_transport(&db).source()).await;
    assert_needs_option(|| named("remote"), || new_transport(&other).source()).await;

    // Another pool is not another database.
    let pool = db.connect().await;
    let local =
        named("local").settings(concurrency(1)).outbox(pool.clone()).start(DatabaseTransport::new(pool).source());
    caught_up(&within(local).await.unwrap()).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn undoing_order_by_aggregate_needs_a_rebuild(db: TestDb) {
    make_ledger(&db.conn).await;
    join(&db, 1..=3).await;
    let instance = start(&db, failing(&db).order_by_aggregate()).await;
    let status = until(&mut instance.status(), |status| status.applied == 2 && status.quarantined == 1).await;
    assert_eq!(status.halted_at, None);
    within(instance.stop()).await.unwrap();
    repair_event(&db, event_of(&db, 2).await, Change::Retry).await;
    catch_up(&db, journal(&db).order_by_aggregate()).await;

    let instance = start(&db, journal(&db)).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    join(&db, 4..=4).await;
    until_read(&db).await;
    assert_eq!(applied(&db).await, "1 3 2 4");
    assert!(!Projection::is_caught_up(&db.conn, "journal", HOUR).await.unwrap());
    assert!(!instance.status().borrow().caught_up);

    rebuild_running(&db, "journal").await.unwrap();
    caught_up(&instance).await;
    assert_eq!(applied(&db).await, "1 2 3 4");
}
