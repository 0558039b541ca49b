//! Performs the I/O of a *relay*, the task that publishes an outbox's pending events to a broker.
//!
//! The relay's decisions are made by a state machine without I/O. [`Executor::execute`] runs one of its database
//! operations, and [`publish`] sends one batch to the broker. Both return the result as the state machine's next
//! [`Input`]. The operations have three purposes:
//!
//! - Relays divide the aggregates into *lanes*. A relay claims, renews and releases *leases* on them.
//! - It scans its lanes for pending events, and *completes* those that the broker has acknowledged, which removes them
//!   from the queue.
//! - If an event cannot be published, it writes a *hold*, which sets the aggregate aside until that event, the *head*,
//!   is retried or repaired.
//!
//! With *fanout*, consumers also read the same events from the *feed*, the table of the database transport. The
//! [`Feeder`] then adds events to the feed before the relay completes or holds them, so that the feed misses none.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::DatabaseConnection;
use tracing::{Instrument as _, Span};

use super::{
    config::RelayConfig,
    error::{SERVICE_REMEDY, TRANSPORT_REMEDY},
    feeder::Feeder,
    identity::IdentityCheck,
    idle::IdleGate,
    types::{Batch, Confirmation, Input, LeaseRenewal, Operation},
};
use crate::{
    db::{StoreError, pool::close_idle_connections, with_timeout},
    fault::{FaultPoint, reach},
    retention::Retention,
    store::{
        migrations::Schema,
        outbox::{
            completion::{self, LeasedEvent},
            firing,
            holds::{self, Head, NewHold, WriteResult},
            lanes::{Lanes, Lease, RelayReport},
            pending, subscriptions,
        },
    },
    telemetry::{metrics, span, without_logging},
    transport::{PublishError, Publisher, publish_with_timeout},
};

/// The database side of a relay. It is not generic over the publisher, so it is compiled once.
#[derive(Clone)]
pub(super) struct Executor {
    db: DatabaseConnection,
    relay_id: String,
    config: RelayConfig,
    lanes: Lanes,
    identity: Arc<IdentityCheck>,
    feeder: Arc<Feeder>,
    /// When the database's settings last passed their check.
    settings_checked_at: Arc<Mutex<Option<Instant>>>,
    /// A copy of this executor on a pool with a single connection, and the gate that admits operations to it while the
    /// relay is idle. The usual pool would never shrink, because sqlx uses its connections in turn.
    idle: Option<Arc<(IdleGate, Self)>>,
}

impl Executor {
    pub(super) fn new(
        db: DatabaseConnection,
        relay_id: String,
        config: RelayConfig,
        identity: Arc<IdentityCheck>,
    ) -> Result<Self, StoreError> {
        let retention_ms = config.retention.policy.map(Retention::retention_ms);
        let lanes = Lanes::new(db.clone(), relay_id.clone(), config.lease, retention_ms)?;
        Ok(Self {
            db,
            relay_id,
            config,
            lanes,
            identity,
            feeder: Arc::default(),
            settings_checked_at: Arc::default(),
            idle: None,
        })
    }

    /// Runs operations on `single` while the relay is idle.
    pub(super) fn with_idle_pool(self, single: Option<DatabaseConnection>) -> Self {
        let Some(db) = single else { return self };
        let copy = Self { lanes: self.lanes.with_pool(db.clone()), db, ..self.clone() };
        Self { idle: Some(Arc::new((IdleGate::new(self.config.lease), copy))), ..self }
    }

    pub(super) fn relay_id(&self) -> &str {
        &self.relay_id
    }

    pub(super) fn database(&self) -> &Arc<str> {
        &self.config.database
    }

    pub(super) async fn delete_stale_relays(&self) -> Result<(), StoreError> {
        self.lanes.delete_stale_relays(Duration::from_hours(1)).await
    }

    /// Releases `leases` and removes the heartbeat, so that other relays take over without waiting for expiry.
    pub(super) async fn deregister(&self, leases: &[Lease]) -> Result<(), StoreError> {
        let deregister = async {
            self.lanes.release(leases).await?;
            self.lanes.deregister().await
        };
        run_query(self.config.lease, deregister.boxed()).await
    }

    pub(super) fn timeout(&self, operation: &Operation) -> Duration {
        match operation {
            // The lanes that are already owned must be renewed in time.
            Operation::Claim { except, .. } if !except.is_empty() => self.config.lease / 3,
            _ => self.config.lease,
        }
    }

