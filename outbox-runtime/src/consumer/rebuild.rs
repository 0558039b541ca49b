//! Building a consumer's state anew: its gate is closed and all is cleared, the log is applied, the gate is opened.

use std::sync::Arc;

use sea_orm::{DatabaseConnection, DbErr};
use uuid::Uuid;

use super::{
    HandlerError,
    deliver::{Deliver, Waiting, until_rebuilt},
    handlers::Dispatch,
    replayed::Replayed,
    retry::{Halt, reruns},
    settled::{Cause, Known, LOSSES, Settled},
};
use crate::{
    db::{StoreError, Tx, TxError, is_outage, is_transient, read_committed},
    event::{Envelope, REPLAY_HEADER, RawEvent},
    store::inbox::{ParkReason, rebuild::RebuildPhase},
};

/// Why a consumer's state was not cleared. Nothing was changed.
#[derive(Debug)]
pub(crate) enum NotCleared {
    /// Another rebuild has the consumer.
    Wanted(Uuid),
    /// Another has had it and is gone.
    Lost,
    /// It knows aggregates of a type that is not selected.
    NotCovered(String),
    /// The user's reset failed.
    Reset(HandlerError),
    Halt(Halt),
}

impl From<Halt> for NotCleared {
    fn from(halt: Halt) -> Self {
        Self::Halt(halt)
    }
}

enum Cleared {
    Now,
    Before,
    /// It went to its end before.
    Finished,
    Lost,
    NotCovered(String),
    Reset {
        error: HandlerError,
        is_transient: bool,
    },
    /// The reset was done, and its connection was gone.
    Gone(DbErr),
}

impl<H: Dispatch> Deliver<H> {
    /// The log is read in sequence, and all that was applied was applied by this rebuild.
    pub(super) async fn rebuilt(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        rebuild: Uuid,
        over_gaps: bool,
        known: &Known,
    ) -> Result<Settled, Cause> {
        let context = &event.context;
        let (aggregate, sequence) = ((&*context.aggregate_type, &*context.aggregate_id), context.aggregate_sequence);
        let history =
            self.inbox.rebuild_lock.share_as_owner(tx, rebuild, aggregate, sequence, context.event_id).await?;
        let Some(history) = history else { return Ok(Settled::TakenOver) };
        let mark = self.inbox.positions.lock(tx, aggregate, sequence.saturating_sub(1)).await?;
        if sequence <= mark {
            return Ok(Settled::Duplicate { more: false });
        }
        let mut head = self.inbox.parked.head(tx, aggregate).await?;
        // Copies of what is applied by now, parked while it was not.
        while let Some(copy) = head.as_ref().filter(|head| head.sequence <= mark)
            && self.inbox.processed.contains(tx, copy.event_id).await?
        {
            self.inbox.parked.remove(tx, copy.event_id).await?;
            head = self.inbox.parked.head(tx, aggregate).await?;
        }
        if head.as_ref().is_some_and(|head| head.sequence < sequence) {
            if history.was_applied == Some(true) || history.replacement.is_some() {
                // A copy that came meanwhile knows nothing of that.
                self.inbox.parked.remove(tx, context.event_id).await?;
            }
            let replay = history.was_applied.unwrap_or(true).then_some(rebuild);
            let event = as_known(event, history.replacement, replay);
            let parked = self.park(tx, &event, until_rebuilt(), false).await?;
            if history.was_applied == Some(false) {
                self.inbox.rebuild_lock.mark_unapplied(tx, context.event_id).await?;
            }
            return Ok(parked);
        }
        if sequence > mark.saturating_add(1) {
            if !over_gaps {
                return Ok(Settled::Hole(mark.saturating_add(1)));
            }
            self.inbox.positions.advance(tx, aggregate, sequence.saturating_sub(1)).await?;
        }
        let others = head.is_some();
        let copy = head.filter(|head| head.event_id == context.event_id);
        if copy.as_ref().is_some_and(|copy| copy.reason != Some(ParkReason::BehindParked)) {
            // This rebuild has tried it.
            return Ok(Settled::Duplicate { more: false });
        }
        if copy.is_some() {
            self.inbox.parked.remove(tx, context.event_id).await?;
        }
        // What was parked had no effects yet, unless it is a late copy.
        let replay = history.was_applied.unwrap_or(copy.is_none()).then_some(rebuild);
        if replay.is_none() && history.is_past_former_position && known.failed().is_none() {
            self.inbox.rebuild_lock.set_former_position(tx, aggregate, sequence).await?;
        }
        // As it came, if it did.
        let event = as_known(event, history.replacement.or(copy.and_then(|copy| copy.envelope.ok())), replay);
        let settled =
            self.next(tx, &event, known, Waiting { this: false, others, mark: sequence.saturating_sub(1) }).await?;
        if replay.is_none() && matches!(settled, Settled::Parked { .. }) {
            self.inbox.rebuild_lock.mark_unapplied(tx, context.event_id).await?;
        }
        Ok(settled)
    }
}

