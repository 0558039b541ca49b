//! One look at everything: who publishes what, what waits, and what consumers have parked.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{Backlog, backlog, parked::Reason};
use crate::{
    db::StoreError,
    store::{outbox::log, stats::overview},
};

/// How an outbox does at this moment.
///
/// ```
/// use outbox_runtime::admin::Status;
///
/// fn headline(status: &Status) -> String {
///     let free = status.lanes.iter().filter(|lane| lane.relay.is_none()).count();
///     format!("{} wait, {} relays, {free} lanes without one", status.backlog.pending, status.relays.len())
/// }
/// # assert!(headline(&Status::default()).starts_with("0 wait"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// What has not been published.
    pub backlog: Backlog,
    /// Events stored in the last minute by the database's clock, at most 20,000. Where the log keeps nothing
    /// ([`Retention::None`](crate::Retention::None)), those still there.
    pub recorded: u64,
    /// Of these, how many wait.
    pub waiting: u64,
    /// Those that run, and those that ended without saying so. A relay that starts forgets who has been silent for an hour.
    pub relays: Vec<RelayInfo>,
    /// All lanes, by number. Empty where a database has a consumer's tables only.
    pub lanes: Vec<LaneOwner>,
    /// What consumers have parked, by consumer and reason. It ends at 20,000 events for all together, and at as many for those that
    /// only wait behind one of them.
    pub parked: Vec<ParkedCount>,
    /// Consumers whose state is being built anew, the oldest first.
    pub rebuilds: Vec<RebuildInfo>,
}

/// A relay, as the database knows it.
///
/// ```
/// fn is_dead(relay: &outbox_runtime::admin::RelayInfo) -> bool {
///     !relay.is_live
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayInfo {
    /// Unique for each start of a relay.
    pub relay: String,
    /// Its last heartbeat is still fresh.
    pub is_live: bool,
    /// How long it has been expected to say that it lives, and has not; `None`: it lives.
    pub silent_for: Option<Duration>,
    /// Since when it runs, or ran.
    pub age: Duration,
    /// How many lanes it holds, with leases that are good.
    pub lanes: usize,
}

/// Who publishes the events of a lane.
///
/// ```
/// fn line(lane: &outbox_runtime::admin::LaneOwner) -> String {
///     format!("{:4} {}", lane.lane, lane.relay.as_deref().unwrap_or("nobody"))
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LaneOwner {
    /// From 0.
    pub lane: u16,
    /// The relay whose lease is good; `None`: nothing of it is published until one claims it.
    pub relay: Option<String>,
}

/// What one consumer has parked for one reason.
///
/// ```
/// fn line(parked: &outbox_runtime::admin::ParkedCount) -> String {
///     format!("{}: {} {:?}", parked.consumer, parked.events, parked.reason)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParkedCount {
    /// The consumer's name.
    pub consumer: String,
    /// Why; `None`: these only wait behind another event of their aggregate, or for the end of a rebuild.
    pub reason: Option<Reason>,
    /// How many.
    pub events: u64,
    /// How long the oldest of them is parked.
    pub oldest: Duration,
}

/// A consumer whose state is being built anew: see [`Replay::rebuild`](crate::replay::Replay::rebuild). All its events wait for the
/// end of that.
///
/// ```
/// fn is_dead(rebuild: &outbox_runtime::admin::RebuildInfo) -> bool {
///     rebuild.is_running == Some(false)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebuildInfo {
    /// The consumer's name.
    pub consumer: String,
    /// The replay that does it, or did.
    pub replay_id: Uuid,
    /// How long the consumer's events have been waiting.
    pub age: Duration,
    /// Whether somebody runs it. `None`: the log is in another database, or this login may not look.
    pub is_running: Option<bool>,
}

/// Looks once. It costs about a dozen statements of the kind that [`backlog`] describes, and takes no lock.
///
/// # Errors
/// [`StoreError`] if there are no tables of this library, or the database cannot be asked.
///
/// ```
/// use outbox_runtime::{StoreError, admin};
///
/// async fn relays(db: &sea_orm::DatabaseConnection) -> Result<usize, StoreError> {
///     Ok(admin::status(db).await?.relays.iter().filter(|relay| relay.is_live).count())
/// }
/// ```
pub async fn status(db: &DatabaseConnection) -> Result<Status, StoreError> {
    let tables = overview::tables(db).await?;
    let has = |name: &str| tables.iter().any(|table| table.name == name);
    if tables.is_empty() {
        return Err(StoreError::NotMigrated);
    }
    let mut status = Status::default();
    if has("outbox_pending") {
        status = of_outbox(db).await?;
    }
    if has("consumer_parked") {
        let parked = |found: overview::ParkedGroup| ParkedCount {
            consumer: found.consumer,
            reason: (found.reason != "behind_parked").then(|| Reason::of(&found.reason)),
            events: found.events,
            oldest: found.oldest,
        };
        status.parked = overview::parked_groups(db).await?.into_iter().map(parked).collect();
        status.parked.sort_by(|a, b| (&a.consumer, b.oldest).cmp(&(&b.consumer, a.oldest)));
        let rebuild = |found: overview::RebuildRow| RebuildInfo {
            consumer: found.consumer,
            replay_id: found.replay_id,
            age: found.age,
            is_running: found.is_running,
        };
        status.rebuilds = overview::rebuilds(db).await?.into_iter().map(rebuild).collect();
    }
    Ok(status)
}

async fn of_outbox(db: &DatabaseConnection) -> Result<Status, StoreError> {
    let mut status = Status { backlog: backlog(db).await?, ..Status::default() };
    (status.recorded, status.waiting) = log::count_recent(db, RECENT).await?;
    let lane = |lease: overview::LaneLease| LaneOwner {
        lane: u16::try_from(lease.lane).unwrap_or(0),
        relay: lease.claimed_by.filter(|_| lease.expires_in_ms.is_some_and(|millis| millis > 0)),
    };
    status.lanes = overview::lane_leases(db).await?.into_iter().map(lane).collect();
    for found in overview::heartbeats(db).await? {
        let lanes = status.lanes.iter().filter(|lane| lane.relay.as_ref() == Some(&found.relay)).count();
        let silent_for = u64::try_from(found.expires_in_ms.saturating_neg()).ok().map(Duration::from_millis);
        let is_live = silent_for.is_none();
        status.relays.push(RelayInfo { relay: found.relay, is_live, silent_for, age: found.age, lanes });
    }
    Ok(status)
}

/// Events of the last minute that are looked at.
const RECENT: u64 = 20_000;
