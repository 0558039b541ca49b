//! Identifies and quarantines an event that kills its process.
//!
//! After a crash, an instance *tracks* older events: its row lists them while they run, at the usual concurrency. An
//! event that two crashed instances have listed is a *suspect*, and runs alone while the instance's row names it. The
//! rows that crashed instances leave behind therefore count the event's crashes.
//!
//! Parking the suspects instead would let a random kill reorder a serial projection.

use std::{slice, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    gate::{GATE, GateGuard},
    processor::Processor,
};
use crate::{
    consumer::{
        base::{
            suspects::{Precaution, may_have_crashed},
            types::{Abort, AttemptInfo, FailedAttempt, Failure, Outcome, PriorAttempt, WorkItem},
        },
        instance::{
            retry::{SUSPECT_DELAY, Setback, try_with_retry, with_retry},
            shared::Instance,
        },
    },
    event::Envelope,
    store::inbox::instances::{HEARTBEAT_INTERVAL, LIVENESS_PROBE},
    telemetry::without_logging,
};

const MAX_CRASHES: usize = 3;

/// Searches for instances that may have crashed.
pub(crate) fn detect(instance: &Instance) -> BoxFuture<'_, Result<(), Abort>> {
    Box::pin(async move {
        let mut peers = with_retry(instance, || instance.store.heartbeat.peers(&instance.db)).await?;
        peers.retain(may_have_crashed);
        instance.suspects().set_crashed(&peers);
        Ok(())
    })
}

/// Repeats the search after the liveness probe. Then removes finished events from the row until `stop` is cancelled.
pub(crate) fn maintain<'a>(instance: &'a Instance, stop: &'a CancellationToken) -> BoxFuture<'a, ()> {
    let Instance { name, db, store, .. } = instance;
    Box::pin(without_logging(async move {
        if timeout(LIVENESS_PROBE, stop.cancelled()).await.is_err()
            && let Ok(mut peers) = store.heartbeat.peers(db).await
        {
            peers.retain(|peer| peer.has_crashed);
            if !peers.is_empty() {
                tracing::info!(
                    consumer = &**name,
                    instances = peers.len(),
                    "earlier instances ended without a shutdown"
                );
            }
            instance.suspects().set_crashed(&peers);
        }
        while timeout(HEARTBEAT_INTERVAL, stop.cancelled()).await.is_err() {
            let _ = stop.run_until_cancelled(store_running(instance)).await;
        }
    }))
}

/// Counts events as running until it is dropped.
pub(crate) struct Tracked<'a> {
    instance: &'a Instance,
    events: Vec<Uuid>,
}

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        self.instance.suspects().end_tracking(&self.events);
    }
}

/// Stores those of the events as running that need it. The caller must hold no connection.
pub(crate) async fn track<'a>(
    processor: &'a Processor,
    events: &[Arc<Envelope>],
) -> Result<Option<Tracked<'a>>, Setback<'static>> {
    let instance = processor.instance();
    if !instance.suspects().is_active() {
        return Ok(None);
    }
    let events: Vec<_> = events
        .iter()
        .filter(|event| processor.precaution(event) == Some(Precaution::Track))
        .map(|event| event.context.event_id)
        .collect();
    if events.is_empty() {
        return Ok(None);
    }
    instance.suspects().begin_tracking(&events);
    let tracked = Tracked { instance, events };
    store_running(instance).await?;
    Ok(Some(tracked))
}

/// Waits until the row has every change so far. Concurrent calls share a write.
fn store_running(instance: &Instance) -> BoxFuture<'_, Result<(), Setback<'static>>> {
    Box::pin(async move {
        let needed = instance.suspects().version();
        let mut stored = instance.tracked_version.lock().await;
        if *stored < needed {
            let write = || async {
                let (events, version) = instance.suspects().running();
                instance.store.heartbeat.set_running(&instance.db, &events).await.map(|()| version)
            };
            *stored = try_with_retry(instance, write).await?.map_err(Setback::Rejected)?;
        }
        Ok(())
    })
}

/// Waits until the process allows an attempt. Fails if shutdown is requested meanwhile.
pub(crate) async fn admit(instance: &Instance, isolated_event: Option<Uuid>) -> Result<GateGuard<'static>, Abort> {
    let entering = GATE.enter(isolated_event, instance.config.handler_timeout);
    instance.finish_within(Duration::ZERO, entering).await.ok_or(Abort::Shutdown)
}

