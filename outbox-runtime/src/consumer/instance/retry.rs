//! The consumer's retry policy. [`Retry::decide`] alone decides whether and when a delivery is attempted again.
//!
//! | Error | Response |
//! | --- | --- |
//! | Conflict, such as a deadlock | A few fast retries, then the backoff of an outage |
//! | Outage | Unlimited retries with backoff, during which the consumer is not ready |
//! | Statement rejected by an available database | A delivery retries without its slot; other callers get the error |
//! | Closed pool | The instance stops |
//! | Unavailable dependency of a handler | The event is parked and retried without a limit |
//! | Failure of the event or its handler | The event is parked; see [`park_state_after`] |
//!
//! Only the last kind uses up an event's attempts. A conflict in a handler becomes such a failure after the fast
//! retries, and so does a handler that repeatedly loses its connection.
//!
//! A deployment often fixes a failing handler, so a starting instance gives failing events one extra attempt. If it
//! stored that they are due, an instance of the old release could take that attempt. It instead compares each event's
//! last failure with its own start (`store/inbox/parked.rs`). An attempt before the stored retry time changes neither
//! that time nor the count. Restarts therefore cannot use up the retries, or stretch them beyond the lifetime of an
//! idempotency key.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use futures_util::future::BoxFuture;
use sea_orm::ConnectionTrait as _;
use tokio::time::Instant;

use super::shared::Instance;
use crate::{
    backoff::Backoff,
    consumer::base::{
        config::Config,
        error::ConsumerError,
        status::OutageGuard,
        suspects::Precaution,
        types::{Abort, AttemptError, AttemptInfo, FailedAttempt, Failure, PriorAttempt},
    },
    db::{self, ConnectionPermit, PROBE, StoreError},
    store::inbox::{ParkReason, ParkState},
    telemetry::chain,
};

/// How long a query may take before the database counts as unresponsive.
pub(crate) const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// How long a source may take to connect or to acknowledge. Leaves time for its client's more specific errors.
pub(crate) const SOURCE_TIMEOUT: Duration = Duration::from_secs(45);

/// An operation that loses its connection this many times is assumed to be the cause.
pub(crate) const MAX_DISCONNECTS: u32 = 3;

const MAX_CONFLICT_RETRIES: usize = 5;
const MIN_CALL_CHECK: Duration = Duration::from_millis(250);
const MAX_CALL_CHECK: Duration = Duration::from_secs(2);

/// Longer than for other events, because each attempt of a suspect holds back the whole process.
pub(crate) const SUSPECT_DELAY: Duration = Duration::from_secs(1);

/// Prevents a busy loop of unlimited retries if the policy has no backoff.
const MIN_OUTAGE_DELAY: Duration = Duration::from_millis(10);

/// Limits how long an event waits after its dependency has recovered.
pub(crate) const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(30);

/// Returns the delays for retrying an unavailable database or source.
pub(crate) fn outage_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_secs(5))
}

/// Returns the delays for retrying a rejected write.
pub(crate) fn rejection_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30))
}

/// Why an attempt of a work item has no outcome.
pub(crate) enum Setback<'a> {
    /// It has completed work that must precede the transaction, such as the effects.
    Prepared,
    Error {
        error: AttemptError,
        /// Whether a conflict occurred, possibly in a handler's statement.
        is_transient: bool,
        connection: Option<ConnectionPermit<'a>>,
    },
    /// A handler has rejected an event of an erased aggregate. Unless that `is_final`, it may have another cause.
    Erased { failed: FailedAttempt, is_final: bool },
    /// It cannot begin for this long.
    Blocked(Duration),
    /// The database is available but has rejected a statement that precedes the transaction.
    Rejected(StoreError),
}

impl Setback<'_> {
    /// Returns whether the connection was lost, unless the timeout of this or the `prior` attempt may be the cause.
    pub(crate) fn is_connection_lost(&self, prior: &PriorAttempt) -> bool {
        let (failed, error) = match self {
            Self::Error { error: AttemptError::Disconnected(failed, error), .. } => (Some(failed), error),
            Self::Error { error: AttemptError::Store(error), .. } => (prior.failed(), error),
            _ => return false,
        };
        error.is_connection_lost() && !failed.is_some_and(|failed| failed.failure.is_timeout())
    }
}

impl From<AttemptError> for Setback<'_> {
    fn from(error: AttemptError) -> Self {
        Self::Error { error, is_transient: false, connection: None }
    }
}

