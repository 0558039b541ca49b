//! A position at the end of the feed that exists only in memory. Performs no I/O.
//!
//! Unlike a subscriber, a *tail* has no stored cursor, so cleanup and other processes never wait for it. It does not
//! catch up either, which would add reads to a database that is already overloaded. After any doubt, it skips to the
//! end of the feed and tells its sink.

use std::sync::{Arc, Weak};

use tokio_util::sync::{CancellationToken, DropGuard};

use super::{buffer::Entry, options::Options};
use crate::{db::StoreError, event::Envelope, store::outbox::feed::MAX_EVENTS, telemetry::chain};

/// The number of unread events above which a tail skips to the end.
const MAX_LAG: u64 = 16 * MAX_EVENTS as u64;

/// Receives the events of a tail. The reader's task calls it, so it must neither wait nor run application code.
pub(crate) trait TailSink: Send + Sync {
    /// Returns whether the sink needs events at present.
    fn is_watched(&self) -> bool;
    /// Takes the next events of the feed, including replays.
    fn receive(&self, events: &[&Arc<Envelope>]);
    /// Records that events may have been missed, and that all later ones follow.
    fn resync(&self);
    /// Records that no events follow until the next [`resync`](Self::resync).
    fn interrupt(&self);
}

pub(crate) struct Tail {
    /// The tail ends when its sink is dropped.
    sink: Weak<dyn TailSink>,
    pub(super) options: Options,
    /// Cancelled once the consumers of the same service have subscribed.
    peers_connected: CancellationToken,
    /// `None` until the next successful poll.
    position: Option<i64>,
    is_interrupted: bool,
    /// Tells the service that the sink has its first state.
    starting: Option<DropGuard>,
    /// Tells the service that the reader has finished with the tail.
    _attached: DropGuard,
}

impl Tail {
    pub(super) fn new(
        sink: Weak<dyn TailSink>,
        options: Options,
        peers_connected: CancellationToken,
        starting: DropGuard,
        attached: DropGuard,
    ) -> Self {
        let starting = Some(starting);
        Self { sink, options, peers_connected, position: None, is_interrupted: false, starting, _attached: attached }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sink.strong_count() == 0
    }

    pub(super) fn are_peers_connected(&self) -> bool {
        self.peers_connected.is_cancelled()
    }

    pub(super) fn position(&self) -> Option<i64> {
        self.position
    }

    /// Forgets the position, which may refer to other events now.
    pub(super) fn reset(&mut self) {
        self.position = None;
    }

    /// Skips to the `end` that a poll has just found, unless the events before it can and must be read.
    pub(super) fn follow(&mut self, end: i64) {
        let Some(sink) = self.sink.upgrade() else { return };
        match self.position {
            // A later stream begins with `Resync`, which covers these events.
            Some(_) if !sink.is_watched() => {}
            Some(position) if end.abs_diff(position) <= MAX_LAG => return,
            _ => sink.resync(),
        }
        if self.is_interrupted {
            tracing::info!("live streams have resumed");
        }
        (self.position, self.is_interrupted, self.starting) = (Some(end), false, None);
    }

    /// Takes its part of a page that covers the feed from `start` until before `end`.
    pub(super) fn receive(&mut self, entries: &[Entry], start: i64, end: i64) {
        let position = self.position.filter(|position| (start..end).contains(position));
        let Some((position, sink)) = position.zip(self.sink.upgrade()) else { return };
        let events: Vec<_> = entries.iter().filter(|one| one.position >= position).map(|one| &one.event).collect();
        // Cleanup may have deleted some of them.
        if events.len() as u64 == end.abs_diff(position) {
            sink.receive(&events);
        } else {
            sink.resync();
        }
        self.position = Some(end);
    }

    pub(super) fn fail(&mut self, error: &StoreError) {
        if self.interrupt() {
            tracing::warn!(error = chain(error), "live streams are interrupted, because the feed cannot be read");
        }
    }

    /// Interrupts the sink, because no events reach the feed.
    pub(super) fn report_unused_feed(&mut self) {
        if self.interrupt() {
            tracing::error!(
                "live streams are interrupted, because the outbox does not use the feed; if it has a broker, start \
                 its relay with `publish_to` or `beside_feed`, and otherwise restart a service that has a consumer, \
                 or that has `live` and does not call `without_relay`"
            );
        }
    }

    /// Returns `false` if the sink was interrupted already.
    fn interrupt(&mut self) -> bool {
        if let Some(sink) = self.sink.upgrade() {
            sink.interrupt();
        }
        (self.position, self.starting) = (None, None);
        !std::mem::replace(&mut self.is_interrupted, true)
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.interrupt();
    }
}
