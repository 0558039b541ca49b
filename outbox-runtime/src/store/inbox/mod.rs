//! Consumer-side tables.
//!
//! A transaction that applies or repairs an event locks the aggregate's position, which also guards its processed and
//! parked events. A projection's delivery first shares the lock on its generation.
//!
//! Every `key` in this module is the displayed form of an [`OrderingKey`](crate::event::OrderingKey).

pub(crate) mod attempts;
pub(crate) mod batch;
pub(crate) mod documents;
pub(crate) mod effects;
pub(super) mod envelope;
pub(crate) mod erasure;
pub(crate) mod halts;
pub(crate) mod idle;
pub(crate) mod instances;
pub(crate) mod lookup;
mod occurrences;
mod parked;
mod positions;
mod processed;
pub(crate) mod record;
pub(crate) mod registry;
pub(crate) mod repair;
pub(crate) mod repeats;
#[cfg(feature = "sagas")]
pub(crate) mod saga_buffer;
pub(crate) mod sagas;
mod scope;
pub(crate) mod states;
pub(crate) mod tables;
pub(crate) mod unhandled;
pub(crate) mod versions;

use std::time::Duration;

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr};
use uuid::Uuid;

use self::{
    attempts::Attempts, batch::Batches, documents::Documents, effects::EffectJournal, erasure::Erasures,
    instances::InstanceRow, occurrences::Occurrences, parked::ParkedEvents, positions::Positions,
    processed::ProcessedEvents, registry::Registry, repeats::Repeats, scope::ConsumerScope, tables::Tables,
};
pub(crate) use self::{
    parked::{ParkReason, ParkState, ParkedEntry, RetryOrder},
    positions::{Evidence, FastPath},
    processed::unhandled_type,
    scope::{after_name, aggregate_key_of, parse_key},
};
use crate::db::StoreError;

/// The queries of one consumer, grouped by topic. Holds no connection and no mutable state.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) positions: Positions,
    pub(crate) processed: ProcessedEvents,
    pub(crate) parked: ParkedEvents,
    pub(crate) occurrences: Occurrences,
    pub(crate) erasures: Erasures,
    pub(crate) attempts: Attempts,
    pub(crate) batches: Batches,
    pub(crate) documents: Documents,
    pub(crate) registry: Registry,
    pub(crate) repeats: Repeats,
    pub(crate) tables: Tables,
    pub(crate) heartbeat: InstanceRow,
    scope: ConsumerScope,
}

impl Inbox {
    pub(crate) fn new(
        db: &DatabaseConnection,
        consumer: &str,
        order: RetryOrder,
        handler_timeout: Duration,
        release: i64,
        version: u32,
    ) -> Result<Self, StoreError> {
        let scope = ConsumerScope::new(db, consumer)?.with_handler_timeout(handler_timeout);
        let heartbeat = InstanceRow::new(scope.clone()).with_version(version);
        Ok(Self {
            positions: Positions::new(scope.clone()),
            processed: ProcessedEvents::new(scope.clone()),
            parked: ParkedEvents::new(scope.clone(), order).for_release(release),
            occurrences: Occurrences::new(scope.clone()),
            erasures: Erasures::new(scope.clone()),
            attempts: Attempts::new(scope.clone(), heartbeat.id()),
            batches: Batches::new(scope.clone()),
            documents: Documents::new(scope.clone()),
            registry: Registry::new(scope.clone(), heartbeat.clone()),
            repeats: Repeats::new(scope.clone()),
            tables: Tables::new(scope.clone()),
            heartbeat,
            scope,
        })
    }

    /// Returns the queries for a caller that is not an instance.
    pub(crate) fn of(db: &DatabaseConnection, consumer: &str) -> Result<Self, StoreError> {
        Self::new(db, consumer, RetryOrder::Sequence, Duration::ZERO, 0, 1)
    }

    /// Limits how long the transaction can hold its locks. The fast path and batches do so themselves.
    pub(crate) async fn set_timeouts(&self, tx: &impl ConnectionTrait) -> Result<(), DbErr> {
        self.scope.set_timeouts(tx).await
    }

    /// Returns the journal of the external calls made for an event.
    pub(crate) fn effects(&self, event_id: Uuid) -> EffectJournal {
        EffectJournal::new(self.scope.clone(), event_id, self.heartbeat.id())
    }
}