impl From<Abort> for Setback<'_> {
    fn from(abort: Abort) -> Self {
        AttemptError::Abort(abort).into()
    }
}

/// How a work item continues after a [`Setback`].
pub(crate) enum AfterSetback {
    Attempt,
    /// The next attempt records the failure. It has a connection permit, so it must not wait for anything else.
    RecordFailure,
    /// The event may have crashed an instance, so its next attempt must be tracked or run alone.
    Protect(AttemptInfo, Precaution),
    /// The problem affects only this aggregate, so the job gives up its slot until the next attempt.
    Suspend {
        delay: Duration,
        rejection: Option<StoreError>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorClass {
    PoolClosed,
    Conflict,
    Outage,
    Rejection,
}

/// Classifies an error. `isolated_disconnects` counts consecutive lost connections while the database was reachable.
fn classify(error: &StoreError, is_transient: bool, isolated_disconnects: u32) -> ErrorClass {
    if error.is_closed() {
        ErrorClass::PoolClosed
    } else if is_transient {
        ErrorClass::Conflict
    } else if error.database_error().is_some_and(db::is_outage) && isolated_disconnects < MAX_DISCONNECTS {
        ErrorClass::Outage
    } else {
        ErrorClass::Rejection
    }
}

/// The retry state of one operation. Drop it when the operation ends, so that the consumer becomes ready again.
pub(crate) struct Retry<'a> {
    instance: &'a Instance,
    conflict_delays: ExponentialBackoff,
    outage_delays: Backoff,
    rejection_delays: Backoff,
    outage: Option<OutageGuard<'a>>,
    /// Kept after a failed attempt, so that recording the failure does not wait behind other handlers.
    connection: Option<ConnectionPermit<'a>>,
    /// When the operation first had to wait for another instance.
    contended_at: Option<Instant>,
    handler_disconnects: u32,
    probes_disconnects: bool,
    isolated_disconnects: u32,
}

impl<'a> Retry<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        let conflict_delays = ExponentialBuilder::new()
            .with_min_delay(Duration::from_millis(5))
            .with_max_delay(Duration::from_millis(200))
            .with_max_times(MAX_CONFLICT_RETRIES)
            .with_jitter()
            .build();
        Self {
            instance,
            conflict_delays,
            outage_delays: outage_backoff(),
            rejection_delays: rejection_backoff(),
            outage: None,
            connection: None,
            contended_at: None,
            handler_disconnects: 0,
            probes_disconnects: false,
            isolated_disconnects: 0,
        }
    }

    /// Treats repeated disconnects as a rejection if other connections work. MariaDB responds to an oversized
    /// statement by closing the connection, which otherwise resembles an outage.
    pub(crate) fn with_disconnect_probe(mut self) -> Self {
        self.probes_disconnects = true;
        self
    }

    /// Returns the delay before the next fast retry of a conflict, or `None` if these retries are used up.
    fn next_conflict_delay(&mut self) -> Option<Duration> {
        self.conflict_delays.next()
    }

    /// Returns the permit of the attempt that just failed, or waits for a new one.
    pub(crate) async fn acquire_connection(&mut self) -> ConnectionPermit<'a> {
        let instance = self.instance;
        if let Some(permit) = self.connection.take() {
            return permit;
        }
        instance.quota.acquire().await
    }

    /// Decides how a work item continues, and updates `prior` for its next attempt. Waits for any delay during which
    /// the job keeps its slot. `is_isolated` tells whether the attempt ran alone in the process.
    pub(crate) async fn decide(
        &mut self,
        setback: Setback<'a>,
        prior: &mut PriorAttempt,
        is_isolated: bool,
    ) -> Result<AfterSetback, Abort> {
        let next = match setback {
            Setback::Prepared => AfterSetback::Attempt,
            Setback::Error { error, is_transient, connection } => {
                self.after_error(error, is_transient, prior, connection).await?
            }
            Setback::Erased { failed, is_final } => {
                match self.next_conflict_delay().filter(|_| !is_final) {
                    Some(delay) => self.instance.sleep(delay).await?,
                    None => *prior = PriorAttempt::Rejected(failed),
                }
                AfterSetback::Attempt
            }
            Setback::Blocked(delay) => AfterSetback::Suspend { delay, rejection: None },
            Setback::Rejected(error) => self.after_rejection(error),
        };
        Ok(match next {
            AfterSetback::Suspend { rejection: None, .. } if is_isolated => {
                AfterSetback::Suspend { delay: SUSPECT_DELAY, rejection: None }
            }
            next => next,
        })
    }

    fn after_rejection(&mut self, error: StoreError) -> AfterSetback {
        AfterSetback::Suspend { delay: self.rejection_delays.next(), rejection: Some(error) }
    }

    async fn after_error(
        &mut self,
        error: AttemptError,
        is_transient: bool,
        prior: &mut PriorAttempt,
        connection: Option<ConnectionPermit<'a>>,
    ) -> Result<AfterSetback, Abort> {
        // A fast retry after a timeout would multiply the limit.
        let is_timeout = matches!(&error, AttemptError::Failed(failed) if failed.failure.is_timeout());
        if is_transient
            && !is_timeout
            && let Some(delay) = self.next_conflict_delay()
        {
            drop(connection);
            return self.instance.sleep(delay).await.map(|()| AfterSetback::Attempt);
        }
        let error = match error {
            AttemptError::Store(error) => error,
            AttemptError::Disconnected(failed, error) => {
                self.handler_disconnects += 1;
                // A timeout causes the disconnect itself if the handler's statement does not finish.
                if self.handler_disconnects >= MAX_DISCONNECTS || failed.failure.is_timeout() {
                    self.connection = connection;
                    *prior = PriorAttempt::Failed(failed);
                    return Ok(AfterSetback::RecordFailure);
                }
                error
            }
            // This does not end an outage: the handler may have failed because the disk is full.
            AttemptError::Failed(failed) => {
                self.connection = connection;
                *prior = PriorAttempt::Failed(failed);
                return Ok(AfterSetback::RecordFailure);
            }
            AttemptError::Contended(remaining) => {
                self.outage = None;
                // Each check of another instance's call costs a transaction, so a long call is checked less often.
                let limit = (self.contended_at.get_or_insert_with(Instant::now).elapsed() / 4)
                    .clamp(MIN_CALL_CHECK, MAX_CALL_CHECK);
                let delay = remaining.clamp(MIN_OUTAGE_DELAY, limit);
                return Ok(AfterSetback::Suspend { delay, rejection: None });
            }
            AttemptError::Suspect(info, precaution) => {
                self.outage = None;
                return Ok(AfterSetback::Protect(info, precaution));
            }
            AttemptError::Abort(abort) => return Err(abort),
        };
        drop(connection);
        // The same problem may have caused a failure that is still unrecorded, so that attempt must not count.
        // A timeout does count, because its own statement may still hold the lock that recording needs.
        if !prior.failed().is_some_and(|failed| failed.failure.is_timeout()) {
            *prior = PriorAttempt::None;
        }
        Ok(match self.back_off(error, is_transient).await? {
            Ok(()) => AfterSetback::Attempt,
            Err(error) => self.after_rejection(error),
        })
    }

    /// Waits after a conflict or an outage. Returns a rejection as the inner error, without waiting.
    async fn back_off(&mut self, error: StoreError, is_transient: bool) -> Result<Result<(), StoreError>, Abort> {
        let instance = self.instance;
        if let Some(error) = error.database_error() {
            db::failover::reconnect_if_read_only(&instance.db, error);
        }
        let should_probe = self.probes_disconnects && error.database_error().is_some_and(db::is_connection_lost);
        let is_isolated = should_probe && db::ConnectionRef::pool(&instance.db).execute_unprepared(PROBE).await.is_ok();
        self.isolated_disconnects = if is_isolated { self.isolated_disconnects + 1 } else { 0 };

        let class = classify(&error, is_transient, self.isolated_disconnects);
        // The new guard exists before the old one is dropped, so readiness does not flap between retries.
        self.outage = (class == ErrorClass::Outage && !is_isolated).then(|| instance.status.outage_guard());
        match class {
            ErrorClass::PoolClosed => return Err(Abort::Fatal(ConsumerError::Closed(error))),
            ErrorClass::Rejection => return Ok(Err(error)),
            ErrorClass::Conflict | ErrorClass::Outage => {}
        }
        let error = chain(&error);
        tracing::error!(consumer = &*instance.name, error, "database operation failed; retrying");
        instance.status.record_error(&error);
        instance.sleep(self.outage_delays.next()).await.map(Ok)
    }
}

