//! The relay's task. Starts the state machine's commands and feeds it results, signals and the time.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    task::{JoinSet, coop::unconstrained},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    executor::{Executor, publish},
    state::RelayState,
    status::RelayStatus,
    types::{Command, Input, Operation},
};
use crate::{
    db::StoreError,
    notify::{
        ListenerState,
        signal::{self, SignalCounters},
    },
    store::outbox::lanes::Lease,
    telemetry,
    transport::Publisher,
};

/// Maximum number of publish results to handle before starting new commands.
const MAX_RESULTS_PER_TURN: usize = 256;
/// The number of buffered events from which reads and completions run in their own tasks, in parallel with publishing.
/// Fewer events are published faster than another thread wakes up.
const SPAWN_THRESHOLD: usize = 64;

pub(super) struct Driver {
    state: RelayState,
    executor: Arc<Executor>,
    status: watch::Sender<RelayStatus>,
}

impl Driver {
    /// Registers the relay and claims its first lanes. Returns errors instead of retrying, except for a bad setting.
    ///
    /// If `is_deferred`, leaves both to [`run`](Self::run), so that a waiting relay keeps no lanes from others.
    pub(super) async fn register(
        mut state: RelayState,
        executor: Arc<Executor>,
        status: watch::Sender<RelayStatus>,
        is_deferred: bool,
    ) -> Result<Self, StoreError> {
        executor.delete_stale_relays().await?;
        if is_deferred {
            tracing::info!(relay = %executor.relay_id(), "relay starts once the service's sources have connected");
            return Ok(Self { state, executor, status });
        }
        // A new state machine starts with a renewal and a claim.
        for _ in 0..2 {
            let Some(Command::Database(operation)) = state.next_command(Instant::now()) else { break };
            match Arc::clone(&executor).execute(operation, Duration::MAX).await {
                input @ Input::Renewed(Err(StoreError::Setting { .. })) => state.handle(input, Instant::now()),
                Input::Renewed(Err(error)) | Input::Claimed(Err(error)) => return Err(error),
                input => state.handle(input, Instant::now()),
            }
        }
        status.send_replace(state.status(Instant::now()));
        let database = executor.database();
        tracing::info!(relay = %executor.relay_id(), lanes = status.borrow().lanes, %database, "relay started");
        Ok(Self { state, executor, status })
    }

    /// Waits for `gate`, and then runs until a graceful shutdown finishes or the connection pool is closed.
    pub(super) async fn run(
        mut self,
        publisher: &impl Publisher,
        publish_timeout: Duration,
        gate: Option<CancellationToken>,
        mut signals: Signals,
    ) -> Result<(), StoreError> {
        let executor = Arc::clone(&self.executor);
        let database = executor.database();
        if let Some(gate) = gate {
            tokio::select! {
                () = gate.cancelled() => tracing::info!(relay = %self.executor.relay_id(), %database, "relay started"),
                () = signals.shutdown.cancelled() => return Ok(()),
            }
            // A broker that was down at startup may have answered since.
            self.state.handle(Input::Identified(signals.conflicts.borrow().clone()), Instant::now());
        }
        let mut in_flight = FuturesUnordered::new();
        let mut operations = FuturesUnordered::new();
        let leases = loop {
            let mut now = Instant::now();
            while let Some(command) = self.state.next_command(now) {
                match command {
                    Command::Database(operation) => {
                        let started = self.start(operation).await;
                        operations.push(started);
                    }
                    Command::Publish(batch) => in_flight.push(publish(publisher, batch, publish_timeout, &executor)),
                }
                now = Instant::now();
            }
            self.report_status(&signals, now);
            if let Some(exit) = self.state.poll_exit(now) {
                break exit?;
            }

            tokio::select! {
                Some(input) = in_flight.next() => {
                    let ready = std::iter::from_fn(|| in_flight.next().now_or_never()?).take(MAX_RESULTS_PER_TURN);
                    for input in std::iter::once(input).chain(ready) {
                        self.state.handle(input, Instant::now());
                    }
                    // Poll the operations here so that a stream of publish results cannot delay them. The loop above
                    // may have used up Tokio's cooperative budget, hence `unconstrained`.
                    while let Some(Some(input)) = unconstrained(operations.next()).now_or_never() {
                        self.state.handle(input, Instant::now());
                    }
                }
                Some(input) = operations.next() => self.state.handle(input, Instant::now()),
                signal = signals.next() => {
                    if let Some(input) = signal {
                        self.state.handle(input, Instant::now());
                    }
                }
                () = sleep_until(self.state.next_deadline(now)) => {}
            }
        };
        // An operation that outlived the shutdown timeout may hold the pool's only connection.
        drop((in_flight, operations));
        self.deregister(&leases).await;
        Ok(())
    }

