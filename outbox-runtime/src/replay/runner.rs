//! Runs a replay in two phases.
//!
//! The initial scan reads the selection page by page and defers each sequence at its first pending event. Later
//! passes revisit the deferred sequences until each is complete or held.
//!
//! A rebuild from several logs runs both phases for each log. The scan also defers a sequence that skips a number, and
//! the later passes read the missing events from the other logs. The consumer ignores events that it receives twice.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::{
    config::ReplayConfig,
    error::{Interrupt, ReplayError},
    gaps::{self, GapDetector, SequenceCheck},
    lease::ReplayLease,
    outcome::{Outcome, ReplayProgress},
    selection::Selection,
    sender::{EventSender, Reports},
    target::{ReplayTarget, RunInfo},
};
use crate::{
    backoff::Backoff,
    store::outbox::replays::{self, Checkpoint, DeferralChange, LogPosition, LogRow, ReadScope, ReplayState},
};

const PAGE_SIZE: u16 = 200;

/// The state of a deferred sequence after a pass.
enum SequenceState {
    Complete,
    /// The next event is waiting for the relay.
    Pending,
    /// The next event may never be published, so the replay does not wait for it. Contains an entry of
    /// [`Outcome::held`].
    Held((String, String, i64)),
}

pub(super) struct Runner<T> {
    logs: Vec<DatabaseConnection>,
    target: T,
    config: ReplayConfig,
    lease: ReplayLease,
    sender: EventSender,
    /// The sequences found to be held in the latest pass over each log.
    held: Vec<(String, String, i64)>,
}

impl<T: ReplayTarget> Runner<T> {
    pub(super) fn new(logs: Vec<DatabaseConnection>, target: T, config: ReplayConfig, lease: ReplayLease) -> Self {
        Self { logs, target, config, lease, sender: EventSender::new(config), held: Vec::new() }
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

        let ReplayProgress { replay_id, sent, undecodable, rejected, .. } = self.lease.progress();
        let Reports { bad_events, stale_events } = self.sender.into_reports();
        let was_stopped = matches!(state, ReplayState::Stopped);
        Ok(Outcome { replay_id, sent, undecodable, rejected, bad_events, stale_events, held: self.held, was_stopped })
    }

    async fn run_phases(&mut self) -> Result<(), Interrupt> {
        let checkpoint = self.lease.checkpoint();
        let (id, selection) = (checkpoint.id, Selection(checkpoint.spec.clone()));
        let (logs, config, has_progress) = (self.logs.clone(), self.config, self.lease.has_progress());
        let run = RunInfo { id, logs: &logs, selection: &selection, has_progress, config: &config };
        if !self.lease.renew_during(self.target.begin(run)).await? {
            // An earlier run completed but failed to store its final state.
            return Ok(());
        }
        // A rebuild has just cleared everything applied so far, including events committed since the replay was
        // created, so the bound must include them. Events committed from now on arrive through the consumer's source.
        for _ in &logs {
            if !has_progress && !replays::refresh_bound(self.lease.db(), self.lease.checkpoint()).await? {
                return Err(ReplayError::TakenOver(id).into());
            }
            self.lease.next_log();
        }
        self.lease.renew_during(self.target.discard_lost(run)).await?;
        for _ in &logs {
            if self.lease.checkpoint().pass == 0 {
                self.scan_log().await?;
                self.start_next_pass().await?;
            }
            self.drain_deferred().await?;
            self.lease.next_log();
        }
        if logs.len() > 1 {
            // A held event is also reported for each log that has later events of its aggregate.
            self.held.sort_unstable();
            self.held.dedup();
        }
        // More lost events may have been parked in the meantime.
        self.lease.renew_during(self.target.discard_lost(run)).await?;
        self.sender.retry_deferred(&self.target, &mut self.lease).await?;
        self.lease.renew_during(self.target.end(id)).await
    }

    async fn start_next_pass(&mut self) -> Result<(), ReplayError> {
        self.lease.checkpoint_mut().pass += 1;
        self.lease.save(ReplayState::Running).await
    }

