//! The unacknowledged events of one consumer, and the orders that its configuration allows. Performs no I/O.

use std::{
    collections::{HashMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use uuid::Uuid;

use super::{recorder::Recorder, schedule::Candidate};
use crate::{
    consumer::base::{config::Config, types::key_of},
    event::{Envelope, erase_headers},
};

#[derive(Clone)]
pub(super) struct Message {
    pub(super) event: Arc<Envelope>,
    /// `None` unless it comes from the live feed.
    pub(super) position: Option<i64>,
}

struct Queued {
    message: Message,
    key: String,
    number: usize,
    was_batched: bool,
}

#[derive(Default)]
pub(super) struct Queue(VecDeque<Queued>);

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, index: usize) -> Option<&Message> {
        self.0.get(index).map(|queued| &queued.message)
    }

    pub(super) fn contains(&self, event_id: Uuid) -> bool {
        self.0.iter().any(|queued| queued.message.event.context.event_id == event_id)
    }

    pub(super) fn event_ids(&self) -> impl Iterator<Item = Uuid> {
        self.0.iter().map(|queued| queued.message.event.context.event_id)
    }

    /// Replaces each event that is in `logged`. Keeps the library's headers, because a replay adds its own.
    pub(super) fn replace(&mut self, logged: &HashMap<Uuid, Arc<Envelope>>) {
        for Queued { message, .. } in &mut self.0 {
            let Some(current) = logged.get(&message.event.context.event_id) else { continue };
            let mut reserved = message.event.context.headers.clone();
            erase_headers(&mut reserved);
            let mut event = Envelope::clone(current);
            event.context.headers.extend(reserved);
            message.event = Arc::new(event);
        }
    }

    pub(super) fn push(&mut self, message: Message, recorder: &mut Recorder) {
        let key = key_of(&message.event);
        let number = recorder.number(&message.event);
        self.0.push_back(Queued { message, key, number, was_batched: false });
    }

    pub(super) fn remove(&mut self, index: usize, count: usize) {
        for _ in 0..count {
            self.0.remove(index);
        }
    }

    /// Removes the unread events that would interrupt a batch at `index`. A running instance never queues them.
    pub(super) fn remove_unread(
        &mut self,
        index: usize,
        limit: usize,
        is_read: impl Fn(&Envelope) -> bool,
        is_handled: impl Fn(&Envelope) -> bool,
    ) {
        let mut next = index + 1;
        while let Some(Message { event, .. }) = self.get(next).filter(|_| next - index < limit) {
            if is_read(event) {
                next += 1;
            } else if is_handled(event) {
                // Its delivery makes the consumer read the aggregate's later events.
                break;
            } else {
                self.0.remove(next);
            }
        }
    }

    /// Returns the first event or, with `reorders`, each event that may overtake the earlier ones.
    pub(super) fn candidates(&self, worker: usize, config: &Config, reorders: bool) -> Vec<Candidate<'_>> {
        let window = if reorders && !config.keeps_feed_order() { config.read_ahead() } else { 1 };
        let is_projection = config.is_projection();
        let mut candidates: Vec<Candidate<'_>> = Vec::new();
        let mut heads: HashMap<&str, usize> = HashMap::new();
        for (index, Queued { key, number, .. }) in self.0.iter().take(window).enumerate() {
            let place = *heads.entry(key.as_str()).or_insert(candidates.len());
            if let Some(head) = candidates.get_mut(place).filter(|_| config.is_key_ordered(key)) {
                head.last_number = *number;
            } else {
                candidates.push(Candidate { worker, is_projection, index, key, number: *number, last_number: *number });
            }
        }
        candidates
    }

    /// Returns up to `limit` adjacent events from `index` that may share a transaction. An event joins only one batch.
    pub(super) fn batch(
        &mut self,
        index: usize,
        limit: usize,
        config: &Config,
        is_read: impl Fn(&Envelope) -> bool,
    ) -> Vec<Arc<Envelope>> {
        let mut events = Vec::new();
        let mut first_key = None;
        for queued in self.0.iter_mut().skip(index).take(limit) {
            let event = &queued.message.event;
            let Some(key) = batch_key(config, event) else { break };
            if queued.was_batched || !is_read(event) || *first_key.get_or_insert_with(|| key.clone()) != key {
                break;
            }
            events.push(Arc::clone(event));
            queued.was_batched = true;
        }
        events
    }
}

fn batch_key(config: &Config, event: &Envelope) -> Option<String> {
    let Some(key) = &config.batch_key else { return Some(String::new()) };
    catch_unwind(AssertUnwindSafe(|| key(&event.context))).ok().flatten()
}
