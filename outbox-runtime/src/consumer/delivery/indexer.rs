//! Sends the documents of events to an external index, before a transaction records the events.
//!
//! An attempt commits a new version and then reads the current rows. Take the successful attempt for a document's last
//! event: every attempt with the same or a higher version reads after that event's commit. An index that keeps the
//! highest version therefore ends with the current document. This needs no lease and no order, so sending is harmless
//! even for an instance that has been superseded, or for an event that is then parked.
//!
//! A batch is sent before its transaction. If that transaction records only some events, as when sequences are joined
//! mid-stream, the others need no further call.
//!
//! After a failed call, the events arrive individually. If the first fails too, it is parked as usual, so an outage
//! costs two calls. Each one that succeeds also sends some of the following events, half as many after each failure.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::{
    index::{Calls, Refresh},
    watchdog::Watchdog,
};
use crate::{
    backoff::FailureBackoff,
    consumer::{
        base::{
            config::MAX_BATCH_SIZE,
            delivery::Delivery,
            types::{AttemptError, AttemptInfo, Failure},
        },
        instance::shared::Instance,
    },
    db::{ConnectionRef, StoreError, in_effects, without_deadlines},
    event::Envelope,
    telemetry::span,
};

#[derive(derive_more::Debug)]
#[debug("Indexer {{ .. }}")]
pub(crate) struct Indexer {
    index: Box<dyn Refresh>,
    calls: Calls,
    instance: Arc<Instance>,
    watchdog: Arc<Watchdog>,
    batch: Mutex<Batch>,
    backoff: Mutex<FailureBackoff>,
}

/// The progress of the latest batch. Events are compared by address, because a repaired event keeps its ID.
#[derive(Default)]
struct Batch {
    sent: Vec<Weak<Envelope>>,
    unsent: Vec<Weak<Envelope>>,
    /// How many of `unsent` the next attempt takes.
    step: usize,
}

impl Indexer {
    pub(crate) fn new(index: Box<dyn Refresh>, instance: Arc<Instance>, watchdog: Arc<Watchdog>) -> Self {
        let calls = Calls::new(instance.config.batch_size.unwrap_or(MAX_BATCH_SIZE), instance.config.handler_timeout);
        Self { index, calls, instance, watchdog, batch: Mutex::default(), backoff: Mutex::default() }
    }

    /// See [`Calls::take_progress`].
    pub(crate) fn take_progress(&self) -> bool {
        self.calls.take_progress()
    }

    /// Returns whether the event's documents were sent with the latest batch.
    pub(crate) fn has_sent(&self, event: &Envelope) -> bool {
        lock(&self.batch).sent.iter().any(|sent| std::ptr::eq(sent.as_ptr(), event))
    }

    /// Tries to send the documents of all events except duplicates. The caller must hold no connection.
    pub(crate) async fn send_batch(&self, mut events: Vec<Arc<Envelope>>) {
        if events.is_empty() {
            return;
        }
        let Instance { db, store, quota, .. } = &*self.instance;
        let ids: Vec<_> = events.iter().map(|event| event.context.event_id).collect();
        let connection = quota.acquire().await;
        let known = store.parked.find_known(&ConnectionRef::pool(db), &ids).await.unwrap_or_default();
        drop(connection);
        events.retain(|event| !known.contains(&event.context.event_id));
        let unsent = events.iter().map(Arc::downgrade).collect();
        *lock(&self.batch) = Batch { sent: Vec::new(), unsent, step: events.len() };
        self.continue_batch().await;
    }

    /// Sends the documents of one event, and then continues a failed batch. The caller must hold no connection.
    pub(crate) async fn send_one(&self, info: AttemptInfo, delivery: &Delivery) -> Result<(), AttemptError> {
        if let Some(delay) = self.outage_delay() {
            return Err(AttemptError::Contended(delay));
        }
        lock(&self.batch).unsent.retain(|event| !std::ptr::eq(event.as_ptr(), delivery.envelope()));
        if let Err(failure) = self.attempt(std::slice::from_ref(delivery)).await? {
            if failure.outage_delay().is_some() {
                lock(&self.backoff).record_failure(Instant::now());
            }
            return Err(AttemptError::failed(info, failure));
        }
        self.continue_batch().await;
        Ok(())
    }

    /// Slows down a projection that an outage does not halt. It would otherwise park its whole backlog, and parked
    /// events cannot share a call.
    fn outage_delay(&self) -> Option<Duration> {
        #[cfg(feature = "testing")]
        if self.instance.probe.is_active() {
            return None;
        }
        let now = Instant::now();
        let retry_at = lock(&self.backoff).delay(now);
        (retry_at > now && !self.instance.config.keeps_feed_order()).then(|| retry_at.duration_since(now))
    }

    async fn continue_batch(&self) {
        let Instance { name, shutdown, .. } = &*self.instance;
        // An attempt that blocks its thread is abandoned with the batch, so that it is not repeated.
        let mut batch = mem::take(&mut *lock(&self.batch));
        let size = batch.step.min(batch.unsent.len());
        let deliveries: Vec<_> = batch
            .unsent
            .iter()
            .take(size)
            .filter_map(|event| Some(Delivery::new(event.upgrade()?, Arc::clone(name), 1)))
            .collect();
        if !deliveries.is_empty() && !shutdown.is_cancelled() {
            if matches!(self.attempt(&deliveries).await, Ok(Ok(()))) {
                batch.sent.extend(batch.unsent.drain(..size));
                batch.step = size * 2;
            } else {
                // The error may quote a redacted field. It is stored if an event also fails separately.
                tracing::warn!(consumer = &**name, size, "failed to send a batch to the index; sending fewer events");
                batch.step = size.div_ceil(2);
            }
        }
        *lock(&self.batch) = batch;
    }

    /// Takes a version, and then calls the application. Returns its failure as the inner error.
    async fn attempt(&self, deliveries: &[Delivery]) -> Result<Result<(), Failure>, StoreError> {
        let Instance { name, db, store, quota, status, .. } = &*self.instance;
        let connection = quota.acquire().await;
        let version = store.registry.next_index_version(db).boxed().await?;
        drop(connection);
        // Releasing the connection may have woken a task that only this thread can run, and the index may block it.
        tokio::task::yield_now().await;

        let span = span::handle_batch(name, deliveries.len(), deliveries.iter().map(|one| &one.envelope().context));
        let event_id = if let [only] = deliveries { Some(only.event_id()) } else { None };
        let refresh = self.index.refresh(deliveries, version, &self.calls, db);
        let refresh = AssertUnwindSafe(refresh).catch_unwind().instrument(span.clone()).boxed();
        let refresh = self.watchdog.watch(event_id, without_deadlines(in_effects(db, refresh)));
        let started_at = Instant::now();
        let result = refresh.await.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)));
        status.record_handler("(batch)", started_at);
        match &result {
            Ok(()) => lock(&self.backoff).reset(),
            Err(failure) => span::fail(&span, failure.error_type()),
        }
        Ok(result)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
