//! One event, one transaction: apply it, park it, or find that it was done before.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, SqlErr};

use super::{
    Delivery, OrderPolicy, UnknownTypes,
    effect::{Needs, Upcoming},
    failure::Failure,
    gap::Decision,
    handlers::Dispatch,
    order::{Verdict, judge},
    settled::{Cause, Failed, Known, Matter, Settled, Subject, Through, Undone},
    status::Counter,
};
use crate::{
    backoff::RetryPolicy,
    db::{PROBE, StoreError, Tx, TxError, default_options, is_outage},
    event::{DecodeError, Envelope, REPLAY_HEADER, RawEvent, SKIPPED_EVENT, UNREADABLE_EVENT},
    fault::{Breakage, FaultPoint, is_broken, reach},
    store::inbox::{FastPath, Inbox, ParkReason, ParkState},
    telemetry::{propagation::caused_by, span, span::Instrument as _},
};

/// Everything that settling takes.
#[derive(Debug)]
pub(super) struct Deliver<H> {
    pub(super) db: DatabaseConnection,
    pub(super) inbox: Inbox,
    pub(super) consumer: Arc<str>,
    pub(super) handlers: H,
    pub(super) retries: RetryPolicy,
    pub(super) gap_alarm: Duration,
    pub(super) upgrade_wait: Duration,
    pub(super) unknown_types: UnknownTypes,
    pub(super) order: OrderPolicy,
    pub(super) counter: Counter,
}

impl<H: Dispatch> Deliver<H> {
    /// One transaction. The attempt of an event that is known to have failed is written down instead of made again,
    /// provided that the event is still where it was: another program of the same name may have settled it meanwhile.
    pub(super) async fn settle_once(&self, matter: &Matter, known: &Known) -> Result<Settled, Undone> {
        let tx = match Tx::open(&self.db, default_options(&self.db)).await {
            Ok(tx) => tx,
            Err(error) => return Err(Undone { is_transient: error.is_transient(&self.db), cause: error.into() }),
        };
        let settled = match matter {
            Matter::Delivered(event, through) => self.delivered(&tx, event, *through, known).await,
            Matter::Parked(key) => self.parked(&tx, key, known).await,
        };
        let mut is_transient = tx.saw_transient_failure();
        match settled {
            Ok(settled) => match tx.finish().await {
                Ok(()) => Ok(settled),
                Err(refusal) => {
                    is_transient |= refusal.is_transient(&self.db);
                    Err(Undone { cause: refused(settled, refusal, is_transient), is_transient })
                }
            },
            Err(cause) => {
                let cause = unless_lost(&tx, cause).await;
                tx.abort().await;
                Err(Undone { cause, is_transient })
            }
        }
    }

    async fn delivered(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        through: Through,
        known: &Known,
    ) -> Result<Settled, Cause> {
        if let Through::Rebuild { replay, over_gaps } = through {
            return self.rebuilt(tx, event, replay, over_gaps, known).await;
        }
        if let Some(settled) = self.at_once(tx, event, through, known).await? {
            return Ok(settled);
        }
        let rebuild = self.inbox.rebuild_lock.try_share(tx).await?;
        self.counter.kept_out(rebuild.as_deref());
        if rebuild.is_some() {
            return self.park(tx, event, until_rebuilt(), false).await;
        }
        if self.order == OrderPolicy::Ignore {
            return self.delivered_in_any_order(tx, event, through, known).await;
        }
        let context = &event.context;
        let (aggregate, sequence) = ((&*context.aggregate_type, &*context.aggregate_id), context.aggregate_sequence);
        if self.inbox.positions.has_fast_path() {
            // Little comes this way there, and what does may meet a retry in another run.
            self.alone_with(tx, aggregate, known).await?;
        }
        // Of the log the beginning can be asked for; of a source it cannot.
        let start = if through == (Through::Redelivery { over_gaps: false }) { 0 } else { sequence.saturating_sub(1) };
        let mark = self.inbox.positions.lock(tx, aggregate, start).await?;
        let head = self.inbox.parked.head(tx, aggregate).await?.map(|head| (head.event_id, head.sequence));
        let waiting = Waiting { this: false, others: head.is_some(), mark };
        let reason = match judge(mark, head, context.event_id, sequence) {
            Verdict::Duplicate => return Ok(Settled::Duplicate { more: false }),
            // Perhaps the one of two with the same number that was skipped.
            Verdict::Passed | Verdict::Park(ParkReason::SequenceConflict)
                if self.inbox.processed.contains(tx, context.event_id).await? =>
            {
                return Ok(Settled::Duplicate { more: false });
            }
            Verdict::Passed if matches!(through, Through::Redelivery { .. }) => return Ok(Settled::Passed),
            Verdict::Passed => ParkReason::SequenceConflict,
            Verdict::Park(ParkReason::Gap) => match self.missing(tx, &subject(event, 1), mark, known).await? {
                Decision::Wait => ParkReason::Gap,
                Decision::Continue => return self.next(tx, event, known, waiting).await.map(Settled::out_of_turn),
                Decision::Reject(parking) => return self.park(tx, event, parking, false).await.map(Settled::rejected),
            },
            Verdict::Park(reason) => reason,
            Verdict::Apply => return self.next(tx, event, known, waiting).await,
        };
        // A gap is looked at again to raise the alarm; the missing event itself makes it due at once.
        let retry_after = (reason == ParkReason::Gap).then_some(self.gap_alarm);
        self.park(tx, event, ParkState { reason, attempts: 0, retry_after, error: None }, false).await
    }

