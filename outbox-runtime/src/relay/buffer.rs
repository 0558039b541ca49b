//! The events in memory: one queue per aggregate, with at most one batch of each in flight (INV-5).
//!
//! Queues are bounded in length, so that one busy aggregate cannot take every slot. A queue that overflowed is refilled
//! by prefetching its next sequence numbers, which is cheaper than scanning its lane again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hashbrown::{HashMap, HashSet};
use uuid::Uuid;

use super::types::BufferedEvent;
use crate::store::outbox::{holds::SequenceKey, pending::PrefetchQuery};

/// Keeps a batch from exceeding a publish timeout that its events would meet individually.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Limits the prefetches that [`Buffer::record_gap`] requests. With more aggregates than this, scans are faster.
const MAX_GAPS: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Buffer {
    queue_capacity: usize,
    max_batch_size: usize,
    queues: HashMap<SequenceKey, AggregateQueue>,
    ready: ReadyList,
    /// Each event that is queued, in flight, or waiting for its result to be stored.
    known: HashMap<Uuid, KnownEvent>,
    /// The size of the events that are queued or in flight.
    bytes: usize,
    lanes: HashMap<i16, LaneLoad>,
    /// Events that the running read may return although they are finished.
    removed_since_read: HashSet<Uuid>,
    prefetches: VecDeque<SequenceKey>,
    /// The last sequence number of each queue that emptied while it was waiting for a prefetch.
    drained: HashMap<SequenceKey, i64>,
    /// Aggregates without a queue for which a scan skipped a row because it had not found the predecessor.
    gaps: HashSet<SequenceKey>,
}

#[derive(Debug)]
struct KnownEvent {
    lane: i16,
    /// Zero once only the ID is in memory.
    bytes: usize,
}

impl KnownEvent {
    /// Adds the event's size to `total`.
    fn charge(lane: i16, event: &BufferedEvent, total: &mut usize) -> Self {
        let bytes = event.envelope.memory_size();
        *total += bytes;
        Self { lane, bytes }
    }

    fn release(&mut self, total: &mut usize) {
        *total = total.saturating_sub(std::mem::take(&mut self.bytes));
    }
}

#[derive(Debug, Default)]
struct AggregateQueue {
    events: VecDeque<BufferedEvent>,
    is_in_flight: bool,
    /// Whether the queue is in a [`ReadyList`].
    is_listed: bool,
    /// Whether the capacity is reduced to one because the first event failed as a probe.
    is_truncated: bool,
    overflow: Overflow,
}

/// Whether events were left in the database because the queue was full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Overflow {
    #[default]
    None,
    Detected,
    PrefetchQueued,
}

#[derive(Debug, Default)]
struct LaneLoad {
    known: usize,
    batches_in_flight: usize,
    /// Whether a queue overflowed in the last scan.
    has_overflow: bool,
}

/// The properties of an aggregate's queue that decide whether it admits another event.
#[derive(Debug, Default)]
pub(super) struct QueueInfo {
    pub(super) is_full: bool,
    pub(super) is_truncated: bool,
    /// Whether an event of the aggregate is queued or in flight.
    pub(super) is_active: bool,
}

impl Buffer {
    pub(super) fn new(queue_capacity: usize, max_batch_size: usize) -> Self {
        let queue_capacity = queue_capacity.max(1);
        let max_batch_size = max_batch_size.max(1);
        Self { queue_capacity, max_batch_size, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    /// Returns the size of the events that are queued or in flight.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn contains(&self, event_id: &Uuid) -> bool {
        self.known.contains_key(event_id)
    }

    /// Returns whether a row of the running read is already buffered or finished.
    pub(super) fn is_duplicate(&self, event_id: &Uuid) -> bool {
        self.contains(event_id) || self.removed_since_read.contains(event_id)
    }

    /// Returns the ID and lane of every known event, in arbitrary order.
    pub(super) fn known(&self) -> impl Iterator<Item = (Uuid, i16)> {
        self.known.iter().map(|(id, known)| (*id, known.lane))
    }

    pub(super) fn lane_len(&self, lane: i16) -> usize {
        self.lanes.get(&lane).map_or(0, |load| load.known)
    }

    pub(super) fn lanes_in_flight(&self) -> impl Iterator<Item = i16> {
        self.lanes.iter().filter(|(_, load)| load.batches_in_flight > 0).map(|(lane, _)| *lane)
    }

    /// Returns the key of each queue that has events, in arbitrary order.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &SequenceKey> {
        self.queues.iter().filter(|(_, queue)| !queue.events.is_empty()).map(|(key, _)| key)
    }

