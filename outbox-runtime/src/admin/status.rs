//! Reports on the backlog, relays and consumers.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use crate::{
    db::StoreError,
    store::{
        inbox::sagas::{self, SagaProblems},
        outbox::{debezium, owner, producer, subscriptions::feed_state},
        stats::{
            backlog::{Backlog, measure},
            consumers::{self, ConsumerHealth},
            overview::{self, LaneOwner, ParkedCount, RelayInfo},
            slots::{self, SlotInfo},
        },
    },
};

/// The state of the outbox and consumers of one database, as returned by [`status()`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "each flag reports a separate check")]
pub struct Status {
    /// The producer ID, or `None` if the database has only the inbox tables.
    pub producer_id: Option<String>,
    /// The connector's slot, if Debezium publishes the outbox. The backlog then excludes new events.
    pub debezium_slot: Option<SlotInfo>,
    /// Whether the [database transport](crate::transport::DatabaseTransport) has subscriptions.
    pub uses_feed: bool,
    /// Whether events go to both the feed and a relay. This remains true while no relay runs, until one side is retired.
    pub has_relay_beside_feed: bool,
    /// Whether the database has consumers, and an outbox that has no relay or subscription and has never had an event.
    pub only_consumes: bool,
    /// Whether the outbox has no subscription, and neither a relay nor Debezium has claimed it.
    pub lacks_transport: bool,
    /// If the relay was added to a feed: it publishes every event that was recorded since this time.
    pub relay_since: Option<DateTime<Utc>>,
    /// The size and age of the backlog. With a relay beside the feed, this is the relay's backlog, and each
    /// subscription has its own.
    pub backlog: Backlog,
    /// Running and crashed relays. A starting relay removes those whose heartbeat expired over an hour ago.
    pub relays: Vec<RelayInfo>,
    /// All lanes in ascending order. Empty if the database has only the inbox tables.
    pub lanes: Vec<LaneOwner>,
    /// The [health of each consumer](crate::admin::consumer_health). Empty if the role cannot read it.
    pub consumers: Vec<ConsumerHealth>,
    /// Parked events by consumer and reason. Covers up to 20,000 events with a reason and 20,000 events behind those.
    pub parked: Vec<ParkedCount>,
    /// The sagas that have stuck or overdue instances. Empty if the role cannot read them.
    pub sagas: Vec<SagaProblems>,
}

impl Status {
    /// Returns whether the feed alone delivers the events. No relay runs then, and the lanes are unused.
    pub fn uses_only_feed(&self) -> bool {
        self.uses_feed && !self.has_relay_beside_feed
    }

    /// Returns whether a relay or Debezium is expected to publish the outbox.
    pub fn uses_broker(&self) -> bool {
        self.producer_id.is_some() && !self.uses_only_feed() && !self.only_consumes && !self.lacks_transport
    }
}

/// Reports the backlog, relays, lanes, consumers, parked events and sagas that need attention.
///
/// Runs about a dozen queries that are bounded like those of [`backlog`](super::unstable::backlog), and takes no locks.
///
/// # Errors
/// Returns [`StoreError`] if the database has neither outbox nor inbox tables, or a query fails.
pub async fn status(db: &DatabaseConnection) -> Result<Status, StoreError> {
    let tables = overview::tables(db).await?;
    if tables.is_empty() {
        return Err(StoreError::NotMigrated);
    }
    read(db, |name| tables.iter().any(|table| table.name == name)).await
}

/// Reports on the tables that `has_table` accepts.
pub(super) async fn read(db: &DatabaseConnection, has_table: impl Fn(&str) -> bool) -> Result<Status, StoreError> {
    let mut status = Status::default();
    if has_table("outbox_pending") {
        status.backlog = measure(db).await?;
        status.producer_id = Some(producer::id(db).await?);
        if let Some(name) = debezium::slot(db).await? {
            status.debezium_slot = Some(slots::load(db, name).await?);
        }
        let feed = feed_state(db).await?;
        status.uses_feed = feed.is_in_use();
        status.has_relay_beside_feed = feed.has_fanout;
        status.relay_since = feed.relay_since;
        status.lanes = overview::lanes(db).await?;
        status.relays = overview::relays(db).await?;
    }
    if has_table("outbox_consumer_parked") {
        status.parked = overview::parked_groups(db).await?;
        status.parked.sort_by_cached_key(|count| (count.consumer.clone(), std::cmp::Reverse(count.oldest)));
        status.consumers = StoreError::unless_denied(consumers::list(db).await)?.unwrap_or_default();
    }
    let has_delivery =
        status.uses_feed || status.has_relay_beside_feed || status.debezium_slot.is_some() || !status.relays.is_empty();
    if status.producer_id.is_some() && !has_delivery && status.backlog.pending == 0 && !status.consumers.is_empty() {
        status.only_consumes = StoreError::unless_denied(producer::is_unused(db).await)?.unwrap_or(false);
    }
    if status.producer_id.is_some() && !has_delivery && status.backlog.parked == 0 {
        status.lacks_transport = StoreError::unless_denied(owner::is_claimed(db).await)? == Some(false);
    }
    if has_table("outbox_consumer_sagas") {
        status.sagas = StoreError::unless_denied(sagas::problems(db).await)?.unwrap_or_default();
    }
    Ok(status)
}
