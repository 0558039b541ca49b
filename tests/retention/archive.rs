//! Events reach the archive before they leave the log.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use outbox_runtime::{
    ArchiveSink, ArchivedEvent, BoxError, CleanupConfig, Retention,
    admin::{Cleanup, CleanupError},
};
use tokio::sync::{Semaphore, watch};

use super::policy::{HOUR, age, keeping, published_long_ago, soon};
use crate::{
    fixtures,
    relay::orders,
    support::{Kind, TestDb, drop_after, each_database, publisher::Recorder},
};

/// Keeps batches in memory; before that it does what it is told.
#[derive(Clone)]
pub struct Shelf {
    batches: Arc<Mutex<Vec<Vec<ArchivedEvent>>>>,
    count: watch::Sender<usize>,
    pub gate: Arc<Semaphore>,
    mood: Arc<Mutex<Mood>>,
}

#[derive(Clone, Copy)]
pub enum Mood {
    Good,
    Refuses,
    Panics,
    Waits,
}

impl Shelf {
    pub fn new(mood: Mood) -> Self {
        Self {
            batches: Arc::default(),
            count: watch::Sender::new(0),
            gate: Arc::new(Semaphore::new(0)),
            mood: Arc::new(Mutex::new(mood)),
        }
    }
    pub fn be(&self, mood: Mood) {
        *self.mood.lock().unwrap() = mood;
    }
    /// Until so many batches have come.
    pub async fn wait_for(&self, batches: usize) {
        self.count.subscribe().wait_for(|count| *count >= batches).await.unwrap();
    }
    pub fn batches(&self) -> Vec<Vec<ArchivedEvent>> {
        self.batches.lock().unwrap().clone()
    }
}

impl ArchiveSink for Shelf {
    async fn archive(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
        self.batches.lock().unwrap().push(batch.to_vec());
        self.count.send_modify(|count| *count += 1);
        let mood = *self.mood.lock().unwrap();
        match mood {
            Mood::Good => Ok(()),
            Mood::Refuses => Err("the shelf is full".into()),
            Mood::Panics => panic!("the shelf fell down"),
            Mood::Waits => {
                self.gate.acquire().await?.forget();
                Ok(())
            }
        }
    }
}

each_database! {
    async fn what_the_archive_refuses_stays_and_comes_again(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 5, 3).await;
        published_long_ago(&db).await;
        db.run("INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
            SELECT event_id, 'replace', '{\"by_cents\": 7}', 1, 'ada', 'because' FROM outbox_events WHERE aggregate_sequence = 3").await;
        db.run("INSERT INTO outbox_published (event_id, relay) SELECT event_id, 'r' FROM outbox_events WHERE aggregate_sequence = 1").await;
        age(&db, "outbox_published", "published_at", 2, "1 = 1").await;
        let logged = db.log().await;
        let shelf = Shelf::new(Mood::Refuses);
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).archive(shelf.clone()).start().await.unwrap();
        let mut status = relay.status();
        let error = |text: &'static str| {
            move |status: &outbox_runtime::RelayStatus| {
                status.cleanup.last_error.as_deref().is_some_and(|error| error.contains(text))
            }
        };
        status.wait_for(error("the shelf is full")).await.unwrap();
        shelf.be(Mood::Panics);
        status.wait_for(error("panicked")).await.unwrap();
        assert_eq!((db.rows("outbox_events").await, status.borrow().cleanup.deleted), (15, 0));
        shelf.be(Mood::Good);
        status.wait_for(|status| status.cleanup.deleted == 15).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(db.stored("outbox_repairs").await[..2], [0, 0]);
        assert_eq!(db.rows("outbox_published").await, 0);
        let last = shelf.batches().pop().unwrap();
        assert_eq!(last.len(), 15);
        for event in &logged {
            let kept = last.iter().find(|kept| kept.event_id.to_string() == event.event_id).unwrap();
            assert_eq!((&kept.aggregate_type, &kept.aggregate_id), (&event.aggregate_type, &event.aggregate_id));
            assert_eq!((kept.aggregate_sequence, &kept.payload), (event.sequence, &event.payload));
            assert_eq!((&kept.event_type, kept.schema_version), (&event.event_type, event.version));
            assert!(kept.recorded_at < chrono::Utc::now() - HOUR);
            assert_eq!(kept.published_at.is_some(), event.sequence == 1);
            let repair = kept.repair.as_ref().map(|repair| (repair.kind.as_str(), repair.actor.as_str()));
            assert_eq!(repair, (event.sequence == 3).then_some(("replace", "ada")));
        }
    }
}

