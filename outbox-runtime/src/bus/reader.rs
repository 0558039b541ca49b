//! The task that reads the subscriptions of all sources of a bus.
//!
//! The live instances of a subscription divide its ordering keys by hash. This affects speed but not correctness: a row
//! is deleted only after it was processed, so every instance that reads in order sees all unprocessed predecessors of
//! an event. The inbox discards what two instances both receive.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use sea_orm::DatabaseConnection;
use serde_json::json;
use tokio::{
    sync::mpsc::UnboundedReceiver,
    time::{Instant, sleep_until},
};
use tokio_util::sync::DropGuard;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use super::{
    error::{DatabaseBusError, is_permanent},
    feed::{Feed, LOW_BYTES, Wakeups},
    task::run_query,
};
use crate::{
    backoff::Backoff,
    db::StoreError,
    event::Envelope,
    fault::{FaultPoint, reach},
    store::outbox::{
        deliveries::{self, Queued, Range, RowId, SCAN_ROWS},
        subscriptions,
    },
    telemetry::chain,
    transport::SourceError,
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time for which acknowledgements are collected before they are deleted.
const ACK_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) lease: Duration,
    pub(super) poll_interval: Duration,
}

impl Timing {
    /// Returns how often a source looks for rows behind its cursor, which appear if the database loses transactions.
    fn recheck_interval(self) -> Duration {
        MAX_RECHECK_INTERVAL.min(self.lease * 3)
    }
}

/// The reader's side of one source.
#[derive(Debug)]
pub(super) struct Subscriber {
    consumer: String,
    instance: Uuid,
    timing: Timing,
    feed: Arc<Feed>,
    /// The cursor and this instance's share. `instances` is 0 until the first heartbeat.
    range: Range,
    /// Deliveries that are buffered, being processed or awaiting deletion.
    outstanding: HashSet<RowId>,
    acknowledged: Vec<RowId>,
    delete_at: Option<Instant>,
    recheck_at: Instant,
    /// Set after a failed query.
    retry_at: Option<Instant>,
    may_have_more: bool,
    has_failed: bool,
    /// Tells the source that the reader has finished with it.
    _attached: DropGuard,
}

impl Subscriber {
    pub(super) fn new(consumer: String, subscription: i64, timing: Timing, feed: Arc<Feed>, guard: DropGuard) -> Self {
        Self {
            consumer,
            instance: Uuid::now_v7(),
            timing,
            feed,
            range: Range { subscription, after: 0, instances: 0, rank: 0 },
            outstanding: HashSet::new(),
            acknowledged: Vec::new(),
            delete_at: None,
            recheck_at: Instant::now() + timing.recheck_interval(),
            retry_at: None,
            may_have_more: true,
            has_failed: false,
            _attached: guard,
        }
    }

    /// Reads from the start again, except for the deliveries that the consumer still has.
    fn rewind(&mut self) {
        for row in self.feed.clear() {
            self.outstanding.remove(&row);
        }
        (self.range.after, self.may_have_more) = (0, true);
    }

    fn fail(&mut self, error: &Arc<StoreError>) {
        if is_permanent(error) {
            self.end(SourceError::fatal(Arc::clone(error)));
        } else {
            self.feed.set_error(Some(SourceError::unavailable(Arc::clone(error))));
            self.retry_at = Some(Instant::now() + RETRY_DELAY);
        }
    }

    fn end(&mut self, error: SourceError) {
        self.feed.set_error(Some(error));
        self.has_failed = true;
    }

    fn is_active(&self) -> bool {
        self.range.instances > 0 && self.retry_at.is_none() && !self.has_failed
    }

    fn wants_read(&self) -> bool {
        self.is_active() && self.may_have_more && self.feed.has_room()
    }

    /// Applies the result of a heartbeat.
    fn update(&mut self, members: &[(i64, Option<Uuid>)]) {
        let id = self.range.subscription;
        if !members.iter().any(|member| member.0 == id) {
            self.end(DatabaseBusError::Unsubscribed(self.consumer.clone()).into());
            return;
        }
        // This instance counts even if its heartbeat has already expired again.
        let (mut instances, mut rank) = (1, 0);
        for other in members.iter().filter(|member| member.0 == id).filter_map(|member| member.1) {
            instances += i64::from(other != self.instance);
            rank += i64::from(other < self.instance);
        }
        if (instances, rank) != (self.range.instances, self.range.rank) {
            (self.range.instances, self.range.rank) = (instances, rank);
            self.rewind();
        }
    }

