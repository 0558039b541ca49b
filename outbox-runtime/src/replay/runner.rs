//! Runs a replay in two phases.
//!
//! The initial scan reads the selection page by page and defers each aggregate at its first pending event. Later
//! passes revisit the deferred aggregates until each is complete or held.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::{
    config::ReplayConfig,
    error::{Interrupt, ReplayError},
    gaps::{self, GapDetector, SequenceCheck},
    lease::ReplayLease,
    outcome::{Outcome, Progress},
    selection::Selection,
    sender::{EventSender, Reports},
    target::{RunInfo, Target},
};
use crate::{
    backoff::Backoff,
    store::outbox::replays::{self, DeferralChange, LogPosition, Predecessor, ReadScope, ReplayState},
};

const PAGE_SIZE: u16 = 200;

/// The state of a deferred aggregate after a pass.
enum AggregateState {
    Complete,
    /// The next event is waiting for the relay.
    Pending,
    /// The event at this position may never be published, so the replay does not wait for it.
    Held(LogPosition),
}

pub(super) struct Runner<T> {
    db: DatabaseConnection,
    target: T,
    config: ReplayConfig,
    lease: ReplayLease,
    sender: EventSender,
    /// The aggregates found to be held in the latest pass.
    held: Vec<(String, String, i64)>,
}

impl<T: Target> Runner<T> {
    pub(super) fn new(db: DatabaseConnection, target: T, config: ReplayConfig, lease: ReplayLease) -> Self {
        Self { db, target, config, lease, sender: EventSender::new(config), held: Vec::new() }
    }

    /// Runs the replay and stores its final state.
    pub(super) async fn run(mut self) -> Result<Outcome, ReplayError> {
        let (state, result) = match self.run_phases().await {
            Ok(()) => (ReplayState::Done, Ok(())),
            Err(Interrupt::Stopped) => (ReplayState::Stopped, Ok(())),
            Err(Interrupt::Error(error @ ReplayError::TakenOver(_))) => return Err(error),
            Err(Interrupt::Error(error)) => (ReplayState::Failed, Err(error)),
        };
        let saved = self.lease.save(state).await;
        // If both failed, the replay's own error is the more useful one.
        result.and(saved)?;

        let Progress { replay_id, sent, undecodable, rejected, .. } = self.lease.progress();
        let Reports { bad_events, stale_events } = self.sender.into_reports();
        let was_stopped = matches!(state, ReplayState::Stopped);
        Ok(Outcome { replay_id, sent, undecodable, rejected, bad_events, stale_events, held: self.held, was_stopped })
    }

    async fn run_phases(&mut self) -> Result<(), Interrupt> {
        let checkpoint = self.lease.checkpoint();
        let (id, has_progress) = (checkpoint.id, checkpoint.sent > 0 || checkpoint.pass > 0);
        let selection = Selection(checkpoint.spec.clone());
        let run = RunInfo { id, selection: &selection, has_progress, replaces: self.config.replaces };
        if !self.lease.renew_during(self.target.begin(run)).await? {
            // An earlier run completed but failed to store its final state.
            return Ok(());
        }
        // A rebuild has just cleared everything applied so far, including events committed since the replay was
        // created, so the bound must include them. Events committed from now on arrive through the consumer's source.
        if !has_progress && !replays::refresh_bound(&self.db, self.lease.checkpoint()).await? {
            return Err(ReplayError::TakenOver(id).into());
        }
        if self.lease.checkpoint().pass == 0 {
            self.scan_log().await?;
            self.start_next_pass().await?;
        }
        self.drain_deferred().await?;
        self.lease.renew_during(self.target.end(id)).await
    }

    async fn start_next_pass(&mut self) -> Result<(), ReplayError> {
        self.lease.checkpoint_mut().pass += 1;
        self.lease.save(ReplayState::Running).await
    }

