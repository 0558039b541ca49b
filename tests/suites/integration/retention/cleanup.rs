//! Log cleanup: leases, batching and the selection of events to delete.

use std::{collections::HashSet, env, time::Duration};

use outbox_runtime::{
    admin::{Cleanup, CleanupError},
    retention::{CleanupConfig, Retention},
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    TestDb, drop_after, fixtures,
    publisher::Recorder,
    relay::{long_lease_relay, pending, save_orders},
    retention::{HOUR, age, published_long_ago, relay_with_retention},
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

#[databases(extended(sqlite, postgres, mariadb))]
#[ignore = "arms a process-wide fault"]
async fn cleanup_that_lost_its_lease_deletes_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 4, 1).await;
    published_long_ago(&db).await;
    let mut stall = arm(FaultPoint::DuringCleanup, Fault::Delay(Duration::from_secs(5)), 1);
    let cleanup = Cleanup::older_than(HOUR);
    let conn = db.conn.clone();
    let stalled = tokio::spawn(async move { cleanup.run(&conn).await });
    stall.reached().await;
    let busy = Cleanup::older_than(HOUR).run(&db.conn).await;
    assert!(matches!(busy, Err(CleanupError::Busy)), "{busy:?}");
    age(&db, "outbox_cleanup_leases", "lease_until", 1, "task = 'cleanup'").await;
    // Another cleanup takes over the lease and fails before deleting anything.
    let _failure = arm(FaultPoint::DuringCleanup, Fault::Error, 1);
    let other = Cleanup::older_than(HOUR).run(&db.conn).await;
    assert!(matches!(other, Err(CleanupError::Store(_))), "{other:?}");
    assert_eq!(stalled.await.unwrap().unwrap().deleted, 0);
    assert_eq!(db.rows("outbox_events").await, 4);
    let report = Cleanup::older_than(HOUR).run(&db.conn).await.unwrap();
    assert_eq!((report.deleted, report.kept, db.rows("outbox_events").await), (4, 0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn manual_cleanup_respects_retention_of_running_relays(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 4, 1).await;
    published_long_ago(&db).await;
    // A relay's retention applies only while its lease is valid.
    let relay = long_lease_relay(&db.conn, Recorder::new()).retention(Retention::Forever).start().await.unwrap();
    let kept = Cleanup::older_than(HOUR).run(&db.conn).await;
    assert!(matches!(kept, Err(CleanupError::RetainedForever)), "{kept:?}");
    relay.stop().await.unwrap();
    let config = CleanupConfig::default().interval(HOUR);
    let relay = long_lease_relay(&db.conn, Recorder::new())
        .retention(Retention::For(3 * HOUR))
        .cleanup_config(config)
        .start()
        .await
        .unwrap();
    relay.status().wait_for(|status| status.cleanup.passes == 1).await.unwrap();
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 0);
    relay.stop().await.unwrap();
    assert_eq!(Cleanup::older_than(3 * HOUR).run(&db.conn).await.unwrap().deleted, 0);
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 4);
}

#[databases(sqlite, postgres, mariadb)]
async fn retained_rows_are_scanned_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 70, 1).await;
    let logged = db.log().await;
    let published: Vec<String> = logged[45..].iter().map(|event| format!("'{}'", event.event_id)).collect();
    db.run(&format!("DELETE FROM outbox_pending WHERE event_id IN ({})", published.join(", "))).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    // Give all rows the same timestamp, as after a bulk insert.
    db.run(
        "UPDATE outbox_events SET recorded_at = (SELECT m FROM (SELECT min(recorded_at) AS m \
        FROM outbox_events) t)",
    )
    .await;
    let report =
        Cleanup::older_than(HOUR).config(CleanupConfig::default().delete_batch_size(10)).run(&db.conn).await.unwrap();
    assert_eq!((report.deleted, report.kept), (25, 45));
    assert_eq!((db.rows("outbox_events").await, pending(&db).await), (45, 45));
}

/// Most of the 50 kB payloads have expired.
#[databases(sqlite, postgres, mariadb)]
async fn large_payloads_are_deleted(db: TestDb) {
    let mut random = StdRng::seed_from_u64(9);
    for nth in 0..40 {
        let text: String = (0..50_000).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect();
        db.run(&format!(
            "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
               event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
             schema_version, payload, occurred_at) \
             VALUES ((SELECT producer_id FROM outbox_meta), 'blob', '{nth}', \
               '00000000-0000-7000-8000-{nth:012}', 'blob', '{nth}', 1, \
             'blob.stored', 1, '{{\"text\": \"{text}\"}}', {})",
            db.by_kind("1", "now()", "UTC_TIMESTAMP(6)")
        ))
        .await;
    }
    age(&db, "outbox_events", "recorded_at", 2, "aggregate_id NOT IN ('0', '1', '2', '3')").await;
    let config = CleanupConfig::default().delete_batch_size(8);
    let report = Cleanup::older_than(HOUR).config(config).run(&db.conn).await.unwrap();
    assert_eq!((report.deleted, db.rows("outbox_events").await), (36, 4));
}

