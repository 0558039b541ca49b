//! The consumer's side of rebuilds and redeliveries, which supply events from the log instead of a source.

use std::sync::Arc;

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, DbErr};
use uuid::Uuid;

use super::{
    error::HandlerError,
    inbox,
    instance::Instance,
    processor::Processor,
    retry::{MAX_DISCONNECTS, ProcessError, Retry, park_state_after, with_retry},
    types::{DeliveryOrigin, FailedAttempt, Failure, Halt, Outcome, PriorAttempt, RebuildPass, WorkItem},
};
use crate::{
    db::{StoreError, Tx, TxError, is_outage, read_committed},
    event::{BoxError, DecodeError, Envelope, UNREADABLE_EVENT},
    store::inbox::{
        ParkReason, ParkedEntry,
        rebuild::{PositionTable, RebuildPhase},
    },
};

/// Which failures are returned to the replay instead of parking the event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StopOn {
    pub(crate) undecodable: bool,
    pub(crate) failed: bool,
}

/// The result of delivering an event from the log. Only `Applied`, `Accepted` and `Parked` store the event.
#[derive(Debug)]
pub(crate) enum ReplayOutcome {
    Applied,
    /// The event was a duplicate, or was parked without a failed attempt or for a rebuild to retry.
    Accepted,
    /// The event failed with this error and was parked.
    Parked(String),
    /// The event is at or below the position but not in the inbox.
    Stale,
    /// The event with this sequence must be applied first.
    MissingPredecessor(i64),
    /// Another rebuild has taken over the consumer.
    Superseded,
    Undecodable(DecodeError),
    /// A handler failed, or the database rejected a statement.
    Failed(BoxError),
}

/// The result of [`ReplayConsumer::clear`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cleared {
    /// The rebuild has cleared the state, now or before it was resumed.
    InProgress,
    AlreadyFinished,
}

/// Why a consumer's state was not cleared.
#[derive(Debug)]
pub(crate) enum ClearError {
    /// This other rebuild has requested the lock.
    LockedBy(Uuid),
    /// Another rebuild took over and has since ended.
    Superseded,
    /// The consumer has processed this aggregate type, which the rebuild would not restore.
    NotCovered(String),
    /// The application's reset callback failed.
    Reset(HandlerError),
    Halt(Halt),
}

impl From<Halt> for ClearError {
    fn from(halt: Halt) -> Self {
        Self::Halt(halt)
    }
}

/// The result of one transaction that tries to clear the state.
enum ClearAttempt {
    Succeeded,
    Unnecessary(Cleared),
    Superseded,
    NotCovered(String),
    ResetFailed {
        error: HandlerError,
        is_transient: bool,
    },
    /// The connection was lost on commit, so the outcome is unknown.
    Disconnected(DbErr),
}

/// A consumer instance that is driven by a replay.
#[derive(Debug)]
pub(crate) struct ReplayConsumer {
    processor: Processor,
}

impl ReplayConsumer {
    pub(super) fn new(processor: Processor) -> Self {
        Self { processor }
    }

    pub(crate) fn name(&self) -> &str {
        &self.processor.instance().name
    }

    pub(crate) fn has_sagas(&self) -> bool {
        !self.processor.instance().sagas.is_empty()
    }

    /// Runs the consumer's startup checks.
    pub(crate) async fn initialize(&self) -> Result<(), Halt> {
        inbox::initialize(self.processor.instance(), self.processor.has_effects()).await.map(drop)
    }

