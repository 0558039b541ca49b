//! What is parked, once its time has come.

use std::{sync::Arc, time::Duration};

use sea_orm::TransactionSession as _;

use super::{
    OrderPolicy,
    deliver::{Deliver, Waiting, refused},
    gap::Decision,
    handlers::Dispatch,
    line::Key,
    settled::{Cause, Failed, Known, Settled, Subject},
};
use crate::{
    db::{StoreError, Tx, TxError},
    event::{REPLAY_HEADER, RawEvent},
    store::inbox::{AggregateRef, ParkReason, ParkState, ParkedEntry, PositionLock},
    telemetry::chain,
};

impl<H: Dispatch> Deliver<H> {
    /// Takes up the lowest parked event of an aggregate.
    pub(super) async fn parked(&self, tx: &Tx, key: &Key, known: &Known) -> Result<Settled, Cause> {
        let rebuild = self.inbox.rebuild_lock.try_share(tx).await?;
        self.counter.kept_out(rebuild.as_deref());
        if rebuild.is_some() {
            return Ok(Settled::Stays);
        }
        if self.order == OrderPolicy::Ignore {
            return self.parked_in_any_order(tx, key, known).await;
        }
        let aggregate = (&*key.0, &*key.1);
        // Read first to know where a position that was deleted starts, and again under its lock.
        let Some(head) = self.inbox.parked.head(tx, aggregate).await? else { return Ok(Settled::Stays) };
        self.alone_with(tx, aggregate, known).await?;
        let mark = self.inbox.positions.lock(tx, aggregate, head.sequence.saturating_sub(1)).await?;
        let Some(head) = self.inbox.parked.head(tx, aggregate).await? else { return Ok(Settled::Stays) };
        if head.sequence <= mark && self.inbox.processed.contains(tx, head.event_id).await? {
            self.inbox.parked.remove(tx, head.event_id).await?;
            let more = self.inbox.parked.unblock_head(tx, aggregate, mark).await?;
            return Ok(Settled::Duplicate { more });
        }
        let waiting = Waiting { this: true, others: true, mark };
        if head.sequence == mark.saturating_add(1) {
            if !head.is_due && !waits_for_others(&head) {
                return Ok(Settled::Stays);
            }
            return self.take_up(tx, key, head, waiting, known, true).await;
        }
        if !head.is_due {
            return Ok(Settled::Stays);
        }
        if head.sequence > mark {
            let subject_now = subject(key, &head, head.attempts.saturating_add(1));
            let is_of_another = |failed: &Failed| {
                (failed.subject.event_id, failed.subject.attempt) != (subject_now.event_id, subject_now.attempt)
            };
            if known.failed().is_some_and(is_of_another) {
                // Somebody else has gone on meanwhile: the next look begins anew.
                return Ok(Settled::Stays);
            }
            match self.missing(tx, &subject_now, mark, known).await? {
                Decision::Wait => {}
                Decision::Continue => {
                    // What has made up for the gap is undone with the event: the failure is written down by the next transaction.
                    let taken = self.take_up(tx, key, head, waiting, known, false).await;
                    return taken.map(Settled::out_of_turn);
                }
                Decision::Reject(mut parking) => {
                    parking.attempts = head.attempts;
                    self.inbox.parked.update(tx, head.event_id, &parking).await?;
                    let subject = subject(key, &head, head.attempts);
                    return Ok(Settled::Rejected { subject, is_new: false, error: parking.error });
                }
            }
        }
        self.wait_on(tx, key, &head, mark).await
    }

    /// All runs hear of a parked event at the same time. Those that come second do not wait for the lock: a handler may take long, and
    /// they have others to look after.
    pub(super) async fn alone_with(&self, tx: &Tx, aggregate: AggregateRef<'_>, known: &Known) -> Result<(), Cause> {
        const LOOK_AGAIN: Duration = Duration::from_millis(100);
        // A failure is written down however long that takes.
        let is_elsewhere =
            known.failed().is_none() && self.inbox.positions.try_lock(tx, aggregate).await? == PositionLock::Contended;
        if is_elsewhere { Err(Cause::Elsewhere(LOOK_AGAIN)) } else { Ok(()) }
    }

    /// It is due, and still not the next.
    async fn wait_on(&self, tx: &Tx, key: &Key, head: &ParkedEntry, mark: i64) -> Result<Settled, Cause> {
        let reason = if head.sequence <= mark { ParkReason::SequenceConflict } else { ParkReason::Gap };
        // It was behind another, or came while the consumer's state was built anew. Otherwise somebody asked for a
        // retry that cannot be; without a time it is not asked for again and again.
        let is_found_now = head.reason != Some(reason);
        let retry_after = (is_found_now && reason == ParkReason::Gap).then_some(self.gap_alarm);
        let parking = ParkState { reason, attempts: head.attempts, retry_after, error: None };
        self.inbox.parked.update(tx, head.event_id, &parking).await?;
        let subject = subject(key, head, head.attempts);
        Ok(match reason {
            _ if is_found_now => Settled::Parked { subject, reason, is_new: false, is_failure: false, error: None },
            ParkReason::Gap => Settled::Overdue(subject),
            _ => Settled::Stays,
        })
    }

