//! Consumer-side tables.
//!
//! A transaction that applies or repairs an event first shares the consumer's [`RebuildLock`] and then locks the
//! aggregate's position. The position lock also guards the aggregate's processed and parked events.
//!
//! Every `key` in this module is the displayed form of an [`OrderingKey`](crate::event::OrderingKey).

pub(crate) mod batch;
pub(crate) mod effects;
mod envelope;
mod erasure;
pub(crate) mod history;
pub(crate) mod instances;
pub(crate) mod lookup;
mod parked;
pub(crate) mod policies;
mod positions;
mod processed;
pub(crate) mod rebuild;
pub(crate) mod repair;
pub(crate) mod sagas;
mod scope;
mod start;

use std::time::Duration;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use self::{
    batch::Batches, effects::EffectJournal, erasure::Erasures, history::History, instances::InstanceRow,
    parked::ParkedEvents, positions::Positions, processed::ProcessedEvents, rebuild::RebuildLock, scope::ConsumerScope,
    start::Start,
};
pub(crate) use self::{
    parked::{ParkReason, ParkState, ParkedEntry, RetryOrder, idle_consumers},
    positions::{FastPath, PositionLock},
    scope::{after_name, parse_key},
};
use crate::db::StoreError;

/// The queries of one consumer, grouped by topic. Holds no connection and no mutable state.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) positions: Positions,
    pub(crate) processed: ProcessedEvents,
    pub(crate) history: History,
    pub(crate) parked: ParkedEvents,
    pub(crate) erasures: Erasures,
    pub(crate) batches: Batches,
    pub(crate) rebuild_lock: RebuildLock,
    pub(crate) heartbeat: InstanceRow,
    pub(crate) start: Start,
    scope: ConsumerScope,
}

impl Inbox {
    pub(crate) fn new(
        db: &DatabaseConnection,
        consumer: &str,
        order: RetryOrder,
        handler_timeout: Duration,
        event_types: &[&str],
    ) -> Result<Self, StoreError> {
        let scope = ConsumerScope::new(db, consumer)?.with_handler_timeout(handler_timeout);
        Ok(Self {
            positions: Positions::new(scope.clone()),
            processed: ProcessedEvents::new(scope.clone()),
            history: History::new(scope.clone()),
            parked: ParkedEvents::new(scope.clone(), order),
            erasures: Erasures::new(scope.clone()),
            batches: Batches::new(scope.clone()),
            rebuild_lock: RebuildLock::new(scope.clone()),
            heartbeat: InstanceRow::new(scope.clone(), event_types),
            start: Start::new(scope.clone()),
            scope,
        })
    }

    /// Returns the journal of the external calls made for an event.
    pub(crate) fn effects(&self, event_id: Uuid) -> EffectJournal {
        EffectJournal::new(self.scope.clone(), event_id)
    }
}
