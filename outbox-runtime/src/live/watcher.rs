//! One stream's position in its queue, and the decision what it yields next.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    hub::{Hub, Queues, Status},
    topic::Topic,
};
use crate::event::Envelope;

/// Each `Resync` makes a client reload its data, which must not add to an overload.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum Step {
    Event(Arc<Envelope>),
    /// The stream can continue with the other parts of its last event.
    Parts,
    Resync,
    Interrupted,
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    New,
    Current,
    /// The stream could not decode an event, and owes a `Resync`. It keeps its position, and continues meanwhile.
    Skipped,
    /// The stream has lost its position, and owes a `Resync`.
    Behind,
    Interrupted,
}

pub(super) struct Watcher {
    hub: Arc<Hub>,
    topic: Topic,
    /// Whether the stream could never see its events, so that it is always interrupted.
    is_refused: bool,
    id: u64,
    /// The lowest number that the next event can have.
    position: u64,
    phase: Phase,
    next_resync: Instant,
    delay: Option<Pin<Box<Sleep>>>,
}

impl Watcher {
    /// Starts at the end of the topic's queue. Logs the problem if there is no topic.
    pub(super) fn new(hub: &Arc<Hub>, topic: Result<Topic, String>) -> Self {
        let is_refused = topic.is_err();
        let topic = topic.unwrap_or_else(|problem| {
            tracing::error!(problem, "a live stream can receive no events, and stays interrupted");
            // No sequence has this name.
            Topic::Aggregate { tenant: None, sequence_name: String::new(), id: String::new() }
        });
        let (id, position) = hub.with(|queues| (queues.add_stream(topic.clone()), queues.end));
        let hub = Arc::clone(hub);
        Self { hub, topic, is_refused, id, position, phase: Phase::New, next_resync: Instant::now(), delay: None }
    }

    /// Replaces `event` with a `Resync`, which later events overtake if it is not due yet.
    ///
    /// If they waited, each undecodable event would delay the stream by another `RESYNC_INTERVAL`.
    pub(super) fn skip_undecodable(&mut self, event: &Envelope) {
        let Envelope { context, event_type, schema_version, .. } = event;
        if self.hub.with(|queues| queues.undecodable.insert((event_type.clone(), *schema_version))) {
            tracing::warn!(
                event_id = %context.event_id,
                event_type,
                schema_version,
                "a live stream cannot decode an event, and yields `Resync` instead; logged once per type and version"
            );
        }
        self.phase = Phase::Skipped;
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>, has_parts: bool) -> Poll<Step> {
        let hub = Arc::clone(&self.hub);
        loop {
            if let Some(step) = hub.with(|queues| self.advance(queues, context, has_parts)) {
                return Poll::Ready(step);
            }
            if !matches!(self.phase, Phase::Skipped | Phase::Behind) {
                return Poll::Pending;
            }
            ready!(self.delay.get_or_insert_with(|| Box::pin(sleep_until(self.next_resync))).as_mut().poll(context));
            self.delay = None;
        }
    }

    /// Returns `None` if the stream must wait. It is then woken by the next change of its queue.
    fn advance(&mut self, queues: &mut Queues, context: &Context<'_>, has_parts: bool) -> Option<Step> {
        let Some(queue) = queues.by_topic.get_mut(&self.topic) else { return Some(Step::Closed) };
        let status = match queues.status {
            Status::Starting | Status::Running if self.is_refused => Status::Interrupted,
            status => status,
        };
        match (status, self.phase) {
            (Status::Closed, _) => return Some(Step::Closed),
            (Status::Starting, _) | (Status::Interrupted, Phase::Interrupted) => {}
            (_, Phase::New) => {
                // The events since the stream's creation follow, so that a test can save before it reads.
                return Some(self.resync(self.position.max(queue.complete_from)));
            }
            (Status::Interrupted, _) => {
                self.phase = Phase::Interrupted;
                return Some(Step::Interrupted);
            }
            (Status::Running, Phase::Current | Phase::Skipped) if self.position >= queue.complete_from => {
                if has_parts {
                    return Some(Step::Parts);
                }
                if self.phase == Phase::Skipped && Instant::now() >= self.next_resync {
                    return Some(self.resync(self.position));
                }
                if let Some((number, event)) = queue.find(self.position) {
                    self.position = number + 1;
                    return Some(Step::Event(Arc::clone(event)));
                }
            }
            (Status::Running, _) if Instant::now() >= self.next_resync => return Some(self.resync(queues.end)),
            (Status::Running, _) => self.phase = Phase::Behind,
        }
        queue.wakers.insert(self.id, context.waker().clone());
        None
    }

    fn resync(&mut self, position: u64) -> Step {
        (self.phase, self.position) = (Phase::Current, position);
        (self.next_resync, self.delay) = (Instant::now() + RESYNC_INTERVAL, None);
        Step::Resync
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.hub.with(|queues| queues.remove_stream(&self.topic, self.id));
    }
}
