//! Reads the selected events page by page and publishes them, while renewing the replay's lease.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    config::{OnBadEvent, ReplayConfig},
    error::{Interrupt, ReplayError},
    outcome::{Outcome, ReplayProgress, ReportedEvent},
};
use crate::{
    backoff::Backoff,
    db::{Dialect, StoreError},
    event::{self, DecodeError, Envelope, RECIPIENT_HEADER, REDELIVERY_HEADER, SKIPPED_EVENT, UpcasterError},
    fault::{FaultPoint, reach},
    rate_limiter::RateLimiter,
    store::{
        outbox::{
            history::{self, LogRow},
            replays::{self, Checkpoint, Progress, ReplayState},
        },
        quarantine::redacted_error,
    },
    telemetry,
    transport::{PublishError, Publisher, publish_with_timeout},
};

const PAGE_SIZE: usize = 200;
const MAX_REPORTED_EVENTS: usize = 1_000;
/// Upper bound on the retry delay that a publisher can request.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// Number of retryable rejections after which an event is treated as permanently rejected.
const MAX_REJECTIONS: u32 = 8;

pub(super) struct Runner<P> {
    db: DatabaseConnection,
    publisher: P,
    config: ReplayConfig,
    checkpoint: Checkpoint,
    /// Measured from before the request, so it is never later than the lease's expiry in the database.
    expires_at: Instant,
    shutdown: CancellationToken,
    rate_limiter: RateLimiter,
    publisher_error: Option<String>,
    bad_events: Vec<ReportedEvent>,
}

impl<P: Publisher> Runner<P> {
    pub(super) fn new(
        db: DatabaseConnection,
        publisher: P,
        config: ReplayConfig,
        checkpoint: Checkpoint,
        expires_at: Instant,
        shutdown: CancellationToken,
    ) -> Self {
        let (rate_limiter, bad_events) = (RateLimiter::new(config.events_per_second), Vec::new());
        Self {
            db,
            publisher,
            config,
            checkpoint,
            expires_at,
            shutdown,
            rate_limiter,
            publisher_error: None,
            bad_events,
        }
    }

    /// Runs the replay and stores its final state.
    pub(super) async fn run(mut self) -> Result<Outcome, ReplayError> {
        let (state, result) = match self.send_pages().await {
            Ok(()) => (ReplayState::Done, Ok(())),
            Err(Interrupt::Stopped) => (ReplayState::Stopped, Ok(())),
            Err(Interrupt::Error(error)) => (ReplayState::Failed, Err(error)),
        };
        // If both fail, the replay's own error is the more useful one.
        result.and(self.save(state).await)?;
        let Progress { sent, undecodable, rejected, held, .. } = self.checkpoint.progress;
        let (replay_id, held) = (self.checkpoint.id, held.into_values().collect());
        let was_stopped = matches!(state, ReplayState::Stopped);
        Ok(Outcome { replay_id, sent, undecodable, rejected, bad_events: self.bad_events, held, was_stopped })
    }

    async fn send_pages(&mut self) -> Result<(), Interrupt> {
        loop {
            let mut rows = self.read_page().await?;
            let Some(end) = rows.last().map(|row| row.cursor) else { return Ok(()) };
            history::sort_sequences(&mut rows);
            for LogRow { event_id, event, .. } in rows {
                if self.checkpoint.progress.finished.contains(&event_id) {
                    continue;
                }
                let event = event.map_err(|error| StoreError::Corrupt {
                    table: "outbox_events",
                    found: format!("event {event_id}: {}", redacted_error(None, &telemetry::chain(&error))),
                })?;
                // A sequence stays omitted after its release, or its later events would follow a gap.
                let key = event.context.ordering_key();
                let held = self.checkpoint.progress.held.get(&format!("{}/{}", key.name, key.id));
                if held.is_none_or(|(_, _, first)| event.context.aggregate_sequence < *first) {
                    self.send(event).await?;
                    self.checkpoint.progress.finished.insert(event_id);
                }
            }
            self.checkpoint.progress.range.after = end;
            self.checkpoint.progress.finished.clear();
            self.save(ReplayState::Running).await?;
        }
    }