    /// Returns the lanes in which a queued event matches `predicate`.
    pub(super) fn lanes_with(&self, predicate: impl Fn(&BufferedEvent) -> bool) -> BTreeSet<i16> {
        self.queues.iter().filter(|(_, queue)| queue.events.iter().any(&predicate)).map(|(key, _)| key.lane).collect()
    }

    pub(super) fn queue_info(&self, key: &SequenceKey) -> QueueInfo {
        self.queues.get(key).map_or_else(QueueInfo::default, |queue| QueueInfo {
            is_full: queue.events.len() >= if queue.is_truncated { 1 } else { self.queue_capacity },
            is_truncated: queue.is_truncated,
            is_active: queue.is_in_flight || !queue.events.is_empty(),
        })
    }

    /// Adds an event that is not known yet, in sequence order.
    pub(super) fn insert(&mut self, key: SequenceKey, event: BufferedEvent) {
        self.known.insert(event.id(), KnownEvent::charge(key.lane, &event, &mut self.bytes));
        self.lanes.entry(key.lane).or_default().known += 1;
        self.drained.remove(&key);
        let queue = self.queues.entry(key.clone()).or_default();
        if !self.gaps.is_empty() && self.gaps.remove(&key) {
            queue.overflow = Overflow::Detected;
        }
        let predecessor = queue.events.iter().rposition(|queued| queued.sequence() <= event.sequence());
        queue.events.insert(predecessor.map_or(0, |index| index + 1), event);
        queue.list(key, &mut self.ready);
    }

