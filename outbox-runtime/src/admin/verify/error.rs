//! Verification errors.

use crate::{db::StoreError, replay::ReplayError};

/// An error that prevented a verification from completing. A repair may have sent some events, and can be repeated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// No outbox was added.
    #[error("cannot verify a consumer without an outbox; add one with `Verify::outbox`")]
    NoOutbox,
    /// Two outboxes have this producer ID.
    #[error("two outboxes have the producer ID `{0}`; pass each outbox once")]
    DuplicateProducer(String),
    /// The consumer has never started with this database.
    #[error("consumer `{0}` has never run in this database; check its name and the database")]
    UnknownConsumer(String),
    /// Neither an outbox nor the consumer knows this aggregate type.
    #[error("no outbox has events of the aggregate type `{0}`; check its name")]
    UnknownAggregateType(String),
    /// A repair could not send an event.
    #[error("failed to redeliver the missing events")]
    Repair(#[source] Box<ReplayError>),
    /// A repair made no progress for five minutes.
    #[error("failed to redeliver the missing events: no progress for five minutes; check the broker")]
    RepairStalled,
    /// Reading an outbox or the inbox failed.
    #[error("failed to read the outbox or the inbox")]
    Store(#[from] StoreError),
}