    /// Runs `operation` on the single connection if the relay is idle, and otherwise on the usual pool. Closes the idle
    /// connections of the other one.
    pub(super) fn execute(self: Arc<Self>, operation: Operation, timeout: Duration) -> BoxFuture<'static, Input> {
        async move {
            let Some((gate, single)) = self.idle.as_deref() else { return self.run(operation, timeout).await };
            if matches!(operation, Operation::Complete { .. }) {
                gate.record_activity();
            }
            let permit = gate.enter().await;
            let (executor, unused) = if permit.is_some() { (single, &*self) } else { (&*self, single) };
            close_idle_connections(&unused.db);
            let started_at = Instant::now();
            let input = executor.run(operation, timeout).await;
            // The connection of a cancelled statement keeps its slot for a while, which must not delay a renewal.
            if started_at.elapsed() >= timeout {
                gate.record_activity();
            }
            input
        }
        .boxed()
    }

    /// Returns the time until the next timer is due.
    pub(super) async fn next_timer(self: Arc<Self>) -> Result<Option<Duration>, StoreError> {
        if let Some((gate, single)) = self.idle.as_deref()
            && let Some(_permit) = gate.enter().await
        {
            return firing::next_due(&single.db).await;
        }
        firing::next_due(&self.db).await
    }

    /// Each query is boxed, so that the frequent operations do not allocate space for the largest one.
    async fn run(&self, operation: Operation, timeout: Duration) -> Input {
        let Self { db, relay_id, .. } = self;
        match operation {
            Operation::Renew(leases, report) => Input::Renewed(
                run_query(timeout, self.renew(&leases, report).boxed()).instrument(span::claim(relay_id)).await,
            ),
            Operation::Claim { limit, except } => {
                let count_expired = |leases: u64| metrics::count(self.database(), metrics::EXPIRED_LEASES, &[], leases);
                let claim = self.lanes.claim(limit, &except, count_expired, self.read_fanout()).boxed();
                Input::Claimed(run_query(timeout, claim).instrument(span::claim(relay_id)).await)
            }
            Operation::ReleaseLanes(leases) => {
                let result = run_query(timeout, self.lanes.release(&leases).boxed()).await;
                Input::LanesReleased(leases, result)
            }
            Operation::Scan(scan) => {
                let rows = run_query(timeout, self.feeder.scan(db, &scan.query).boxed()).await;
                Input::Scanned(scan, rows)
            }
            Operation::CheckPredecessors(scan, rows, checks) => {
                let result = run_query(timeout, pending::pending_predecessors(db, &checks).boxed()).await;
                Input::PredecessorsChecked(scan, rows, result)
            }
            Operation::Prefetch(prefetch) => {
                let rows = run_query(timeout, pending::prefetch(db, &prefetch.query).boxed()).await;
                Input::Prefetched(prefetch, rows)
            }
            Operation::Complete { events, has_large_backlog } => {
                let result = run_query(timeout, self.complete(&events, has_large_backlog).boxed()).await;
                Input::Completed(events, result)
            }
            Operation::ConfirmHeads(heads) => {
                let mut heads: Vec<_> = heads.into_iter().map(|head| (head, Confirmation::Unknown)).collect();
                let result = run_query(timeout, self.confirm_heads(&mut heads).boxed()).await;
                Input::HeadsConfirmed(heads, result)
            }
            Operation::WriteHolds(write) => {
                let new: Vec<_> = write.holds.iter().map(|pending| &pending.hold).collect();
                let result = run_query(timeout, self.write_holds(&new, &write.blocked).boxed()).await;
                Input::HoldsWritten(write, result)
            }
            Operation::ReleaseHold(lease, key) => {
                let release = async {
                    self.feeder.publish_all_to_feed(db).await?;
                    holds::release(db, relay_id, lease, &key).await
                };
                let result = run_query(timeout, release.boxed()).await;
                Input::HoldReleased(Some(lease), key, result)
            }
            Operation::Sweep(leases) => {
                let sweep = async {
                    self.feeder.publish_all_to_feed(db).await?;
                    holds::sweep(db, relay_id, &leases).await
                };
                let result = run_query(timeout, sweep.boxed()).await;
                Input::Swept(leases, result)
            }
            Operation::PollHolds { leases, limit, max_bytes, after } => {
                let page = run_query(timeout, holds::due(db, &leases, limit, max_bytes, after).boxed()).await;
                Input::HoldsPolled(leases, page)
            }
        }
    }

    /// Writes the relay's heartbeat and extends its leases. After every four lease durations, also checks that the
    /// database's settings are usable, and that no other service or transport has taken the outbox.
    async fn renew(&self, leases: &[Lease], report: RelayReport) -> Result<LeaseRenewal, StoreError> {
        // A relay that cannot see its events must not look healthy, or keep its lanes from relays that can.
        let checked_at = || self.settings_checked_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_check_due = checked_at().is_none_or(|at| at.elapsed() >= 4 * self.config.lease);
        if is_check_due {
            Schema::Outbox.check_settings(&self.db).await?;
        }
        let peers = self.lanes.heartbeat(report).await?;
        if is_check_due {
            // This follows the heartbeat, which prevents new subscriptions unless both are allowed.
            let feed = subscriptions::feed_state(&self.db).await?;

            let conflict = match feed.find_conflict() {
                Some(problem) => Some((problem, TRANSPORT_REMEDY)),
                None => self.identity.profile().compare(&self.db).await?.map(|problem| (problem, SERVICE_REMEDY)),
            };
            if let Some((problem, remedy)) = conflict {
                self.lanes.deregister().await?;
                return Err(StoreError::Setting { problem, remedy });
            }
            *checked_at() = Some(Instant::now());
        }
        Ok(LeaseRenewal { peers, owned: self.lanes.renew(leases).await? })
    }

    /// Reads whether fanout is enabled. A change ends all leases, so reading it after each claim is enough.
    async fn read_fanout(&self) -> Result<(), StoreError> {
        let feed = subscriptions::feed_state(&self.db).await?;
        if let Some(problem) = feed.find_conflict() {
            // The next renewal removes the heartbeat.
            *self.settings_checked_at.lock().unwrap_or_else(PoisonError::into_inner) = None;
            return Err(StoreError::Setting { problem, remedy: TRANSPORT_REMEDY });
        }
        self.feeder.set_fanout(feed.has_fanout);
        Ok(())
    }

    async fn write_holds(&self, new: &[&NewHold], blocked: &[LeasedEvent]) -> Result<WriteResult, StoreError> {
        let ids = || {
            new.iter()
                .flat_map(|hold| hold.events.iter().copied())
                .chain(blocked.iter().map(|event| event.event_id))
                .collect()
        };
        let has_fanout = self.feeder.publish_to_feed(&self.db, ids).await?;
        holds::write(&self.db, &self.relay_id, new, blocked, has_fanout).await
    }

    /// Removes published events from the queue. Returns the lanes that the relay still owns.
    async fn complete(&self, events: &[LeasedEvent], has_large_backlog: bool) -> Result<Vec<i16>, StoreError> {
        // An event that is published long after it was stored must not expire at once, so that time is recorded.
        let retention_ms = match self.config.retention.policy {
            Some(retention @ Retention::For(_)) => Some(retention.retention_ms()),
            None | Some(Retention::Forever) => events.iter().any(LeasedEvent::may_be_late).then_some(0),
        };
        let has_fanout =
            self.feeder.publish_to_feed(&self.db, || events.iter().map(|event| event.event_id).collect()).await?;
        let owned =
            completion::complete(&self.db, &self.relay_id, events, retention_ms, has_large_backlog, has_fanout).await?;
        reach(FaultPoint::AfterCompletion).await?;
        Ok(owned)
    }

    /// Records that each head was published. A head is outdated if an operator has repaired it since the relay read it.
    async fn confirm_heads(&self, heads: &mut [(Head, Confirmation)]) -> Result<(), StoreError> {
        for (head, confirmation) in heads {
            let is_confirmed = holds::confirm(&self.db, head).await?;
            *confirmation = if is_confirmed { Confirmation::Confirmed } else { Confirmation::Outdated };
        }
        Ok(())
    }
}

