//! Sends individual events, applying the rate limit, retries and the policies for bad events.

use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::{
    config::{Gaps, OnBadEvent, ReplayConfig},
    error::{Interrupt, ReplayError},
    lease::ReplayLease,
    outcome::ReportedEvent,
    target::{Receipt, ReceiveOptions, ReplayTarget},
};
use crate::{
    backoff::Backoff,
    event::{
        self, DecodeError, Envelope, RECIPIENT_HEADER, REDELIVERY_HEADER, REPLAY_HEADER, SKIPPED_EVENT, UpcasterError,
    },
    rate_limiter::RateLimiter,
    store::{outbox::replays::LogRow, quarantine::redacted_error},
    telemetry,
    transport::PublishError,
};

/// Maximum length of each list in [`Reports`].
const MAX_REPORTED_EVENTS: usize = 1_000;
/// Upper bound on the retry delay that a publisher can request.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// Number of retryable rejections after which an event is treated as permanently rejected.
const MAX_REJECTIONS: u32 = 8;

/// The events to list in the outcome of a run.
#[derive(Debug, Default)]
pub(super) struct Reports {
    pub(super) bad_events: Vec<ReportedEvent>,
    pub(super) stale_events: Vec<ReportedEvent>,
}

#[derive(Debug)]
pub(super) struct EventSender {
    config: ReplayConfig,
    rate_limiter: RateLimiter,
    reports: Reports,
}

impl EventSender {
    pub(super) fn new(config: ReplayConfig) -> Self {
        Self { config, rate_limiter: RateLimiter::new(config.events_per_second), reports: Reports::default() }
    }

    pub(super) fn into_reports(self) -> Reports {
        self.reports
    }

    /// Sends an event until the target accepts it or the policy skips it, and updates the checkpoint's counters.
    pub(super) async fn send<T: ReplayTarget>(
        &mut self,
        target: &T,
        lease: &mut ReplayLease,
        row: LogRow,
    ) -> Result<(), Interrupt> {
        let id = lease.checkpoint().id;
        let (mut event, mut report) = split_row(row)?;
        let mut is_reported = false;
        if let Err(error) = check_payload(&event) {
            self.on_undecodable(lease, report.clone(), &error)?;
            is_reported = true;
        }
        // A consumer knows from its target whether an event is history.
        let spec = &lease.checkpoint().spec;
        if spec.target.is_none() {
            let header = if spec.is_redelivery { REDELIVERY_HEADER } else { REPLAY_HEADER };
            event.context.headers.insert(header.to_owned(), id.to_string());
            if let Some(recipient) = &spec.recipient {
                event.context.headers.insert(RECIPIENT_HEADER.to_owned(), recipient.clone());
            }
        }
        let options = self.options(id);
        let mut backoff = Backoff::new(self.config.initial_backoff, self.config.max_backoff);
        let mut send_at = self.rate_limiter.reserve(Instant::now());
        let mut rejections = 0;
        loop {
            lease.wait_until(send_at).await?;
            let receipt = lease.renew_during(target.receive(&event, options)).await?;
            lease.set_publisher_error(match &receipt {
                Receipt::Unavailable(error, _) => Some(telemetry::chain(error)),
                _ => None,
            });
            match receipt {
                Receipt::Accepted => break,
                Receipt::Parked(problem) => {
                    // Do not count an undecodable event as rejected too.
                    if !is_reported {
                        lease.checkpoint_mut().rejected += 1;
                        self.report_bad_event(lease, ReportedEvent { problem, ..report });
                    }
                    break;
                }
                Receipt::Stale => {
                    if self.reports.stale_events.len() < MAX_REPORTED_EVENTS {
                        let problem = "the consumer is past this sequence, but has no record of the event".to_owned();
                        self.reports.stale_events.push(ReportedEvent { problem, ..report });
                    }
                    break;
                }
                Receipt::Unavailable(_, retry_after) => send_at = retry_at(&mut backoff, retry_after),
                Receipt::RejectedRetryable(error, retry_after) => {
                    rejections += 1;
                    if rejections == MAX_REJECTIONS {
                        return self.on_rejected(lease, report, error);
                    }
                    send_at = retry_at(&mut backoff, retry_after);
                }
                Receipt::Rejected(error) => return self.on_rejected(lease, report, error),
                Receipt::Failed(source) => {
                    report.problem = telemetry::chain(&*source);
                    return Err(ReplayError::Failed { event: Box::new(report), source }.into());
                }
                Receipt::Undecodable(error) => {
                    self.on_undecodable(lease, report, &error)?;
                    break;
                }
                Receipt::Gap(expected) => {
                    let key = event.context.ordering_key();
                    let (sequence_name, sequence_id) = (key.name.to_owned(), key.id.to_owned());
                    let found = Some(report.aggregate_sequence);
                    return Err(ReplayError::HistoryGap { sequence_name, sequence_id, expected, found }.into());
                }
            }
        }
        lease.checkpoint_mut().sent += 1;
        if lease.checkpoint().sent == 1 {
            lease.report_progress();
        }
        Ok(())
    }

