//! Reads the selected events page by page and publishes them.
//!
//! A replay holds no lease. Like a catch-up, it learns from `outbox_expired` whether cleanup has reached its position,
//! so a process that freezes for any time still notices deleted events.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::ReplayConfig,
    error::{Interrupt, ReplayError},
    point::ResumePoint,
    report::{RejectedEvent, ReplayReport},
    selection::check_gaps,
};
use crate::{
    backoff::Backoff,
    db::{Dialect, StoreError},
    event::{Envelope, RECIPIENT_HEADER, REPLAY_HEADER, redacted_error},
    fault::{FaultPoint, reach},
    rate_limiter::RateLimiter,
    store::outbox::{
        history::{self, LogRow, Range},
        replays,
    },
    telemetry,
    transport::{BoxPublisher, PublishError, Publisher, publish_with_timeout},
};

const PAGE_SIZE: usize = 200;
const MAX_REPORTED_EVENTS: usize = 1_000;
/// Upper bound on the retry delay that a publisher can request.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// Number of retryable rejections after which an event is treated as permanently rejected.
const MAX_REJECTIONS: u32 = 8;

pub(super) struct Runner {
    db: DatabaseConnection,
    publisher: BoxPublisher,
    config: ReplayConfig,
    point: ResumePoint,
    /// The number of each held sequence's first excluded event, by `<name>/<ID>`.
    held: BTreeMap<String, i64>,
    report: ReplayReport,
    shutdown: CancellationToken,
    rate_limiter: RateLimiter,
}

impl Runner {
    pub(super) fn new(
        db: DatabaseConnection,
        publisher: BoxPublisher,
        config: ReplayConfig,
        replay_id: Uuid,
        point: ResumePoint,
        shutdown: CancellationToken,
    ) -> Self {
        let rate_limiter = RateLimiter::new(config.events_per_second);
        let report = ReplayReport { replay_id, ..ReplayReport::default() };
        Self { db, publisher, config, point, held: BTreeMap::new(), report, shutdown, rate_limiter }
    }

    pub(super) async fn run(mut self) -> Result<ReplayReport, ReplayError> {
        if !self.config.accepts_gaps {
            check_gaps(&self.db, &self.point.spec).await?;
        }
        self.report_progress();
        // A caller that receives reports through a channel can then store the point before the first event is sent.
        tokio::task::yield_now().await;
        let result = self.send_pages().await;
        self.report.was_stopped = matches!(result, Err(Interrupt::Stopped));
        self.report_progress();
        match result {
            Ok(()) | Err(Interrupt::Stopped) => Ok(self.report),
            Err(Interrupt::Error(error)) => Err(error),
        }
    }

    async fn send_pages(&mut self) -> Result<(), Interrupt> {
        let mut range = self.point.range;
        loop {
            let (mut rows, mut finished) = self.read_page(range).await?;
            // Cleanup records a deletion in the same transaction, so this finds any that preceded the read.
            if !self.config.accepts_gaps && !history::expired(&self.db, range.after.timestamp).await?.is_empty() {
                check_gaps(&self.db, &self.point.spec).await?;
            }
            let log_order: Vec<_> = rows.iter().map(|row| (row.event_id, row.cursor)).collect();
            let Some(&(_, end)) = log_order.last() else { return Ok(()) };
            let mut remaining = log_order.into_iter().peekable();
            history::sort_sequences(&mut rows);
            for LogRow { event_id, event, .. } in rows {
                if finished.contains(&event_id) {
                    continue;
                }
                let event = event.map_err(|error| StoreError::Corrupt {
                    table: "outbox_events",
                    found: format!("event {event_id}: {}", redacted_error(None, &telemetry::chain(&error))),
                })?;
                // A sequence stays excluded after its release, or its later events would follow a gap.
                let key = event.context.ordering_key();
                let held = self.held.get(&format!("{}/{}", key.name, key.id));
                if held.is_none_or(|first| event.context.aggregate_sequence < *first) {
                    self.send(event).await?;
                    finished.insert(event_id);
                }
                // The point must not pass an event that is held, or that sorting has moved later in the page.
                while let Some((_, cursor)) = remaining.next_if(|(id, _)| self.held.is_empty() && finished.contains(id))
                {
                    self.point.range.after = cursor;
                }
            }
            range.after = end;
            reach(FaultPoint::DuringReplay).await.map_err(StoreError::from)?;
            self.report_progress();
        }
    }

