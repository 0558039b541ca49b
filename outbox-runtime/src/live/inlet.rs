//! Decides what each event of the feed means for the streams.

use std::sync::Arc;

use super::{
    hub::{Hub, Queues, Status},
    topic::Topic,
};
use crate::{
    database_transport::tail::TailSink,
    event::{Envelope, REPLAY_HEADER, UNREADABLE_EVENT, is_erasure, secret},
};

/// A service's connection to the streams of one `Live`. Dropping it interrupts them.
pub(crate) struct Inlet(Arc<Hub>);

impl Inlet {
    /// Returns `None` if the hub has an inlet already.
    pub(super) fn open(hub: &Arc<Hub>) -> Option<Self> {
        let is_taken = hub.with(|queues| std::mem::replace(&mut queues.has_inlet, true));
        (!is_taken).then(|| Self(Arc::clone(hub)))
    }
}

/// Passes one event to the streams. No event reaches them in another way.
fn admit(queues: &mut Queues, event: &Arc<Envelope>) {
    if event.context.headers.contains_key(REPLAY_HEADER) {
        return;
    }
    if event.omitted_bytes().is_some() || event.event_type == UNREADABLE_EVENT {
        // Without its headers, the event's tenant is unknown.
        queues.invalidate(None);
    } else if is_erasure(event) {
        queues.invalidate(Some(&Topic::all_of(event)));
    } else if secret::is_secret(event) {
        queues.push(&Arc::new(secret::cleared(event).into_owned()));
    } else {
        queues.push(event);
    }
}

impl TailSink for Inlet {
    fn is_watched(&self) -> bool {
        self.0.with(|queues| !queues.by_topic.is_empty())
    }

    fn receive(&self, events: &[&Arc<Envelope>]) {
        self.0.with(|queues| {
            if queues.status != Status::Running {
                return;
            }
            // Trimming afterwards could drop the start of a large page before any stream has run.
            queues.trim();
            for event in events {
                admit(queues, event);
            }
        });
    }

    fn resync(&self) {
        self.0.with(|queues| queues.restart(Status::Running));
    }

    fn interrupt(&self) {
        self.0.with(|queues| queues.restart(Status::Interrupted));
    }
}

impl Drop for Inlet {
    fn drop(&mut self) {
        self.0.with(|queues| {
            queues.has_inlet = false;
            queues.restart(Status::Interrupted);
        });
    }
}
