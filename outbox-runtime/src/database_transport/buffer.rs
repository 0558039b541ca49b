//! The events that the reader task has passed to one source, until they are acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{sync::Notify, time::Instant};

use crate::{
    db::StoreError,
    event::Envelope,
    transport::{AckFuture, Incoming, SourceError},
};

/// The reader refills a buffer that has fewer events and bytes than this. One read adds about as many bytes at most.
const LOW_EVENTS: usize = 256;
pub(crate) const LOW_BYTES: usize = 4 << 20;

/// An event at a position of the feed. All sources share the envelope.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) position: i64,
    pub(crate) slot: usize,
    pub(crate) event: Arc<Envelope>,
    pub(crate) bytes: usize,
    pub(crate) read_at: Instant,
}

#[derive(Debug, Default)]
struct State {
    /// Events that the source has not returned yet, or must return again.
    queued: BTreeMap<i64, Entry>,
    bytes: usize,
    /// The positions that the consumer is processing.
    delivered: BTreeSet<i64>,
    /// Counts the calls of [`Buffer::reset`]. Positions of an earlier epoch may refer to other events.
    epoch: u64,
    /// The ID of the assignment for which the events were read.
    assignment_id: Option<u64>,
    error: Option<SourceError>,
    /// Why the reader currently cannot add events.
    outage: Option<Arc<StoreError>>,
    /// The lag of the subscription, while the reader knows it without a query.
    lag: Option<u64>,
    is_closed: bool,
}

impl State {
    fn has_room(&self) -> bool {
        self.queued.len() < LOW_EVENTS && self.bytes < LOW_BYTES
    }

    fn insert(&mut self, entry: Entry) {
        if !self.delivered.contains(&entry.position) {
            self.bytes += entry.bytes;
            self.bytes -= self.queued.insert(entry.position, entry).map_or(0, |replaced| replaced.bytes);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Buffer {
    state: Mutex<State>,
    /// Wakes the source.
    pub(crate) changed: Notify,
    reader: Arc<Notify>,
}

impl Buffer {
    pub(crate) fn new(reader: Arc<Notify>) -> Self {
        Self { state: Mutex::default(), changed: Notify::new(), reader }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reader's permanent error, or else the next delivery of `assignment_id`, or else the current outage.
    pub(crate) fn pop(self: &Arc<Self>, assignment_id: Option<u64>) -> Result<Option<Incoming>, SourceError> {
        let mut state = self.state();
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        let had_room = state.has_room();
        let next = if state.assignment_id == assignment_id { state.queued.pop_first() } else { None };
        let Some((position, entry)) = next else {
            return state.outage.clone().map(SourceError::unavailable).map_or(Ok(None), Err);
        };
        state.bytes -= entry.bytes;
        state.delivered.insert(position);
        if !had_room && state.has_room() {
            self.reader.notify_one();
        }
        let envelope = Arc::clone(&entry.event);
        let read_at = Some(entry.read_at);
        let receipt = Receipt { buffer: Arc::clone(self), entry, epoch: state.epoch, is_acknowledged: false };
        Ok(Some(Incoming { envelope, acknowledger: Box::new(move || receipt.acknowledge()), read_at }))
    }

    pub(crate) fn extend(&self, entries: impl Iterator<Item = Entry>) {
        let mut state = self.state();
        entries.for_each(|entry| state.insert(entry));
        self.changed.notify_one();
    }

    pub(crate) fn has_room(&self) -> bool {
        self.state().has_room()
    }

    pub(crate) fn first_unacknowledged(&self) -> Option<i64> {
        let state = self.state();
        state.queued.keys().next().into_iter().chain(state.delivered.first()).min().copied()
    }

    /// Drops the queued events of other slots.
    pub(crate) fn retain_slots(&self, is_own: impl Fn(usize) -> bool) {
        let mut state = self.state();
        state.queued.retain(|_, entry| is_own(entry.slot));
        state.bytes = state.queued.values().map(|entry| entry.bytes).sum();
    }

    /// Drops all events, and ignores the acknowledgements of those that the consumer has.
    pub(crate) fn reset(&self, assignment_id: Option<u64>) {
        let mut state = self.state();
        let outage = state.outage.take();
        *state =
            State { epoch: state.epoch + 1, assignment_id, outage, is_closed: state.is_closed, ..State::default() };
    }

    /// Starts or ends an outage.
    pub(crate) fn set_outage(&self, outage: Option<&Arc<StoreError>>) {
        self.state().outage = outage.cloned();
        if outage.is_some() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn set_lag(&self, lag: Option<u64>) {
        self.state().lag = lag;
    }

    pub(crate) fn lag(&self) -> Option<u64> {
        let state = self.state();
        state.lag.filter(|_| state.outage.is_none())
    }

    /// Sets the permanent error that the source returns next.
    pub(crate) fn set_error(&self, error: SourceError) {
        self.state().error = Some(error);
        self.changed.notify_one();
    }

    pub(crate) fn close(&self) {
        self.state().is_closed = true;
        self.reader.notify_one();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state().is_closed
    }
}

/// Queues its event again if it is dropped without an acknowledgement.
struct Receipt {
    buffer: Arc<Buffer>,
    entry: Entry,
    epoch: u64,
    is_acknowledged: bool,
}

impl Receipt {
    fn acknowledge(mut self) -> AckFuture {
        self.is_acknowledged = true;
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let mut state = self.buffer.state();
        if state.epoch == self.epoch && state.delivered.remove(&self.entry.position) && !self.is_acknowledged {
            state.insert(self.entry.clone());
            self.buffer.changed.notify_one();
        }
    }
}
