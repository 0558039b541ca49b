//! Re-exports the items commonly needed to emit, relay and consume events.

pub use schemars::JsonSchema;
pub use serde::{Deserialize, Serialize};

pub use crate::{
    Append, BoxError, Consumer, Delivery, DomainEvent, Effects, Envelope, EventContext, EventSet, HandlerError,
    LocalBus, Payload, PublishError, Publisher, Relay, Service, Source, Tx, TxPolicy, aggregate, save_all, transact,
};
