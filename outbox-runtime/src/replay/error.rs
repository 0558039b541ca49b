//! Replay errors.

use uuid::Uuid;

use super::outcome::ReportedEvent;
use crate::{
    consumer::{ConsumerError, Halt},
    db::StoreError,
    event::BoxError,
    store::outbox::replays::LogPosition,
    transport::PublishError,
};

/// An error that prevented a replay from starting or completing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// No replay has this ID.
    #[error("replay {0} not found; check the ID")]
    NotFound(Uuid),
    /// The replay has completed and cannot be resumed.
    #[error("cannot resume replay {0}: it has already completed")]
    AlreadyCompleted(Uuid),
    /// Another process is running the replay, or has crashed and its lease has not expired yet.
    #[error("replay {0} is already running; stop it or wait for its lease to expire")]
    AlreadyRunning(Uuid),
    /// The lease expired, and another process resumed or replaced the replay.
    #[error("replay {0} was taken over by another process after its lease expired")]
    TakenOver(Uuid),
    /// The lease is so short that it could expire while an event is being published.
    #[error("lease must be longer than twice the publish timeout")]
    LeaseTooShort,
    /// A selected event has been deleted from the log.
    #[error(
        "history gap: sequence {expected} of {sequence_name} {sequence_id} is missing from the log (next available: \
         {}); restore the events or use `Gaps::Accept`", found.map_or_else(|| "none".to_owned(), |n| n.to_string())
    )]
    #[non_exhaustive]
    HistoryGap {
        /// The name in the event's [`OrderingKey`](crate::event::OrderingKey): the aggregate's original name.
        sequence_name: String,
        /// The ID in the event's ordering key.
        sequence_id: String,
        /// The missing sequence number.
        expected: i64,
        /// The sequence number found instead, if any.
        found: Option<i64>,
    },
    /// An event could not be decoded.
    #[error("failed to decode {event}: {}; fix the event type or use `OnBadEvent::Continue`", event.problem)]
    #[non_exhaustive]
    Undecodable {
        /// The undecodable event.
        event: Box<ReportedEvent>,
    },
    /// The publisher rejected an event.
    #[error("{event} was rejected; fix the cause and resume, or use `OnBadEvent::Continue`")]
    #[non_exhaustive]
    Rejected {
        /// The rejected event.
        event: Box<ReportedEvent>,
        /// The publisher's error.
        #[source]
        source: PublishError,
    },
    /// A handler failed, or the consumer's database rejected an event. The event's transaction was rolled back.
    #[error("failed to apply {event}; fix the cause and resume, or use `OnBadEvent::Continue`")]
    #[non_exhaustive]
    Failed {
        /// The event that was not applied.
        event: Box<ReportedEvent>,
        /// The handler or database error.
        #[source]
        source: BoxError,
    },
    /// The replay to resume or replace was started with a different target.
    #[error("replay {replay_id} is a {stored}, not a {given}; use the original target")]
    #[non_exhaustive]
    TargetMismatch {
        /// The ID of the existing replay.
        replay_id: Uuid,
        /// The target that the replay was started with.
        stored: String,
        /// The target of this run.
        given: String,
    },
    /// The selection uses the named filter, so a rebuild would lose part of the consumer's state. Nothing was changed.
    #[error("cannot rebuild from a selection filtered by `{0}`; select all events that the consumer handles")]
    PartialRebuild(&'static str),
    /// The selection omits an aggregate type whose state the rebuild would lose. Nothing was changed.
    #[error(
        "cannot rebuild: the selection omits the consumer's aggregate type `{aggregate_type}`; use `Selection::all()`"
    )]
    #[non_exhaustive]
    NotCovered {
        /// The omitted aggregate type.
        aggregate_type: String,
    },
    /// The consumer has processed events of a producer whose log was not given, so a rebuild could lose part of its
    /// state. Nothing was changed.
    #[error(
        "cannot rebuild: the consumer has processed events of another producer, `{producer_id}`; add its log with \
         `Replay::add_log`"
    )]
    #[non_exhaustive]
    OtherProducer {
        /// The [ID](crate::EventContext::producer_id) of the other producer.
        producer_id: String,
    },
    /// The consumer has applied an event whose sequence number none of the logs has reached. The event is in another
    /// copy of the database, or was lost in a failover or restore. Nothing was changed.
    #[error(
        "cannot rebuild: the consumer has applied sequence {position} of `{ordering_key}`, which no log has reached; \
         add the other shards with `Replay::add_log`, or use `Replay::accept_lost_events` after a failover"
    )]
    #[non_exhaustive]
    ConsumerAhead {
        /// The displayed [`OrderingKey`](crate::event::OrderingKey) of the first such aggregate.
        ordering_key: String,
        /// The last sequence number that the consumer has applied.
        position: i64,
    },
    /// The consumer has applied events of an aggregate that has moved to a shard whose log was not given, so they
    /// cannot be accepted as lost. Nothing was changed.
    #[error(
        "cannot rebuild: `{ordering_key}` has moved to another shard; add its log with `Replay::add_log`, or set \
         `outbox_sequences.moved_after` to null if that shard has lost the aggregate"
    )]
    #[non_exhaustive]
    Moved {
        /// The displayed [`OrderingKey`](crate::event::OrderingKey) of the first such aggregate.
        ordering_key: String,
    },
    /// The consumer runs a saga, whose commands a rebuild could send again. Nothing was changed.
    #[error("cannot rebuild a consumer that runs a saga; move the handlers to rebuild to a separate consumer")]
    HasSagas,
    /// Another rebuild of the consumer has not finished.
    #[error("rebuild {0} of this consumer is unfinished; resume it or replace it with `Replay::replaces`")]
    RebuildInProgress(Uuid),
    /// The rebuild's `reset` function failed. The consumer's state is unchanged.
    #[error("failed to reset the consumer's state; nothing was changed")]
    Reset(#[source] BoxError),
    /// The configuration of the replay or its consumer is invalid.
    #[error("invalid replay configuration: {0}")]
    InvalidConfig(String),
    /// The consumer failed permanently, for example because its tables are missing.
    #[error("consumer failed during the replay")]
    Consumer(#[source] ConsumerError),
    /// Reading the log or saving progress failed.
    #[error("failed to read the log or save replay progress")]
    Store(#[from] StoreError),
}

impl ReplayError {
    pub(super) fn history_gap(missing: LogPosition, found: Option<i64>) -> Self {
        let LogPosition { sequence_name, sequence_id, sequence: expected } = missing;
        Self::HistoryGap { sequence_name, sequence_id, expected, found }
    }
}

/// The reason that a run ends early.
#[derive(Debug)]
pub enum Interrupt {
    /// A stop was requested.
    Stopped,
    /// The replay failed.
    Error(ReplayError),
}

impl From<ReplayError> for Interrupt {
    fn from(error: ReplayError) -> Self {
        Self::Error(error)
    }
}

impl From<Halt> for Interrupt {
    fn from(halt: Halt) -> Self {
        match halt {
            Halt::Shutdown => Self::Stopped,
            Halt::Fatal(error) => Self::Error(ReplayError::Consumer(error)),
        }
    }
}

impl From<StoreError> for Interrupt {
    fn from(error: StoreError) -> Self {
        Self::Error(ReplayError::Store(error))
    }
}
