//! Detects application code that blocks its thread, which no timeout can cancel.
//!
//! This needs one thread per process. If the blocked worker was the last to poll Tokio's I/O driver, no timer or socket
//! makes progress until another worker is woken from outside the runtime.
//!
//! The thread times single polls, because an effect's steps may outlast `handler_timeout`. An attempt has its own task,
//! so that its job can quarantine and acknowledge the event without it.

use std::{
    collections::HashSet,
    future::{pending, poll_fn},
    panic::resume_unwind,
    sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak},
    thread::{self, ThreadId},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{runtime::Handle, sync::oneshot, task::JoinError};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::Instrument as _;
use uuid::Uuid;

use crate::{consumer::base::status::StatusReporter, db::with_deadlines, task::spawn_on};

const INTERVAL: Duration = Duration::from_millis(250);

static WATCHDOGS: Mutex<Vec<Weak<Watchdog>>> = Mutex::new(Vec::new());

tokio::task_local! {
    static BLOCKED: CancellationToken;
}

/// A running call of `Future::poll`.
#[derive(Debug)]
struct RunningPoll {
    thread: ThreadId,
    /// `None` for a batch handler.
    event_id: Option<Uuid>,
    blocked: CancellationToken,
    /// Counted in checks, so that it excludes any time in which the whole process was suspended.
    duration: Duration,
    report: Option<Report>,
}

/// Ends the report of a blocked call when dropped.
type Report = oneshot::Sender<()>;

#[derive(Debug)]
pub(crate) struct Watchdog {
    calls: Mutex<Vec<RunningPoll>>,
    /// The events whose attempts were abandoned, until they are quarantined.
    abandoned: Mutex<HashSet<Uuid>>,
    status: StatusReporter,
    limit: Duration,
    runtime: OnceLock<Handle>,
}

impl Watchdog {
    pub(crate) fn start(status: StatusReporter, handler_timeout: Duration) -> Arc<Self> {
        static THREAD: Once = Once::new();

        THREAD.call_once(|| {
            if let Err(error) = thread::Builder::new().name("outbox-watchdog".to_owned()).spawn(monitor) {
                tracing::warn!(%error, "failed to start the watchdog for handlers");
            }
        });
        let limit = handler_timeout.max(Duration::from_secs(1));
        let (calls, abandoned, runtime) = Default::default();
        let watchdog = Arc::new(Self { calls, abandoned, status, limit, runtime });
        lock(&WATCHDOGS).push(Arc::downgrade(&watchdog));
        watchdog
    }

    /// Runs `future`, and reports the event while a single poll exceeds the handler timeout.
    pub(crate) fn watch<F: Future>(&self, event_id: Option<Uuid>, future: F) -> impl Future<Output = F::Output> {
        self.runtime.get_or_init(Handle::current);
        let mut future = Box::pin(future);
        poll_fn(move |context| {
            let thread = thread::current().id();
            let blocked = BLOCKED.try_with(Clone::clone).unwrap_or_default();
            lock(&self.calls).push(RunningPoll { thread, event_id, blocked, duration: Duration::ZERO, report: None });
            let _guard = PollGuard(self, thread);
            future.as_mut().poll(context)
        })
    }

    /// Returns whether the event is blocking a thread, or has done so since it was [forgotten](Self::forget).
    pub(crate) fn has_blocked(&self, event_id: Uuid) -> bool {
        let was_abandoned = lock(&self.abandoned).contains(&event_id);
        was_abandoned || lock(&self.calls).iter().any(|call| call.event_id == Some(event_id) && call.report.is_some())
    }

    pub(crate) fn forget(&self, event_id: Uuid) {
        lock(&self.abandoned).remove(&event_id);
    }

    fn check(&self) {
        let Some(runtime) = self.runtime.get() else { return };
        let mut calls = lock(&self.calls);
        if !calls.is_empty() {
            // Wakes an idle worker, which then takes over the I/O driver.
            spawn_on(runtime, async {});
        }
        for call in &mut *calls {
            call.duration += INTERVAL;
            if call.report.is_none() && call.duration > self.limit + INTERVAL {
                call.report = Some(self.report(call.event_id, runtime));
                lock(&self.abandoned).extend(call.event_id);
                call.blocked.cancel();
            }
        }
    }

    fn report(&self, event_id: Option<Uuid>, runtime: &Handle) -> Report {
        let subject = event_id.map_or_else(|| "a batch".to_owned(), |id| format!("event {id}"));
        let consumer = self.status.consumer();
        let event_id = event_id.map(tracing::field::display);
        let limit = self.limit;
        tracing::error!(consumer, event_id, ?limit, "handler is blocking its thread; use `spawn_blocking`");
        self.status.record_error(&format!("the handler of {subject} is blocking its thread"));
        let status = self.status.clone();
        let (report, ended) = oneshot::channel::<()>();
        spawn_on(runtime, async move {
            let _stall = status.stall_guard();
            let _ = ended.await;
        });
        report
    }
}

/// Runs `attempt` in its own task, so that the caller can continue if it blocks its thread. Returns `None` in that case.
pub(crate) async fn supervise<T: Send + 'static>(attempt: BoxFuture<'static, T>) -> Option<T> {
    let blocked = CancellationToken::new();
    let task = tokio::spawn(BLOCKED.scope(blocked.clone(), with_deadlines(attempt)).in_current_span());
    match blocked.run_until_cancelled(AbortOnDropHandle::new(task)).await?.map_err(JoinError::try_into_panic) {
        Ok(output) => Some(output),
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => pending().await,
    }
}

fn monitor() {
    loop {
        thread::sleep(INTERVAL);
        let mut watchdogs = lock(&WATCHDOGS);
        watchdogs.retain(|watchdog| watchdog.strong_count() > 0);
        for watchdog in watchdogs.iter().filter_map(Weak::upgrade) {
            watchdog.check();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct PollGuard<'a>(&'a Watchdog, ThreadId);

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.calls).retain(|call| call.thread != self.1);
    }
}
