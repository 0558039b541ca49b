//! What an alarm watches: how much is not published, and for how long.

use std::{collections::BTreeMap, time::Duration};

use sea_orm::DatabaseConnection;

use crate::{db::StoreError, store::stats::backlog::measure};

/// What has not been published.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::admin::Backlog;
///
/// /// Somebody should look.
/// fn is_alarming(backlog: &Backlog) -> bool {
///     backlog.pending > 100_000
///         || backlog.oldest.is_some_and(|age| age > Duration::from_secs(60))
///         || backlog.quarantined > 0
/// }
/// # assert!(!is_alarming(&Backlog::default()));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// Events that are committed and not published, whatever they wait for.
    pub pending: u64,
    /// `pending` is the database's own estimate: right within a few percent on `PostgreSQL` and within a factor of two on
    /// `MariaDB`, and some seconds old. Up to 20,000 events are counted one by one, on `SQLite` all of them.
    pub is_estimated: bool,
    /// `pending` by lane, lanes without any left out; `None` where it was not counted one by one.
    pub lanes: Option<BTreeMap<u16, u64>>,
    /// For how long the oldest event waits that could be published by now, by the database's clock: since it was stored, or
    /// since the time it was scheduled for. Heads of aggregates that are held count too. `None`: there is none.
    ///
    /// Of each lane its lowest positions are looked at, and of the holds the one that has stood longest, so an event whose
    /// transaction was committed late may be missed until those before it are out.
    pub oldest: Option<Duration>,
    /// The same without what the broker has rejected: a relay that runs and a broker that answers leave milliseconds.
    pub oldest_free: Option<Duration>,
    /// As `oldest`, by the type of the aggregate. A type of which no event stands among the lowest of its lane is left out.
    pub oldest_by_type: BTreeMap<String, Duration>,
    /// Aggregates whose head waits by itself: rejected, scheduled or quarantined, or just being let go.
    pub held: u64,
    /// Of these, with a head that is not to be published before its time.
    pub scheduled: u64,
    /// Of these, with a head that waits for a repair: see [`quarantine::list`](super::quarantine::list).
    pub quarantined: u64,
}

/// Counts what has not been published.
///
/// It costs five statements, six where there is much. None looks at more than about 20,000 rows of the queue (`SQLite` counts all,
/// which grows with them); two look at every held aggregate. Measured beside 1,000,000 pending events: 8 to 15 ms on `PostgreSQL`, 11 to
/// 31 ms on `MariaDB`, 30 to 49 ms on `SQLite`. So it may be asked every few seconds. It takes no lock and disturbs neither producers
/// nor relays. The numbers come from one moment each, not from one for all.
///
/// # Errors
/// [`StoreError`] if the tables are missing or the database cannot be asked.
///
/// ```
/// use outbox_runtime::{StoreError, admin};
///
/// async fn lag_in_seconds(db: &sea_orm::DatabaseConnection) -> Result<u64, StoreError> {
///     Ok(admin::backlog(db).await?.oldest.map_or(0, |age| age.as_secs()))
/// }
/// ```
pub async fn backlog(db: &DatabaseConnection) -> Result<Backlog, StoreError> {
    let stats = measure(db).await?;
    Ok(Backlog {
        pending: stats.pending,
        is_estimated: stats.is_estimated,
        lanes: stats.lanes,
        oldest: stats.oldest_by_type.values().max().copied(),
        oldest_free: stats.oldest_ready,
        oldest_by_type: stats.oldest_by_type,
        held: stats.held,
        scheduled: stats.scheduled,
        quarantined: stats.quarantined,
    })
}
