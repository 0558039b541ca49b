//! Cleaning the log: by one at a time, in batches, only what may go.

use std::{collections::HashSet, env, time::Duration};

use outbox_runtime::{
    CleanupConfig, Retention,
    admin::{Cleanup, CleanupError},
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    archive::{Mood, Shelf},
    policy::{HOUR, age, keeping, published_long_ago},
};
use crate::{
    fixtures,
    relay::{orders, patient, pending, quick},
    support::{Kind, TestDb, each_database, proxy::Wiretap, publisher::Recorder},
};

each_database! {
    async fn one_that_slept_through_the_end_of_its_term_deletes_nothing(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 4, 1).await;
        published_long_ago(&db).await;
        let shelf = Shelf::new(Mood::Waits);
        let cleanup = Cleanup::older_than(HOUR).archive(shelf.clone());
        let conn = db.conn.clone();
        let sleeper = tokio::spawn(async move { cleanup.run(&conn).await });
        shelf.wait_for(1).await;
        let busy = Cleanup::older_than(HOUR).run(&db.conn).await;
        assert!(matches!(busy, Err(CleanupError::Busy)), "{busy:?}");
        age(&db, "outbox_cleanup_leases", "lease_until", 1, "task = 'cleanup'").await;
        // Somebody else, who stops half-way.
        let other = Cleanup::older_than(HOUR).archive(Shelf::new(Mood::Refuses)).run(&db.conn).await;
        assert!(matches!(other, Err(CleanupError::Archive(_))), "{other:?}");
        shelf.gate.add_permits(1);
        let lost = sleeper.await.unwrap();
        assert!(matches!(lost, Err(CleanupError::LeaseLost)), "{lost:?}");
        assert_eq!(db.rows("outbox_events").await, 4);
        let done = Cleanup::older_than(HOUR).run(&db.conn).await.unwrap();
        assert_eq!((done.deleted, done.kept, db.rows("outbox_events").await), (4, 0, 0));
    }
}

each_database! {
    async fn a_pass_by_hand_respects_the_relays_that_run(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 4, 1).await;
        published_long_ago(&db).await;
        // What a relay wants counts while its lease runs.
        let relay = patient(&db.conn, Recorder::new()).retention(Retention::Forever).start().await.unwrap();
        let kept = Cleanup::older_than(HOUR).run(&db.conn).await;
        assert!(matches!(kept, Err(CleanupError::RetainedForever)), "{kept:?}");
        relay.stop().await.unwrap();
        let pace = CleanupConfig::default().interval(HOUR);
        let relay = patient(&db.conn, Recorder::new()).retention(Retention::For(3 * HOUR)).cleanup_config(pace).start().await.unwrap();
        relay.status().wait_for(|status| status.cleanup.passes == 1).await.unwrap();
        assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 0);
        relay.stop().await.unwrap();
        assert_eq!(Cleanup::older_than(3 * HOUR).run(&db.conn).await.unwrap().deleted, 0);
        assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 4);
    }
}

each_database! {
    async fn rows_that_must_stay_are_passed_over_once(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 70, 1).await;
        let logged = db.log().await;
        let published: Vec<String> = logged[45..].iter().map(|event| format!("'{}'", event.event_id)).collect();
        db.run(&format!("DELETE FROM outbox_pending WHERE event_id IN ({})", published.join(", "))).await;
        age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
        // Many share one instant, as after a bulk insert.
        db.run("UPDATE outbox_events SET recorded_at = (SELECT m FROM (SELECT min(recorded_at) AS m FROM outbox_events) t)").await;
        let done = Cleanup::older_than(HOUR).config(CleanupConfig::default().batch(10)).run(&db.conn).await.unwrap();
        assert_eq!((done.deleted, done.kept), (25, 45));
        assert_eq!((db.rows("outbox_events").await, pending(&db).await), (45, 45));
    }
}

each_database! {
    /// R9: payloads of 50 kB, most of which go.
    async fn r9_large_payloads_are_archived_whole_and_deleted(db: TestDb) {
        let mut random = StdRng::seed_from_u64(9);
        let mut payloads = Vec::new();
        for nth in 0..40 {
            let text: String = (0..50_000).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect();
            db.run(&format!(
                "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, occurred_at) \
                 VALUES ('00000000-0000-7000-8000-{nth:012}', 'blob', '{nth}', 1, 'blob.stored', 1, '{{\"text\": \"{text}\"}}', {})",
                db.either("1", "now()", "UTC_TIMESTAMP(6)")
            ))
            .await;
            payloads.push(text);
        }
        age(&db, "outbox_events", "recorded_at", 2, "aggregate_id NOT IN ('0', '1', '2', '3')").await;
        let shelf = Shelf::new(Mood::Good);
        let pace = CleanupConfig::default().batch(8);
        let done = Cleanup::older_than(HOUR).config(pace).archive(shelf.clone()).run(&db.conn).await.unwrap();
        assert_eq!((done.deleted, db.rows("outbox_events").await), (36, 4));
        let kept: Vec<_> = shelf.batches().into_iter().flatten().collect();
        assert_eq!(kept.len(), 36);
        for event in kept {
            assert_eq!(event.payload["text"], payloads[event.aggregate_id.parse::<usize>().unwrap()]);
        }
    }
}