    /// Does whatever is due, other than the queries that all sources share.
    async fn maintain(&mut self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let now = Instant::now();
        if !self.has_failed && self.retry_at.take_if(|at| *at <= now).is_some() {
            self.feed.set_error(None);
        }
        if !self.is_active() {
            return Ok(());
        }
        if self.feed.has_abandoned() {
            self.rewind();
        }
        if self.delete_at.is_some_and(|at| at <= now) {
            self.delete_acknowledged(db).await?;
        }
        if self.delete_at.is_none() && self.feed.has_acknowledged() {
            self.delete_at = Some(now + ACK_DELAY);
        }
        if self.recheck_at <= now && self.range.after > 0 {
            self.recheck_at = now + self.timing.recheck_interval();
            let rows = run_query(deliveries::earlier(db, self.range, self.outstanding.len() + 1).boxed()).await?;
            if rows.iter().any(|row| !self.outstanding.contains(row)) {
                self.rewind();
            }
        }
        Ok(())
    }

    /// Returns the next time at which [`maintain`](Self::maintain) has work.
    fn deadline(&self) -> Option<Instant> {
        self.retry_at.or(self.delete_at)
    }

    async fn delete_acknowledged(&mut self, db: &DatabaseConnection) -> Result<(), StoreError> {
        self.acknowledged.extend(self.feed.take_acknowledged());
        if !self.acknowledged.is_empty() {
            reach(FaultPoint::BeforeDequeue).await?;
            self.acknowledged.sort_unstable();
            run_query(deliveries::delete(db, self.range.subscription, &self.acknowledged).boxed()).await?;
        }
        for row in self.acknowledged.drain(..) {
            self.outstanding.remove(&row);
        }
        self.delete_at = None;
        Ok(())
    }

    /// Passes this instance's share of the scanned rows to the source, as far as the byte limit allows.
    async fn receive(&mut self, db: &DatabaseConnection, mut rows: Vec<Queued>) -> Result<(), StoreError> {
        let range = self.range;
        let is_own = move |row: &Queued| row.key_hash.checked_rem(range.instances) == Some(range.rank);
        let (scanned, mut bytes, mut fitting) = (rows.len(), 0_usize, 0);
        for row in &rows {
            fitting += 1;
            if is_own(row) {
                bytes = bytes.saturating_add(usize::try_from(row.size_bytes).unwrap_or(0));
            }
            if bytes >= LOW_BYTES {
                break;
            }
        }
        rows.truncate(fitting);
        let last = rows.last().map_or(range.after, |row| row.position);
        // On MySQL no row has an envelope, and even a scan without own rows may have overlooked one.
        let has_no_envelope = !rows.is_empty() && rows.iter().all(|row| row.envelope.is_none());
        if has_no_envelope || rows.iter().any(|row| is_own(row) && row.envelope.is_none()) {
            rows = run_query(deliveries::fetch(db, range, last).boxed()).await?;
        }
        for Queued { position, stamp, envelope, .. } in rows {
            let row = RowId { position, stamp };
            if let Some(text) = envelope
                && self.outstanding.insert(row)
            {
                // Serde's error could quote the payload.
                let event = serde_json::from_str::<Envelope>(&text).unwrap_or_else(|_| {
                    unreadable(&format!("outbox_deliveries/{}/{position}", range.subscription), &text)
                });
                self.feed.push(row, event);
            }
        }
        self.range.after = last;
        self.may_have_more = scanned == SCAN_ROWS || fitting < scanned;
        Ok(())
    }

    async fn leave(mut self, db: &DatabaseConnection) {
        let deleted = self.delete_acknowledged(db).await;
        let deregistered = run_query(subscriptions::deregister(db, self.instance).boxed()).await;
        if let Err(error) = deleted.and(deregistered) {
            let (consumer, error) = (self.consumer.as_str(), chain(&error));
            tracing::warn!(
                consumer,
                error,
                "failed to leave the subscription; others take over when the lease expires"
            );
        }
    }
}

/// Returns the event that a consumer quarantines in place of a corrupt row.
fn unreadable(place: &str, body: &str) -> Envelope {
    let event_id = Uuid::from_u128(xxh3_128(place.as_bytes()));
    Envelope::unreadable(event_id, json!({ "problem": "invalid envelope", "place": place }), body.as_bytes())
}

struct Reader {
    db: DatabaseConnection,
    wakeups: Arc<Wakeups>,
    subscribers: Vec<Subscriber>,
    heartbeat_at: Instant,
    poll_at: Instant,
    poll_delays: Backoff,
}

