//! One event of a replay: sent until the target has taken it, or it is named and passed over.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Gaps, NamedEvent, OnBadEvent, ReplayError,
    run::{Goes, Run},
    target::{Broken, Manner, Receipt, Target},
};
use crate::{
    backoff::Backoff,
    consumer::Strictness,
    event,
    event::{DecodeError, Envelope, REPLAY_HEADER, SKIPPED_EVENT},
    store::outbox::replays::LogRow,
    telemetry,
    transport::PublishError,
};

const MOST_NAMED: usize = 1_000;
/// A publisher may ask for more than anybody wants to wait.
const LONGEST_WAIT: Duration = Duration::from_hours(1);
/// How often an event is sent that is rejected for now, before it counts as rejected.
const TRIES: u32 = 8;

impl<T: Target> Run<T> {
    /// Until the target has taken it, or it is passed over.
    pub(super) async fn send(&mut self, row: LogRow) -> Result<Goes, Broken> {
        let mut named = NamedEvent {
            event_id: row.event_id,
            aggregate_type: row.position.aggregate_type,
            aggregate_id: row.position.aggregate_id,
            aggregate_sequence: row.position.sequence,
            event_type: row.event_type,
            schema_version: row.schema_version,
            path: None,
            problem: String::new(),
        };
        let mut event = match row.event {
            Ok(event) => event,
            Err(error) => {
                // There is nothing to send.
                named.problem = telemetry::chain(&error);
                return Err(ReplayError::Undecodable { event: Box::new(named) }.into());
            }
        };
        let mut is_named = false;
        if let Err(error) = check(&event) {
            self.undecodable(named.clone(), &error)?;
            is_named = true;
        }
        if self.replay.target.marks() {
            event.context.headers.insert(REPLAY_HEADER.to_owned(), self.taken.id.to_string());
        }
        let mut waits = Backoff::new(self.replay.backoff.0, self.replay.backoff.1);
        let mut until = self.pace.next().unwrap_or_else(Instant::now);
        let (target, mut tries) = (Arc::clone(&self.replay.target), 0);
        let manner = Manner {
            id: self.taken.id,
            strict: Strictness {
                undecodable: self.replay.on_undecodable == OnBadEvent::Stop,
                failed: self.replay.on_rejected == OnBadEvent::Stop,
            },
            over_gaps: self.replay.gaps == Gaps::Accept,
            publish_timeout: self.replay.publish_timeout,
        };
        loop {
            if self.wait(until).await? == Goes::Stops {
                return Ok(Goes::Stops);
            }
            match self.keeping(target.receive(&event, manner)).await? {
                Receipt::Taken => break,
                Receipt::PutAside(problem) => {
                    // One that cannot be read was counted as that.
                    if !is_named {
                        self.taken.rejected += 1;
                        self.name(NamedEvent { problem, ..named });
                    }
                    break;
                }
                Receipt::Passed => {
                    if self.passed.len() < MOST_NAMED {
                        let problem = "passed, and not in the inbox".to_owned();
                        self.passed.push(NamedEvent { problem, ..named });
                    }
                    break;
                }
                Receipt::Unavailable => {
                    tracing::debug!(replay = %self.taken.id, "the publisher is unavailable");
                    until = Instant::now() + waits.next();
                }
                Receipt::RejectedForNow(error, after) => {
                    tries += 1;
                    if tries == TRIES {
                        return self.rejected(named, error);
                    }
                    let wait = waits.next();
                    until = Instant::now() + after.map_or(wait, |after| after.min(LONGEST_WAIT).max(wait));
                }
                Receipt::Rejected(error) => return self.rejected(named, error),
                Receipt::Failed(source) => {
                    named.problem = telemetry::chain(&*source);
                    return Err(ReplayError::Failed { event: Box::new(named), source }.into());
                }
                Receipt::Undecodable(error) => {
                    self.undecodable(named.clone(), &error)?;
                    break;
                }
                Receipt::Hole(wanted) => {
                    let (aggregate_type, aggregate_id) = (named.aggregate_type, named.aggregate_id);
                    let found = Some(named.aggregate_sequence);
                    return Err(ReplayError::HistoryGap { aggregate_type, aggregate_id, wanted, found }.into());
                }
            }
        }
        self.taken.sent += 1;
        if self.taken.sent == 1 {
            self.tell();
        }
        Ok(Goes::On)
    }

    fn undecodable(&mut self, mut event: NamedEvent, error: &DecodeError) -> Result<(), ReplayError> {
        if let DecodeError::Payload { path, .. } = error {
            event.path = Some(path.clone());
        }
        event.problem = telemetry::chain(error);
        if self.replay.on_undecodable == OnBadEvent::Stop {
            return Err(ReplayError::Undecodable { event: Box::new(event) });
        }
        self.taken.undecodable += 1;
        self.name(event);
        Ok(())
    }

    fn rejected(&mut self, mut event: NamedEvent, source: PublishError) -> Result<Goes, Broken> {
        event.problem = telemetry::chain(&source);
        if self.replay.on_rejected == OnBadEvent::Stop {
            return Err(ReplayError::Rejected { event: Box::new(event), source }.into());
        }
        self.taken.rejected += 1;
        self.name(event);
        Ok(Goes::On)
    }

    fn name(&mut self, event: NamedEvent) {
        tracing::warn!(replay = %self.taken.id, %event, problem = event.problem, "passed over in a replay");
        if self.named.len() < MOST_NAMED {
            self.named.push(event);
        }
    }
}

/// Whether the event parses, as far as this program can tell.
fn check(event: &Envelope) -> Result<(), DecodeError> {
    if event.event_type == SKIPPED_EVENT {
        return Ok(());
    }
    match event::check(&event.clone().into_raw()) {
        // Another program has written it, and others may read it.
        Err(DecodeError::NewerVersion { .. } | DecodeError::UnknownType { .. }) => Ok(()),
        checked => checked,
    }
}