    /// Processes one event, retrying conflicts and outages.
    pub(crate) async fn deliver(
        &self,
        event: Envelope,
        origin: DeliveryOrigin,
        stop_on: StopOn,
    ) -> Result<ReplayOutcome, Halt> {
        let instance = self.processor.instance();
        let item = WorkItem::Delivery(Arc::new(event), origin);
        // A rebuild does not apply aggregates in their original order, so an event may need one that comes later.
        let defers = matches!(origin, DeliveryOrigin::Rebuild { pass: RebuildPass::Log, .. });
        let (mut prior, mut retry) = (PriorAttempt::None, Retry::new(instance));
        let outcome = loop {
            let result = self.processor.process(&item, &mut prior, &mut retry).await;
            match result {
                Ok(outcome) => break outcome,
                Err(ProcessError::Failed(FailedAttempt { info, failure })) => {
                    let needs_upgrade = failure.needs_upgrade();
                    let is_deferred =
                        defers && park_state_after(&failure, 1, &instance.config).reason == ParkReason::Failing;
                    match failure {
                        Failure::Decode(error) if stop_on.undecodable && !needs_upgrade => {
                            return Ok(ReplayOutcome::Undecodable(error));
                        }
                        Failure::Handler(error) if stop_on.failed && !is_deferred => {
                            return Ok(ReplayOutcome::Failed(error));
                        }
                        failure => prior = PriorAttempt::Failed(FailedAttempt { info, failure }),
                    }
                }
                Err(ProcessError::Contended(delay)) => instance.sleep(delay).await?,
                Err(ProcessError::Rejected(error)) => return Ok(ReplayOutcome::Failed(error.into())),
                Err(ProcessError::Halt(halt)) => return Err(halt),
            }
        };
        instance.status.record_without_lag(&outcome);
        Ok(match outcome {
            Outcome::Parked { reason: ParkReason::Failing, .. } if defers => ReplayOutcome::Accepted,
            Outcome::Parked { is_failure: true, error, .. }
            | Outcome::Parked { reason: ParkReason::Unavailable, error, .. } => {
                ReplayOutcome::Parked(error.unwrap_or_default())
            }
            Outcome::Applied { .. } | Outcome::Ignored { .. } => ReplayOutcome::Applied,
            Outcome::Stale => ReplayOutcome::Stale,
            Outcome::MissingPredecessor(sequence) => ReplayOutcome::MissingPredecessor(sequence),
            Outcome::Superseded => ReplayOutcome::Superseded,
            _ => ReplayOutcome::Accepted,
        })
    }

    /// Retries the history that a rebuild has parked, for as long as any of it succeeds. Returns the events that still
    /// fail, without their payloads. A failure here does not count as an attempt.
    pub(crate) async fn retry_parked(&self, id: Uuid, accept_gaps: bool) -> Result<Vec<(Envelope, BoxError)>, Halt> {
        let origin = |pass| DeliveryOrigin::Rebuild { id, accept_gaps, pass };
        let (mut fewest, mut is_exhausted) = (usize::MAX, false);
        loop {
            let (failures, has_progress) = self.retry_pass(origin(RebuildPass::ParkedHistory)).await?;
            if failures.is_empty() || (!has_progress && is_exhausted) {
                return Ok(failures);
            }
            if !has_progress {
                let (remaining, has_progress) = self.retry_pass(origin(RebuildPass::AllParked)).await?;
                if !has_progress {
                    return Ok(failures);
                }
                // Live events may keep arriving, so applying some does not by itself justify another such pass.
                is_exhausted = remaining.len() >= fewest;
                fewest = remaining.len();
            }
        }
    }

    /// Applies each aggregate's parked events until one fails. Returns the failures, and whether any event was applied.
    async fn retry_pass(&self, origin: DeliveryOrigin) -> Result<(Vec<(Envelope, BoxError)>, bool), Halt> {
        let instance = self.processor.instance();
        let parked = &instance.store.parked;
        let (mut failures, mut has_progress, mut key) = (Vec::new(), false, String::new());
        while let Some(next) = with_retry(instance, || parked.next_key(&instance.db, &key)).await? {
            key = next;
            while let Some(head) = with_retry(instance, || first_unprocessed(instance, &key)).await? {
                let (Some(ParkReason::Failing | ParkReason::BehindParked), Ok(mut event)) =
                    (head.reason, head.envelope)
                else {
                    break;
                };
                let stop_on = StopOn { undecodable: true, failed: true };
                let error: BoxError = match Box::pin(self.deliver(event.clone(), origin, stop_on)).await? {
                    ReplayOutcome::Failed(error) => error,
                    ReplayOutcome::Undecodable(error) => error.into(),
                    // Releasing the lock reports the takeover.
                    ReplayOutcome::Superseded => return Ok((Vec::new(), false)),
                    ReplayOutcome::Applied => {
                        has_progress = true;
                        continue;
                    }
                    _ => break,
                };
                event.payload = serde_json::Value::Null;
                failures.push((event, error));
                break;
            }
        }
        Ok((failures, has_progress))
    }

