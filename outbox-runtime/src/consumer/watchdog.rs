//! Detects application code that blocks its thread, which no timeout can cancel.
//!
//! This needs one thread per process. If the blocked worker was the last to poll Tokio's I/O driver, no timer or socket
//! makes progress until another worker is woken from outside the runtime.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

use tokio::{runtime::Handle, sync::oneshot};
use uuid::Uuid;

use super::status::StatusReporter;

const INTERVAL: Duration = Duration::from_millis(250);

static WATCHDOGS: Mutex<Vec<Weak<Watchdog>>> = Mutex::new(Vec::new());

/// The start of a running call of `Future::poll`, and its event. A batch handler has no single event.
type Call = (Instant, Option<Uuid>);
/// Ends the report of a blocked call when dropped.
type Report = oneshot::Sender<()>;

#[derive(Debug)]
pub(super) struct Watchdog {
    calls: Mutex<Vec<(Call, Option<Report>)>>,
    status: StatusReporter,
    limit: Duration,
    runtime: OnceLock<Handle>,
}

impl Watchdog {
    pub(super) fn start(status: StatusReporter, handler_timeout: Duration) -> Arc<Self> {
        static THREAD: Once = Once::new();

        THREAD.call_once(|| {
            if let Err(error) = thread::Builder::new().name("outbox-watchdog".to_owned()).spawn(monitor) {
                tracing::warn!(%error, "failed to start the watchdog for handlers");
            }
        });
        let limit = handler_timeout.max(Duration::from_secs(1));
        let watchdog = Arc::new(Self { calls: Mutex::default(), status, limit, runtime: OnceLock::new() });
        lock(&WATCHDOGS).push(Arc::downgrade(&watchdog));
        watchdog
    }

    /// Runs `future`, and reports the event while a single poll exceeds the handler timeout.
    pub(super) fn watch<F: Future>(&self, event_id: Option<Uuid>, future: F) -> impl Future<Output = F::Output> {
        self.runtime.get_or_init(Handle::current);
        let mut future = Box::pin(future);
        poll_fn(move |context| {
            let call = (Instant::now(), event_id);
            lock(&self.calls).push((call, None));
            let _guard = CallGuard(self, call);
            future.as_mut().poll(context)
        })
    }

    fn check(&self) {
        let Some(runtime) = self.runtime.get() else { return };
        let mut calls = lock(&self.calls);
        if !calls.is_empty() {
            // Wakes an idle worker, which then takes over the I/O driver.
            runtime.spawn(async {});
        }
        for ((started_at, event_id), report) in &mut *calls {
            if report.is_none() && started_at.elapsed() > self.limit {
                *report = Some(self.report(*event_id, runtime));
            }
        }
    }

    fn report(&self, event_id: Option<Uuid>, runtime: &Handle) -> Report {
        let subject = event_id.map_or_else(|| "a batch".to_owned(), |id| format!("event {id}"));
        let (consumer, event_id, limit) = (self.status.consumer(), event_id.map(tracing::field::display), self.limit);
        tracing::error!(consumer, event_id, ?limit, "handler is blocking its thread; use `spawn_blocking`");
        self.status.record_error(&format!("the handler of {subject} is blocking its thread"));
        let (status, (report, ended)) = (self.status.clone(), oneshot::channel::<()>());
        runtime.spawn(async move {
            let _stall = status.stall_guard();
            let _ = ended.await;
        });
        report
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

struct CallGuard<'a>(&'a Watchdog, Call);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.calls).retain(|(call, _)| *call != self.1);
    }
}
