//! Applies events to the consumer's database, once and in order per aggregate.
//!
//! A delivery runs in one transaction that locks the aggregate's position, records the event as processed and calls
//! the handlers. An event that cannot be applied yet is *parked*: its envelope is stored for a later retry. In both
//! cases the delivery is acknowledged only after the commit.
//!
//! A [`Projection`] derives tables from events, and can do so again. A [`Consumer`] acts on each event once, and can
//! emit events or call other systems through [`effects`]. An [`Index`] copies current rows to another system.

pub(crate) mod api;
pub(crate) mod base;
pub(crate) mod delivery;
pub mod effects;
mod history;
pub(crate) mod instance;
pub(crate) mod lifecycle;
mod projection;
#[cfg(feature = "sagas")]
mod saga;
pub(crate) mod scheduling;
#[cfg(feature = "testing")]
pub(crate) mod stepping;

pub(crate) use api::control::{ConsumerControl, ConsumerTask};
pub use api::{
    builder::{Consumer, ConsumerBuilder, Index, Projection, ProjectionBuilder},
    kind,
    settings::ConsumerSettings,
};
pub use base::{
    delivery::Delivery,
    error::{ConsumerError, HandlerError, permanent, safe, unavailable, unavailable_for},
    key::{FromAggregateId, KeyError},
    status::{ConsumerStatus, Obstacle},
};
pub use delivery::{
    handler::{BatchHandler, Handler, OutcomeHandler, ResetHandler},
    index::{ExternalIndex, IndexWrite},
    middleware::{Handled, Next},
};

pub use crate::store::inbox::instances::ConsumerState;
