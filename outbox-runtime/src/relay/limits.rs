//! Backpressure. Pauses reads when the buffer is full, and limits the space used while the broker is unavailable.
//!
//! Reads pause at half of the byte budget, and one read takes a quarter. During an outage, the buffer keeps a quarter.

use std::sync::Arc;

use hashbrown::HashSet;

/// The number of reads after a failed probe that may search the backlog for a different event to probe with.
pub(super) const PROBE_SEARCH_READS: u32 = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) fetch_size: usize,
    pub(super) bytes: usize,
}

impl Limits {
    /// Returns the number of unpublished events above which reads pause.
    ///
    /// A scan takes the same number of rows from each lane, so it can exceed the batch size by a row per lane. The
    /// limit allows for that, so that the next read overlaps with publishing.
    pub(super) fn high_watermark(self, lanes: usize) -> usize {
        self.fetch_size + lanes.min(self.fetch_size / 8)
    }

    /// Returns the size of the buffered events above which reads pause, unless the broker is unavailable.
    pub(super) fn byte_watermark(self) -> usize {
        self.bytes / 2
    }

    /// Returns the size of the events that may wait for an unavailable broker.
    pub(super) fn unavailable_bytes(self) -> usize {
        self.bytes / 4
    }

    /// Returns how many aggregates to buffer for an unavailable broker. This grows with the number that have failed, so
    /// that probes eventually reach the aggregates after them.
    pub(super) fn probe_candidates(self, failing_aggregates: usize) -> usize {
        ((self.fetch_size / 8 + 1).min(64) + failing_aggregates).min(self.fetch_size)
    }
}

/// Limits the events of failing types that one read adds to the buffer while the broker is unavailable.
#[derive(Debug)]
pub(super) struct OutageQuota {
    left: usize,
    /// The aggregate types that have a probe candidate in the buffer.
    types: HashSet<Arc<str>>,
}

impl OutageQuota {
    pub(super) fn new(left: usize, types: HashSet<Arc<str>>) -> Self {
        Self { left, types }
    }

    /// Reserves space for an event of aggregate type `name`. Returns `false` if there is none.
    pub(super) fn try_reserve(&mut self, name: &Arc<str>, is_failing_type: bool, is_head: bool) -> bool {
        // Even a failing type needs one candidate.
        if is_failing_type && self.types.contains(name) {
            let Some(left) = self.left.checked_sub(1) else { return false };
            self.left = left;
        }
        if is_head {
            self.types.insert(Arc::clone(name));
        }
        true
    }
}
