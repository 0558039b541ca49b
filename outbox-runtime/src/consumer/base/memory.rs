//! Limits the memory used by the events that a consumer holds.
//!
//! A full budget only pauses reading. Processing never waits for memory, because it is the only way to free any.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct MemoryBudget {
    limit: usize,
    used: AtomicUsize,
    freed: Notify,
}

impl MemoryBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: limit.max(1), used: AtomicUsize::new(0), freed: Notify::new() })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.used.load(Ordering::Acquire) >= self.limit
    }

    /// Counts `bytes` as used until the reservation is dropped, even if that exceeds the limit.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        // An event that is too large for the database is retried indefinitely, and must not stop all reading.
        let bytes = bytes.min(self.limit.div_ceil(2));
        self.used.fetch_add(bytes, Ordering::AcqRel);
        Reservation { budget: Arc::clone(self), bytes }
    }

    /// Waits until a reservation has been dropped while the budget was full.
    pub(crate) async fn freed(&self) {
        self.freed.notified().await;
    }
}

#[must_use]
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.budget.used.fetch_sub(self.bytes, Ordering::AcqRel) >= self.budget.limit {
            self.budget.freed.notify_one();
        }
    }
}