impl Reader {
    /// Returns the shortest value of an option among the sources.
    fn shortest(&self, option: fn(&Timing) -> Duration) -> Duration {
        self.subscribers.iter().map(|subscriber| option(&subscriber.timing)).min().unwrap_or_default()
    }

    fn add(&mut self, subscriber: Subscriber) {
        self.subscribers.push(subscriber);
        self.heartbeat_at = Instant::now();
        self.poll_soon();
    }

    fn poll_soon(&mut self) {
        self.poll_delays = Backoff::new(MIN_POLL_INTERVAL, self.shortest(|timing| timing.poll_interval));
        self.poll_at = Instant::now() + self.poll_delays.next();
    }

    /// Does all work that is due, and returns the time of the next turn.
    async fn turn(&mut self) -> Instant {
        while let Some(index) = self.subscribers.iter().position(|one| one.has_failed || one.feed.is_closed()) {
            self.subscribers.remove(index).leave(&self.db).await;
            self.heartbeat_at = Instant::now();
        }
        if self.heartbeat_at <= Instant::now() && !self.subscribers.is_empty() {
            self.heartbeat().await;
        }
        // Reading comes first, because an event's latency depends on it.
        self.read().await;
        for subscriber in &mut self.subscribers {
            if let Err(error) = subscriber.maintain(&self.db).await {
                subscriber.fail(&Arc::new(error));
            }
        }
        if self.subscribers.iter().any(|subscriber| subscriber.has_failed || subscriber.wants_read()) {
            return Instant::now();
        }
        self.subscribers.iter().filter_map(Subscriber::deadline).fold(self.heartbeat_at.min(self.poll_at), Instant::min)
    }

    async fn heartbeat(&mut self) {
        let lease = self.shortest(|timing| timing.lease);
        let instances: Vec<_> = self.subscribers.iter().map(|one| (one.instance, one.range.subscription)).collect();
        let result = run_query(subscriptions::heartbeat(&self.db, &instances, lease).boxed()).await.map_err(Arc::new);
        self.heartbeat_at = Instant::now() + if result.is_ok() { lease / 5 } else { RETRY_DELAY };
        for subscriber in &mut self.subscribers {
            match &result {
                Ok(members) => subscriber.update(members),
                Err(error) => subscriber.fail(error),
            }
        }
    }

    async fn read(&mut self) {
        let (is_poll_due, has_published) = (self.poll_at <= Instant::now(), self.wakeups.take_published());
        if is_poll_due {
            self.poll_at = Instant::now() + self.poll_delays.next();
        }
        let mut readers = Vec::new();
        for subscriber in &mut self.subscribers {
            subscriber.may_have_more |= is_poll_due || has_published;
            if subscriber.wants_read() {
                readers.push(subscriber);
            }
        }
        if readers.is_empty() {
            return;
        }
        let ranges: Vec<_> = readers.iter().map(|subscriber| subscriber.range).collect();
        let result = run_query(deliveries::scan(&self.db, &ranges).boxed()).await;
        let pages = match result {
            Ok(pages) => pages,
            Err(error) => {
                let error = Arc::new(error);
                for subscriber in readers {
                    subscriber.fail(&error);
                }
                return;
            }
        };
        let has_rows = pages.iter().any(|page| !page.is_empty());
        for (subscriber, page) in readers.into_iter().zip(pages) {
            if let Err(error) = subscriber.receive(&self.db, page).await {
                subscriber.fail(&Arc::new(error));
            }
        }
        // Events that this process has published do not suggest that other processes are publishing.
        if has_rows && !has_published {
            self.poll_soon();
        }
    }
}

/// Runs until the channel is closed and every source has left.
pub(super) async fn run(db: DatabaseConnection, wakeups: Arc<Wakeups>, mut added: UnboundedReceiver<Subscriber>) {
    let (now, poll_delays) = (Instant::now(), Backoff::new(MIN_POLL_INTERVAL, MIN_POLL_INTERVAL));
    let mut reader = Reader { db, wakeups, subscribers: Vec::new(), heartbeat_at: now, poll_at: now, poll_delays };
    loop {
        if reader.subscribers.is_empty() {
            let Some(subscriber) = added.recv().await else { return };
            reader.add(subscriber);
        }
        while let Ok(subscriber) = added.try_recv() {
            reader.add(subscriber);
        }
        let next_turn = reader.turn().boxed().await;
        if reader.subscribers.is_empty() || next_turn <= Instant::now() {
            continue;
        }
        let subscriber = tokio::select! {
            Some(subscriber) = added.recv() => subscriber,
            () = reader.wakeups.reader.notified() => continue,
            () = sleep_until(next_turn) => continue,
        };
        reader.add(subscriber);
    }
}
