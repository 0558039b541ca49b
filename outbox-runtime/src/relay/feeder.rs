//! Publishes events to the feed before a relay writes their pending rows, so that it never depends on the feed's
//! readers.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};
use uuid::Uuid;

use crate::{
    db::StoreError,
    store::outbox::{
        feed::BatchId,
        feed_writer::{self, FeedWriter, Poll},
        payloads::Page,
        pending::{self, PendingRow, ScanQuery},
    },
};

/// How long the feed's readers get to publish an event themselves. Competing with them would make every batch smaller.
const HEAD_START: Duration = Duration::from_millis(25);
/// The number of events below which a scan is followed by a pause.
const SMALL_SCAN: usize = 128;
/// A scan for each commit would take CPU time from the feed's readers.
const SCAN_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Feeder {
    /// The setting at the latest claim. A change ends all earlier leases.
    has_fanout: AtomicBool,
    /// With the last batch that it has seen.
    feed_writer: Mutex<(FeedWriter, BatchId)>,
    next_scan: Mutex<Option<Instant>>,
}

impl Feeder {
    pub(super) fn set_fanout(&self, has_fanout: bool) {
        self.has_fanout.store(has_fanout, Ordering::SeqCst);
    }

    /// Scans the queue. Beside the feed, a pause follows a scan that has found few events.
    pub(super) async fn scan(
        &self,
        db: &DatabaseConnection,
        query: &ScanQuery,
    ) -> Result<Page<PendingRow>, StoreError> {
        let due = self.next_scan.lock().await.take();
        if let Some(due) = due {
            sleep_until(due).await;
        }
        let page = pending::scan(db, query).await?;
        let is_small = !page.is_truncated && page.rows.len() < SMALL_SCAN.min(query.limit / 2);
        if is_small && self.has_fanout.load(Ordering::SeqCst) {
            *self.next_scan.lock().await = Some(Instant::now() + SCAN_PAUSE);
        }
        Ok(page)
    }

    /// Waits until the feed has these events. Returns `false` at once if the relay does not run beside it.
    pub(super) async fn publish_to_feed(
        &self,
        db: &DatabaseConnection,
        ids: impl FnOnce() -> Vec<Uuid>,
    ) -> Result<bool, StoreError> {
        if !self.has_fanout.load(Ordering::SeqCst) {
            return Ok(false);
        }
        let ids = ids();
        sleep(HEAD_START).await;
        let mut is_stuck = false;
        while feed_writer::is_any_pending(db, &ids).await? {
            let poll = self.poll(db, is_stuck).await?;
            if !poll.has_fanout {
                break;
            }
            is_stuck = poll.published == 0 && !poll.has_more;
        }
        Ok(true)
    }

    /// Waits until the feed has every committed event, including those that were held before it was added.
    pub(super) async fn publish_all_to_feed(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let mut has_more = self.has_fanout.load(Ordering::SeqCst);
        while has_more {
            has_more = self.poll(db, false).await?.has_more;
        }
        Ok(())
    }

    async fn poll(&self, db: &DatabaseConnection, rechecks: bool) -> Result<Poll, StoreError> {
        let (feed_writer, last) = &mut *self.feed_writer.lock().await;
        if rechecks {
            feed_writer.recheck();
        }
        feed_writer.raise_floor(db).await?;
        let poll = feed_writer.poll(db, *last, true).await?;
        if !poll.is_intact {
            *feed_writer = FeedWriter::default();
        }
        *last = poll.last.id;
        Ok(poll)
    }
}