/// Runs `operation`, retrying conflicts and outages. Returns a rejection as the inner error.
pub(crate) async fn try_with_retry<T: Send, F>(
    instance: &Instance,
    operation: impl Fn() -> F + Sync,
) -> Result<Result<T, StoreError>, Abort>
where
    F: Future<Output = Result<T, StoreError>> + Send,
{
    let output = AttemptValue(Mutex::new(None));
    match retry_outages(instance, &|| output.store(operation())).await? {
        Ok(()) => output.take().map(Ok),
        Err(rejection) => Ok(Err(rejection)),
    }
}

/// Runs an `operation` of the startup, retrying conflicts, outages and statement timeouts. Other rejections are fatal.
///
/// A release that adds a handler to a projection waits for a delivery of the previous release, which can be slow.
pub(crate) async fn with_retry<T: Send, F>(instance: &Instance, operation: impl Fn() -> F + Sync) -> Result<T, Abort>
where
    F: Future<Output = Result<T, StoreError>> + Send,
{
    let output = AttemptValue(Mutex::new(None));
    retry_timeouts(instance, &|| output.store(operation())).await?;
    output.take()
}

/// Starts one attempt, which stores its value in an [`AttemptValue`]. The retry loops are therefore compiled only once.
type Operation<'a> = &'a (dyn Fn() -> BoxFuture<'a, Result<(), StoreError>> + Sync);

/// The value of the attempt that has succeeded.
struct AttemptValue<T>(Mutex<Option<T>>);

impl<T: Send> AttemptValue<T> {
    fn store<'a>(
        &'a self,
        attempt: impl Future<Output = Result<T, StoreError>> + Send + 'a,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let value = attempt.await?;
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            Ok(())
        })
    }

    /// Does not fail after a successful attempt.
    fn take(&self) -> Result<T, Abort> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take().ok_or(Abort::Shutdown)
    }
}

