//! Re-exports the items commonly needed to emit, relay and consume events.

pub use schemars::JsonSchema;
pub use serde::{Deserialize, Serialize};

#[cfg(feature = "_database")]
pub use crate::{
    Append, Consumer, ConsumerBuilder, Delivery, Effects, HandlerError, LocalBus, PublishError, Publisher, Relay,
    Service, Source, Transport, Tx, TxPolicy, save_all, transact,
};
pub use crate::{BoxError, DomainEvent, Envelope, EventContext, EventSet, Payload, aggregate, upcaster};