    /// Applies one event as if it came from a source, but returns a failure instead of recording it.
    ///
    /// Also fails if the event is parked for another reason, such as a missing predecessor.
    #[cfg(feature = "testing")]
    pub(crate) async fn apply(&self, event: Envelope) -> Result<(), BoxError> {
        let (instance, event_id) = (self.processor.instance(), event.context.event_id);
        let item = WorkItem::Delivery(Arc::new(event), DeliveryOrigin::Source);
        let (mut prior, mut retry) = (PriorAttempt::None, Retry::new(instance));
        let outcome = loop {
            let result = self.processor.process(&item, &mut prior, &mut retry).await;
            let error: BoxError = match result {
                Ok(outcome) => break outcome,
                Err(ProcessError::Contended(delay)) => {
                    tokio::time::sleep(delay).await;
                    continue;
                }
                Err(ProcessError::Failed(FailedAttempt { failure, .. })) => match failure {
                    Failure::Handler(error) => error,
                    Failure::Decode(error) => error.into(),
                    failure => failure.describe().into(),
                },
                Err(ProcessError::Rejected(error)) => error.into(),
                Err(ProcessError::Halt(Halt::Fatal(error))) => error.into(),
                Err(ProcessError::Halt(Halt::Shutdown)) => "the consumer was stopped".into(),
            };
            return Err(error);
        };
        drop(retry);
        instance.status.record_without_lag(&outcome);
        // An event that an earlier call has parked is reported as a duplicate, so the outcome is not sufficient.
        let Some(parked) = instance.store.parked.get(&instance.db, event_id).await? else { return Ok(()) };
        let reason = parked.reason.map_or("unknown", crate::store::inbox::ParkReason::as_str);
        Err(format!("the event is parked with reason `{reason}`").into())
    }

    /// Requests the rebuild lock, so that new deliveries park their events. Returns any rebuild that was first.
    ///
    /// `replaces` is an abandoned rebuild to take over from.
    pub(crate) async fn request(&self, rebuild: Uuid, replaces: Option<Uuid>) -> Result<Option<Uuid>, Halt> {
        let instance = self.processor.instance();
        let (db, lock) = (&instance.db, &instance.store.rebuild_lock);
        if let Some(previous) = replaces {
            with_retry(instance, || lock.take_over(db, rebuild, previous)).await?;
        }
        with_retry(instance, || lock.request(db, rebuild)).await
    }

