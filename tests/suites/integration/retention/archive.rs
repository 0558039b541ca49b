//! Events are archived before they are deleted from the log.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use outbox_runtime::{
    BoxError,
    admin::{Cleanup, CleanupError},
    retention::{ArchiveSink, ArchivedEvent, CleanupConfig, Retention},
};
use tokio::sync::{Semaphore, watch};

use super::policy::{HOUR, age, fast_cleanup, published_long_ago, relay_with_retention};
use crate::{
    fixtures,
    relay::save_orders,
    support::{TestDb, drop_after, publisher::Recorder},
};

/// Records every batch in memory, then responds according to its [`SinkMode`].
#[derive(Clone)]
pub struct RecordingSink {
    batches: Arc<Mutex<Vec<Vec<ArchivedEvent>>>>,
    count: watch::Sender<usize>,
    pub gate: Arc<Semaphore>,
    mode: Arc<Mutex<SinkMode>>,
}

#[derive(Clone, Copy)]
pub enum SinkMode {
    Succeed,
    Fail,
    Panic,
    Block,
}

impl RecordingSink {
    pub fn new(mode: SinkMode) -> Self {
        Self {
            batches: Arc::default(),
            count: watch::Sender::new(0),
            gate: Arc::new(Semaphore::new(0)),
            mode: Arc::new(Mutex::new(mode)),
        }
    }
    pub fn set_mode(&self, mode: SinkMode) {
        *self.mode.lock().unwrap() = mode;
    }
    /// Waits until at least `batches` batches have been received.
    pub async fn wait_for(&self, batches: usize) {
        self.count.subscribe().wait_for(|count| *count >= batches).await.unwrap();
    }
    pub fn batches(&self) -> Vec<Vec<ArchivedEvent>> {
        self.batches.lock().unwrap().clone()
    }
}

impl ArchiveSink for RecordingSink {
    async fn archive(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
        self.batches.lock().unwrap().push(batch.to_vec());
        self.count.send_modify(|count| *count += 1);
        let mode = *self.mode.lock().unwrap();
        match mode {
            SinkMode::Succeed => Ok(()),
            SinkMode::Fail => Err("archive is full".into()),
            SinkMode::Panic => panic!("injected archive failure"),
            SinkMode::Block => {
                self.gate.acquire().await?.forget();
                Ok(())
            }
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn events_are_kept_until_archiving_succeeds(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 5, 3).await;
    published_long_ago(&db).await;
    db.run(
        "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
        SELECT event_id, 'replace', '{\"by_cents\": 7}', 1, 'ada', 'because' FROM outbox_events \
        WHERE aggregate_sequence = 3",
    )
    .await;
    db.run(
        "INSERT INTO outbox_published (event_id, relay) SELECT event_id, 'r' FROM outbox_events \
        WHERE aggregate_sequence = 1",
    )
    .await;
    age(&db, "outbox_published", "published_at", 2, "1 = 1").await;
    let logged = db.log().await;
    let sink = RecordingSink::new(SinkMode::Fail);
    let relay =
        relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).archive(sink.clone()).start().await.unwrap();
    let mut status = relay.status();
    let error = |text: &'static str| {
        move |status: &outbox_runtime::relay::RelayStatus| {
            status.cleanup.last_error.as_deref().is_some_and(|error| error.contains(text))
        }
    };
    status.wait_for(error("archive is full")).await.unwrap();
    sink.set_mode(SinkMode::Panic);
    status.wait_for(error("panicked")).await.unwrap();
    assert_eq!((db.rows("outbox_events").await, status.borrow().cleanup.deleted), (15, 0));
    sink.set_mode(SinkMode::Succeed);
    status.wait_for(|status| status.cleanup.deleted == 15).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.stored("outbox_repairs").await[..2], [0, 0]);
    assert_eq!(db.rows("outbox_published").await, 0);
    let last = sink.batches().pop().unwrap();
    assert_eq!(last.len(), 15);
    for event in &logged {
        let archived = last.iter().find(|archived| archived.event_id.to_string() == event.event_id).unwrap();
        assert_eq!((&archived.aggregate_type, &archived.aggregate_id), (&event.aggregate_type, &event.aggregate_id));
        assert_eq!((archived.aggregate_sequence, &archived.payload), (event.sequence, &event.payload));
        assert_eq!((&archived.event_type, archived.schema_version), (&event.event_type, event.version));
        assert!(archived.recorded_at < chrono::Utc::now() - HOUR);
        assert_eq!(archived.published_at.is_some(), event.sequence == 1);
        let repair = archived.repair.as_ref().map(|repair| (repair.kind.as_str(), repair.actor.as_str()));
        assert_eq!(repair, (event.sequence == 3).then_some(("replace", "ada")));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn batch_is_archived_again_after_crash_before_deletion(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 12, 1).await;
    published_long_ago(&db).await;
    let sink = RecordingSink::new(SinkMode::Block);
    let first = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR))
        .cleanup_config(fast_cleanup().delete_batch_size(5))
        .archive(sink.clone())
        .start()
        .await
        .unwrap();
    sink.wait_for(1).await;
    drop(first);
    assert_eq!(db.rows("outbox_events").await, 12);
    // Add expired events that did not exist when the first batch was archived.
    save_orders(&db, 3, 1).await;
    published_long_ago(&db).await;
    sink.set_mode(SinkMode::Succeed);
    sink.gate.add_permits(1);
    let second = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR))
        .cleanup_config(fast_cleanup().delete_batch_size(5))
        .archive(sink.clone())
        .start()
        .await
        .unwrap();
    second.status().wait_for(|status| status.cleanup.deleted == 15).await.unwrap();
    second.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 0);
    let batches = sink.batches();
    let ids = |batch: &[ArchivedEvent]| batch.iter().map(|event| event.event_id).collect::<Vec<_>>();
    assert_eq!(ids(&batches[0]), ids(&batches[1]), "the first batch should be archived twice");
    let archived: HashSet<_> = batches.iter().flatten().map(|event| event.event_id).collect();
    assert_eq!((archived.len(), batches.iter().flatten().count()), (15, 20), "only the first batch should repeat");
    assert!(batches.iter().all(|batch| batch.len() == 5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cleanup_cancelled_at_any_await_loses_no_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 30, 1).await;
    let unpublished = db.log().await[0].event_id.clone();
    db.run(&format!("DELETE FROM outbox_pending WHERE event_id <> '{unpublished}'")).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let sink = RecordingSink::new(SinkMode::Succeed);
    let cleanup = Cleanup::older_than(HOUR)
        .config(CleanupConfig::default().delete_batch_size(3).pause_factor(0))
        .archive(sink.clone());
    let pool = db.connect_with(1).await;
    for polls in 1..40 {
        drop_after(polls, false, cleanup.run(&pool)).await;
        // Wait for the cancelled statement, which may still acquire the lease.
        pool.ping().await.unwrap();
        let archived: HashSet<String> =
            sink.batches().iter().flatten().map(|event| event.event_id.to_string()).collect();
        let remaining = db.log().await;
        assert!(remaining.iter().any(|event| event.event_id == unpublished));
        assert!(30 - remaining.len() <= archived.len(), "events were deleted without being archived");
        let in_use = db.count("SELECT count(*) FROM outbox_cleanup_leases WHERE owner IS NOT NULL").await;
        if in_use > 0 {
            age(&db, "outbox_cleanup_leases", "lease_until", 1, "1 = 1").await;
        }
    }
    let report = cleanup.run(&db.conn).await.unwrap();
    assert_eq!((report.kept, db.rows("outbox_events").await), (1, 1));
    let archived: HashSet<_> = sink.batches().iter().flatten().map(|event| event.event_id).collect();
    assert_eq!(archived.len(), 29);
}

