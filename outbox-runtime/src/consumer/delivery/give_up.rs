//! Runs the handlers of `on_give_up` in place of a quarantine.
//!
//! This happens in the transaction that would record the last failure, so it holds the position lock, and another
//! instance or a repair cannot have resolved the event. If the handler fails, everything rolls back. The next
//! transaction then finds a [`Failure::GiveUp`], which it quarantines.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::{
    dispatch::Handlers,
    inbox::{InboxTx, ReadyEvent, Recorded},
    timeout::{holding_connection, timed_out, with_pool_hint},
    watchdog::Watchdog,
};
use crate::{
    consumer::{
        base::types::{AttemptError, AttemptInfo, Failure, Outcome, PriorAttempt},
        instance::shared::Instance,
    },
    db::{Tx, without_deadlines},
    event::secret,
    store::inbox::secrets::clear_copies,
};

/// Records the event as given up after the failure in `prior`, and calls the handlers.
pub(super) fn run<'a>(
    instance: &'a Instance,
    handlers: &'a Handlers,
    watchdog: &'a Watchdog,
    tx: &'a Tx,
    ready: &'a ReadyEvent,
    prior: &'a PriorAttempt,
) -> BoxFuture<'a, Result<Outcome, AttemptError>> {
    Box::pin(async move {
        let Some(failed) = prior.failed() else { return Ok(Outcome::Unchanged) };
        let inbox = InboxTx::new(instance, tx);
        let Recorded { is_duplicate, more_due } = inbox.record(ready).await?;
        if is_duplicate {
            return Ok(Outcome::Duplicate { more_due });
        }
        // Like the record, these statements precede the handler, which may ignore a failed statement of its own.
        inbox.record_attempt(ready, &failed.failure).await?;
        instance.store.processed.mark_given_up(tx, ready.event.context.event_id).await?;
        if handlers.has_effects() {
            inbox.release_retry(prior).await?;
        }
        if secret::is_secret(&ready.event) {
            clear_copies(tx, &instance.name, ready.event.context.event_id).await?;
        }

        let info = AttemptInfo::new(&ready.event, ready.attempt);
        let delivery = instance.delivery(Arc::clone(&ready.event), ready.attempt);
        let watched = watchdog.watch(Some(info.event_id), without_deadlines(handlers.give_up(&delivery, tx)));
        let failure = match timeout(instance.config.handler_timeout, holding_connection(instance, watched)).await {
            Ok(Ok(())) => {
                let continuity = ready.continuity(instance);
                let error = secret::mask(&ready.event, failed.failure.describe());
                return Ok(Outcome::GivenUp { info, more_due, continuity, error });
            }
            Ok(Err(failure)) => with_pool_hint(instance, failure),
            Err(_) => timed_out(instance, &info, Some(tx)).await,
        };
        Err(AttemptError::failed(info, failure))
    })
}

/// Adds the failure in `prior` to that of a transaction which was to give the event up.
pub(super) fn blame(error: AttemptError, prior: &PriorAttempt) -> AttemptError {
    let Some(first) = prior.failed() else { return error };
    let wrap = |failure| Failure::GiveUp { first: first.failure.describe(), cause: Box::new(failure) };
    match error {
        AttemptError::Failed(failed) => AttemptError::failed(failed.info, wrap(failed.failure)),
        AttemptError::Disconnected(mut failed, error) => {
            failed.failure = wrap(failed.failure);
            AttemptError::Disconnected(failed, error)
        }
        other => other,
    }
}