    /// Applies what is next and gives no trouble, as nearly all does. `None`: nothing was done.
    async fn at_once(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        through: Through,
        known: &Known,
    ) -> Result<Option<Settled>, Cause> {
        let is_plain = through == Through::Source && self.order != OrderPolicy::Ignore && known.failed().is_none();
        if !is_plain || is_broken(Breakage::InboxApart) {
            return Ok(None);
        }
        let context = &event.context;
        let (aggregate, sequence) = ((&*context.aggregate_type, &*context.aggregate_id), context.aggregate_sequence);
        let outcome = self.inbox.positions.try_fast_path(tx, aggregate, sequence, context.event_id).await?;
        if outcome == FastPath::NotTaken {
            return Ok(None);
        }
        self.counter.kept_out(None);
        if outcome == FastPath::Duplicate {
            return Ok(Some(Settled::Duplicate { more: false }));
        }
        let span = span::deliver(context, &event.ty, 1, &self.consumer);
        self.handle(tx, event, 1, false, known).instrument(span).await.map(Some)
    }

    /// It is the next of its aggregate: applied, or parked because that has failed.
    pub(super) async fn next(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        known: &Known,
        waiting: Waiting,
    ) -> Result<Settled, Cause> {
        let Some(failed) = known.failed() else { return self.apply(tx, event, 1, waiting, known).await };
        let parking = failed.failure.parking(1, &self.retries, self.upgrade_wait);
        if !waiting.this {
            return self.park(tx, event, parking, true).await;
        }
        self.inbox.parked.update(tx, event.context.event_id, &parking).await?;
        let is_failure = parking.reason != ParkReason::NewerVersion;
        let subject = subject(event, 1);
        Ok(Settled::Parked { subject, reason: parking.reason, is_new: false, is_failure, error: parking.error })
    }

