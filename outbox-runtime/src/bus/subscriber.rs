//! The reader's side of one source: its slots and its position in each. Performs no I/O.
//!
//! The live instances of a subscription divide the slots. That affects speed but not correctness: an instance starts
//! each slot at its stored cursor, so it sees every unprocessed predecessor, and the inbox discards duplicates.

use std::{collections::BTreeSet, sync::Arc};

use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    buffer::{Buffer, Entry},
    options::Options,
};
use crate::{
    store::outbox::{
        cursors::{Cursor, Progress, SLOTS},
        feed::random_id,
    },
    transport::ConsumerInfo,
};

#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) consumer: ConsumerInfo,
    pub(super) subscription_id: i64,
    pub(super) instance_id: i64,
    pub(super) options: Options,
    pub(super) buffer: Arc<Buffer>,
    /// The next position to read in each of this instance's slots.
    positions: [Option<i64>; SLOTS],
    pub(super) stored: Option<Cursor>,
    /// Tells the source that the reader has finished with it.
    _attached: DropGuard,
}

impl Subscriber {
    pub(super) fn new(
        consumer: ConsumerInfo,
        id: i64,
        options: Options,
        buffer: Arc<Buffer>,
        guard: DropGuard,
    ) -> Self {
        let (instance_id, positions) = (random_id(), [None; SLOTS]);
        Self { consumer, subscription_id: id, instance_id, options, buffer, positions, stored: None, _attached: guard }
    }

    pub(super) fn may_move(&self) -> bool {
        self.consumer.peers_connected.as_ref().is_none_or(CancellationToken::is_cancelled)
    }

    pub(super) fn position(&self) -> Option<i64> {
        self.positions.iter().flatten().min().copied()
    }

    /// Returns the position from which to read, unless the buffer is full.
    pub(super) fn demand(&self) -> Option<i64> {
        self.position().filter(|_| self.buffer.has_room())
    }

    pub(super) fn cursor(&self) -> Cursor {
        let slots = self.positions.iter().rev().fold(0, |slots, own| slots << 1 | i64::from(own.is_some()));
        let next_position = self.position().into_iter().chain(self.buffer.first_unacknowledged()).min().unwrap_or(0);
        Cursor { subscription_id: self.subscription_id, instance_id: self.instance_id, slots, next_position }
    }

    /// Takes this instance's share of a page that covers the feed from its position until before `end`.
    pub(super) fn receive(&mut self, entries: &[Entry], end: i64) {
        let is_new = |entry: &&Entry| matches!(self.positions.get(entry.slot), Some(Some(at)) if *at <= entry.position);
        self.buffer.extend(entries.iter().filter(is_new).cloned());
        for position in self.positions.iter_mut().flatten() {
            *position = end.max(*position);
        }
    }

    /// Divides the slots among the live instances. Positions are only trusted up to `end`, the known end of the feed.
    pub(super) fn rebalance(&mut self, progress: &Progress, end: i64) {
        let mut instances = BTreeSet::from([self.instance_id]);
        instances.extend(progress.instances.iter().filter(|_| !self.consumer.is_exclusive));
        let rank = instances.range(..self.instance_id).count();
        let is_own = |slot: usize| slot % instances.len() == rank;
        for (slot, (position, stored)) in self.positions.iter_mut().zip(progress.slots).enumerate() {
            *position = position.or(Some(stored.min(end))).filter(|_| is_own(slot));
        }
        self.buffer.retain_slots(is_own);
    }

    /// Returns to the stored cursors at the next [`rebalance`](Self::rebalance).
    pub(super) fn reset(&mut self) {
        self.buffer.reset();
        (self.positions, self.stored) = ([None; SLOTS], None);
    }
}