async fn run_query<T>(timeout: Duration, query: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(timeout, without_logging(query)).await
}

/// Publishes a batch. After a timeout, the whole batch counts as unacknowledged.
pub(super) async fn publish(publisher: &impl Publisher, batch: Batch, timeout: Duration, executor: &Executor) -> Input {
    let database = executor.database();
    let identity = &executor.identity;
    // Publish nothing to a broker other than the one that the outbox has recorded.
    if let Err(error) = identity.check(timeout).await {
        return Input::Published(batch, 0, Err(error));
    }
    // Each event belongs to its own trace. The publisher's spans become children of the first.
    let spans: Vec<_> = batch
        .events
        .iter()
        .map(|event| span::publish(&event.envelope.context, &event.envelope.event_type, event.attempts() + 1))
        .collect();
    let call = || async {
        if let [event] = &*batch.events {
            let result = publisher.publish(&event.envelope).await;
            (usize::from(result.is_ok()), result)
        } else {
            let envelopes: Vec<_> = batch.events.iter().map(|event| event.envelope.clone()).collect();
            publisher.publish_batch(&envelopes).await
        }
    };
    let (acknowledged, result) = match reach(FaultPoint::BeforePublish).await {
        Ok(()) => {
            publish_with_timeout(timeout, call()).instrument(spans.first().map_or_else(Span::none, Span::clone)).await
        }
        Err(error) => (0, Err(PublishError::unavailable(error))),
    };
    for span in spans.into_iter().skip(acknowledged) {
        span::fail(
            &span,
            if matches!(result, Err(PublishError::Rejected { .. })) { "rejected" } else { "unavailable" },
        );
    }
    if result.is_err() {
        identity.invalidate();
    }
    metrics::record(database, metrics::PUBLISH_SECONDS, &[], batch.started_at.elapsed());
    for event in batch.events.iter().take(acknowledged) {
        let lag = metrics::elapsed_since(event.envelope.context.occurred_at);
        metrics::record(database, metrics::PUBLISH_LAG_SECONDS, &[], lag);
    }
    if acknowledged > 0
        && let Err(error) = reach(FaultPoint::AfterAcknowledgement).await
    {
        return Input::Published(batch, 0, Err(PublishError::unavailable(error)));
    }
    let result = if acknowledged >= batch.events.len() {
        Ok(())
    } else {
        result.and(Err(PublishError::unavailable("the publisher acknowledged only part of a batch")))
    };
    Input::Published(batch, acknowledged, result)
}