    /// Withdraws the request, so that a rebuild that failed to start or has finished does not block live deliveries.
    pub(crate) async fn cancel_request(&self, rebuild: Uuid) -> Result<(), Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.rebuild_lock.cancel_request(&instance.db, rebuild)).await
    }

    /// Waits for the deliveries that began before the request, and returns the phase of `rebuild`.
    pub(crate) async fn wait_for_deliveries(&self, rebuild: Uuid) -> Result<RebuildPhase, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || read_phase(instance, rebuild)).await
    }

    /// Returns an event type that a running instance handles and this one does not.
    pub(crate) async fn missing_event_type(&self) -> Result<Option<String>, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.heartbeat.missing_event_type(&instance.db)).await
    }

    /// Returns an event type whose handler was added or removed since `rebuild` cleared the state.
    pub(crate) async fn changed_event_type(&self, rebuild: Uuid) -> Result<Option<String>, Halt> {
        let instance = self.processor.instance();
        let cleared = with_retry(instance, || instance.store.rebuild_lock.event_types(&instance.db, rebuild)).await?;
        Ok(cleared.and_then(|cleared| cleared.difference(instance.store.heartbeat.event_types())))
    }

    /// Returns the ordering keys and numbers of up to `limit` positions that follow the key `after`.
    pub(crate) async fn positions(
        &self,
        table: PositionTable,
        after: &str,
        limit: u16,
    ) -> Result<Vec<(String, i64)>, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.rebuild_lock.positions(&instance.db, table, after, limit)).await
    }

    /// Returns the IDs, ordering keys and numbers of up to `limit` parked events that follow the ID `after`.
    pub(crate) async fn parked(&self, after: Uuid, limit: u16) -> Result<Vec<(Uuid, String, i64)>, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.parked.list(&instance.db, after, limit)).await
    }

    /// Discards a parked event whose commit was lost. Returns `false` if another rebuild has taken over.
    pub(crate) async fn discard_lost(&self, rebuild: Uuid, key: &str, event_id: Uuid) -> Result<bool, Halt> {
        let instance = self.processor.instance();
        let is_owner = with_retry(instance, || discard_parked(instance, rebuild, key, event_id)).await?;
        if is_owner {
            tracing::warn!(consumer = self.name(), %event_id, "discarded a parked event that its log has lost");
        }
        Ok(is_owner)
    }

    /// Acquires the [requested](Self::request) lock, clears the inbox and calls `reset`. The state is cleared at most
    /// once per rebuild.
    ///
    /// `selected` is the name of the sequences that the rebuild restores, or `None` for all.
    pub(crate) async fn clear<R>(&self, rebuild: Uuid, selected: Option<&str>, reset: &R) -> Result<Cleared, ClearError>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let result = self.clear_with_retry(rebuild, selected, reset).await;
        if !matches!(result, Ok(Cleared::InProgress) | Err(ClearError::LockedBy(_) | ClearError::Superseded)) {
            self.cancel_request(rebuild).await?;
        }
        result
    }

    async fn clear_with_retry<R>(&self, rebuild: Uuid, selected: Option<&str>, reset: &R) -> Result<Cleared, ClearError>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let instance = self.processor.instance();
        let (mut retry, mut disconnects, mut final_error) = (Retry::new(instance), 0, None);
        loop {
            match with_retry(instance, || self.try_clear(rebuild, selected, reset, final_error.as_ref())).await? {
                ClearAttempt::Succeeded => return Ok(Cleared::InProgress),
                ClearAttempt::Unnecessary(cleared) => return Ok(cleared),
                ClearAttempt::Superseded => {
                    return Err(self.active_rebuild().await?.map_or(ClearError::Superseded, ClearError::LockedBy));
                }
                ClearAttempt::NotCovered(other) => return Err(ClearError::NotCovered(other)),
                ClearAttempt::ResetFailed { error, is_transient } => {
                    if is_transient && let Some(delay) = retry.next_conflict_delay() {
                        instance.sleep(delay).await?;
                    } else {
                        return Err(ClearError::Reset(error));
                    }
                }
                ClearAttempt::Disconnected(error) => {
                    disconnects += 1;
                    final_error = (disconnects == MAX_DISCONNECTS).then_some(error);
                }
            }
        }
    }

    /// Clears the state in one transaction. With `final_error`, only checks whether the previous attempt committed.
    async fn try_clear<R>(
        &self,
        rebuild: Uuid,
        selected: Option<&str>,
        reset: &R,
        final_error: Option<&DbErr>,
    ) -> Result<ClearAttempt, StoreError>
    where
        R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
    {
        let Instance { db, store, .. } = self.processor.instance();
        let lock = &store.rebuild_lock;
        let tx = Tx::open_without_calls(db, read_committed(db)).await?;
        let attempt = async {
            match lock.lock_exclusive(&tx, rebuild).await? {
                RebuildPhase::Cleared => return Ok(ClearAttempt::Unnecessary(Cleared::InProgress)),
                RebuildPhase::Finished => return Ok(ClearAttempt::Unnecessary(Cleared::AlreadyFinished)),
                RebuildPhase::Superseded => return Ok(ClearAttempt::Superseded),
                RebuildPhase::Requested => {}
            }
            if let Some(error) = final_error {
                return Ok(ClearAttempt::ResetFailed { error: error.clone().into(), is_transient: false });
            }
            for name in lock.processed_names(&tx).await? {
                // Unreadable messages never reach a handler.
                if name != UNREADABLE_EVENT && selected.is_some_and(|selected| selected != name) {
                    return Ok(ClearAttempt::NotCovered(name));
                }
            }
            lock.acquire_and_clear(&tx, rebuild, store.heartbeat.event_types()).await?;
            if db.get_database_backend() == DbBackend::Postgres {
                // A policy could hide rows from the callback, and history would be added to them. This makes it fail.
                tx.execute_unprepared("SET LOCAL row_security = off").await?;
            }
            let interrupted = tx.discard_on_interrupt();
            let result = tx.locks().enclose(reset.clone()(&tx)).await;
            interrupted.disarm();
            Ok(match result {
                Ok(()) => ClearAttempt::Succeeded,
                Err(error) => ClearAttempt::ResetFailed { error, is_transient: tx.saw_transient_failure() },
            })
        };
        let result: Result<ClearAttempt, StoreError> = attempt.await;
        if !matches!(result, Ok(ClearAttempt::Succeeded)) {
            tx.abort().await;
            return result;
        }
        let is_transient = tx.saw_transient_failure();
        match tx.finish().await {
            Ok(()) => Ok(ClearAttempt::Succeeded),
            // The callback may have exceeded the server's idle timeout, so these retries must be limited.
            Err(TxError::Commit(error)) if !is_transient && is_outage(&error) => Ok(ClearAttempt::Disconnected(error)),
            Err(error) if is_caused_by_reset(&error, db) => {
                Ok(ClearAttempt::ResetFailed { error: error.into(), is_transient })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Releases the rebuild lock, so that parked live events are applied. Returns `false` if another rebuild has taken
    /// over.
    pub(crate) async fn finish(&self, rebuild: Uuid) -> Result<bool, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || release_lock(instance, rebuild)).await
    }

    /// Returns the rebuild that has requested or acquired the lock.
    pub(crate) async fn active_rebuild(&self) -> Result<Option<Uuid>, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.rebuild_lock.requested_by(&instance.db)).await
    }

    /// Returns whether `rebuild` is the most recent one to have finished.
    pub(crate) async fn is_last_finished(&self, rebuild: Uuid) -> Result<bool, Halt> {
        let instance = self.processor.instance();
        with_retry(instance, || instance.store.rebuild_lock.is_last_finished(&instance.db, rebuild)).await
    }
}

