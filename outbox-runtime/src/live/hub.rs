//! The queues that the streams of one `Live` share.
//!
//! An event is stored once, and wakes only the streams of its topics. Reading does not remove it. The oldest events are
//! dropped when all queues together exceed a limit, so memory depends neither on the number of streams nor on their
//! speed. Events are numbered, and each queue records the number before which it is incomplete.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    mem,
    sync::{Arc, Mutex, PoisonError, Weak},
    task::Waker,
};

use super::topic::Topic;
use crate::event::Envelope;

/// The memory that the queued events can take, apart from the latest page of the feed.
const MAX_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// No service has read the feed yet.
    #[default]
    Starting,
    Running,
    Interrupted,
    Closed,
}

#[derive(Default)]
pub(super) struct Queue {
    events: VecDeque<(u64, Arc<Envelope>)>,
    /// A stream whose position is lower has missed an event.
    pub(super) complete_from: u64,
    streams: usize,
    /// The waiting streams by their IDs.
    pub(super) wakers: HashMap<u64, Waker>,
}

impl Queue {
    /// Returns the first event whose number is at least `position`.
    pub(super) fn find(&self, position: u64) -> Option<&(u64, Arc<Envelope>)> {
        self.events.get(self.events.partition_point(|(number, _)| *number < position))
    }
}

#[derive(Default)]
pub(super) struct Queues {
    pub(super) status: Status,
    pub(super) has_inlet: bool,
    /// The number of the next event.
    pub(super) end: u64,
    last_stream_id: u64,
    pub(super) by_topic: HashMap<Topic, Queue>,
    /// The event types and versions for which a decoding failure has been logged.
    pub(super) undecodable: HashSet<(String, u16)>,
    /// Every queued event with its size, oldest first.
    sizes: VecDeque<(Weak<Envelope>, usize)>,
    bytes: usize,
    /// The streams to wake once the lock is released.
    woken: Vec<Waker>,
}

impl Queues {
    /// Returns the ID of the new stream.
    pub(super) fn add_stream(&mut self, topic: Topic) -> u64 {
        self.by_topic.entry(topic).or_default().streams += 1;
        self.last_stream_id += 1;
        self.last_stream_id
    }

    pub(super) fn remove_stream(&mut self, topic: &Topic, id: u64) {
        let Some(queue) = self.by_topic.get_mut(topic) else { return };
        queue.wakers.remove(&id);
        queue.streams -= 1;
        if queue.streams == 0 {
            self.by_topic.remove(topic);
        }
    }

    /// Adds the event to the queues of its topics that have a stream.
    pub(super) fn push(&mut self, event: &Arc<Envelope>) {
        let mut is_queued = false;
        for topic in Topic::all_of(event) {
            let Some(queue) = self.by_topic.get_mut(&topic) else { continue };
            queue.events.push_back((self.end, Arc::clone(event)));
            self.woken.extend(queue.wakers.drain().map(|(_, waker)| waker));
            is_queued = true;
        }
        if is_queued {
            let bytes = event.memory_size();
            self.sizes.push_back((Arc::downgrade(event), bytes));
            self.bytes += bytes;
            self.end += 1;
        }
    }

    /// Drops the oldest events until the rest is within the limit.
    pub(super) fn trim(&mut self) {
        while self.bytes > MAX_BYTES
            && let Some((event, bytes)) = self.sizes.pop_front()
        {
            self.bytes -= bytes;
            let Some(event) = event.upgrade() else { continue };
            for topic in Topic::all_of(&event) {
                if let Some(queue) = self.by_topic.get_mut(&topic)
                    && let Some(&(number, _)) = queue.events.front().filter(|(_, first)| Arc::ptr_eq(first, &event))
                {
                    queue.events.pop_front();
                    queue.events.shrink_to(4 * queue.events.len().next_power_of_two());
                    queue.complete_from = number + 1;
                }
            }
        }
    }

    /// Drops the events of `topics`, or else all events, and makes their streams resynchronize.
    pub(super) fn invalidate(&mut self, topics: Option<&[Topic]>) {
        self.end += 1;
        let mut clear = |queue: &mut Queue| {
            (queue.events, queue.complete_from) = (VecDeque::new(), self.end);
            self.woken.extend(mem::take(&mut queue.wakers).into_values());
        };
        match topics {
            Some(topics) => {
                for topic in topics {
                    if let Some(queue) = self.by_topic.get_mut(topic) {
                        clear(queue);
                    }
                }
            }
            None => self.by_topic.values_mut().for_each(clear),
        }
    }

    /// Drops all events and sets the status, unless that is closed.
    pub(super) fn restart(&mut self, status: Status) {
        let is_repeated = status == Status::Interrupted && self.status == status;
        if self.status != Status::Closed && !is_repeated {
            self.status = status;
            self.invalidate(None);
        }
    }
}

#[derive(Default)]
pub(super) struct Hub(Mutex<Queues>);

impl Hub {
    /// Calls `access` with the lock, and then wakes the streams that it has affected.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Queues) -> T) -> T {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let result = access(&mut queues);
        let woken = mem::take(&mut queues.woken);
        drop(queues);
        woken.into_iter().for_each(Waker::wake);
        result
    }
}
