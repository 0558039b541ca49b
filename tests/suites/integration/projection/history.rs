//! A catch-up reads history in the feed's order, and cleanup keeps the history that a reader needs.

use outbox_runtime::{
    admin::{self, ConsumerProgress, RebuildError, repair::Reason, unstable::debezium},
    aggregate::NotCancelSafe,
    prelude::*,
    replay::{Replay, Selection},
    retention::Retention,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    consumer::{AUDIT, make_ledger, shop::Gate},
    cost::cost,
    database_transport::{
        connect, enable_fanout, new_transport, publish_all, publish_to_feed, receive, subscribe, until_read,
    },
    mysql_series,
    projection::{
        Joined, LEASE, Ordered, User, assert_waits_for, catch_up, caught_up, expire, join,
        journal::{applied, journal, record, without_handlers},
        order, rebuild, rebuild_running, start, until_progress,
    },
    publisher::Recorder,
    retention::{HOUR, age, fast_cleanup, published_long_ago},
    wait::within,
};
use sea_orm::ConnectionTrait as _;

use super::journal::*;

const PROTECTIONS: &str = "SELECT count(protected_at) FROM outbox_subscriptions";
const SKIP_TO_END: &str =
    "UPDATE outbox_subscriptions SET next_position = (SELECT max(f.next_position) FROM outbox_feed f)";

/// Creates the table, and publishes the events of users 1 to 3 two hours before the feed begins.
async fn seed_old_log(db: &TestDb) {
    make_ledger(&db.conn).await;
    join(db, 1..=3).await;
    published_long_ago(db).await;
}