    pub(super) async fn park(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        parking: ParkState,
        was_tried: bool,
    ) -> Result<Settled, Cause> {
        let envelope = Envelope::from(RawEvent::clone(event));
        let parked = self.inbox.parked.insert(tx, &envelope, &parking).await;
        if let Err(error) = &parked
            && matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_)))
        {
            // `MariaDB`: another run has parked it at this instant. The next look sees it.
            tx.mark_transient();
        }
        let is_new = parked?;
        if !is_new {
            return Ok(Settled::Duplicate { more: false });
        }
        let subject = subject(event, parking.attempts);
        Ok(Settled::Parked {
            subject,
            reason: parking.reason,
            is_new,
            is_failure: was_tried && parking.reason != ParkReason::NewerVersion,
            error: parking.error,
        })
    }

    /// It reads the event, with whatever code of the user's that takes.
    pub(super) fn needs(&self, event: &RawEvent) -> Result<Needs, Failure> {
        let asked = catch_unwind(AssertUnwindSafe(|| self.handlers.needs(event)));
        asked.unwrap_or_else(|panic| Err(Failure::panicked(&*panic)))
    }

    /// Runs the handlers; what they emit is caused by this event.
    pub(super) async fn hand_over(
        &self,
        event: &RawEvent,
        delivery: &Delivery,
        tx: &Tx,
    ) -> Result<Result<bool, Failure>, Box<dyn Any + Send>> {
        let context = &event.context;
        let span = span::handle(context, &event.ty, delivery.attempt(), &self.consumer);
        let handled = AssertUnwindSafe(self.handlers.dispatch(event, delivery, tx)).catch_unwind();
        caused_by(context.event_id, &context.headers, handled).instrument(span).await
    }

    pub(super) async fn apply(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        attempt: u32,
        waiting: Waiting,
        known: &Known,
    ) -> Result<Settled, Cause> {
        let span = span::deliver(&event.context, &event.ty, attempt, &self.consumer);
        self.apply_next(tx, event, attempt, waiting, known).instrument(span).await
    }

    /// Our own statements come before the handler: a statement that the handler lets fail in silence must be
    /// found by [`Tx::finish`], not be met here as an error of ours.
    async fn apply_next(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        attempt: u32,
        waiting: Waiting,
        known: &Known,
    ) -> Result<Settled, Cause> {
        let context = &event.context;
        let aggregate = (&*context.aggregate_type, &*context.aggregate_id);
        let is_first = if is_broken(Breakage::InboxApart) {
            let apart = Tx::open(&self.db, default_options(&self.db)).await?;
            let is_first = self.inbox.processed.insert(&apart, context.event_id).await?;
            apart.finish().await?;
            is_first
        } else {
            self.inbox.processed.insert(tx, context.event_id).await?
        };
        if waiting.this {
            self.inbox.parked.remove(tx, context.event_id).await?;
        }
        // Without order it may be passed already.
        self.inbox.positions.advance(tx, aggregate, context.aggregate_sequence.max(waiting.mark)).await?;
        let more = waiting.others && self.inbox.parked.unblock_head(tx, aggregate, context.aggregate_sequence).await?;
        if !is_first {
            return Ok(Settled::Duplicate { more });
        }
        self.handle(tx, event, attempt, more, known).await
    }

    /// The inbox has it.
    async fn handle(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        attempt: u32,
        more: bool,
        known: &Known,
    ) -> Result<Settled, Cause> {
        let context = &event.context;
        let subject = subject(event, attempt);
        if event.ty == UNREADABLE_EVENT {
            let problem = event.payload.get("problem").and_then(|problem| problem.as_str()).unwrap_or_default();
            return Err(Cause::Event(Failed { subject, failure: Failure::Unreadable(problem.to_owned()) }));
        }
        let mut delivery = Delivery::new(Arc::clone(event), Arc::clone(&self.consumer), attempt);
        match self.needs(event) {
            Ok(Needs::Nothing) => {}
            Ok(Needs::Calls) if !known.is_called(event) => {
                return Err(Cause::Calls(Box::new(Upcoming::new(subject, delivery))));
            }
            Ok(_) => delivery.answer(self.inbox.effects(context.event_id).responses(tx).await?),
            Err(failure) => return Err(Cause::Event(Failed { subject, failure })),
        }
        reach(FaultPoint::AfterInbox).await?;
        match self.hand_over(event, &delivery, tx).await {
            Ok(Ok(true)) => Ok(Settled::Applied { subject, more, in_turn: true }),
            // A marker stands for an event that was skipped: there is nothing to know.
            Ok(Ok(false)) if self.unknown_types == UnknownTypes::Park && event.ty != SKIPPED_EVENT => {
                let failure = Failure::Decode(DecodeError::UnknownType { ty: event.ty.clone() });
                Err(Cause::Event(Failed { subject, failure }))
            }
            Ok(Ok(false)) => Ok(Settled::Ignored { subject, more }),
            Ok(Err(failure)) => Err(Cause::Event(Failed { subject, failure })),
            Err(panic) => Err(Cause::Event(Failed { subject, failure: Failure::panicked(&*panic) })),
        }
    }
}

/// Due as soon as the gate is open.
pub(super) fn until_rebuilt() -> ParkState {
    let (reason, retry_after) = (ParkReason::BehindParked, Some(Duration::ZERO));
    ParkState { reason, attempts: 0, retry_after, error: None }
}

/// What is parked of the aggregate of an event that is applied.
#[derive(Clone, Copy)]
pub(super) struct Waiting {
    /// The event itself.
    pub(super) this: bool,
    /// Perhaps others that are applied in their turn.
    pub(super) others: bool,
    /// The position of the aggregate.
    pub(super) mark: i64,
}

pub(super) fn subject(event: &Arc<RawEvent>, attempt: u32) -> Subject {
    let context = &event.context;
    Subject {
        event_id: context.event_id,
        aggregate_type: context.aggregate_type.clone(),
        aggregate_id: context.aggregate_id.clone(),
        sequence: context.aggregate_sequence,
        attempt,
        occurred_at: (!context.headers.contains_key(REPLAY_HEADER)).then_some(context.occurred_at),
        event: Some(Arc::clone(event)),
    }
}

/// A handler fails when its connection breaks.
async fn unless_lost(tx: &Tx, cause: Cause) -> Cause {
    match cause {
        Cause::Event(failed @ Failed { failure: Failure::Handler(_), .. }) => {
            match tx.execute_unprepared(PROBE).await {
                Err(error) if is_outage(&error) => Cause::Lost(failed, error.into()),
                _ => Cause::Event(failed),
            }
        }
        other => other,
    }
}

/// A transaction that must not be committed, or that COMMIT refuses (a deferred constraint), is the handler's
/// failure, if a handler ran in it. So may be a connection that is gone by then: the server ends one that is silent for too long.
pub(super) fn refused(settled: Settled, refusal: TxError, is_transient: bool) -> Cause {
    let Settled::Applied { subject, .. } = settled else { return refusal.into() };
    let lost = match &refusal {
        TxError::Commit(error) if is_transient || matches!(error, DbErr::Custom(_)) => return refusal.into(),
        TxError::Commit(error) if is_outage(error) => Some(StoreError::from(error.clone())),
        _ => None,
    };
    let failed = Failed { subject, failure: Failure::Handler(Box::new(refusal)) };
    match lost {
        Some(error) => Cause::Lost(failed, error),
        None => Cause::Event(failed),
    }
}
