//! Recognizes redeliveries of messages that a source has already returned.
//!
//! The server redelivers every message that is unacknowledged after `ack_wait`, even if it only waits in a buffer. If
//! each copy cost a transaction, a consumer that fell behind could spend all its time on copies and never recover.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use async_nats::{datetime::DateTime, jetstream::message::Info};

/// Must exceed the number of messages in flight. The inbox discards the copies of older messages.
const CAPACITY: usize = 4_096;

/// Identifies a stored message. The time distinguishes it from the messages of a stream that was created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MessageId {
    sequence: u64,
    published: DateTime,
}

impl From<&Info<'_>> for MessageId {
    fn from(info: &Info<'_>) -> Self {
        Self { sequence: info.stream_sequence, published: info.published }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryState {
    Processing,
    Acknowledged,
    /// The delivery was dropped, so the next copy must be processed.
    Abandoned,
}

#[derive(Debug, Default)]
pub(super) struct History(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    progress: HashMap<MessageId, DeliveryState>,
    order: VecDeque<MessageId>,
}

impl History {
    pub(super) fn get(&self, id: MessageId) -> Option<DeliveryState> {
        self.lock().progress.get(&id).copied()
    }

    pub(super) fn set(&self, id: MessageId, progress: DeliveryState) {
        let mut entries = self.lock();
        if entries.progress.insert(id, progress).is_none() {
            entries.order.push_back(id);
        }
        if entries.order.len() > CAPACITY
            && let Some(oldest) = entries.order.pop_front()
        {
            entries.progress.remove(&oldest);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