fn retry_outages<'a>(
    instance: &'a Instance,
    operation: Operation<'a>,
) -> BoxFuture<'a, Result<Result<(), StoreError>, Abort>> {
    Box::pin(db::with_deadlines(async move {
        let mut retry = Retry::new(instance);
        loop {
            let connection = instance.quota.acquire().await;
            let Err(error) = operation().await else { return Ok(Ok(())) };
            drop(connection);
            let backend = instance.db.get_database_backend();
            let is_transient = error.database_error().is_some_and(|error| db::is_transient(backend, error));
            if is_transient && let Some(delay) = retry.next_conflict_delay() {
                instance.sleep(delay).await?;
            } else if let Err(rejection) = retry.back_off(error, is_transient).await? {
                return Ok(Err(rejection));
            }
        }
    }))
}

fn retry_timeouts<'a>(instance: &'a Instance, operation: Operation<'a>) -> BoxFuture<'a, Result<(), Abort>> {
    Box::pin(async move {
        let mut delays = outage_backoff();
        loop {
            match retry_outages(instance, operation).await? {
                Err(error) if error.database_error().is_some_and(db::is_statement_timeout) => {
                    let error = chain(&error);
                    tracing::error!(consumer = &*instance.name, error, "database operation failed; retrying");
                    instance.status.record_error(&error);
                }
                result => return result.map_err(|error| Abort::Fatal(ConsumerError::Tables(error))),
            }
            instance.sleep(delays.next()).await?;
        }
    })
}

/// The circumstances of a failed attempt.
#[derive(Clone, Copy, Default)]
pub(crate) struct Circumstances {
    /// How long the event has been parked.
    pub(crate) age: Duration,
    /// The remaining backoff, if the attempt preceded the event's retry time.
    pub(crate) early_by: Option<Duration>,
}

/// Returns the state in which to park an event after the given attempt failed.
pub(crate) fn park_state_after(
    failure: &Failure,
    attempt: u32,
    Circumstances { age, early_by }: Circumstances,
    config: &Config,
) -> ParkState {
    if let Some(requested) = failure.outage_delay() {
        // Waiting as long again doubles the delay without a count of retries.
        let retry_after = Some(config.retries.bounded(age.min(MAX_OUTAGE_DELAY)).max(requested).max(MIN_OUTAGE_DELAY));
        let reason = ParkReason::Unavailable;
        let attempts = attempt.saturating_sub(1);
        return ParkState { reason, attempts, retry_after, error: Some(failure.describe()) };
    }
    let error = failure.describe();
    let delay = if config.retries_forever() {
        // A quarantine would free no other event, and would need an operator even after the cause has ended.
        Some(config.retries.bounded(config.retries.delay_forever(attempt).min(MAX_OUTAGE_DELAY)))
    } else {
        config.retries.for_consumer().delay_after(attempt)
    };
    let (reason, attempts, retry_after) = match delay {
        // The event is not at fault, so the attempt does not count.
        _ if failure.needs_upgrade() => {
            (ParkReason::NewerVersion, attempt.saturating_sub(1), Some(config.upgrade_retry_interval))
        }
        _ if early_by.is_some() && !failure.is_permanent() => {
            (ParkReason::Failing, attempt.saturating_sub(1), early_by)
        }
        Some(delay) if !failure.is_permanent() => (ParkReason::Failing, attempt, Some(delay)),
        _ => (ParkReason::Quarantined, attempt, None),
    };
    ParkState { reason, attempts, retry_after, error: Some(error) }
}

