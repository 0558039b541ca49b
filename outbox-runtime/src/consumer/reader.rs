//! Reads a source, with backoff while it is unavailable.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, sleep_until, timeout_at};

use super::{retry::outage_backoff, status::StatusReporter};
use crate::{
    backoff::Backoff,
    telemetry::chain,
    transport::{Incoming, Source, SourceError},
};

/// An idle source does not signal its recovery, so it counts as available after this long without an error. Must exceed
/// the 30 seconds after which librdkafka repeats an error.
const RECOVERED_AFTER: Duration = Duration::from_secs(35);

pub(super) struct Reader<S> {
    source: S,
    status: StatusReporter,
    delays: Backoff,
    retry_at: Option<Instant>,
    /// When to report the source as available, unless it fails again.
    recovered_at: Option<Instant>,
}

impl<S: Source> Reader<S> {
    pub(super) fn new(source: S, status: StatusReporter) -> Self {
        Self { source, status, delays: outage_backoff(), retry_at: None, recovered_at: None }
    }

    /// Returns the next delivery, `None` if the source is closed, or a permanent error. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            if let Some(retry_at) = self.retry_at {
                sleep_until(retry_at).await;
                self.retry_at = None;
                self.recovered_at = Some(Instant::now() + RECOVERED_AFTER);
            }
            let mut next = pin!(self.source.next());
            let early = match self.recovered_at {
                Some(deadline) => timeout_at(deadline, &mut next).await.ok(),
                None => None,
            };
            let result = if let Some(result) = early {
                result
            } else {
                if self.recovered_at.take().is_some() {
                    self.status.set_source_unavailable(false);
                }
                next.await
            };
            match result {
                Err(SourceError::Unavailable { source }) => {
                    let error = chain(&*source);
                    tracing::warn!(error, "source is unavailable; retrying");
                    self.retry_at = Some(Instant::now() + self.delays.next());
                    self.status.set_source_unavailable(true);
                }
                result => {
                    if self.recovered_at.take().is_some() {
                        self.status.set_source_unavailable(false);
                    }
                    self.delays = outage_backoff();
                    return result;
                }
            }
        }
    }
}