#[databases(sqlite, postgres, mariadb)]
async fn randomized_cleanup_deletes_only_expired_published_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let seed = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    #[allow(clippy::print_stderr, reason = "the seed reproduces a failure")]
    {
        eprintln!("OUTBOX_TEST_SEED={seed}");
    }
    let mut random = StdRng::seed_from_u64(seed);
    save_orders(&db, 160, 1).await;
    let mut expected = HashSet::new();
    for event in db.log().await {
        let filter = format!("event_id = '{}'", event.event_id);
        let hours = random.random_range(0..6);
        age(&db, "outbox_events", "recorded_at", hours, &filter).await;
        let id = &event.event_id;
        let aggregate = &event.aggregate_id;
        let hold = async |state: &str| {
            db.run(&format!("UPDATE outbox_pending SET held = {} WHERE {filter}", db.by_kind("1", "true", "1"))).await;
            db.run(&format!(
                "INSERT INTO outbox_holds \
                 (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state) \
                 VALUES ('order', '{aggregate}', {}, '{id}', 1, '{state}')",
                event.lane.unwrap()
            ))
            .await;
        };
        // Retention is four hours. Ages are whole hours, so the test's run time does not affect the result.
        let deletable = match random.random_range(0..10) {
            0 => false,
            1 => {
                hold("quarantined").await;
                false
            }
            2 | 3 => {
                hold("retrying").await;
                false
            }
            4 => {
                // Blocked behind a held event.
                db.run(&format!("UPDATE outbox_pending SET held = {} WHERE {filter}", db.by_kind("1", "true", "1")))
                    .await;
                false
            }
            5..=7 => {
                db.run(&format!("DELETE FROM outbox_pending WHERE {filter}")).await;
                hours >= 4
            }
            _ => {
                // Published at a random time since it was recorded.
                let ago = random.random_range(0..=hours);
                db.run(&format!("DELETE FROM outbox_pending WHERE {filter}")).await;
                db.run(&format!("INSERT INTO outbox_published (event_id) VALUES ('{id}')")).await;
                age(&db, "outbox_published", "published_at", ago, &filter).await;
                let is_late = hours - ago >= 2;
                if is_late { ago >= 4 } else { hours >= 4 }
            }
        };
        if deletable {
            expected.insert(event.event_id.clone());
        }
    }
    let before: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
    let queued = pending(&db).await;
    let config = CleanupConfig::default().delete_batch_size(random.random_range(1..200)).pause_factor(0);
    let report = Cleanup::older_than(4 * HOUR).config(config).run(&db.conn).await.unwrap();
    let after: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
    let deleted: HashSet<String> = before.difference(&after).cloned().collect();
    assert_eq!(deleted, expected);
    assert_eq!((report.deleted, pending(&db).await), (expected.len() as u64, queued));
    let orphans = db
        .count(
            "SELECT count(*) FROM outbox_published u \
             LEFT JOIN outbox_events e ON e.event_id = u.event_id WHERE e.event_id IS NULL",
        )
        .await;
    assert_eq!(orphans, 0);
}

#[databases(sqlite, postgres, mariadb)]
#[ignore = "arms a process-wide fault"]
async fn crashed_cleanup_is_taken_over_after_lease_expires(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    published_long_ago(&db).await;
    let mut stall = arm(FaultPoint::DuringCleanup, Fault::Delay(Duration::from_secs(5)), 1);
    let conn = db.conn.clone();
    let cleanup = Cleanup::older_than(HOUR);
    let crashed = tokio::spawn(async move { cleanup.run(&conn).await });
    stall.reached().await;
    crashed.abort();
    assert!(crashed.await.unwrap_err().is_cancelled());
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 3);
    assert_eq!(status.borrow().cleanup.passes, 0);
    drop(relay);
    age(&db, "outbox_cleanup_leases", "lease_until", 1, "1 = 1").await;
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
    relay.status().wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cleanup_cancelled_at_any_await_loses_no_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 30, 1).await;
    let unpublished = db.log().await[0].event_id.clone();
    db.run(&format!("DELETE FROM outbox_pending WHERE event_id <> '{unpublished}'")).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let cleanup = Cleanup::older_than(HOUR).config(CleanupConfig::default().delete_batch_size(3).pause_factor(0));
    let pool = db.connect_with(1).await;
    for polls in 1..40 {
        drop_after(polls, false, cleanup.run(&pool)).await;
        // Wait for the cancelled statement, which may still acquire the lease.
        pool.ping().await.unwrap();
        let remaining = db.log().await;
        assert!(remaining.iter().any(|event| event.event_id == unpublished));
        let in_use = db.count("SELECT count(*) FROM outbox_cleanup_leases WHERE owner IS NOT NULL").await;
        if in_use > 0 {
            age(&db, "outbox_cleanup_leases", "lease_until", 1, "1 = 1").await;
        }
    }
    let report = cleanup.run(&db.conn).await.unwrap();
    assert_eq!((report.kept, db.rows("outbox_events").await), (1, 1));
}
