//! The task that clears secrets. Clearing can be repeated, so every replica runs it without a lease.
//!
//! A consumer in this process names each event with secrets that it has applied or parked, which is then examined at
//! once. That is only a hint. A periodic scan of the newer part of the log finds the other events, and keeps those
//! that must wait in memory, so that it reads each part once.
//!
//! Suppose that an import commits after two hours, and its hints are lost. The scan has already passed its events. A
//! second scan therefore follows a week behind, where every secret is due.

use std::{collections::HashMap, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::{Instant, sleep, sleep_until},
};
use uuid::Uuid;

use super::recipients::{Inboxes, Recipients};
use crate::{
    db::{StoreError, tick, with_deadlines},
    retention::config::CleanupConfig,
    store::{
        outbox::{
            history::Range,
            secrets::{self, Scan, SecretEvent},
        },
        stats::verify::now,
    },
    telemetry::{chain, without_logging},
};

/// How long a secret waits for a consumer.
pub(crate) const MAX_AGE: TimeDelta = TimeDelta::weeks(1);
/// An event is invisible until its transaction commits, so the first scan stays this far behind.
const LONGEST_TRANSACTION: TimeDelta = TimeDelta::hours(1);
/// The second scan rarely finds anything, so it waits for this much of the log.
const OVERDUE_INTERVAL: TimeDelta = TimeDelta::hours(1);
/// Lets the hints of a burst share their statements.
const HINT_DELAY: Duration = Duration::from_millis(200);
const EVENTS_PER_LOOKUP: usize = 500;

/// Clears the secrets in one log.
pub(crate) struct Sweeper {
    log: DatabaseConnection,
    inboxes: Inboxes,
    config: CleanupConfig,
    /// The time that the first scan has reached. `None` until the first pass.
    scanned_until: Option<DateTime<Utc>>,
    /// The events that keep their secrets, with the times at which they were recorded.
    waiting: HashMap<Uuid, DateTime<Utc>>,
}

impl Sweeper {
    pub(crate) fn new(log: DatabaseConnection, inboxes: Inboxes, config: CleanupConfig) -> Self {
        Self { log, inboxes, config, scanned_until: None, waiting: HashMap::new() }
    }

    /// Runs until the pool is closed.
    pub(crate) async fn run(mut self, mut hints: Receiver<Uuid>) {
        let mut next_pass = Instant::now();
        loop {
            let result = tokio::select! {
                biased;
                () = sleep_until(next_pass) => {
                    let result = without_logging(with_deadlines(self.run_pass())).await;
                    next_pass = Instant::now() + tick::align_write(tick::CHORE_INTERVAL);
                    result
                }
                ids = receive(&mut hints) => without_logging(with_deadlines(self.examine_ids(&ids))).await,
            };
            match result {
                Ok(()) => {}
                Err(error) if error.is_closed() => return,
                Err(error) => tracing::warn!(error = chain(&error), "failed to clear secret fields; retrying later"),
            }
        }
    }

    /// Examines the waiting events, and continues the scans. The first pass also covers the newest events.
    fn run_pass(&mut self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let waiting: Vec<Uuid> = self.waiting.keys().copied().collect();
            self.examine_ids(&waiting).await?;
            let clock = now(&self.log).await?;
            let settled = clock - LONGEST_TRANSACTION;
            let recent = if let Some(time) = self.scanned_until {
                Range::between(time, settled)
            } else {
                Range::between(secrets::load_progress(&self.log, Scan::Recent).await?.unwrap_or_default(), clock)
            };
            self.scan(Scan::Recent, recent, settled).await?;

            let overdue = clock - MAX_AGE;
            let time = secrets::load_progress(&self.log, Scan::Overdue).await?.unwrap_or_default();
            if overdue - time < OVERDUE_INTERVAL {
                return Ok(());
            }
            self.scan(Scan::Overdue, Range::between(time, overdue), overdue).await
        })
    }

    /// Examines `range` page by page. The stored progress passes neither `settled` nor an event that keeps its secret.
    fn scan(&mut self, kind: Scan, range: Range, settled: DateTime<Utc>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let mut next = Some(range);
            while let Some(range) = next {
                let started_at = Instant::now();
                let (events, rest) = secrets::scan(&self.log, range).await?;
                self.examine(&events).await?;
                let reached = rest.map_or(settled, |rest| rest.after.timestamp.min(settled));
                if kind == Scan::Recent {
                    self.scanned_until = Some(reached);
                }
                let oldest = self.waiting.iter().min_by_key(|(_, time)| **time);
                let time = oldest.map_or(reached, |(_, time)| reached.min(*time));
                secrets::store_progress(&self.log, kind, time, oldest.map(|(id, _)| *id)).await?;
                next = rest;
                if next.is_some() {
                    sleep(self.config.pause_after(started_at.elapsed())).await;
                }
            }
            Ok(())
        })
    }

    /// Examines the whole log without pauses, for a test whose clock jumps.
    #[cfg(feature = "testing")]
    pub(crate) async fn run_once(mut self) -> Result<(), StoreError> {
        let mut next = Some(Range::since(&self.log, DateTime::UNIX_EPOCH).await?);
        while let Some(range) = next {
            let (events, rest) = secrets::scan(&self.log, range).await?;
            self.examine(&events).await?;
            next = rest;
        }
        Ok(())
    }

    fn examine_ids<'a>(&'a mut self, ids: &'a [Uuid]) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            for ids in ids.chunks(EVENTS_PER_LOOKUP) {
                let events = secrets::find(&self.log, ids).await?;
                // Another replica may have cleared some, and cleanup may have deleted others.
                for id in ids.iter().filter(|id| events.iter().all(|event| event.event_id != **id)) {
                    self.waiting.remove(id);
                }
                self.examine(&events).await?;
            }
            Ok(())
        })
    }

    /// Clears the events that are due, and keeps the others in `waiting`.
    async fn examine(&mut self, events: &[SecretEvent]) -> Result<(), StoreError> {
        self.waiting.extend(events.iter().map(|event| (event.event_id, event.recorded_at)));
        for events in events.chunks(EVENTS_PER_LOOKUP) {
            let recipients = Recipients::load(&self.log, &self.inboxes, events).await?;
            let deadline = now(&self.log).await? - MAX_AGE;
            for event in events.iter().filter(|event| event.recorded_at <= deadline || recipients.have(event)) {
                recipients.clear_copies(event).await?;
                if secrets::clear(&self.log, event).await? {
                    self.waiting.remove(&event.event_id);
                    for consumer in recipients.lacking(event) {
                        let event_id = event.event_id;
                        tracing::warn!(consumer, %event_id, "cleared a secret that a consumer may not have received");
                    }
                }
            }
        }
        Ok(())
    }
}

/// Waits for a hint, and returns it with those that follow shortly. The scan finds the event of a lost hint.
async fn receive(hints: &mut Receiver<Uuid>) -> Vec<Uuid> {
    let mut ids = Vec::new();
    match hints.recv().await {
        Ok(id) => ids.push(id),
        Err(RecvError::Lagged(_)) => {}
        Err(RecvError::Closed) => std::future::pending().await,
    }
    sleep(HINT_DELAY).await;
    ids.extend((0..hints.len()).filter_map(|_| hints.try_recv().ok()));
    ids.sort_unstable();
    ids.dedup();
    ids
}
