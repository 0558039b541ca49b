//! The reader's side of one source: its slots and its position in each. Performs no I/O.
//!
//! A consumer can run as several instances, which should not all process every event. A hash therefore assigns each
//! aggregate to one of 64 slots, and the instances with a live heartbeat divide the slots.
//!
//! Two instances can briefly both believe that they have a slot. This affects speed but not correctness, so slots need
//! no leases. A slot's stored cursor passes only acknowledged events, and an instance starts at that cursor. It
//! therefore sees every unprocessed predecessor, and the inbox discards duplicates.

use std::{collections::BTreeSet, sync::Arc};

use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    buffer::{Buffer, Entry},
    options::Options,
};
use crate::{
    store::{
        outbox::{
            cursors::{Cursor, SLOTS, SubscriptionProgress},
            feed::random_id,
        },
        quiet::Quietness,
    },
    transport::ConsumerInfo,
};

#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) consumer: ConsumerInfo,
    pub(crate) subscription_id: i64,
    pub(crate) instance_id: i64,
    pub(crate) options: Options,
    pub(crate) buffer: Arc<Buffer>,
    /// The next position to read in each of this instance's slots.
    positions: [Option<i64>; SLOTS],
    pub(crate) stored: Option<Cursor>,
    /// The position that all instances had reached at the last [`rebalance`](Self::rebalance).
    pub(crate) reached: Option<i64>,
    pub(crate) quietness: Quietness,
    /// The ID of the assignment to which the positions belong.
    assignment_id: Option<u64>,
    /// Tells the source that the reader has finished with it.
    _attached: DropGuard,
}

impl Subscriber {
    pub(crate) fn new(
        consumer: ConsumerInfo,
        id: i64,
        options: Options,
        buffer: Arc<Buffer>,
        guard: DropGuard,
    ) -> Self {
        let instance_id = random_id();
        let positions = [None; SLOTS];
        Self {
            consumer,
            subscription_id: id,
            instance_id,
            quietness: Quietness::new(options.lease),
            options,
            buffer,
            positions,
            stored: None,
            reached: None,
            assignment_id: None,
            _attached: guard,
        }
    }

    pub(crate) fn may_publish(&self) -> bool {
        self.consumer.peers_connected.as_ref().is_none_or(CancellationToken::is_cancelled)
    }

    pub(crate) fn position(&self) -> Option<i64> {
        self.positions.iter().flatten().min().copied()
    }

    /// Returns the position from which to read, unless the buffer is full.
    pub(crate) fn demand(&self) -> Option<i64> {
        self.position().filter(|_| self.buffer.has_room())
    }

    pub(crate) fn cursor(&self) -> Cursor {
        let slots = self.positions.iter().rev().fold(0, |slots, own| slots << 1 | i64::from(own.is_some()));
        let next_position = self.position().into_iter().chain(self.buffer.first_unacknowledged()).min().unwrap_or(0);
        Cursor { subscription_id: self.subscription_id, instance_id: self.instance_id, slots, next_position }
    }

    /// Returns whether the cursor must be stored, given the `end` of the feed. A quiet row needs no heartbeat.
    pub(crate) fn needs_store(&mut self, is_heartbeat: bool, end: i64, now: Instant) -> bool {
        let cursor = self.cursor();
        let is_stored = self.stored == Some(cursor);
        self.quietness.set_idle(is_stored && (cursor.slots == 0 || cursor.next_position >= end), now);
        !is_stored || (is_heartbeat && !self.quietness.is_quiet())
    }

    /// Takes this instance's part of a page that covers the feed from its position until before `end`.
    pub(crate) fn receive(&mut self, entries: &[Entry], end: i64) {
        let is_new = |entry: &&Entry| matches!(self.positions.get(entry.slot), Some(Some(at)) if *at <= entry.position);
        self.buffer.extend(entries.iter().filter(is_new).cloned());
        for position in self.positions.iter_mut().flatten() {
            *position = end.max(*position);
        }
    }

    /// Divides the slots among the live instances. Positions are only trusted up to `end`, the known end of the feed.
    pub(crate) fn rebalance(&mut self, progress: &SubscriptionProgress, end: i64) {
        let mut instances = BTreeSet::from([self.instance_id]);
        instances.extend(progress.instances.iter().filter(|_| !self.consumer.is_exclusive));
        let rank = instances.range(..self.instance_id).count();
        let is_own = |slot: usize| self.assignment_id.is_some() && slot % instances.len() == rank;
        for (slot, (position, stored)) in self.positions.iter_mut().zip(progress.slots).enumerate() {
            *position = position.or(Some(stored.min(end))).filter(|_| is_own(slot));
        }
        self.buffer.retain_slots(is_own);
        self.reached = progress.slots.into_iter().min();
    }

    /// Starts over if an assignment has begun or ended. Returns the last cursor in that case.
    pub(crate) fn follow_assignment(&mut self, now: Instant) -> Option<Cursor> {
        let assignment_id = self.consumer.assignment_id(now);
        (assignment_id != self.assignment_id).then(|| {
            let last = self.cursor();
            self.assignment_id = assignment_id;
            self.reset();
            last
        })
    }

    /// Returns whether the instance divides the slots with others at present.
    pub(crate) fn is_member(&self) -> bool {
        self.assignment_id.is_some() && !self.consumer.is_exclusive
    }

    /// Returns to the stored cursors at the next [`rebalance`](Self::rebalance).
    pub(crate) fn reset(&mut self) {
        self.buffer.reset(self.assignment_id);
        (self.positions, self.stored, self.reached) = ([None; SLOTS], None, None);
    }
}
