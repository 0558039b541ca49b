//! Re-exports the items commonly needed to emit, relay and consume events.

#[cfg(feature = "_database")]
pub use outbox_macros::aggregate;
#[cfg(not(feature = "_database"))]
pub use outbox_macros::aggregate_without_database as aggregate;
pub use schemars::JsonSchema;
pub use serde::{Deserialize, Serialize};

#[cfg(all(feature = "_database", feature = "relay"))]
pub use crate::Relay;
pub use crate::{BoxError, DomainEvent, Envelope, EventContext, EventSet, Payload, upcaster};
#[cfg(feature = "_database")]
pub use crate::{
    Consumer, Delivery, HandlerError, Missed, Projection, Recurring, Service, Tx,
    aggregate::{Aggregate, AggregateExt, Append, Changed, Child, Generated, ModifyError, Tracked, TxPolicy, save_all},
    consumer::{
        ConsumerBuilder, ProjectionBuilder,
        effects::{EffectOutcome, Effects},
    },
    live::{Live, Watch as _, Watched},
    outside_transaction, transact, transact_with,
    transport::{DatabaseTransport, Destination, PublishError, Publisher, Source, StartFrom, Transport},
};