    /// Returns a future for the operation's result. Dropping it cancels the operation.
    async fn start(&self, operation: Operation) -> BoxFuture<'static, Input> {
        let is_bulk = matches!(operation, Operation::Scan(_) | Operation::Prefetch(_) | Operation::Complete { .. });
        let timeout = self.executor.timeout(&operation);
        let future = Arc::clone(&self.executor).execute(operation, timeout);
        if !is_bulk || self.state.buffered_events() < SPAWN_THRESHOLD {
            return future;
        }
        let mut task = JoinSet::new();
        task.spawn(future);
        // The new task is in this worker's LIFO slot, from which other workers cannot steal it.
        tokio::task::yield_now().await;
        Box::pin(async move {
            match task.join_next().await {
                Some(Ok(input)) => input,
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down and will drop the relay too.
                _ => std::future::pending().await,
            }
        })
    }

    fn report_status(&self, signals: &Signals, now: Instant) {
        self.status.send_if_modified(|status| {
            let cleanup = status.cleanup.clone();
            let notifications = signals.seen_remote.status.clone();
            let previous = std::mem::replace(status, RelayStatus { notifications, cleanup, ..self.state.status(now) });
            previous != *status
        });
    }

    async fn deregister(&self, leases: &[Lease]) {
        let relay = self.executor.relay_id();
        if let Err(error) = self.executor.deregister(leases).await {
            let error = telemetry::chain(&error);
            tracing::warn!(%relay, error, "failed to release lanes; they become free when their leases expire");
            self.status
                .send_modify(|status| status.last_error = Some(format!("failed to release lanes: {error}").into()));
        } else {
            self.status.send_modify(|status| status.lanes = 0);
            tracing::info!(%relay, published = self.status.borrow().published, "relay stopped");
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.status.send_modify(|status| status.running = false);
    }
}

/// Turns the shutdown request, identity checks and notifications from this and other processes into inputs.
pub(super) struct Signals {
    shutdown: CancellationToken,
    seen_shutdown: bool,
    local: watch::Receiver<SignalCounters>,
    seen_local: SignalCounters,
    /// Closed if the relay does not listen.
    remote: watch::Receiver<ListenerState>,
    seen_remote: ListenerState,
    conflicts: watch::Receiver<Option<Arc<str>>>,
}

impl Signals {
    pub(super) fn new(
        shutdown: CancellationToken,
        remote: watch::Receiver<ListenerState>,
        conflicts: watch::Receiver<Option<Arc<str>>>,
    ) -> Self {
        let local = signal::subscribe();
        let seen_local = *local.borrow();
        let seen_remote = ListenerState { status: remote.borrow().status.clone(), ..ListenerState::default() };
        Self { shutdown, seen_shutdown: false, local, seen_local, remote, seen_remote, conflicts }
    }

    /// Waits for a signal. Returns `None` if only the listener's status changed. Cancel safe.
    async fn next(&mut self) -> Option<Input> {
        tokio::select! {
            () = self.shutdown.cancelled(), if !self.seen_shutdown => {
                self.seen_shutdown = true;
                Some(Input::Shutdown)
            }
            Ok(()) = self.conflicts.changed() => Some(Input::Identified(self.conflicts.borrow().clone())),
            Ok(local) = self.local.wait_for(|local| *local != self.seen_local) => {
                take_signal(&mut self.seen_local, *local)
            }
            Ok(remote) = self.remote.wait_for(|remote| *remote != self.seen_remote) => {
                self.seen_remote.status.clone_from(&remote.status);
                take_signal(&mut self.seen_remote.signals, remote.signals)
            }
        }
    }
}

/// Returns an input for a counter that changed, and marks it as seen. A commit subsumes a hint.
fn take_signal(seen: &mut SignalCounters, current: SignalCounters) -> Option<Input> {
    if std::mem::replace(&mut seen.repairs, current.repairs) != current.repairs {
        return Some(Input::Repaired);
    }
    let previous = std::mem::replace(seen, current);
    if previous.commits == current.commits {
        (previous.hints != current.hints).then_some(Input::Appended)
    } else {
        Some(Input::Committed)
    }
}
