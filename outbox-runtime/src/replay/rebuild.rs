//! Replay targets that deliver events directly to a consumer.

use std::fmt;

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    coverage,
    error::{Interrupt, ReplayError},
    selection::Selection,
    target::{Receipt, Receive, ReceiveOptions, RunInfo},
};
use crate::{
    consumer::{
        ClearError, Cleared, ConsumerBuilder, ConsumerError, DeliveryOrigin, HandlerError, RebuildPass, ReplayConsumer,
        ReplayOutcome, StopOn, into_boxed,
    },
    db::Tx,
    event::{BoxError, Envelope},
    store::inbox::rebuild::RebuildPhase,
};

/// A replay target that delivers missed events to a consumer. See [`Replay::redeliver`](super::Replay::redeliver).
pub struct Redelivery(Result<ReplayConsumer, ConsumerError>);

/// A replay target that rebuilds a consumer's state. See [`Replay::rebuild`](super::Replay::rebuild).
pub struct Rebuild<R> {
    consumer: Result<ReplayConsumer, ConsumerError>,
    reset: R,
}

impl Redelivery {
    pub(super) fn new(consumer: ConsumerBuilder, shutdown: CancellationToken) -> Self {
        Self(consumer.into_replay(shutdown))
    }
}

impl<R> Rebuild<R> {
    pub(super) fn new(consumer: ConsumerBuilder, reset: R, shutdown: CancellationToken) -> Self {
        Self { consumer: consumer.into_replay(shutdown), reset }
    }
}

impl Receive for Redelivery {
    fn name(&self) -> Option<String> {
        Some(format!("redelivery to {}", self.0.as_ref().map_or("", ReplayConsumer::name)))
    }

    fn unsupported_filter(&self, _: &Selection) -> Option<&'static str> {
        None
    }

    async fn begin(&self, _: RunInfo<'_>) -> Result<bool, Interrupt> {
        let consumer = validated(&self.0)?;
        consumer.initialize().await?;
        match consumer.active_rebuild().await? {
            Some(other) => Err(ReplayError::RebuildInProgress(other).into()),
            None => Ok(true),
        }
    }

    async fn receive(&self, event: &Envelope, options: ReceiveOptions) -> Result<Receipt, Interrupt> {
        receive(&self.0, event, DeliveryOrigin::Redelivery { accept_gaps: options.accept_gaps }, options).await
    }

    async fn retry_deferred(&self, _: ReceiveOptions) -> Result<Vec<(Envelope, BoxError)>, Interrupt> {
        Ok(Vec::new())
    }

    async fn end(&self, _: Uuid) -> Result<(), Interrupt> {
        Ok(())
    }
}

impl<R> Receive for Rebuild<R>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
{
    fn name(&self) -> Option<String> {
        Some(format!("rebuild of {}", self.consumer.as_ref().map_or("", ReplayConsumer::name)))
    }