async fn read_phase(instance: &Instance, rebuild: Uuid) -> Result<RebuildPhase, StoreError> {
    let tx = Tx::open(&instance.db, read_committed(&instance.db)).await?;
    let phase = instance.store.rebuild_lock.lock_exclusive(&tx, rebuild).await;
    tx.abort().await;
    Ok(phase?)
}

async fn discard_parked(instance: &Instance, rebuild: Uuid, key: &str, event_id: Uuid) -> Result<bool, StoreError> {
    let Instance { db, store, .. } = instance;
    let tx = Tx::open(db, read_committed(db)).await?;
    let attempt = async {
        if store.rebuild_lock.share_as_owner(&tx, rebuild, key, event_id).await?.is_none() {
            return Ok(false);
        }
        store.positions.lock(&tx, key).await?;
        store.rebuild_lock.record_loss(&tx, rebuild, event_id).await?;
        store.parked.remove(&tx, event_id).await?;
        Ok(true)
    };
    let result: Result<bool, StoreError> = Box::pin(attempt).await;
    if result.is_ok() {
        tx.finish().await?;
    } else {
        tx.abort().await;
    }
    result
}

async fn release_lock(instance: &Instance, rebuild: Uuid) -> Result<bool, StoreError> {
    let lock = &instance.store.rebuild_lock;
    let tx = Tx::open(&instance.db, read_committed(&instance.db)).await?;
    let result = match lock.lock_exclusive(&tx, rebuild).await {
        Ok(RebuildPhase::Cleared) => lock.release(&tx, rebuild).await.map(|()| true),
        Ok(phase) => Ok(phase == RebuildPhase::Finished),
        Err(error) => Err(error),
    };
    if result.is_ok() {
        tx.finish().await?;
    } else {
        tx.abort().await;
    }
    Ok(result?)
}

/// Returns whether the reset callback prevented the commit, for example by ignoring a failed statement or violating a
/// deferred constraint.
fn is_caused_by_reset(error: &TxError, db: &DatabaseConnection) -> bool {
    match error {
        TxError::Begin(_) => false,
        TxError::Commit(cause) | TxError::Rejected(cause) => !is_outage(cause) && !error.is_transient(db),
        TxError::Aborted | TxError::Unfinished => true,
    }
}

async fn first_unprocessed(instance: &Instance, key: &str) -> Result<Option<ParkedEntry>, StoreError> {
    let tx = Tx::open(&instance.db, read_committed(&instance.db)).await?;
    let head = instance.store.parked.first_unprocessed(&tx, key).await;
    tx.abort().await;
    head
}
