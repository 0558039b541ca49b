//! A new projection reads history in the order of the feed, or otherwise by the time of recording.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    admin::{self, ConsumerProgress, WaitError},
    consumer::ConsumerState,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, fast_retries, shop::Gate, until},
    database_transport::{publish_to_feed, subscribe, until_read},
    projection::{
        Activity, Joined, apply, catch_up, caught_up, create_model, gated, is_caught_up, join, model, order, rebuild,
        require_user, seed, start, totals, totals_then, until_progress, visit,
    },
    retention::{age, published_long_ago},
    wait::within,
};
use sea_orm::ConnectionTrait as _;

/// Checks a catch-up, and rebuilds with both kinds of batching.
async fn assert_counts_every_order(db: &TestDb, count: i64) {
    assert!(!is_caught_up(db).await);
    assert_eq!(catch_up(db, totals(&db.conn)).await.parked, 0);
    assert!(is_caught_up(db).await);
    assert_eq!(model(db).await, (count, count));

    let largest = Arc::new(AtomicUsize::new(0));
    let observed = Arc::clone(&largest);
    let apply_all = async move |events: Vec<(Activity, Delivery)>, tx: &Tx| {
        observed.fetch_max(events.len(), Ordering::SeqCst);
        for (event, delivery) in events {
            apply(event, delivery, tx).await?;
        }
        Ok(())
    };
    let in_bulk = Projection::builder(db.conn.clone(), "totals").table("totals").on_batch(apply_all);
    for projection in [totals(&db.conn).batch_size(64), in_bulk] {
        db.run("UPDATE totals SET orders = 7").await;
        rebuild(db, projection).await.unwrap();
        assert_eq!(model(db).await, (count, count));
    }
    assert!(largest.load(Ordering::SeqCst) > 1, "the rebuild did not batch");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn orders_follow_all_users(db: TestDb) {
    seed(&db, 200).await;
    assert_counts_every_order(&db, 200).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn each_order_directly_follows_its_user_across_pages(db: TestDb) {
    create_model(&db).await;
    visit(&db, 0..=0).await;
    for user in 1..=600 {
        join(&db, user..=user).await;
        order(&db, user..=user).await;
    }
    publish_to_feed(&db).await;
    assert_counts_every_order(&db, 600).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_does_not_group_events_by_aggregate(db: TestDb) {
    create_model(&db).await;
    // Each first order precedes its user and is not counted. Grouping would count both or neither.
    for user in 1..=10 {
        order(&db, user..=user).await;
        join(&db, user..=user).await;
        order(&db, user..=user).await;
    }
    publish_to_feed(&db).await;
    assert_counts_every_order(&db, 10).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn two_logs_are_merged_by_time(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    create_model(&db).await;
    // Both logs have a user 0, and each has the orders of the other's users.
    for (log, users) in [(&db, 0..=5), (&other, 6..=10)] {
        join(log, users).await;
        published_long_ago(log).await;
    }
    join(&other, 0..=0).await;
    order(&db, 6..=10).await;
    order(&other, 1..=5).await;
    let projection = || totals(&db.conn).order_by_aggregate().outbox(other.conn.clone());
    catch_up(&db, projection()).await;
    assert_eq!(model(&db).await, (12, 10));
    rebuild(&db, projection().outbox(db.conn.clone())).await.unwrap();
    assert_eq!(model(&db).await, (12, 10));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn clock_step_keeps_the_order_of_an_aggregate(db: TestDb) {
    seed(&db, 300).await;
    // The second event of purchase 300 moves to an earlier page than its first, and that of purchase 0 within a page.
    for user in [300, 0, 0] {
        order(&db, user..=user).await;
    }
    // Only events that were published before the feed began are read by time.
    db.run("DELETE FROM outbox_pending").await;
    age(&db, "outbox_events", "recorded_at", 3, "aggregate_id = '0'").await;
    age(&db, "outbox_events", "recorded_at", 3, "aggregate_sequence = 2").await;
    let status = catch_up(&db, totals(&db.conn).batch_size(64)).await;
    assert_eq!((status.parked, status.out_of_order), (1, 0));
    assert_eq!(model(&db).await, (300, 301));
}

#[databases(sqlite, postgres, mariadb)]
async fn overlap_with_live_events_is_applied_once(db: TestDb) {
    seed(&db, 3).await;
    // These orders follow the subscription and precede the end of the catch-up.
    subscribe(&db, "totals").await.unwrap();
    order(&db, 1..=3).await;
    publish_to_feed(&db).await;
    let instance = start(&db, totals(&db.conn)).await;
    caught_up(&instance).await;
    assert_eq!(model(&db).await, (3, 6));
    order(&db, 1..=1).await;
    until_read(&db).await;
    until(&mut instance.status(), |status| status.duplicates == 3).await;
    assert_eq!(model(&db).await, (3, 7));
}

/// Aborts a catch-up at the last of 1,201 events, and resumes it. Returns the progress before the abort.
async fn abort_and_resume(db: &TestDb) -> ConsumerProgress {
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
    // The lease must outlast a handler that blocks SQLite's heartbeats.
    let first = start(db, gated(db, &gate)).await;
    gate.wait_for_arrivals(1).await;
    let progress = until_progress(db, |now| matches!(now, ConsumerProgress::CatchingUp { read: 1.., .. })).await;
    let ConsumerProgress::CatchingUp { read, .. } = progress else { panic!("{progress:?}") };
    let status = *first.status().borrow();
    assert!(
        read <= 1_200 && status.state() == ConsumerState::CatchingUp && !status.caught_up,
        "{progress}: {status:?}"
    );
    drop(first);
    age(db, "outbox_consumer_instances", "expires_at", 1, "1 = 1").await;

    let status = catch_up(db, totals(&db.conn)).await;
    assert!(status.applied + status.duplicates <= 1_201 - read, "{progress}: {status:?}");
    assert_eq!(model(db).await, (600, 601));
    progress
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn aborted_catch_up_reports_progress_and_resumes_at_its_checkpoint(db: TestDb) {
    create_model(&db).await;
    join(&db, 1..=600).await;
    order(&db, 1..=600).await;
    order(&db, 1..=1).await;
    publish_to_feed(&db).await;
    let progress = abort_and_resume(&db).await;
    assert!(matches!(progress, ConsumerProgress::CatchingUp { total: 1_201, remaining: Some(_), .. }), "{progress:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn aborted_catch_up_by_time_has_no_total_and_resumes_at_its_checkpoint(db: TestDb) {
    seed(&db, 600).await;
    order(&db, 1..=1).await;
    published_long_ago(&db).await;
    let progress = abort_and_resume(&db).await;
    assert!(matches!(progress, ConsumerProgress::CatchingUp { total: 0, .. }), "{progress:?}");
}

/// The blocked handler would hold SQLite's only write lock.
#[databases(postgres, extended(mariadb))]
async fn other_consumers_continue_during_a_catch_up(db: TestDb) {
    seed(&db, 3).await;
    let audit = Projection::builder(db.conn.clone(), "audit")
        .unmanaged_tables()
        .on(async |_: Activity, _: Delivery, _: &Tx| Ok(()));
    let audit = start(&db, audit).await;
    caught_up(&audit).await;
    let gate = Gate::new(|_| true);
    let _instance = start(&db, gated(&db, &gate)).await;
    gate.wait_for_arrivals(1).await;
    order(&db, 1..=3).await;
    until(&mut audit.status(), |status| status.applied == 9).await;
    gate.open();
    until_read(&db).await;
    assert_eq!(model(&db).await, (3, 6));
}

#[databases(sqlite)]
async fn subscribing_does_not_scan_the_aggregates(db: TestDb) {
    seed(&db, 3).await;
    let (pool, statements) = db.connect_recording().await;
    let instance = within(totals(&pool).start(DatabaseTransport::new(pool.clone()).source())).await.unwrap();
    caught_up(&instance).await;
    let statements: Vec<_> = statements.try_iter().map(|statement| statement.sql).collect();
    assert!(statements.iter().any(|sql| sql.contains("outbox_expired")));
    assert_eq!(statements.iter().find(|sql| sql.contains("FROM outbox_sequences")), None);
}

#[databases(postgres, extended(mariadb))]
async fn deadlock_is_retried_before_later_events(db: TestDb) {
    seed(&db, 1).await;
    let deadlock = db.by_kind(
        "",
        "DO $$ BEGIN RAISE EXCEPTION 'deadlock' USING ERRCODE = '40P01'; END $$",
        "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
    );
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let projection = totals_then(&db, async move |_: Joined, _: Delivery, tx: &Tx| {
        if counter.fetch_add(1, Ordering::SeqCst) < 3 {
            tx.execute_unprepared(deadlock).await?;
        }
        Ok(())
    });
    // A batch would absorb the first deadlock.
    let status = catch_up(&db, projection.batch_size(1)).await;
    assert_eq!((status.parked, calls.load(Ordering::SeqCst)), (0, 4));
    assert_eq!(model(&db).await, (1, 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn projection_is_not_caught_up_while_an_event_of_its_log_is_parked(db: TestDb) {
    seed(&db, 1).await;
    order(&db, 2..=2).await;
    publish_to_feed(&db).await;
    let projection = totals_then(&db, require_user).order_by_aggregate();
    let instance = start(&db, projection.retries(fast_retries().max_attempts(10_000))).await;
    until(&mut instance.status(), |status| status.failures > 0 && status.state() == ConsumerState::Running).await;
    // The progress is assessed several times during this wait.
    let waiting = admin::wait_until_caught_up(&db.conn, "totals", Duration::from_secs(3));
    let result = within(waiting).await;
    assert!(matches!(result, Err(WaitError::Parked { count: 1, .. })), "{result:?}");
    assert!(!is_caught_up(&db).await);
    join(&db, 2..=2).await;
    caught_up(&instance).await;
    assert_eq!(model(&db).await, (2, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn recreated_subscription_reads_the_events_that_it_missed(db: TestDb) {
    seed(&db, 3).await;
    catch_up(&db, totals(&db.conn)).await;
    order(&db, 1..=3).await;
    publish_to_feed(&db).await;
    assert_eq!(admin::unstable::unsubscribe(&db.conn, "totals", AUDIT).await.unwrap(), 3);
    catch_up(&db, totals(&db.conn)).await;
    assert_eq!(model(&db).await, (3, 6));
}