    fn unsupported_filter(&self, selection: &Selection) -> Option<&'static str> {
        let selection = &selection.0;
        let filters = [
            (selection.sequence_id.is_some(), "aggregate"),
            (selection.first_sequence.is_some() || selection.last_sequence.is_some(), "sequences"),
            (selection.event_type.is_some(), "event_type"),
            (selection.recorded_from.is_some() || selection.recorded_until.is_some(), "recorded"),
            (selection.published_from.is_some(), "published_since"),
        ];
        filters.into_iter().find_map(|(is_set, name)| is_set.then_some(name))
    }

    async fn begin(&self, run: RunInfo<'_>) -> Result<bool, Interrupt> {
        let consumer = validated(&self.consumer)?;
        if consumer.has_sagas() {
            return Err(ReplayError::HasSagas.into());
        }
        consumer.initialize().await?;
        let RunInfo { id, logs, selection, has_progress, config } = run;
        if has_progress && consumer.active_rebuild().await? != Some(id) {
            // The rebuild has finished without saving that fact, or has been replaced. Clearing the state again would
            // lose the events before its checkpoint.
            return if consumer.is_last_finished(id).await? {
                Ok(false)
            } else {
                Err(ReplayError::TakenOver(id).into())
            };
        }
        if let Some(other) = consumer.request(id, config.replaces).await? {
            return Err(ReplayError::RebuildInProgress(other).into());
        }
        // The check precedes the transaction that clears the state, because a log may share the consumer's pool.
        let phase = consumer.wait_for_deliveries(id).await?;
        if phase == RebuildPhase::Cleared {
            Box::pin(check_same_handlers(consumer, id)).await?;
        } else if phase == RebuildPhase::Requested {
            let checked = match Box::pin(check_handlers(consumer)).await {
                Ok(()) => Box::pin(coverage::check(consumer, logs, config)).await,
                Err(refusal) => Err(refusal),
            };
            if let Err(refusal) = checked {
                consumer.cancel_request(id).await?;
                return Err(refusal);
            }
        }
        let error = match consumer.clear(id, selection.0.sequence_name.as_deref(), &self.reset).await {
            Ok(cleared) => return Ok(cleared == Cleared::InProgress),
            Err(ClearError::Halt(halt)) => return Err(halt.into()),
            Err(ClearError::LockedBy(other)) => ReplayError::RebuildInProgress(other),
            Err(ClearError::Superseded) => ReplayError::TakenOver(id),
            Err(ClearError::NotCovered(aggregate_type)) => ReplayError::NotCovered { aggregate_type },
            Err(ClearError::Reset(error)) => ReplayError::Reset(into_boxed(error)),
        };
        Err(error.into())
    }

    async fn discard_lost(&self, run: RunInfo<'_>) -> Result<(), Interrupt> {
        if run.config.accepts_lost_events {
            Box::pin(coverage::discard_lost(validated(&self.consumer)?, run.logs, run.id)).await?;
        }
        Ok(())
    }

    async fn receive(&self, event: &Envelope, options: ReceiveOptions) -> Result<Receipt, Interrupt> {
        let origin =
            DeliveryOrigin::Rebuild { id: options.id, accept_gaps: options.accept_gaps, pass: RebuildPass::Log };
        receive(&self.consumer, event, origin, options).await
    }

    async fn retry_deferred(&self, options: ReceiveOptions) -> Result<Vec<(Envelope, BoxError)>, Interrupt> {
        Ok(Box::pin(validated(&self.consumer)?.retry_parked(options.id, options.accept_gaps)).await?)
    }

    async fn end(&self, id: Uuid) -> Result<(), Interrupt> {
        if validated(&self.consumer)?.finish(id).await? { Ok(()) } else { Err(ReplayError::TakenOver(id).into()) }
    }
}

/// Fails if a running instance has a handler that the rebuild lacks. The reset would keep that handler's state, and the
/// instance would then pass it any history that the rebuild leaves parked.
async fn check_handlers(consumer: &ReplayConsumer) -> Result<(), Interrupt> {
    let Some(event_type) = consumer.missing_event_type().await? else { return Ok(()) };
    let problem = format!(
        "a running instance handles `{event_type}`, but the consumer to rebuild does not; add that handler or stop the \
         instance, and if all instances have crashed, run `outbox consumers retire`"
    );
    Err(ReplayError::InvalidConfig(problem).into())
}

/// Fails unless a resumed rebuild handles the event types whose state it has reset. An added handler would apply
/// events to its old state, and a removed one would miss the rest of the log.
async fn check_same_handlers(consumer: &ReplayConsumer, id: Uuid) -> Result<(), Interrupt> {
    let Some(event_type) = consumer.changed_event_type(id).await? else { return Ok(()) };
    let problem = format!(
        "the handler for `{event_type}` was added or removed since rebuild {id} started; resume it with its original \
         event types, or replace it with a new rebuild"
    );
    Err(ReplayError::InvalidConfig(problem).into())
}

/// Reports an invalid consumer configuration, which the infallible constructors of `Replay` have to defer.
fn validated(consumer: &Result<ReplayConsumer, ConsumerError>) -> Result<&ReplayConsumer, ReplayError> {
    consumer.as_ref().map_err(|error| ReplayError::InvalidConfig(error.to_string()))
}

async fn receive(
    consumer: &Result<ReplayConsumer, ConsumerError>,
    event: &Envelope,
    origin: DeliveryOrigin,
    options: ReceiveOptions,
) -> Result<Receipt, Interrupt> {
    let stop_on = StopOn { undecodable: options.stop_on_undecodable, failed: options.stop_on_failure };
    Ok(match validated(consumer)?.deliver(event.clone(), origin, stop_on).await? {
        ReplayOutcome::Applied | ReplayOutcome::Accepted => Receipt::Accepted,
        ReplayOutcome::Parked(error) => Receipt::Parked(error),
        ReplayOutcome::Stale => Receipt::Stale,
        ReplayOutcome::MissingPredecessor(sequence) => Receipt::Gap(sequence),
        ReplayOutcome::Superseded => return Err(ReplayError::TakenOver(options.id).into()),
        ReplayOutcome::Undecodable(error) => Receipt::Undecodable(error),
        ReplayOutcome::Failed(error) => Receipt::Failed(error),
    })
}

impl fmt::Debug for Redelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redelivery").finish_non_exhaustive()
    }
}

impl<R> fmt::Debug for Rebuild<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rebuild").finish_non_exhaustive()
    }
}
