//! Replay errors.

use uuid::Uuid;

use super::outcome::ReportedEvent;
use crate::{
    consumer::ConsumeError, db::StoreError, event::BoxError, store::outbox::replays::LogPosition,
    transport::PublishError,
};

/// An error that prevented a replay from starting or completing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// No replay has this ID.
    #[error("there is no replay {0}: look for its id, or begin a new one")]
    NotFound(Uuid),
    /// The replay has completed and cannot be resumed.
    #[error("replay {0} went to its end: begin a new one")]
    AlreadyCompleted(Uuid),
    /// Another process is running the replay, or has crashed and its lease has not expired yet.
    #[error("replay {0} is running elsewhere: stop it there, or wait until its lease is over")]
    AlreadyRunning(Uuid),
    /// The lease expired, and another process resumed or replaced the replay.
    #[error("replay {0} was taken over by another process, which goes on with it")]
    TakenOver(Uuid),
    /// The lease is so short that it could expire while an event is being published.
    #[error("the lease must be longer than twice the publish time-out")]
    LeaseTooShort,
    /// A selected event has been deleted from the log.
    #[error(
        "history gap: of {aggregate_type} {aggregate_id} number {expected} is wanted and the log goes on at {}: \
         restore the events, or choose `Gaps::Accept`", found.map_or_else(|| "none".to_owned(), |n| n.to_string())
    )]
    HistoryGap {
        /// The type of the aggregate.
        aggregate_type: String,
        /// The ID of the aggregate.
        aggregate_id: String,
        /// The missing sequence number.
        expected: i64,
        /// The sequence number found instead, if any.
        found: Option<i64>,
    },
    /// An event could not be decoded.
    #[error("{event} cannot be decoded: {}; repair the event's type, or choose `OnBadEvent::Continue`", event.problem)]
    Undecodable {
        /// The undecodable event.
        event: Box<ReportedEvent>,
    },
    /// The publisher rejected an event.
    #[error("{event} was rejected: mend the cause and resume, or choose `OnBadEvent::Continue`")]
    Rejected {
        /// The rejected event.
        event: Box<ReportedEvent>,
        /// The publisher's error.
        #[source]
        source: PublishError,
    },
    /// A handler failed, or the consumer's database rejected an event. The event's transaction was rolled back.
    #[error("{event} could not be applied: mend the cause and resume, or choose `OnBadEvent::Continue`")]
    Failed {
        /// The event that was not applied.
        event: Box<ReportedEvent>,
        /// The handler or database error.
        #[source]
        source: BoxError,
    },
    /// The replay to resume or replace was started with a different target.
    #[error("replay {replay_id} is a {stored}, not a {given}: resume it as that")]
    TargetMismatch {
        /// The ID of the existing replay.
        replay_id: Uuid,
        /// The target that the replay was started with.
        stored: String,
        /// The target of this run.
        given: String,
    },
    /// The selection uses the named filter, so a rebuild would lose part of the consumer's state. Nothing was changed.
    #[error("a rebuild cannot leave out events by `{0}`: select all that the consumer takes")]
    PartialRebuild(&'static str),
    /// The selection omits an aggregate type whose state the rebuild would lose. Nothing was changed.
    #[error(
        "the consumer knows aggregates of the type `{aggregate_type}`, which is not selected: use `Selection::all()`"
    )]
    NotCovered {
        /// The omitted aggregate type.
        aggregate_type: String,
    },
    /// Another rebuild of the consumer has not finished.
    #[error("rebuild {0} has the consumer: resume it, or take its place with `Replay::replaces`")]
    RebuildInProgress(Uuid),
    /// The rebuild's `reset` function failed. The consumer's state is unchanged.
    #[error("the consumer's state could not be reset, so that nothing was cleared")]
    Reset(#[source] BoxError),
    /// The consumer's configuration is invalid.
    #[error("the replay was not started: {0}")]
    InvalidConfig(String),
    /// The consumer failed permanently, for example because its tables are missing.
    #[error("the consumer cannot go on")]
    Consumer(#[source] ConsumeError),
    /// Reading the log or saving progress failed.
    #[error("the log could not be replayed")]
    Store(#[from] StoreError),
}

impl ReplayError {
    pub(super) fn history_gap(missing: LogPosition, found: Option<i64>) -> Self {
        let LogPosition { aggregate_type, aggregate_id, sequence: expected } = missing;
        Self::HistoryGap { aggregate_type, aggregate_id, expected, found }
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

impl From<StoreError> for Interrupt {
    fn from(error: StoreError) -> Self {
        Self::Error(ReplayError::Store(error))
    }
}