    /// Lets the target retry the events that it has put aside, and applies the policy to those that still fail.
    pub(super) async fn retry_deferred<T: ReplayTarget>(
        &mut self,
        target: &T,
        lease: &mut ReplayLease,
    ) -> Result<(), Interrupt> {
        let options = self.options(lease.checkpoint().id);
        for (event, source) in lease.renew_during(target.retry_deferred(options)).await? {
            let report = ReportedEvent {
                event_id: event.context.event_id,
                aggregate_type: event.context.aggregate_type,
                aggregate_id: event.context.aggregate_id,
                aggregate_sequence: event.context.aggregate_sequence,
                event_type: event.event_type,
                schema_version: event.schema_version.into(),
                path: None,
                problem: telemetry::chain(&*source),
            };
            if options.stop_on_failure {
                return Err(ReplayError::Failed { event: Box::new(report), source }.into());
            }
            lease.checkpoint_mut().rejected += 1;
            self.report_bad_event(lease, report);
        }
        Ok(())
    }

    fn options(&self, id: Uuid) -> ReceiveOptions {
        ReceiveOptions {
            id,
            stop_on_undecodable: self.config.on_undecodable == OnBadEvent::Stop,
            stop_on_failure: self.config.on_rejected == OnBadEvent::Stop,
            accept_gaps: self.config.gaps == Gaps::Accept,
            publish_timeout: self.config.publish_timeout,
        }
    }

    fn on_undecodable(
        &mut self,
        lease: &mut ReplayLease,
        mut event: ReportedEvent,
        error: &DecodeError,
    ) -> Result<(), Interrupt> {
        if let DecodeError::Payload { path, .. } = error {
            event.path = Some(path.clone());
        }
        event.problem = telemetry::chain(error);
        if self.config.on_undecodable == OnBadEvent::Stop {
            return Err(ReplayError::Undecodable { event: Box::new(event) }.into());
        }
        lease.checkpoint_mut().undecodable += 1;
        self.report_bad_event(lease, event);
        Ok(())
    }

    fn on_rejected(
        &mut self,
        lease: &mut ReplayLease,
        mut event: ReportedEvent,
        source: PublishError,
    ) -> Result<(), Interrupt> {
        event.problem = telemetry::chain(&source);
        if self.config.on_rejected == OnBadEvent::Stop {
            return Err(ReplayError::Rejected { event: Box::new(event), source }.into());
        }
        lease.checkpoint_mut().rejected += 1;
        self.report_bad_event(lease, event);
        Ok(())
    }

    fn report_bad_event(&mut self, lease: &ReplayLease, event: ReportedEvent) {
        let replay = lease.checkpoint().id;
        let problem = redacted_error(Some(&event.event_type), &event.problem);
        tracing::warn!(%replay, %event, problem, "event failed; continuing replay");
        if self.reports.bad_events.len() < MAX_REPORTED_EVENTS {
            self.reports.bad_events.push(event);
        }
    }
}

/// Returns the time of the next attempt, which respects both the backoff and the delay that the publisher requested.
fn retry_at(backoff: &mut Backoff, retry_after: Option<Duration>) -> Instant {
    Instant::now() + backoff.next().max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER))
}

/// Splits a row into its envelope and a report that has no problem filled in yet.
///
/// A corrupt row fails regardless of the policy, because there is no envelope to send.
fn split_row(row: LogRow) -> Result<(Envelope, ReportedEvent), ReplayError> {
    let mut report = ReportedEvent {
        event_id: row.event_id,
        aggregate_type: row.aggregate_type,
        aggregate_id: row.aggregate_id,
        aggregate_sequence: row.position.sequence,
        event_type: row.event_type,
        schema_version: row.schema_version,
        path: None,
        problem: String::new(),
    };
    match row.event {
        Ok(event) => Ok((event, report)),
        Err(error) => {
            report.problem = telemetry::chain(&error);
            Err(ReplayError::Undecodable { event: Box::new(report) })
        }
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
