//! From a broker to a handler: each event changes the consumer's state once and in order, or it is parked.
//!
//! One delivery is one transaction of the consumer's own database: lock the aggregate's position, write the inbox
//! row, run the handler, commit, and only then acknowledge. What cannot be applied now is *parked*: its whole
//! envelope is committed, and only then acknowledged. So nothing is acknowledged that is not stored: an event of which
//! the database will not even take that much stays with the broker, aside, and others go on.
//!
//! Calls to others ([`effect`]) cannot join the transaction: they are made before it, when the event's turn has come.

mod any_order;
mod batch;
mod builder;
mod deliver;
mod delivery;
mod effect;
mod error;
mod failure;
mod gap;
mod handlers;
mod line;
mod order;
mod parked;
mod policy;
mod rebuild;
mod replayed;
mod retention;
mod retry;
mod run;
mod settled;
mod slot;
mod status;

pub use builder::Consumer;
pub use delivery::Delivery;
pub use effect::{CallError, Calls, EffectError, Effects, MAX_RESPONSE};
pub use error::{ConsumeError, HandlerError};
pub use handlers::{Handlers, NoHandlers, On};
pub use policy::{Gap, Missing, OrderPolicy, Reconcile, Reconciling, UnknownTypes};
pub(crate) use rebuild::NotCleared;
pub(crate) use replayed::{Received, Replayed, Strictness};
pub(crate) use retry::Halt;
pub(crate) use settled::Through;
pub use status::ConsumerStatus;