/// A work item's permission to run, and the precautions that last across its attempts.
pub(crate) struct Admission<'a> {
    processor: &'a Processor,
    tracked: Vec<Tracked<'a>>,
    guard: Option<GateGuard<'static>>,
    isolated_event: Option<Uuid>,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(processor: &'a Processor) -> Self {
        Self { processor, tracked: Vec::new(), guard: None, isolated_event: None }
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.isolated_event.is_some()
    }

    /// Waits until `item` may run, unless it has been admitted. Only a transaction reveals which parked event is next,
    /// so the previous attempt may have found a `suspect`, which this tracks, isolates or quarantines.
    pub(crate) async fn enter(
        &mut self,
        item: &WorkItem,
        suspect: Option<(AttemptInfo, Precaution)>,
        prior: &mut PriorAttempt,
    ) -> Result<(), Setback<'a>> {
        let instance = self.processor.instance();
        match suspect {
            Some((info, Precaution::Track)) => self.tracked.extend(track(self.processor, info.event.as_slice()).await?),
            // Another parked event became the next one while the first suspect was waiting.
            Some((_, Precaution::Isolate)) if self.is_isolated() => self.leave(None).await,
            Some((info, Precaution::Isolate)) => {
                let event_id = info.event_id;
                self.leave(None).await;
                self.guard = Some(isolate(instance, info, prior).await?);
                self.isolated_event = Some(event_id);
            }
            None => {}
        }
        if self.guard.is_none() {
            self.guard = Some(admit(instance, None).await?);
            if let WorkItem::Delivery(event) = item {
                self.tracked.extend(track(self.processor, slice::from_ref(event)).await?);
            }
        }
        Ok(())
    }

    /// Ends the precautions and the permission. `outcome` is that of the last attempt, if it has committed.
    pub(crate) async fn leave(&mut self, outcome: Option<&Outcome>) {
        if let Some(event_id) = self.isolated_event.take() {
            let instance @ Instance { db, store, .. } = self.processor.instance();
            let has_ended = outcome.is_some_and(|outcome| !matches!(outcome, Outcome::Unchanged));
            if has_ended {
                instance.suspects().acquit(event_id);
            }
            // An error must not hide a commit. At worst, it attributes one unrelated crash to the event.
            let _ = try_with_retry(instance, || store.heartbeat.end_isolation(db, event_id, has_ended)).await;
        }
        self.tracked.clear();
        self.guard = None;
    }
}

/// Waits until the event is alone and records its attempt. After too many crashes, sets a permanent failure instead.
fn isolate<'a>(
    instance: &'a Instance,
    info: AttemptInfo,
    prior: &'a mut PriorAttempt,
) -> BoxFuture<'a, Result<GateGuard<'static>, Setback<'static>>> {
    Box::pin(async move {
        let db = &instance.db;
        let row = &instance.store.heartbeat;
        let event_id = info.event_id;

        let mut peers = try_with_retry(instance, || row.peers(db)).await?.map_err(Setback::Rejected)?;
        peers.retain(|peer| peer.isolated_event == Some(event_id));
        let crashes = peers.iter().filter(|peer| peer.has_crashed).count();
        // Parking the event reads its omitted payload, which may be what crashes. That attempt must count too.
        let limit = MAX_CRASHES + usize::from(info.event().and_then(Envelope::omitted_bytes).is_some());
        if crashes < limit.min(peers.len()) && peers.len() >= MAX_CRASHES {
            // Each of the others will either end its attempt or miss a heartbeat.
            return Err(Setback::Blocked(SUSPECT_DELAY));
        }
        let guard = if crashes >= limit {
            admit(instance, None).await?
        } else {
            let consumer = &*instance.name;
            tracing::warn!(consumer, %event_id, "event was running in several crashes; running it alone");
            let guard = admit(instance, Some(event_id)).await?;
            try_with_retry(instance, || row.begin_isolation(db, event_id)).await?.map_err(Setback::Rejected)?;
            guard
        };
        if crashes >= MAX_CRASHES {
            let failure = Failure::Unreadable(format!(
                "the process crashed {crashes} times while handling only this event; check the handler for a stack \
                 overflow, an abort or excessive memory use"
            ));
            *prior = PriorAttempt::Failed(FailedAttempt { info, failure });
        }
        Ok(guard)
    })
}