#[cfg(test)]
mod tests {
    use sea_orm::{ConnAcquireErr, DbErr, RuntimeErr};

    use super::*;
    use crate::event::DecodeError;

    fn parked_as(failure: &Failure, attempt: u32) -> (ParkReason, u32, bool) {
        let state = park_state_after(failure, attempt, Circumstances::default(), &Config::default());
        (state.reason, state.attempts, state.retry_after.is_some())
    }

    #[test]
    fn closed_pool_is_not_an_outage() {
        let error = StoreError::Db(DbErr::ConnectionAcquire(ConnAcquireErr::ConnectionClosed));
        assert_eq!(classify(&error, false, 0), ErrorClass::PoolClosed);
    }

    #[test]
    fn statement_error_is_a_rejection_unless_transient() {
        let error = StoreError::Db(DbErr::Custom("failed".into()));
        assert_eq!(classify(&error, false, 0), ErrorClass::Rejection);
        assert_eq!(classify(&error, true, 0), ErrorClass::Conflict);
    }

    #[test]
    fn repeated_isolated_disconnects_become_a_rejection() {
        let error = StoreError::Db(DbErr::Conn(RuntimeErr::Internal("disconnected".into())));
        assert_eq!(classify(&error, false, MAX_DISCONNECTS - 1), ErrorClass::Outage);
        assert_eq!(classify(&error, false, MAX_DISCONNECTS), ErrorClass::Rejection);
    }

    #[test]
    fn handler_failure_is_quarantined_after_last_attempt() {
        let failure = Failure::Handler("failed".into());
        assert_eq!(parked_as(&failure, 26), (ParkReason::Failing, 26, true));
        assert_eq!(parked_as(&failure, 27), (ParkReason::Quarantined, 27, false));
    }

    #[test]
    fn early_attempt_keeps_the_schedule_unless_its_failure_is_permanent() {
        let early = Circumstances { early_by: Some(Duration::from_secs(90)), ..Circumstances::default() };
        let state = park_state_after(&Failure::Handler("failed".into()), 27, early, &Config::default());
        assert_eq!((state.reason, state.attempts, state.retry_after), (ParkReason::Failing, 26, early.early_by));
        let state = park_state_after(&Failure::Unreadable("crashed".into()), 2, early, &Config::default());
        assert_eq!(state.reason, ParkReason::Quarantined);
    }

    #[test]
    fn outage_uses_no_attempt_and_its_delay_grows() {
        let delay = |requested, age| {
            let failure =
                Failure::from_handler(crate::consumer::unavailable_for(Duration::from_secs(requested), "down"));
            let circumstances = Circumstances { age: Duration::from_secs(age), ..Circumstances::default() };
            let state = park_state_after(&failure, 8, circumstances, &Config::default());
            assert_eq!((state.reason, state.attempts), (ParkReason::Unavailable, 7));
            state.retry_after.map(|delay| delay.as_secs())
        };
        assert_eq!([delay(0, 0), delay(0, 20), delay(0, 3_600), delay(900, 0)], [1, 20, 30, 900].map(Some));
    }

    #[test]
    fn unreadable_event_is_quarantined_immediately() {
        assert_eq!(parked_as(&Failure::Unreadable("not JSON".into()), 1), (ParkReason::Quarantined, 1, false));
    }

    #[test]
    fn waiting_for_upgrade_uses_no_attempt() {
        let failure = Failure::Decode(DecodeError::UnknownType { event_type: "order.split".into() });
        assert_eq!(parked_as(&failure, 8), (ParkReason::NewerVersion, 7, true));
    }
}