    /// Returns the next page once each of its events is published or held, and records the held ones.
    async fn read_page(&mut self) -> Result<Vec<LogRow>, Interrupt> {
        let (range, filter) = (self.checkpoint.progress.range, self.checkpoint.spec.filter(Dialect::of(&self.db)?));
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        let (mut previous, mut read_at) = (Vec::new(), Instant::now());
        loop {
            self.wait_until(read_at).await?;
            let rows = history::read(&self.db, range, &filter, PAGE_SIZE, self.config.max_buffer_bytes).await?;
            let ids: Vec<_> = rows.iter().map(|row| row.event_id).collect();
            let states = replays::relay_states(&self.db, &ids).await?;
            if states.iter().any(|(_, state)| state.is_pending && !state.is_held) {
                self.save(ReplayState::Running).await?;
                read_at = Instant::now() + backoff.next();
            } else if states == previous {
                // The states were the same before the read, so no repair has outdated the rows.
                let progress = &mut self.checkpoint.progress;
                for (id, state) in states.into_iter().filter(|(_, state)| state.is_pending) {
                    let first = (state.aggregate_type, state.aggregate_id, state.aggregate_sequence);
                    progress.held.entry(format!("{}/{}", state.sequence_name, state.sequence_id)).or_insert(first);
                    progress.finished.insert(id);
                }
                return Ok(rows);
            }
            previous = states;
        }
    }

    /// Publishes an event, applies the policies for bad events and updates the counts.
    async fn send(&mut self, mut event: Envelope) -> Result<(), Interrupt> {
        if let Err(error) = check_payload(&event) {
            let mut report = ReportedEvent::new(&event, telemetry::chain(&error));
            if let DecodeError::Payload { path, .. } = error {
                report.path = Some(path);
            }
            if self.config.on_undecodable == OnBadEvent::Stop {
                return Err(ReplayError::Undecodable { event: Box::new(report) }.into());
            }
            self.checkpoint.progress.undecodable += 1;
            self.report_bad_event(report);
        }
        event.context.headers.insert(REDELIVERY_HEADER.to_owned(), self.checkpoint.id.to_string());
        if let Some(recipient) = &self.checkpoint.spec.recipient {
            event.context.headers.insert(RECIPIENT_HEADER.to_owned(), recipient.clone());
        }
        if let Err(source) = self.publish(&event).await? {
            let report = ReportedEvent::new(&event, telemetry::chain(&source));
            if self.config.on_rejected == OnBadEvent::Stop {
                return Err(ReplayError::Rejected { event: Box::new(report), source }.into());
            }
            self.checkpoint.progress.rejected += 1;
            self.report_bad_event(report);
        } else {
            self.checkpoint.progress.sent += 1;
            if self.checkpoint.progress.sent == 1 {
                self.report_progress();
            }
        }
        Ok(())
    }

    /// Retries until the publisher accepts the event or rejects it permanently.
    async fn publish(&mut self, event: &Envelope) -> Result<Result<(), PublishError>, Interrupt> {
        let mut backoff = Backoff::new(self.config.initial_backoff, self.config.max_backoff);
        let (mut send_at, mut rejections) = (self.rate_limiter.reserve(Instant::now()), 0);
        loop {
            self.wait_until(send_at).await?;
            let attempt = async { (0, self.publisher.publish(event).await) };
            let (_, result) = publish_with_timeout(self.config.publish_timeout, attempt).await;
            self.set_publisher_error(match &result {
                Err(error @ PublishError::Unavailable { .. }) => Some(telemetry::chain(error)),
                _ => None,
            });
            let delay = match result {
                Err(PublishError::Unavailable { retry_after, .. }) => retry_after,
                Err(PublishError::Rejected { retryable: true, retry_after, .. }) if rejections + 1 < MAX_REJECTIONS => {
                    rejections += 1;
                    retry_after
                }
                result => return Ok(result),
            };
            send_at = Instant::now() + backoff.next().max(delay.unwrap_or_default().min(MAX_RETRY_AFTER));
        }
    }