    /// Replaces a queued event with a newer copy, which may have been repaired. Ignores an event that is not queued.
    pub(super) fn replace(&mut self, key: SequenceKey, event: BufferedEvent) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        if let Some(queued) = queue.events.iter_mut().find(|queued| queued.id() == event.id()) {
            if let Some(known) = self.known.get_mut(&event.id()) {
                known.release(&mut self.bytes);
                *known = KnownEvent::charge(key.lane, &event, &mut self.bytes);
            }
            *queued = event;
            queue.list(key, &mut self.ready);
        }
    }

    /// Takes the next batch from a lane that `may_publish` accepts.
    ///
    /// Lanes take turns. If the batch is a probe, the aggregate with the lowest `probe_rank` is chosen instead.
    pub(super) fn next(
        &mut self,
        may_publish: impl Fn(i16) -> bool,
        probe_rank: Option<&impl Fn(&SequenceKey) -> (u64, u64)>,
    ) -> Option<(SequenceKey, Vec<BufferedEvent>)> {
        loop {
            let key = match probe_rank {
                None => self.ready.pop(&may_publish)?,
                Some(rank) => self.ready.pop_min(|key| {
                    let queue = self.queues.get(key).filter(|queue| !queue.is_in_flight && may_publish(key.lane))?;
                    Some((rank(key), queue.events.front()?.hold.is_some()))
                })?,
            };
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.is_listed = false;
            let Some(first) = queue.events.front().filter(|_| !queue.is_in_flight) else { continue };
            let limit = if first.hold.is_none() { self.max_batch_size } else { 1 };
            let mut bytes = if limit > 1 && queue.events.len() > 1 { first.envelope.memory_size() } else { 0 };
            let can_follow = |event: &&BufferedEvent| {
                bytes += event.envelope.memory_size();
                event.hold.is_none() && bytes <= MAX_BATCH_BYTES
            };
            let count = 1 + queue.events.iter().take(limit).skip(1).take_while(can_follow).count();
            queue.is_in_flight = true;
            self.lanes.entry(key.lane).or_default().batches_in_flight += 1;
            return Some((key, queue.events.drain(..count).collect()));
        }
    }

    /// Ends the aggregate's publish. Its `failed` events return to the front of the queue, unless the lane was removed.
    pub(super) fn finish_batch(&mut self, key: SequenceKey, failed: Vec<BufferedEvent>) {
        let load = self.lanes.entry(key.lane).or_default();
        load.batches_in_flight = load.batches_in_flight.saturating_sub(1);
        let Some(queue) = self.queues.get_mut(&key) else { return };
        let has_failed = !failed.is_empty();
        queue.is_in_flight = false;
        queue.is_truncated &= has_failed;
        for event in failed.into_iter().rev().filter(|event| self.known.contains_key(&event.id())) {
            queue.events.push_front(event);
        }
        if queue.events.is_empty() {
            self.queues.remove(&key);
        } else if has_failed && !queue.is_listed {
            queue.is_listed = true;
            self.ready.failed.push_back(key);
        } else {
            queue.list(key, &mut self.ready);
        }
    }

    /// Restores the normal priority of the aggregates that failed during an outage.
    pub(super) fn on_recovered(&mut self) {
        for key in std::mem::take(&mut self.ready.failed) {
            self.ready.push(key);
        }
    }

    /// Removes and returns the aggregate's queued events. They remain known until [`remove`](Self::remove) is called.
    pub(super) fn take_queue(&mut self, key: &SequenceKey) -> VecDeque<BufferedEvent> {
        let Some(queue) = self.queues.get_mut(key) else { return VecDeque::new() };
        let events = std::mem::take(&mut queue.events);
        if !queue.is_in_flight {
            self.queues.remove(key);
        }
        events
    }

    /// Limits the queue to its first event until that is published. Returns the last evicted event.
    pub(super) fn truncate(&mut self, key: &SequenceKey) -> Option<BufferedEvent> {
        let queue = self.queues.get_mut(key)?;
        queue.is_truncated = true;
        let mut evicted = queue.events.split_off(queue.events.len().min(1));
        if !evicted.is_empty() {
            queue.overflow = Overflow::Detected;
        }
        for event in &evicted {
            self.forget(event.id());
        }
        evicted.pop_back()
    }

    /// Shrinks the queues that wait for an unavailable broker if they exceed `max_bytes`. Keeps the first events of
    /// those with the lowest `probe_rank`, and at least one. Returns the last evicted event of each aggregate.
    pub(super) fn trim(
        &mut self,
        max_bytes: usize,
        probe_rank: impl Fn(&SequenceKey) -> (u64, u64),
    ) -> Vec<(SequenceKey, BufferedEvent)> {
        let size = |event: &BufferedEvent| self.known.get(&event.id()).map_or(0, |known| known.bytes);
        if self.bytes <= max_bytes
            || self.queues.values().flat_map(|queue| &queue.events).map(size).sum::<usize>() <= max_bytes
        {
            return Vec::new();
        }
        let mut heads = Vec::new();
        for (key, queue) in &self.queues {
            if let Some(first) = queue.events.front() {
                heads.push(((queue.is_in_flight, probe_rank(key), first.id()), size(first), key.clone()));
            }
        }
        heads.sort_unstable_by_key(|(rank, ..)| *rank);
        let mut kept = 0;
        let mut evicted = Vec::new();
        for (_, bytes, key) in heads {
            let last = if kept <= max_bytes {
                kept += bytes;
                self.truncate(&key)
            } else {
                let mut events = self.take_queue(&key);
                for event in &events {
                    self.forget(event.id());
                }
                events.pop_back()
            };
            evicted.extend(last.map(|last| (key, last)));
        }
        self.ready.retain(|key| self.queues.contains_key(key));
        evicted
    }

    /// Records that an event's envelope is dropped because it was acknowledged or is about to be held.
    pub(super) fn release_bytes(&mut self, event_id: Uuid) {
        if let Some(known) = self.known.get_mut(&event_id) {
            known.release(&mut self.bytes);
        }
    }

    /// Removes an event that was completed or held.
    pub(super) fn remove(&mut self, event_id: Uuid) {
        self.forget(event_id);
        self.removed_since_read.insert(event_id);
    }

    fn forget(&mut self, event_id: Uuid) {
        let Some(mut known) = self.known.remove(&event_id) else { return };
        known.release(&mut self.bytes);
        if let Some(load) = self.lanes.get_mut(&known.lane) {
            load.known = load.known.saturating_sub(1);
        }
    }

    /// Evicts the lane's queued events. Events that are in flight or acknowledged remain known.
    pub(super) fn evict_lane(&mut self, lane: i16) {
        let mut evicted = Vec::new();
        self.queues.retain(|key, queue| {
            if key.lane == lane {
                evicted.extend(queue.events.drain(..).map(|event| event.id()));
                (queue.overflow, queue.is_listed) = (Overflow::None, false);
            }
            key.lane != lane || queue.is_in_flight
        });
        for event_id in evicted {
            self.forget(event_id);
        }
        self.ready.remove_lane(lane);
        self.prefetches.retain(|key| key.lane != lane);
        self.drained.retain(|key, _| key.lane != lane);
        self.gaps.retain(|key| key.lane != lane);
        self.lanes.entry(lane).or_default().has_overflow = false;
    }

    /// Forgets all events of a lane that is no longer owned.
    pub(super) fn remove_lane(&mut self, lane: i16) {
        self.evict_lane(lane);
        for (_, mut known) in self.known.extract_if(|_, known| known.lane == lane) {
            known.release(&mut self.bytes);
        }
        self.lanes.entry(lane).or_default().known = 0;
    }

    pub(super) fn on_read_started(&mut self) {
        self.removed_since_read.clear();
    }

    /// Must be called before a scan's rows are admitted.
    pub(super) fn reset_lane_overflows(&mut self) {
        for load in self.lanes.values_mut() {
            load.has_overflow = false;
        }
    }

    /// Records that a row was left in the database because its queue is full.
    pub(super) fn record_overflow(&mut self, key: &SequenceKey) {
        self.lanes.entry(key.lane).or_default().has_overflow |= !self.queue_info(key).is_truncated;
        self.expect_more(key);
    }

    /// Records that a row was left in the database because its predecessor has not been read. Once a scan has found
    /// the aggregate's first event, prefetches read the rest, which could otherwise take a pass per event.
    pub(super) fn record_gap(&mut self, key: &SequenceKey) {
        if self.prefetches.len() >= MAX_GAPS {
            return;
        }
        if self.queues.contains_key(key) {
            self.expect_more(key);
        } else if self.gaps.len() < MAX_GAPS {
            self.gaps.insert(key.clone());
        }
    }

    /// Makes the queue request a prefetch once it is half empty.
    pub(super) fn expect_more(&mut self, key: &SequenceKey) {
        if let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.overflow == Overflow::None) {
            queue.overflow = Overflow::Detected;
        }
    }

    /// Queues a prefetch if the queue overflowed and is half empty now that `last` was acknowledged.
    pub(super) fn request_prefetch(&mut self, key: &SequenceKey, last: &BufferedEvent) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        if queue.overflow == Overflow::None || queue.events.len() > self.queue_capacity / 2 {
            return;
        }
        if queue.events.is_empty() {
            if last.hold.is_some() {
                // Its successors stay flagged until the hold is released.
                return;
            }
            self.drained.insert(key.clone(), last.sequence());
        }
        if std::mem::replace(&mut queue.overflow, Overflow::PrefetchQueued) == Overflow::Detected {
            self.prefetches.push_back(key.clone());
        }
    }

    /// Returns whether the queue has space for rows that the last scan may have skipped and that no prefetch covers.
    pub(super) fn needs_rescan(&self, key: &SequenceKey) -> bool {
        let has_space =
            |queue: &AggregateQueue| queue.overflow == Overflow::None && queue.events.len() <= self.queue_capacity / 2;
        self.lanes.get(&key.lane).is_some_and(|load| load.has_overflow) && self.queues.get(key).is_none_or(has_space)
    }

    pub(super) fn next_prefetch(&mut self) -> Option<(SequenceKey, PrefetchQuery)> {
        loop {
            let key = self.prefetches.pop_front()?;
            let (last, limit) = match self.queues.get_mut(&key) {
                None => (self.drained.remove(&key), self.queue_capacity),
                Some(queue) if queue.events.is_empty() || queue.events.len() >= self.queue_capacity => {
                    // The last event is in flight, or a scan refilled the queue. A later acknowledgement retries.
                    queue.overflow = Overflow::Detected;
                    continue;
                }
                Some(queue) => {
                    queue.overflow = Overflow::None;
                    let last = queue.events.back().filter(|last| last.hold.is_none());
                    (last.map(BufferedEvent::sequence), self.queue_capacity - queue.events.len())
                }
            };
            if let Some(after) = last {
                let query = PrefetchQuery {
                    lane: key.lane,
                    sequence_name: key.name.to_string(),
                    sequence_id: key.id.to_string(),
                    after,
                    limit,
                    max_bytes: usize::MAX,
                    has_large_backlog: false,
                };
                return Some((key, query));
            }
        }
    }
}