each_database! {
    async fn after_a_crash_between_archive_and_deletion_the_batch_comes_again(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 12, 1).await;
        published_long_ago(&db).await;
        let shelf = Shelf::new(Mood::Waits);
        let first = keeping(&db, Recorder::new(), Retention::For(HOUR))
            .cleanup_config(soon().batch(5))
            .archive(shelf.clone())
            .start()
            .await
            .unwrap();
        shelf.wait_for(1).await;
        drop(first);
        assert_eq!(db.rows("outbox_events").await, 12);
        // Old enough, but not there when the first batch was archived.
        orders(&db, 3, 1).await;
        published_long_ago(&db).await;
        shelf.be(Mood::Good);
        shelf.gate.add_permits(1);
        let second = keeping(&db, Recorder::new(), Retention::For(HOUR))
            .cleanup_config(soon().batch(5))
            .archive(shelf.clone())
            .start()
            .await
            .unwrap();
        second.status().wait_for(|status| status.cleanup.deleted == 15).await.unwrap();
        second.stop().await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 0);
        let batches = shelf.batches();
        let ids = |batch: &[ArchivedEvent]| batch.iter().map(|event| event.event_id).collect::<Vec<_>>();
        assert_eq!(ids(&batches[0]), ids(&batches[1]), "the first batch came twice");
        let kept: HashSet<_> = batches.iter().flatten().map(|event| event.event_id).collect();
        assert_eq!((kept.len(), batches.iter().flatten().count()), (15, 20), "and every event once beside that");
        assert!(batches.iter().all(|batch| batch.len() == 5));
    }
}

each_database! {
    async fn a_pass_cut_off_at_any_await_loses_nothing(db: TestDb) {
        if !db.can_be_cut_off() {
            return;
        }
        fixtures::create_tables(&db).await;
        orders(&db, 30, 1).await;
        let young = db.log().await[0].event_id.clone();
        db.run(&format!("DELETE FROM outbox_pending WHERE event_id <> '{young}'")).await;
        age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
        let shelf = Shelf::new(Mood::Good);
        let cleanup = Cleanup::older_than(HOUR).config(CleanupConfig::default().batch(3).pause_factor(0)).archive(shelf.clone());
        for polls in 1..40 {
            drop_after(polls, false, cleanup.run(&db.conn)).await;
            let kept: HashSet<String> =
                shelf.batches().iter().flatten().map(|event| event.event_id.to_string()).collect();
            let left = db.log().await;
            assert!(left.iter().any(|event| event.event_id == young));
            assert!(30 - left.len() <= kept.len(), "nothing is gone that was not archived");
            let in_use = db.count("SELECT count(*) FROM outbox_cleanup_leases WHERE owner IS NOT NULL").await;
            if in_use > 0 {
                age(&db, "outbox_cleanup_leases", "lease_until", 1, "1 = 1").await;
            }
        }
        let done = cleanup.run(&db.conn).await.unwrap();
        assert_eq!((done.kept, db.rows("outbox_events").await), (1, 1));
        let kept: HashSet<_> = shelf.batches().iter().flatten().map(|event| event.event_id).collect();
        assert_eq!(kept.len(), 29);
    }
}

each_database! {
    async fn what_cannot_be_read_is_neither_archived_nor_deleted(db: TestDb) {
        if db.kind == Kind::Postgres {
            // Its `jsonb` can always be read.
            return;
        }
        fixtures::create_tables(&db).await;
        orders(&db, 3, 1).await;
        published_long_ago(&db).await;
        let broken = db.log().await[1].event_id.clone();
        db.run(&format!("UPDATE outbox_events SET payload = 'no JSON' WHERE event_id = '{broken}'")).await;
        let shelf = Shelf::new(Mood::Good);
        let told = Cleanup::older_than(HOUR).archive(shelf.clone()).run(&db.conn).await;
        assert!(matches!(&told, Err(CleanupError::Unreadable(text)) if text.contains(&broken)), "{told:?}");
        assert_eq!(db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await, [broken]);
        assert_eq!(shelf.batches().concat().len(), 2);
    }
}