    /// Its turn has come: it is applied, or that it has failed is written down. `at_once`: in this transaction, which has nothing that
    /// would have to be undone with it.
    pub(super) async fn take_up(
        &self,
        tx: &Tx,
        key: &Key,
        head: ParkedEntry,
        waiting: Waiting,
        known: &Known,
        at_once: bool,
    ) -> Result<Settled, Cause> {
        let attempt = head.attempts.saturating_add(1);
        let subject = subject(key, &head, attempt);
        let event = match head.envelope {
            Ok(envelope) => Arc::new(envelope.into_raw()),
            Err(problem) => return self.quarantine_unreadable(tx, subject, problem).await,
        };
        let tried;
        let failed = match known.failed() {
            Some(failed) if failed.is_about(&event, attempt) => failed,
            Some(_) => return Ok(Settled::Stays),
            None => match self.try_out(tx, &event, attempt, waiting, known).await? {
                Ok(settled) => return Ok(settled),
                Err(failed) if !at_once => return Err(Cause::Event(failed)),
                Err(failed) => {
                    tried = failed;
                    &tried
                }
            },
        };
        let parking = failed.failure.parking(attempt, &self.retries, self.upgrade_wait);
        self.inbox.parked.update(tx, head.event_id, &parking).await?;
        if parking.reason == ParkReason::NewerVersion && head.reason == Some(ParkReason::NewerVersion) {
            return Ok(Settled::Stays);
        }
        let (reason, is_failure) = (parking.reason, parking.reason != ParkReason::NewerVersion);
        Ok(Settled::Parked { subject, reason, is_new: false, is_failure, error: parking.error })
    }

    /// Applies it in a savepoint, so that its failure is written down before the aggregate's lock is given up: another run would find
    /// it as due as before, and try it once more. So would a repair be overwritten that is made in between.
    async fn try_out(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        attempt: u32,
        waiting: Waiting,
        known: &Known,
    ) -> Result<Result<Settled, Failed>, Cause> {
        let savepoint = tx.savepoint().await?;
        let cause = match self.apply(&savepoint, event, attempt, waiting, known).await {
            Ok(settled) => match savepoint.check_committable().await {
                Ok(()) => match savepoint.commit().await {
                    Ok(()) => return Ok(Ok(settled)),
                    // The server ends a transaction in which a handler is silent for too long.
                    Err(error) => return Err(refused(settled, TxError::Commit(error), tx.saw_transient_failure())),
                },
                Err(refusal) => refused(settled, refusal, false),
            },
            Err(cause) => cause,
        };
        match cause {
            // Where a rerun may help, or the connection is gone, all of it is done again.
            Cause::Event(failed) if !savepoint.saw_transient_failure() => match savepoint.rollback().await {
                Ok(()) if tx.raw().await.is_ok() => Ok(Err(failed)),
                _ => Err(Cause::Event(failed)),
            },
            cause => Err(cause),
        }
    }

    /// A stored row that somebody has damaged: it is that event's matter alone, and the row is kept as it is.
    async fn quarantine_unreadable(&self, tx: &Tx, subject: Subject, problem: String) -> Result<Settled, Cause> {
        let found = StoreError::Corrupt { table: "consumer_parked", found: problem };
        let (reason, attempts, error) = (ParkReason::Quarantined, subject.attempt.saturating_sub(1), chain(&found));
        let parking = ParkState { reason, attempts, retry_after: None, error: Some(error.clone()) };
        self.inbox.parked.update(tx, subject.event_id, &parking).await?;
        Ok(Settled::Parked { subject, reason, is_new: false, is_failure: false, error: Some(error) })
    }
}

fn waits_for_others(head: &ParkedEntry) -> bool {
    matches!(head.reason, Some(ParkReason::Gap | ParkReason::BehindParked))
}

fn subject((aggregate_type, aggregate_id): &Key, head: &ParkedEntry, attempt: u32) -> Subject {
    let (aggregate_type, aggregate_id) = (aggregate_type.clone(), aggregate_id.clone());
    let context = head.envelope.as_ref().ok().map(|envelope| &envelope.context);
    let occurred_at =
        context.filter(|context| !context.headers.contains_key(REPLAY_HEADER)).map(|context| context.occurred_at);
    let (event_id, sequence) = (head.event_id, head.sequence);
    Subject { event_id, aggregate_type, aggregate_id, sequence, attempt, occurred_at, event: None }
}