each_database! {
    async fn of_random_ages_and_states_only_the_right_ones_go(db: TestDb) {
        fixtures::create_tables(&db).await;
        let seed = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
        #[allow(clippy::print_stderr, reason = "to repeat a failure")]
        { eprintln!("OUTBOX_TEST_SEED={seed}"); }
        let mut random = StdRng::seed_from_u64(seed);
        orders(&db, 160, 1).await;
        let mut expected = HashSet::new();
        for event in db.log().await {
            let this = format!("event_id = '{}'", event.event_id);
            let hours = random.random_range(0..6);
            age(&db, "outbox_events", "recorded_at", hours, &this).await;
            let (id, aggregate) = (&event.event_id, &event.aggregate_id);
            let hold = async |state: &str| {
                db.run(&format!("UPDATE outbox_pending SET held = {} WHERE {this}", db.either("1", "true", "1"))).await;
                db.run(&format!(
                    "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state) \
                     VALUES ('order', '{aggregate}', {}, '{id}', 1, '{state}')",
                    event.lane.unwrap()
                ))
                .await;
            };
            // The horizon is four hours, less than a minute of which passes here.
            let goes = match random.random_range(0..10) {
                0 => false,
                1 => { hold("quarantined").await; false }
                2 => { hold("retrying").await; false }
                3 => { hold("scheduled").await; false }
                4 => {
                    // It waits behind the head of a hold.
                    db.run(&format!("UPDATE outbox_pending SET held = {} WHERE {this}", db.either("1", "true", "1"))).await;
                    false
                }
                5..=7 => {
                    db.run(&format!("DELETE FROM outbox_pending WHERE {this}")).await;
                    hours >= 4
                }
                _ => {
                    // Published some hours ago, not before it was recorded.
                    let ago = random.random_range(0..=hours);
                    db.run(&format!("DELETE FROM outbox_pending WHERE {this}")).await;
                    db.run(&format!("INSERT INTO outbox_published (event_id, relay) VALUES ('{id}', 'r')")).await;
                    age(&db, "outbox_published", "published_at", ago, &this).await;
                    let is_late = hours - ago >= 2;
                    if is_late { ago >= 4 } else { hours >= 4 }
                }
            };
            if goes {
                expected.insert(event.event_id.clone());
            }
        }
        let before: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
        let queued = pending(&db).await;
        let pace = CleanupConfig::default().batch(random.random_range(1..200)).pause_factor(0);
        let done = Cleanup::older_than(4 * HOUR).config(pace).run(&db.conn).await.unwrap();
        let after: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
        let gone: HashSet<String> = before.difference(&after).cloned().collect();
        assert_eq!(gone, expected);
        assert_eq!((done.deleted, pending(&db).await), (expected.len() as u64, queued));
        let traces = db.count("SELECT count(*) FROM outbox_published u LEFT JOIN outbox_events e ON e.event_id = u.event_id WHERE e.event_id IS NULL").await;
        assert_eq!(traces, 0);
    }
}

/// R5: relays share the work instead of each doing all of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn r5_twenty_idle_relays_send_about_as_many_cleanup_statements_as_one() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let pace = CleanupConfig::default().interval(Duration::from_millis(400));
    let is_ours = |sql: &&String| sql.contains("outbox_cleanup_leases") || sql.contains("AS deletable");
    let passes = |statements: &[String]| statements.iter().filter(|sql| sql.contains("SET owner = NULL")).count();
    let measure = async |relays: usize| {
        let mut running = Vec::new();
        for _ in 0..relays {
            let relay = quick(&pool, Recorder::new()).lease(Duration::from_secs(15)).retention(Retention::For(HOUR));
            // Their reads are not measured and would take the only connection.
            let relay = relay.poll(Duration::from_millis(500), Duration::from_secs(2)).cleanup_config(pace);
            running.push(relay.start().await.unwrap());
        }
        tap.take();
        // The first look of each comes at its start.
        tap.wait_until(|statements| passes(statements) >= 4).await;
        tap.take();
        let statements = tap.wait_until(|statements| passes(statements) >= 12).await;
        for relay in running {
            relay.stop().await.unwrap();
        }
        (statements.iter().filter(is_ours).count(), passes(&statements))
    };
    let (one, of_one) = measure(1).await;
    let (twenty, of_twenty) = measure(20).await;
    assert!(twenty * of_one <= 2 * one * of_twenty, "{one} in {of_one} passes, {twenty} in {of_twenty}");
}

each_database! {
    async fn the_duty_of_a_dead_cleaner_passes_on_after_its_lease(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 3, 1).await;
        published_long_ago(&db).await;
        let shelf = Shelf::new(Mood::Waits);
        let conn = db.conn.clone();
        let cleanup = Cleanup::older_than(HOUR).archive(shelf.clone());
        let dead = tokio::spawn(async move { cleanup.run(&conn).await });
        shelf.wait_for(1).await;
        dead.abort();
        assert!(dead.await.unwrap_err().is_cancelled());
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.caught_up).await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 3);
        assert_eq!(status.borrow().cleanup.passes, 0);
        drop(relay);
        age(&db, "outbox_cleanup_leases", "lease_until", 1, "1 = 1").await;
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
        relay.status().wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
        relay.stop().await.unwrap();
    }
}