impl AggregateQueue {
    /// Adds the queue to the ready list if it can publish.
    fn list(&mut self, key: SequenceKey, ready: &mut ReadyList) {
        if !self.is_listed && !self.is_in_flight && !self.events.is_empty() {
            self.is_listed = true;
            ready.push(key);
        }
    }
}

/// The aggregates that can publish. Entries may be stale, so [`Buffer::next`] checks each again.
#[derive(Debug, Default)]
struct ReadyList {
    lanes: BTreeMap<i16, VecDeque<SequenceKey>>,
    /// The non-empty lanes, in round-robin order.
    rotation: VecDeque<i16>,
    /// Aggregates that failed during the current outage. They come after all others.
    failed: VecDeque<SequenceKey>,
}

impl ReadyList {
    fn push(&mut self, key: SequenceKey) {
        let keys = self.lanes.entry(key.lane).or_default();
        if keys.is_empty() {
            self.rotation.push_back(key.lane);
        }
        keys.push_back(key);
    }

    fn pop(&mut self, may_publish: impl Fn(i16) -> bool) -> Option<SequenceKey> {
        let Some(index) = self.rotation.iter().position(|lane| may_publish(*lane)) else {
            let index = self.failed.iter().position(|key| may_publish(key.lane))?;
            return self.failed.remove(index);
        };
        let lane = self.rotation.remove(index)?;
        let keys = self.lanes.get_mut(&lane)?;
        if keys.len() > 1 {
            self.rotation.push_back(lane);
        }
        keys.pop_front()
    }

    /// Removes the first entry with the lowest rank, ignoring entries without one.
    fn pop_min<R: Ord + Copy>(&mut self, rank: impl Fn(&SequenceKey) -> Option<R>) -> Option<SequenceKey> {
        let lists = self.lanes.values_mut().chain([&mut self.failed]).filter_map(|keys| {
            let (rank, index) = keys.iter().enumerate().filter_map(|(index, key)| Some((rank(key)?, index))).min()?;
            Some((rank, index, keys))
        });
        let (_, index, keys) = lists.min_by_key(|(rank, ..)| *rank)?;
        let key = keys.remove(index);
        self.rotation.retain(|lane| self.lanes.get(lane).is_some_and(|keys| !keys.is_empty()));
        key
    }

    fn retain(&mut self, keep: impl Fn(&SequenceKey) -> bool) {
        for keys in self.lanes.values_mut().chain([&mut self.failed]) {
            keys.retain(&keep);
        }
        self.rotation.retain(|lane| self.lanes.get(lane).is_some_and(|keys| !keys.is_empty()));
    }

    fn remove_lane(&mut self, lane: i16) {
        self.lanes.remove(&lane);
        self.rotation.retain(|other| *other != lane);
        self.failed.retain(|key| key.lane != lane);
    }
}
