//! Progress reporting for cleanup.

use std::sync::Arc;

/// The totals of one cleanup pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleanupReport {
    /// Number of deleted events.
    pub deleted: u64,
    /// Number of expired events kept because they are unpublished or were published late. Excludes the events
    /// kept for a subscription, which are not scanned.
    pub kept: u64,
}

/// A snapshot of a relay's background cleanup. Counters start at zero when the relay starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleanupStatus {
    /// Number of passes that this relay has completed.
    pub passes: u64,
    /// Number of events that this relay's passes have deleted.
    pub deleted: u64,
    /// Number of expired events that the latest pass [kept](CleanupReport::kept).
    pub kept: u64,
    /// Whether cleanup is suspended because another live process uses
    /// [`Retention::Forever`](crate::retention::Retention::Forever).
    pub retained_forever: bool,
    /// The most recent error. Not cleared on recovery.
    pub last_error: Option<Arc<str>>,
}

/// Owns a [`CleanupStatus`] and passes every change to a callback.
pub(super) struct StatusReporter {
    status: CleanupStatus,
    on_change: Box<dyn FnMut(&CleanupStatus) + Send>,
}

impl StatusReporter {
    pub(super) fn new(on_change: impl FnMut(&CleanupStatus) + Send + 'static) -> Self {
        Self { status: CleanupStatus::default(), on_change: Box::new(on_change) }
    }

    pub(super) fn update(&mut self, modify: impl FnOnce(&mut CleanupStatus)) {
        let previous = self.status.clone();
        modify(&mut self.status);
        if self.status != previous {
            (self.on_change)(&self.status);
        }
    }
}