/// Records events for `user` and the next one, and publishes them in reverse order, as if the first had committed late.
async fn join_in_reverse(db: &TestDb, user: i64) {
    let tx = db.begin().await;
    let late = User::append(&NotCancelSafe(&tx), user, Joined { user }).await.unwrap().event_id;
    User::append(&NotCancelSafe(&tx), user + 1, Joined { user: user + 1 }).await.unwrap();
    tx.execute_unprepared(&format!("DELETE FROM outbox_pending WHERE event_id = '{late}'")).await.unwrap();
    tx.execute_unprepared(&format!("INSERT INTO outbox_pending (lane, event_id) VALUES (0, '{late}')")).await.unwrap();
    tx.commit().await.unwrap();
    publish_to_feed(db).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn events_outside_the_feed_are_read_by_time_and_the_others_by_position(db: TestDb) {
    seed_old_log(&db).await;
    age(&db, "outbox_events", "recorded_at", 1, "aggregate_id = '3'").await;
    subscribe(&db, "other").await.unwrap();
    join_in_reverse(&db, 4).await;
    enable_fanout(&db).await;
    admin::unstable::unsubscribe(&db.conn, "other", AUDIT).await.unwrap();
    admin::unstable::retire_feed(&db.conn, AUDIT).await.unwrap();
    join(&db, 6..=7).await;
    publish_all(&db, Recorder::new()).await;
    enable_fanout(&db).await;
    join_in_reverse(&db, 8).await;

    catch_up(&db, journal(&db)).await;
    assert_eq!(applied(&db).await, "3 1 2 5 4 6 7 9 8");
    rebuild(&db, journal(&db).batch_size(64)).await.unwrap();
    assert_eq!(applied(&db).await, "3 1 2 5 4 6 7 9 8");
    let cast = db.by_kind("integer", "bigint", "signed");
    let bytes = db.count(&format!("SELECT CAST(sum(length(event_ids)) AS {cast}) FROM outbox_feed")).await;
    assert_eq!(bytes, 4 * 16, "the feed was backfilled");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_catches_up_in_the_order_of_the_feed(db: TestDb) {
    make_ledger(&db.conn).await;
    join_in_reverse(&db, 1).await;
    let archive = Consumer::builder(db.conn.clone(), "archive").start_from(StartFrom::Beginning).concurrency(1);
    catch_up(&db, archive.on(record::<Joined>)).await;
    assert_eq!(applied(&db).await, "2 1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn catch_up_ignores_a_replay(db: TestDb) {
    make_ledger(&db.conn).await;
    subscribe(&db, "other").await.unwrap();
    join_in_reverse(&db, 1).await;
    within(Replay::publish(db.conn.clone(), Selection::all(), new_transport(&db)).run()).await.unwrap();
    assert!(db.count("SELECT count(headers) FROM outbox_feed").await > 0);
    join_in_reverse(&db, 3).await;
    let status = catch_up(&db, journal(&db)).await;
    assert_eq!((status.duplicates, status.unhandled), (0, 0));
    assert_eq!(applied(&db).await, "2 1 4 3");
}

#[databases(postgres)]
async fn disabling_debezium_queues_the_log_in_its_order(db: TestDb) {
    make_ledger(&db.conn).await;
    debezium::enable(&db.conn, "log_order").await.unwrap();
    for user in [2, 2, 1, 2, 3, 1] {
        join(&db, user..=user).await;
    }
    assert_eq!(debezium::disable(&db.conn).await.unwrap(), 6);
    catch_up(&db, journal(&db)).await;
    assert_eq!(applied(&db).await, "2 2 1 2 3 1");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn only_a_prefix_of_deleted_events_is_trimmed(db: TestDb) {
    let mut source = connect(&new_transport(&db).lease(LEASE), "other").await;
    for user in 1..=5 {
        join(&db, user..=user).await;
        receive(&mut source, 1).await;
    }
    until_read(&db).await;
    age(&db, "outbox_feed", "published_at", 2, "1 = 1").await;
    // Each user's event has that position. The last row always stays.
    for (users, first_kept) in [(&[1, 2, 4][..], 3), (&[3, 5][..], 5)] {
        for user in users {
            age(&db, "outbox_feed", "oldest_at", 2, &format!("first_position = {user}")).await;
            age(&db, "outbox_events", "recorded_at", 2, &format!("aggregate_id = '{user}'")).await;
        }
        assert_eq!(expire(&db).await, users.len() as u64);
        db.until("SELECT min(first_position) FROM outbox_feed", first_kept).await;
        assert_eq!(db.rows("outbox_feed").await, 6 - first_kept);
    }
}

/// Checks that cleanup deletes the old log only after an instance has finished reading it.
async fn assert_protected_until_read(db: &TestDb) {
    assert_eq!(expire(db).await, 0);
    assert!(admin::unstable::subscriptions(&db.conn).await.unwrap()[0].protects_log_for.is_some());
    let _instance = start(db, journal(db)).await;
    db.until(PROTECTIONS, 0).await;
    assert_eq!(applied(db).await, "1 2 3");
    assert_eq!(admin::unstable::subscriptions(&db.conn).await.unwrap()[0].protects_log_for, None);
    assert_eq!(expire(db).await, 3);
}

#[databases(sqlite, postgres, mariadb)]
async fn abandoned_catch_up_protects_the_log(db: TestDb) {
    seed_old_log(&db).await;
    let instance = start(&db, failing(&db)).await;
    until_halted(&db, 2, Reason::Failing).await;
    within(instance.stop()).await.unwrap();
    assert_protected_until_read(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn halted_rebuild_protects_the_log_unlike_a_finished_or_refused_one(db: TestDb) {
    seed_old_log(&db).await;
    let instance = start(&db, journal(&db)).await;
    caught_up(&instance).await;
    rebuild_running(&db, "journal").await.unwrap();
    db.until(PROTECTIONS, 0).await;
    within(instance.stop()).await.unwrap();
    let result = rebuild(&db, journal(&db).reset(async |_: &Tx| Ok(()))).await;
    assert_error!(result, Err(RebuildError::Refused), "failed to reset");
    assert_eq!(db.count(PROTECTIONS).await, 0);
    let result = rebuild(&db, failing(&db)).await;
    assert!(matches!(result, Err(RebuildError::Halted { .. })), "{result:?}");
    assert_protected_until_read(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_waits_for_a_start_protects_the_log(db: TestDb) {
    seed_old_log(&db).await;
    let _instance = start(&db, Consumer::builder(db.conn.clone(), "archive").on(record::<Joined>)).await;
    assert_waits_for(&db, "start_from").await;
    assert_eq!(expire(&db).await, 0);
    admin::unstable::start_consumer(&db.conn, "archive", StartFrom::Beginning, AUDIT).await.unwrap();
    db.until(PROTECTIONS, 0).await;
    assert_eq!((db.rows("ledger").await, expire(&db).await), (3, 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_deletes_nothing_until_all_its_readers_have_subscribed(db: TestDb) {
    seed_old_log(&db).await;
    let witness = start(&db, journal(&db).allow_log_expiry()).await;
    caught_up(&witness).await;
    db.until(PROTECTIONS, 0).await;
    let (is_reachable, source) = IdleSource::new(false);
    let late = Consumer::builder(db.conn.clone(), "late").start_from(StartFrom::Now).on(record::<Joined>);
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .retention(Retention::For(HOUR))
        .cleanup_config(fast_cleanup())
        .add_consumer(late, source);
    let meanwhile = Box::pin(async {
        db.until("SELECT count(*) FROM outbox_consumer_instances WHERE consumer_name = 'late'", 1).await;
        // Each wait spans many cleanup intervals.
        until_current(&db).await;
        until_current(&db).await;
        assert_eq!(db.rows("outbox_events").await, 3);
        is_reachable.send_replace(true);
    });
    let service = tokio::join!(within(service.start()), meanwhile).0.unwrap();
    db.until("SELECT count(*) FROM outbox_events", 0).await;
    within(service.stop()).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn cleanup_does_not_scan_the_retained_feed(db: TestDb) {
    seed_old_log(&db).await;
    subscribe(&db, "other").await.unwrap();
    let mut session = db.share();
    session.conn = db.connect_with(1).await;
    if db.kind == Kind::Postgres {
        db.run("ALTER TABLE outbox_feed SET (autovacuum_enabled = false)").await;
    }
    let mysql = mysql_series(100_000);
    let recursive = "WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 99999) SELECT n FROM r";
    let series = db.by_kind(recursive, recursive, &mysql);
    let fill = format!(
        "INSERT INTO outbox_feed (first_position, next_position, stamp, oldest_at, event_ids)
         SELECT n + 1, n + 2, 1, f.published_at, f.event_ids FROM ({series}) s CROSS JOIN outbox_feed f"
    );
    session.run(&fill).await;
    session.run(SKIP_TO_END).await;
    let scan = cost(&session, "outbox_feed", session.count("SELECT max(stamp) FROM outbox_feed")).await;
    let cleanup = cost(&session, "outbox_feed", expire(&session)).await;
    assert_eq!(db.rows("outbox_events").await, 0);
    assert!((1..scan / 4).contains(&cleanup), "cleanup cost {cleanup}, and a scan {scan}");
}

/// Fills three pages of the feed with users, and then appends one order.
async fn seed_rare_order(db: &TestDb) {
    join(db, 1..=1_536).await;
    order(db, 7..=7).await;
    publish_to_feed(db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn catch_up_saves_its_progress_past_pages_of_other_aggregates(db: TestDb) {
    make_ledger(&db.conn).await;
    seed_rare_order(&db).await;
    // An effect holds the first delivery without taking SQLite's write lock, which a checkpoint needs.
    let gate = Gate::new(|_| true);
    let effect_gate = gate.clone();
    let orders = Consumer::builder(db.conn.clone(), "journal")
        .start_from(StartFrom::Beginning)
        .effects(async move |_: Ordered, delivery: Delivery, _: Effects| {
            effect_gate.pass(&delivery).await;
            Ok(())
        })
        .on(record::<Ordered>);
    let instance = start(&db, orders).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::CatchingUp { read: 1_000.., .. })).await;
    gate.open();
    assert_eq!(caught_up(&instance).await.unhandled, 0);
    assert_eq!(applied(&db).await, "7");
}

/// PostgreSQL stores large payloads separately, and counts their reads.
#[databases(postgres)]
async fn catch_up_loads_no_payloads_of_other_aggregates(db: TestDb) {
    make_ledger(&db.conn).await;
    seed_rare_order(&db).await;
    db.run("ALTER TABLE outbox_events SET (autovacuum_enabled = false), ALTER payload SET STORAGE EXTERNAL").await;
    let padded = "payload || jsonb_build_object('padding', repeat('x', 10000))";
    db.run_and_flush(&format!("UPDATE outbox_events SET payload = {padded}")).await;
    let reads = "SELECT toast_blks_hit + toast_blks_read FROM pg_statio_user_tables WHERE relname = 'outbox_events'";
    let before = db.count(reads).await;
    catch_up(&db, without_handlers(&db).on(record::<Ordered>)).await;
    assert_eq!(applied(&db).await, "7");
    // This flushes the counts of the idle sessions. They must include the order's payload.
    db.buffers("outbox_events").await;
    db.until(&format!("SELECT count(*) WHERE ({reads}) > {before}"), 1).await;
    let buffers = db.count(reads).await - before;
    assert!(buffers < 100, "read {buffers} buffers of payloads");
}

#[databases(postgres)]
async fn batch_of_one_event_adds_about_160_bytes_to_the_feed(db: TestDb) {
    const BATCHES: i64 = 1_000;
    subscribe(&db, "other").await.unwrap();
    let size = "SELECT pg_relation_size('outbox_feed') + pg_indexes_size('outbox_feed')";
    let before = db.count(size).await;
    for user in 1..=BATCHES {
        join(&db, user..=user).await;
        db.run("SELECT 1 FROM outbox_publish_to_feed(512, false)").await;
    }
    assert_eq!(db.rows("outbox_feed").await, BATCHES + 1);
    let bytes = (db.count(size).await - before) / BATCHES;
    #[allow(clippy::print_stderr, reason = "the guide quotes this figure")]
    {
        eprintln!("the feed has {bytes} bytes per batch of one event");
    }
    assert!((120..=200).contains(&bytes), "{bytes} bytes per batch");
}