/// What is known of the event instead of what the log has, marked as sent by this replay.
fn as_known(event: &Arc<RawEvent>, known: Option<Envelope>, replay: Option<Uuid>) -> Arc<RawEvent> {
    let mut event = known.map_or_else(|| RawEvent::clone(event), Envelope::into_raw);
    if let Some(replay) = replay {
        event.context.headers.insert(REPLAY_HEADER.to_owned(), replay.to_string());
    }
    Arc::new(event)
}

impl<H: Dispatch> Replayed<H> {
    /// Parks live events from now on and clears the consumer's state, once for each rebuild. `false`: it went to its end
    /// before.
    pub(crate) async fn clear<R>(
        &self,
        rebuild: Uuid,
        instead_of: Option<Uuid>,
        covers: impl Fn(&str) -> bool,
        reset: &R,
    ) -> Result<bool, NotCleared>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let (db, lock) = (&self.deliver.db, &self.deliver.inbox.rebuild_lock);
        if let Some(former) = instead_of {
            self.deliver.surely(&self.bell, || lock.take_over(db, rebuild, former)).await?;
        }
        if let Some(other) = self.deliver.surely(&self.bell, || lock.request(db, rebuild)).await? {
            return Err(NotCleared::Wanted(other));
        }
        let cleared = self.clear_surely(rebuild, covers, reset).await;
        if !matches!(cleared, Ok(true) | Err(NotCleared::Wanted(_) | NotCleared::Lost)) {
            // Live events need not wait for a rebuild that has not begun, or that is over.
            self.deliver.surely(&self.bell, || lock.cancel_request(db, rebuild)).await?;
        }
        cleared
    }

    async fn clear_surely<R>(&self, rebuild: Uuid, covers: impl Fn(&str) -> bool, reset: &R) -> Result<bool, NotCleared>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let (mut delays, mut lost, mut given_up) = (reruns(), 0, None);
        loop {
            match self.deliver.surely(&self.bell, || self.try_clear(rebuild, &covers, reset, given_up.as_ref())).await?
            {
                Cleared::Now | Cleared::Before => return Ok(true),
                Cleared::Finished => return Ok(false),
                Cleared::Lost => {
                    return Err(self.wanted_by().await?.map_or(NotCleared::Lost, NotCleared::Wanted));
                }
                Cleared::NotCovered(ty) => return Err(NotCleared::NotCovered(ty)),
                Cleared::Reset { error, is_transient } => match is_transient.then(|| delays.next()).flatten() {
                    Some(delay) => self.bell.pause(delay).await?,
                    None => return Err(NotCleared::Reset(error)),
                },
                Cleared::Gone(error) => {
                    lost += 1;
                    // The next look is only whether that COMMIT took place.
                    given_up = (lost == LOSSES).then_some(error);
                }
            }
        }
    }

    async fn try_clear<R>(
        &self,
        rebuild: Uuid,
        covers: &impl Fn(&str) -> bool,
        reset: &R,
        given_up: Option<&DbErr>,
    ) -> Result<Cleared, StoreError>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let lock = &self.deliver.inbox.rebuild_lock;
        let tx = Tx::open(&self.deliver.db, read_committed(&self.deliver.db)).await?;
        let cleared = async {
            match lock.lock_exclusive(&tx, rebuild).await? {
                RebuildPhase::Cleared => return Ok(Cleared::Before),
                RebuildPhase::Finished => return Ok(Cleared::Finished),
                RebuildPhase::Superseded => return Ok(Cleared::Lost),
                RebuildPhase::Requested => {}
            }
            if let Some(error) = given_up {
                return Ok(Cleared::Reset { error: error.clone().into(), is_transient: false });
            }
            if let Some(other) = lock.aggregate_types(&tx).await?.into_iter().find(|ty| !covers(ty)) {
                return Ok(Cleared::NotCovered(other));
            }
            lock.acquire_and_clear(&tx, rebuild).await?;
            Ok(match reset.clone()(&tx).await {
                Ok(()) => Cleared::Now,
                Err(error) => Cleared::Reset { error, is_transient: tx.saw_transient_failure() },
            })
        };
        match cleared.await {
            Ok(Cleared::Now) => {
                let is_transient = tx.saw_transient_failure();
                match tx.finish().await {
                    Ok(()) => Ok(Cleared::Now),
                    // The server ends a connection that is silent for too long, which may be the reset's doing.
                    Err(TxError::Commit(error)) if !is_transient && is_outage(&error) => Ok(Cleared::Gone(error)),
                    Err(refusal) if is_resets(&refusal, &self.deliver.db) => {
                        Ok(Cleared::Reset { error: refusal.into(), is_transient })
                    }
                    Err(refusal) => Err(refusal.into()),
                }
            }
            other => {
                tx.abort().await;
                other
            }
        }
    }

    /// Opens the gate: what was parked meanwhile is due. `false`: another rebuild has the consumer.
    pub(crate) async fn finish(&self, rebuild: Uuid) -> Result<bool, Halt> {
        self.deliver.surely(&self.bell, || self.try_finish(rebuild)).await
    }

    async fn try_finish(&self, rebuild: Uuid) -> Result<bool, StoreError> {
        let lock = &self.deliver.inbox.rebuild_lock;
        let tx = Tx::open(&self.deliver.db, read_committed(&self.deliver.db)).await?;
        let opened = async {
            let found = lock.lock_exclusive(&tx, rebuild).await?;
            if found == RebuildPhase::Cleared {
                lock.release(&tx, rebuild).await?;
            }
            Ok(matches!(found, RebuildPhase::Cleared | RebuildPhase::Finished))
        };
        match opened.await {
            Ok(is_ours) => {
                tx.finish().await?;
                Ok(is_ours)
            }
            Err(error) => {
                tx.abort().await;
                Err(error)
            }
        }
    }

    /// The rebuild that has the consumer.
    pub(crate) async fn wanted_by(&self) -> Result<Option<Uuid>, Halt> {
        self.deliver.surely(&self.bell, || self.deliver.inbox.rebuild_lock.requested_by(&self.deliver.db)).await
    }

    /// This rebuild was the last to come to its end.
    pub(crate) async fn was_last(&self, rebuild: Uuid) -> Result<bool, Halt> {
        let lock = &self.deliver.inbox.rebuild_lock;
        self.deliver.surely(&self.bell, || lock.is_last_finished(&self.deliver.db, rebuild)).await
    }
}

/// The reset has let a statement fail in silence, or broken a constraint that is looked at by COMMIT.
fn is_resets(refusal: &TxError, db: &DatabaseConnection) -> bool {
    match refusal {
        TxError::Begin(_) => false,
        TxError::Commit(error) => !is_outage(error) && !is_transient(db.get_database_backend(), error),
        TxError::Aborted | TxError::Unfinished => true,
    }
}
