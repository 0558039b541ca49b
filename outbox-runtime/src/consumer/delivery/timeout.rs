//! Reports application code that exceeds the handler timeout or times out waiting for a connection.

use std::{pin::pin, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::{ConnAcquireErr, ConnectionTrait as _};
use tokio::time::{Instant, timeout};

use crate::{
    consumer::{
        base::types::{AttemptInfo, Failure, HandlerTimeout},
        instance::{retry::UNRESPONSIVE_AFTER, shared::Instance},
    },
    db::{POOL_FUNCTION_HINT, PROBE, Tx},
    event::BoxError,
    telemetry::chain,
};

const SINGLE_CONNECTION_HINT: &str =
    "; its transaction holds the pool's only connection, so run queries on `tx` instead of the pool";

/// How long a handler may hold the only connection before it is reported.
const BLOCKING_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
#[error(
    "the handler could not acquire a second connection; run queries on `tx` instead of the pool; {POOL_FUNCTION_HINT}"
)]
struct PoolExhausted(#[source] BoxError);

/// Runs a handler that has a transaction, and warns if it keeps every other task from the pool.
///
/// The pool does not show who is waiting for it, so a slow handler looks like one that waits for a second connection.
pub(crate) async fn holding_connection<F: Future>(instance: &Instance, handler: F) -> F::Output {
    let _handler = instance.quota.handlers.enter();
    if instance.quota.pool_size() > 1 {
        return handler.await;
    }
    let mut handler = pin!(handler);
    let mut has_warned = false;
    loop {
        if let Ok(output) = timeout(BLOCKING_AFTER, &mut handler).await {
            return output;
        }
        // This outlasts the handler, because the other tasks need a moment to recover.
        instance.quota.handlers.set_blocked_until(Instant::now() + BLOCKING_AFTER * 2);
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                consumer = &*instance.name,
                "handler is holding the pool's only connection, so every query on the pool waits, including its own; \
                 run its queries on `tx`; {POOL_FUNCTION_HINT}"
            );
        }
    }
}

/// Returns the failure of a callback that was cancelled by the handler timeout.
///
/// If the callback had a transaction, waits until its last statement ends or the connection is discarded.
pub(crate) fn timed_out<'a>(
    instance: &'a Instance,
    info: &'a AttemptInfo,
    tx: Option<&'a Tx>,
) -> BoxFuture<'a, Failure> {
    Box::pin(async move {
        let consumer = &*instance.name;
        let limit = instance.config.handler_timeout;
        let hint = if tx.is_some() && instance.quota.pool_size() == 1 {
            format!("{SINGLE_CONNECTION_HINT}; {POOL_FUNCTION_HINT}")
        } else {
            String::new()
        };
        let AttemptInfo { event_id, aggregate_type, aggregate_id, attempt, .. } = info;
        tracing::warn!(consumer, %event_id, aggregate_type, aggregate_id, attempt, ?limit, "handler timed out{hint}");
        if let Some(tx) = tx {
            let mut probe = tx.execute_unprepared(PROBE);
            if timeout(UNRESPONSIVE_AFTER, &mut probe).await.is_err() {
                tracing::warn!(consumer, %event_id, "statement of a timed-out handler is still running; waiting");
                let _stall = instance.status.stall_guard();
                drop(probe.await);
            }
        }
        Failure::Handler(Box::new(HandlerTimeout { limit, hint }))
    })
}

/// Adds the remedy to the failure of a callback that waited for the pool while it had a transaction.
pub(crate) fn with_pool_hint(instance: &Instance, failure: Failure) -> Failure {
    match failure {
        // Compare messages, because transparent wrappers such as `anyhow::Error` hide the type of the cause.
        Failure::Handler(error) if chain(&*error).contains(&ConnAcquireErr::Timeout.to_string()) => {
            let error = PoolExhausted(error);
            // A batch discards its failures, so do not rely on the event being parked.
            tracing::warn!(consumer = &*instance.name, "{error}");
            Failure::Handler(Box::new(error))
        }
        failure => failure,
    }
}