/// A `jsonb` column cannot hold invalid JSON.
#[databases(sqlite, extended(mariadb))]
async fn undecodable_event_is_neither_archived_nor_deleted(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    published_long_ago(&db).await;
    let broken = db.log().await[1].event_id.clone();
    db.run(&format!("UPDATE outbox_events SET payload = 'no JSON' WHERE event_id = '{broken}'")).await;
    let sink = RecordingSink::new(SinkMode::Succeed);
    let result = Cleanup::older_than(HOUR).archive(sink.clone()).run(&db.conn).await;
    assert!(matches!(&result, Err(CleanupError::Unreadable(text)) if text.contains(&broken)), "{result:?}");
    assert_eq!(db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await, [broken]);
    assert_eq!(sink.batches().concat().len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cleanup_without_the_relays_archive_is_refused(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 10, 1).await;
    published_long_ago(&db).await;
    let sink = RecordingSink::new(SinkMode::Fail);
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).archive(sink);
    // The refusal must not depend on the relay running.
    relay.start().await.unwrap().stop().await.unwrap();
    let cleanup = ["cleanup", "--older-than", "1h", "--yes"];
    let refused = crate::cli::outbox::outbox(&db, &cleanup).await;
    assert!(refused.stderr.contains("--without-archive"), "{refused:?}");

    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
    let mut status = relay.status();
    let paused = status.wait_for(|status| status.cleanup.last_error.is_some()).await.unwrap().clone();
    assert!(paused.cleanup.last_error.unwrap().contains("archive"));
    relay.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 10);

    for (flag, is_refused_afterwards) in [("--without-archive", true), ("--stop-archiving", false)] {
        crate::cli::outbox::outbox_ok(&db, &[&cleanup[..], &[flag]].concat()).await;
        assert_eq!(db.rows("outbox_events").await, 0);
        assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.is_err(), is_refused_afterwards);
    }
}
