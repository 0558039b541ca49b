//! The state that a source shares with the reader task.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::Notify;

use crate::{
    event::Envelope,
    store::outbox::deliveries::RowId,
    transport::{AckFuture, Acknowledge, Incoming, SourceError},
};

/// The reader refills a buffer that has fewer events and bytes than this. One read adds about as many bytes at most.
const LOW_EVENTS: usize = 256;
pub(super) const LOW_BYTES: usize = 4 << 20;

/// Wakes the reader task of a bus.
#[derive(Debug, Default)]
pub(super) struct Wakeups {
    pub(super) reader: Notify,
    has_published: AtomicBool,
}

impl Wakeups {
    pub(super) fn published(&self) {
        self.has_published.store(true, Ordering::SeqCst);
        self.reader.notify_one();
    }

    /// Returns whether the bus has queued events since the last call.
    pub(super) fn take_published(&self) -> bool {
        self.has_published.swap(false, Ordering::SeqCst)
    }
}

#[derive(Debug, Default)]
struct State {
    /// Events that the source has not returned yet, with their sizes.
    buffer: VecDeque<(RowId, Envelope, usize)>,
    bytes: usize,
    acknowledged: Vec<RowId>,
    /// Deliveries that were dropped unacknowledged. The buffer must not overtake them.
    abandoned: Vec<RowId>,
    error: Option<SourceError>,
    is_closed: bool,
}

impl State {
    fn has_room(&self) -> bool {
        self.buffer.len() < LOW_EVENTS && self.bytes < LOW_BYTES
    }
}

#[derive(Debug)]
pub(super) struct Feed {
    state: Mutex<State>,
    /// Wakes the source.
    pub(super) changed: Notify,
    wakeups: Arc<Wakeups>,
}

impl Feed {
    pub(super) fn new(wakeups: Arc<Wakeups>) -> Self {
        Self { state: Mutex::default(), changed: Notify::new(), wakeups }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reader's last error, or else the next delivery.
    pub(super) fn pop(self: &Arc<Self>) -> Result<Option<Incoming>, SourceError> {
        let mut state = self.state();
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        if !state.abandoned.is_empty() {
            return Ok(None);
        }
        let had_room = state.has_room();
        let Some((row, envelope, bytes)) = state.buffer.pop_front() else { return Ok(None) };
        state.bytes -= bytes;
        if !had_room && state.has_room() {
            self.wakeups.reader.notify_one();
        }
        Ok(Some(Incoming::new(envelope, Receipt { feed: Arc::clone(self), row, is_acknowledged: false })))
    }

    pub(super) fn push(&self, row: RowId, envelope: Envelope) {
        let (bytes, mut state) = (envelope.memory_size(), self.state());
        state.bytes += bytes;
        state.buffer.push_back((row, envelope, bytes));
        self.changed.notify_one();
    }

    pub(super) fn has_room(&self) -> bool {
        self.state().has_room()
    }

    pub(super) fn has_acknowledged(&self) -> bool {
        !self.state().acknowledged.is_empty()
    }

    pub(super) fn take_acknowledged(&self) -> Vec<RowId> {
        std::mem::take(&mut self.state().acknowledged)
    }

    pub(super) fn has_abandoned(&self) -> bool {
        !self.state().abandoned.is_empty()
    }

    /// Empties the buffer. Returns its rows and the abandoned ones.
    pub(super) fn clear(&self) -> Vec<RowId> {
        let mut state = self.state();
        let mut rows = std::mem::take(&mut state.abandoned);
        rows.extend(state.buffer.drain(..).map(|(row, ..)| row));
        state.bytes = 0;
        rows
    }

    /// Sets the error that the source returns next, or withdraws one that it has not returned.
    pub(super) fn set_error(&self, error: Option<SourceError>) {
        self.state().error = error;
        self.changed.notify_one();
    }

    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.wakeups.reader.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }
}

/// Reports the fate of a delivery when it is dropped.
struct Receipt {
    feed: Arc<Feed>,
    row: RowId,
    is_acknowledged: bool,
}

impl Acknowledge for Receipt {
    /// Does not wait for the deletion, which would occupy one of the consumer's permits.
    fn acknowledge(mut self: Box<Self>) -> AckFuture {
        self.is_acknowledged = true;
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let mut state = self.feed.state();
        let rows = if self.is_acknowledged { &mut state.acknowledged } else { &mut state.abandoned };
        rows.push(self.row);
        if rows.len() == 1 {
            self.feed.wakeups.reader.notify_one();
        }
    }
}