    /// Sends the events of every selected sequence up to its first pending event.
    async fn scan_log(&mut self) -> Result<(), Interrupt> {
        let spec = &self.lease.checkpoint().spec;
        let first_sequence = gaps::expected_start(spec);
        let mut detector = GapDetector::new(spec, self.config.gaps);
        'pages: loop {
            let checkpoint = self.lease.checkpoint();
            let (rows, is_last_page) =
                read_page(self.lease.db(), checkpoint, &checkpoint.cursor, ReadScope::All, &self.config).await?;
            for row in rows {
                let position = row.position.clone();
                let cursor = &self.lease.checkpoint().cursor;
                let expected = if !cursor.is_same_sequence(&position) {
                    first_sequence.unwrap_or(position.sequence)
                } else if cursor.sequence == i64::MAX {
                    // The sequence was deferred earlier in this page.
                    continue;
                } else {
                    cursor.sequence + 1
                };
                let is_split = self.logs.len() > 1 && position.sequence != expected;
                if !is_split && detector.check(expected, &position)? == SequenceCheck::Reread {
                    continue 'pages;
                }
                if row.is_pending || is_split {
                    // Move past the whole sequence. Its later events may no longer be pending when the next page is
                    // read, and would then overtake this one.
                    let checkpoint = self.lease.checkpoint_mut();
                    checkpoint.cursor = LogPosition { sequence: i64::MAX, ..position.clone() };
                    let sequence = if is_split { expected } else { position.sequence };
                    checkpoint.deferrals.push(DeferralChange::Set(LogPosition { sequence, ..position }));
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

    /// Revisits the deferred sequences until each is complete or held.
    async fn drain_deferred(&mut self) -> Result<(), Interrupt> {
        let (id, held_in_earlier_logs) = (self.lease.checkpoint().id, self.held.len());
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        loop {
            self.held.truncate(held_in_earlier_logs);
            let (mut has_pending, mut after) = (false, LogPosition::default());
            loop {
                let deferred = replays::list_deferred(self.lease.db(), id, &after, PAGE_SIZE.into()).await?;
                let Some(last) = deferred.last() else { break };
                after = last.clone();
                for position in deferred {
                    match self.resume_sequence(position).await? {
                        SequenceState::Complete => {}
                        SequenceState::Pending => has_pending = true,
                        SequenceState::Held(event) => self.held.push(event),
                    }
                    // There may be thousands of deferred sequences. If this one made no progress, only check for a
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

    /// Sends a deferred sequence's events from `next` up to its first pending event. The caller must save the
    /// progress of the final page.
    async fn resume_sequence(&mut self, mut next: LogPosition) -> Result<SequenceState, Interrupt> {
        let mut detector = GapDetector::new(&self.lease.checkpoint().spec, self.config.gaps);
        let others = self.lease.other_dbs();
        'pages: loop {
            let (db, checkpoint) = (self.lease.db(), self.lease.checkpoint());
            let (rows, is_last_page) = read_sequence(db, &others, checkpoint, &next, &self.config).await?;
            if rows.is_empty() {
                gaps::check_not_deleted(db, &others, &checkpoint.spec, self.config.gaps, &next).await?;
            }
            for row in rows {
                if detector.check(next.sequence, &row.position)? == SequenceCheck::Reread {
                    continue 'pages;
                }
                if row.is_pending {
                    let event = (row.aggregate_type, row.aggregate_id, row.position.sequence);
                    return Ok(if row.is_held { SequenceState::Held(event) } else { SequenceState::Pending });
                }
                next = LogPosition { sequence: row.position.sequence + 1, ..row.position.clone() };
                self.sender.send(&self.target, &mut self.lease, row).await?;
                // Any save must write the position along with the counters, or a resumed run would count events twice.
                self.lease.checkpoint_mut().deferrals = vec![DeferralChange::Set(next.clone())];
            }
            if is_last_page {
                self.lease.checkpoint_mut().deferrals = vec![DeferralChange::Remove(next)];
                return Ok(SequenceState::Complete);
            }
            self.lease.save(ReplayState::Running).await?;
        }
    }
}

/// Returns the next page of a sequence, starting at `next`, and whether it is the last one. Events that are missing
/// before an event in `db` are read from the `others`.
async fn read_sequence(
    db: &DatabaseConnection,
    others: &[DatabaseConnection],
    checkpoint: &Checkpoint,
    next: &LogPosition,
    config: &ReplayConfig,
) -> Result<(Vec<LogRow>, bool), ReplayError> {
    let after = LogPosition { sequence: next.sequence - 1, ..next.clone() };
    let (mut rows, mut is_last) = read_page(db, checkpoint, &after, ReadScope::Sequence, config).await?;
    let Some(own) = rows.first().filter(|_| !others.is_empty()) else { return Ok((rows, is_last)) };
    let (producer_id, mut first) = (own.producer_id.clone(), own.position.sequence);
    let own_first = first;
    for other in others {
        if first == next.sequence {
            break;
        }
        let (mut earlier, _) = read_page(other, checkpoint, &after, ReadScope::Predecessors, config).await?;
        earlier.retain(|row| row.producer_id == producer_id && row.position.sequence < own_first);
        if let Some(number) = earlier.first().map(|row| row.position.sequence).filter(|number| *number < first) {
            (rows, first, is_last) = (earlier, number, false);
        }
    }
    // End the page at a skipped number, which another log may have.
    let consecutive = rows.iter().zip(first..).take_while(|(row, number)| row.position.sequence == *number).count();
    is_last &= consecutive == rows.len();
    rows.truncate(consecutive);
    Ok((rows, is_last))
}

/// Returns the page that follows `after`, and whether it is the last one.
async fn read_page(
    db: &DatabaseConnection,
    checkpoint: &Checkpoint,
    after: &LogPosition,
    scope: ReadScope,
    config: &ReplayConfig,
) -> Result<(Vec<LogRow>, bool), ReplayError> {
    let page = replays::read(db, checkpoint, after, scope, PAGE_SIZE, config.max_buffer_bytes).await?;
    let is_last = !page.is_truncated && page.rows.len() < usize::from(PAGE_SIZE);
    Ok((page.rows, is_last))
}