    /// Sends the events of every selected aggregate up to its first pending event.
    async fn scan_log(&mut self) -> Result<(), Interrupt> {
        let aggregate_types = replays::aggregate_types(&self.db).await?;
        let spec = &self.lease.checkpoint().spec;
        let (first_sequence, selects_all_types) = (spec.first_sequence.unwrap_or(1), spec.aggregate_type.is_none());
        let mut detector = GapDetector::new(spec, self.config.gaps);
        'pages: loop {
            let checkpoint = self.lease.checkpoint();
            let rows =
                replays::read(&self.db, checkpoint, &checkpoint.cursor, ReadScope::All, PAGE_SIZE.into()).await?;
            let is_last_page = rows.len() < usize::from(PAGE_SIZE);
            for row in rows {
                let position = row.position.clone();
                let cursor = &self.lease.checkpoint().cursor;
                let mut must_defer = row.is_pending;
                if cursor.is_same_aggregate(&position) && cursor.sequence > 0 {
                    if cursor.sequence == i64::MAX {
                        // The aggregate was deferred earlier in this page.
                        continue;
                    }
                    if detector.check(cursor.sequence + 1, &position)? == SequenceCheck::Reread {
                        continue 'pages;
                    }
                } else if position.sequence > first_sequence {
                    let predecessor = replays::find_predecessor(&self.db, &position, &aggregate_types).await?;
                    if let Predecessor::Renamed { sorts_later } = predecessor {
                        // The events stored under the aggregate's former type must be sent first.
                        must_defer |= sorts_later && selects_all_types;
                    } else if detector.check(first_sequence, &position)? == SequenceCheck::Reread {
                        continue 'pages;
                    }
                }
                if must_defer {
                    // Move past the whole aggregate. Its later events may no longer be pending when the next page is
                    // read, and would then overtake this one.
                    let checkpoint = self.lease.checkpoint_mut();
                    checkpoint.cursor = LogPosition { sequence: i64::MAX, ..position.clone() };
                    checkpoint.deferrals.push(DeferralChange::Set(position));
                } else {
                    self.sender.send(&self.target, &mut self.lease, row).await?;
                    self.lease.checkpoint_mut().cursor = position;
                }
            }
            self.lease.save(ReplayState::Running).await?;
            if is_last_page {
                return Ok(());
            }
        }
    }

    /// Revisits the deferred aggregates until each is complete or held.
    async fn drain_deferred(&mut self) -> Result<(), Interrupt> {
        let id = self.lease.checkpoint().id;
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        loop {
            self.held.clear();
            let (mut has_pending, mut after) = (false, LogPosition::default());
            loop {
                let deferred = replays::list_deferred(&self.db, id, &after, PAGE_SIZE.into()).await?;
                let Some(last) = deferred.last() else { break };
                after = last.clone();
                for position in deferred {
                    match self.resume_aggregate(position).await? {
                        AggregateState::Complete => {}
                        AggregateState::Pending => has_pending = true,
                        AggregateState::Held(at) => self.held.push((at.aggregate_type, at.aggregate_id, at.sequence)),
                    }
                    // There may be thousands of deferred aggregates. If this one made no progress, only check for a
                    // stop request and renew the lease if necessary.
                    if self.lease.checkpoint().deferrals.is_empty() {
                        self.lease.wait_until(Instant::now()).await?;
                    } else {
                        self.lease.save(ReplayState::Running).await?;
                    }
                }
            }
            if !has_pending {
                return Ok(());
            }
            self.start_next_pass().await?;
            self.lease.wait_until(Instant::now() + backoff.next()).await?;
        }
    }

    /// Sends a deferred aggregate's events from `next` up to its first pending event. The caller must save the
    /// progress of the final page.
    async fn resume_aggregate(&mut self, mut next: LogPosition) -> Result<AggregateState, Interrupt> {
        let mut detector = GapDetector::new(&self.lease.checkpoint().spec, self.config.gaps);
        'pages: loop {
            let checkpoint = self.lease.checkpoint();
            let after = LogPosition { sequence: next.sequence - 1, ..next.clone() };
            let rows = replays::read(&self.db, checkpoint, &after, ReadScope::Aggregate, PAGE_SIZE.into()).await?;
            let is_last_page = rows.len() < usize::from(PAGE_SIZE);
            if rows.is_empty() {
                gaps::check_not_deleted(&self.db, &checkpoint.spec, self.config.gaps, &next).await?;
            }
            for row in rows {
                if detector.check(next.sequence, &row.position)? == SequenceCheck::Reread {
                    continue 'pages;
                }
                if row.is_pending {
                    return Ok(if row.is_held { AggregateState::Held(row.position) } else { AggregateState::Pending });
                }
                next = LogPosition { sequence: row.position.sequence + 1, ..row.position.clone() };
                self.sender.send(&self.target, &mut self.lease, row).await?;
                // Any save must write the position along with the counters, or a resumed run would count events twice.
                self.lease.checkpoint_mut().deferrals = vec![DeferralChange::Set(next.clone())];
            }
            if is_last_page {
                self.lease.checkpoint_mut().deferrals = vec![DeferralChange::Remove(next)];
                return Ok(AggregateState::Complete);
            }
            self.lease.save(ReplayState::Running).await?;
        }
    }
}
