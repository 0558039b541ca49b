//! Acknowledged events, until their pending rows are deleted.

use std::{collections::BTreeSet, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::{operation::in_time, setback::Setbacks};
use crate::{
    db::StoreError,
    fault::{FaultPoint, reach},
    retention::policy::CompletionOptions,
    store::outbox::{lanes::Lease, pending, pending::Published},
};

/// An acknowledged event and the lease it was sent under.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) event_id: uuid::Uuid,
    pub(super) lease: Lease,
}

/// Collects acknowledgements; flushed by count or by time, never by a batch barrier.
#[derive(Debug)]
pub(super) struct Marks {
    waiting: Vec<Acknowledged>,
    /// How many the flush that is under way has.
    under_way: usize,
    oldest: Option<Instant>,
    /// After a failed flush.
    not_before: Option<Instant>,
    setbacks: Setbacks,
    most: usize,
    longest: Duration,
}

impl Marks {
    pub(super) fn new(most: usize, longest: Duration) -> Self {
        Self {
            waiting: Vec::new(),
            under_way: 0,
            oldest: None,
            not_before: None,
            setbacks: Setbacks::default(),
            most,
            longest,
        }
    }

    pub(super) fn push(&mut self, acknowledged: Acknowledged) {
        self.oldest.get_or_insert_with(Instant::now);
        self.waiting.push(acknowledged);
    }

    /// Events that are acknowledged and may still be pending.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.under_way
    }

    /// None waits for a flush.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// When the next flush is due; at once if `hurry`.
    pub(super) fn due(&self, hurry: bool) -> Option<Instant> {
        let oldest = self.oldest?;
        let due = if hurry || self.waiting.len() >= self.most { oldest } else { oldest + self.longest };
        Some(self.not_before.map_or(due, |not_before| due.max(not_before)))
    }

    pub(super) fn take(&mut self) -> Vec<Acknowledged> {
        self.oldest = None;
        self.not_before = None;
        self.under_way = self.waiting.len();
        std::mem::take(&mut self.waiting)
    }

    /// A flush failed: deleting twice does no harm, so all of it is tried again.
    pub(super) fn put_back(&mut self, mut failed: Vec<Acknowledged>) {
        self.under_way = 0;
        failed.append(&mut self.waiting);
        self.waiting = failed;
        self.oldest = (!self.waiting.is_empty()).then(Instant::now);
        self.not_before = Some(self.setbacks.again_at());
    }

    /// The last flush has failed, a moment ago.
    pub(super) fn are_failing(&self, limit: Duration) -> bool {
        self.setbacks.are_going_on(limit)
    }

    /// A flush has succeeded.
    pub(super) fn are_written(&mut self) {
        self.under_way = 0;
        self.setbacks.are_over();
    }

    /// The lane is not ours any more.
    pub(super) fn drop_lane(&mut self, lane: i16) {
        self.waiting.retain(|acknowledged| acknowledged.lease.lane != lane);
        if self.waiting.is_empty() {
            self.oldest = None;
        }
    }
}

/// Deletes the pending rows. The answer names the lanes that were still held at their fence.
pub(super) async fn flush(
    db: DatabaseConnection,
    relay_id: String,
    batch: Vec<Acknowledged>,
    marking: Option<CompletionOptions>,
    limit: Duration,
) -> (Vec<Acknowledged>, Result<Vec<i16>, StoreError>) {
    let leases: Vec<Lease> = batch.iter().map(|a| a.lease).collect::<BTreeSet<_>>().into_iter().collect();
    let published: Vec<_> = batch.iter().map(|a| Published { event_id: a.event_id, lane: a.lease.lane }).collect();
    let marking = async {
        let held = pending::mark(&db, &relay_id, &leases, &published, marking).await?;
        reach(FaultPoint::AfterMark).await?;
        Ok(held)
    };
    let held = in_time(limit, marking).await;
    (batch, held)
}