    /// Returns the next page once each of its events is published or held. Records the held ones and returns their IDs.
    async fn read_page(&mut self, range: Range) -> Result<(Vec<LogRow>, BTreeSet<Uuid>), Interrupt> {
        let route = self.point.spec.route();
        let filter = self.point.spec.filter(Dialect::of(&self.db)?);
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        let mut previous = Vec::new();
        let mut read_at = Instant::now();
        loop {
            sleep(read_at, &self.shutdown).await?;
            let rows = history::read(&self.db, route, range, &filter, PAGE_SIZE, self.config.max_buffer_bytes).await?;
            let ids: Vec<_> = rows.iter().map(|row| row.event_id).collect();
            let states = replays::publication_states(&self.db, route, &ids).await?;
            if states.iter().any(|state| state.is_pending && !state.is_held) {
                self.report_progress();
                read_at = Instant::now() + backoff.next();
            } else if states == previous {
                // The states were the same before the read, so no repair has outdated the rows.
                let mut excluded = BTreeSet::new();
                for state in states.into_iter().filter(|state| state.is_pending) {
                    let key = format!("{}/{}", state.sequence_name, state.sequence_id);
                    if let Entry::Vacant(entry) = self.held.entry(key) {
                        entry.insert(state.aggregate_sequence);
                        self.report.held.push((state.aggregate_type, state.aggregate_id, state.aggregate_sequence));
                    }
                    excluded.insert(state.event_id);
                }
                return Ok((rows, excluded));
            }
            previous = states;
        }
    }

    /// Publishes an event, or skips it after a rejection, and updates the report.
    async fn send(&mut self, mut event: Envelope) -> Result<(), Interrupt> {
        event.context.headers.insert(REPLAY_HEADER.to_owned(), self.report.replay_id.to_string());
        if let Some(recipient) = &self.point.spec.recipient {
            event.context.headers.insert(RECIPIENT_HEADER.to_owned(), recipient.clone());
        }
        if let Err(source) = self.publish(&event).await? {
            let rejected = RejectedEvent::new(&event, telemetry::chain(&source));
            if !self.config.skips_rejected {
                return Err(ReplayError::Rejected { event: Box::new(rejected), source }.into());
            }
            self.report_rejection(rejected);
        } else {
            self.report.sent += 1;
            if self.report.sent == 1 {
                self.report_progress();
            }
        }
        Ok(())
    }

    /// Retries until the publisher accepts the event or rejects it permanently.
    async fn publish(&mut self, event: &Envelope) -> Result<Result<(), PublishError>, Interrupt> {
        let mut backoff = Backoff::new(self.config.initial_backoff, self.config.max_backoff);
        let mut send_at = self.rate_limiter.reserve(Instant::now());
        let mut rejections = 0;
        loop {
            sleep(send_at, &self.shutdown).await?;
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

    /// Sets or clears the reason that the publisher is unavailable, and reports a change.
    fn set_publisher_error(&mut self, error: Option<String>) {
        if self.report.publisher_error == error {
            return;
        }
        if let Some(error) = error.as_deref() {
            tracing::warn!(replay = %self.report.replay_id, error, "replay target unavailable; retrying");
        }
        self.report.publisher_error = error;
        self.report_progress();
    }

    fn report_progress(&mut self) {
        self.report.resume_point = self.point.encode();
        if let Some(callback) = &self.config.on_progress {
            callback(&self.report);
        }
    }

    fn report_rejection(&mut self, event: RejectedEvent) {
        let problem = redacted_error(Some(&event.event_type), &event.problem);
        tracing::warn!(replay = %self.report.replay_id, %event, problem, "event rejected; continuing replay");
        self.report.rejected += 1;
        if self.report.rejected_events.len() < MAX_REPORTED_EVENTS {
            self.report.rejected_events.push(event);
        }
    }
}

/// Returns [`Interrupt::Stopped`] if a stop was requested, even if `deadline` has already passed.
async fn sleep(deadline: Instant, shutdown: &CancellationToken) -> Result<(), Interrupt> {
    tokio::select! {
        biased;
        () = shutdown.cancelled() => Err(Interrupt::Stopped),
        // A timer rounds even an elapsed deadline up to the next millisecond, which would limit the event rate.
        () = consume_budget(), if deadline <= Instant::now() => Ok(()),
        () = sleep_until(deadline) => Ok(()),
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
