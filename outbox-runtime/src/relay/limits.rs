//! Backpressure. Pauses reads when the buffer is full and limits the space used by unavailable routes.
//!
//! Half of the byte budget is for available routes, a quarter for unavailable ones and a quarter for the next read.

use std::sync::Arc;

use hashbrown::HashSet;

/// Buffer slots of an unavailable route that are reserved for aggregate types that have not failed.
pub(super) const RESERVED_HEADS: usize = 4;

/// The number of reads after a failed probe that may search the backlog for a different event to probe with.
pub(super) const PROBE_SEARCH_READS: u32 = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) fetch_size: usize,
    pub(super) bytes: usize,
    pub(super) routes: usize,
}

impl Limits {
    /// Returns the number of unpublished events above which reads pause.
    ///
    /// A scan takes the same number of rows from each lane, so it can exceed the batch size by a row per lane. The
    /// limit allows for that, so that the next read overlaps with publishing.
    pub(super) fn high_watermark(self, lanes: usize, open_circuits: usize) -> usize {
        let unavailable = if self.routes > 1 { open_circuits * (self.max_heads() + RESERVED_HEADS) } else { 0 };
        self.fetch_size + lanes.min(self.fetch_size / 8) + unavailable
    }

    /// Returns the size of the events of available routes above which reads pause.
    pub(super) fn byte_watermark(self) -> usize {
        self.bytes / 2
    }

    /// Returns the size of the events that may wait for one unavailable route.
    pub(super) fn unavailable_bytes(self) -> usize {
        self.bytes / 4 / self.routes
    }

    /// Returns how many aggregates to buffer for an unavailable route. This grows with the number that have failed, so
    /// that probes eventually reach the aggregates after them.
    pub(super) fn probe_candidates(self, failing_aggregates: usize) -> usize {
        ((self.fetch_size / 8 + 1).min(64) + failing_aggregates).min(self.max_heads())
    }

    /// Several unavailable routes share about half a batch.
    fn max_heads(self) -> usize {
        let Self { fetch_size, routes, .. } = self;
        if routes > 1 { (fetch_size / (2 * routes) + 1).max((fetch_size / 4 + 1).min(128)) } else { fetch_size }
    }

    /// Returns whether a route may start another publish. One of several routes may use three times as many slots as
    /// are free, so that hanging routes always leave some for the others.
    pub(super) fn has_publish_slot(self, in_flight: usize, free: usize) -> bool {
        free > 0 && (self.routes == 1 || in_flight < free.saturating_mul(3))
    }
}

/// The buffer space that a route has left while the result of one read is admitted.
#[derive(Debug)]
pub(super) struct RouteCapacity {
    quota: Quota,
    /// The aggregate types that have a probe candidate in the buffer.
    types: HashSet<Arc<str>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Quota {
    /// The route is available.
    Unlimited,
    /// The only route is unavailable. Admits this many events of failing types, and all others.
    Events(usize),
    /// One of several routes is unavailable. Admits the first event of this many aggregates.
    Heads(usize),
}

impl RouteCapacity {
    pub(super) fn new(quota: Quota, types: HashSet<Arc<str>>) -> Self {
        Self { quota, types }
    }

    pub(super) fn is_limited_to_heads(&self) -> bool {
        matches!(self.quota, Quota::Heads(_))
    }

    /// Reserves space for an event of aggregate type `name`. Returns `false` if there is none.
    pub(super) fn try_reserve(&mut self, name: &Arc<str>, is_failing_type: bool, is_head: bool) -> bool {
        // Even a failing type needs one candidate.
        let is_redundant = is_failing_type && self.types.contains(name);
        match &mut self.quota {
            Quota::Unlimited => return true,
            Quota::Events(_) if !is_redundant => {}
            Quota::Events(left) if *left > 0 => *left -= 1,
            Quota::Heads(left) if is_head && *left > if is_redundant { RESERVED_HEADS } else { 0 } => *left -= 1,
            Quota::Events(_) | Quota::Heads(_) => return false,
        }
        if is_head {
            self.types.insert(Arc::clone(name));
        }
        true
    }
}