    /// Writes the checkpoint, renews the lease and reports progress.
    async fn save(&mut self, state: ReplayState) -> Result<(), ReplayError> {
        let expires_at = Instant::now() + self.config.lease;
        reach(FaultPoint::DuringReplay).await.map_err(StoreError::from)?;
        if !replays::save(&self.db, &self.checkpoint, state, self.config.lease).await? {
            return Err(ReplayError::TakenOver(self.checkpoint.id));
        }
        self.expires_at = expires_at;
        self.report_progress();
        Ok(())
    }

    /// Waits until `deadline` while renewing the lease. On success, the remaining lease outlasts one publish attempt.
    ///
    /// Returns [`Interrupt::Stopped`] if a stop was requested, even if `deadline` has already passed.
    async fn wait_until(&mut self, deadline: Instant) -> Result<(), Interrupt> {
        let margin = self.config.publish_timeout + self.config.publish_timeout / 2;
        loop {
            if self.expires_at < Instant::now() + margin {
                self.save(ReplayState::Running).await?;
            }
            let renew_at = self.expires_at.checked_sub(margin).unwrap_or(deadline);
            sleep(deadline.min(renew_at), &self.shutdown).await?;
            let now = Instant::now();
            if deadline <= now && self.expires_at > now + self.config.publish_timeout {
                return Ok(());
            }
        }
    }

    /// Sets or clears the reason that the publisher is unavailable, and reports a change.
    fn set_publisher_error(&mut self, error: Option<String>) {
        if self.publisher_error == error {
            return;
        }
        if let Some(error) = error.as_deref() {
            tracing::warn!(replay = %self.checkpoint.id, error, "replay target unavailable; retrying");
        }
        self.publisher_error = error;
        self.report_progress();
    }

    fn report_progress(&self) {
        if let Some(callback) = &self.config.on_progress {
            let Progress { sent, undecodable, rejected, .. } = self.checkpoint.progress;
            let (replay_id, publisher_error) = (self.checkpoint.id, self.publisher_error.clone());
            callback(&ReplayProgress { replay_id, sent, undecodable, rejected, publisher_error });
        }
    }

    fn report_bad_event(&mut self, event: ReportedEvent) {
        let problem = redacted_error(Some(&event.event_type), &event.problem);
        tracing::warn!(replay = %self.checkpoint.id, %event, problem, "event failed; continuing replay");
        if self.bad_events.len() < MAX_REPORTED_EVENTS {
            self.bad_events.push(event);
        }
    }
}

async fn sleep(deadline: Instant, shutdown: &CancellationToken) -> Result<(), Interrupt> {
    tokio::select! {
        biased;
        () = shutdown.cancelled() => Err(Interrupt::Stopped),
        // A timer rounds even an elapsed deadline up to the next millisecond, which would limit the event rate.
        () = consume_budget(), if deadline <= Instant::now() => Ok(()),
        () = sleep_until(deadline) => Ok(()),
    }
}

/// Checks that the payload decodes, if its type and version are linked into this binary.
fn check_payload(event: &Envelope) -> Result<(), DecodeError> {
    if event.event_type == SKIPPED_EVENT {
        return Ok(());
    }
    match event::check_decodable(event) {
        // Another binary wrote the event, and its consumers may be able to decode it.
        Err(DecodeError::NewerVersion { .. } | DecodeError::OlderVersion { .. } | DecodeError::UnknownType { .. }) => {
            Ok(())
        }
        // Only the consumers may have the upcaster.
        Err(error) if matches!(UpcasterError::cause_of(&error), Some(UpcasterError::Missing { .. })) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn elapsed_deadline_does_not_wait_for_a_timer() {
        let shutdown = CancellationToken::new();
        assert!(matches!(sleep(Instant::now(), &shutdown).now_or_never(), Some(Ok(()))));
        shutdown.cancel();
        assert!(matches!(sleep(Instant::now(), &shutdown).now_or_never(), Some(Err(Interrupt::Stopped))));
    }
}
