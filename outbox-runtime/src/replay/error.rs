//! Why a replay did not go to its end, and the events that are named on the way.

use uuid::Uuid;

use crate::{consumer::ConsumeError, db::StoreError, event::BoxError, transport::PublishError};

/// An event that does not parse, or that the publisher has rejected.
///
/// ```
/// fn line(event: &outbox_runtime::replay::NamedEvent) -> String {
///     format!("{event}: {}", event.problem)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamedEvent {
    /// The event.
    pub event_id: Uuid,
    /// Its aggregate's name.
    pub aggregate_type: String,
    /// Its aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate.
    pub aggregate_sequence: i64,
    /// Its wire name.
    pub event_type: String,
    /// The version of its payload.
    pub schema_version: i32,
    /// Where in the payload, for example `lines[2].price`, if the problem has a place.
    pub path: Option<String>,
    /// What is wrong.
    pub problem: String,
}

impl std::fmt::Display for NamedEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { event_id, event_type, schema_version, aggregate_type, aggregate_id, aggregate_sequence, .. } = self;
        write!(
            f,
            "event {event_id} (`{event_type}` version {schema_version}, number {aggregate_sequence} of \
             {aggregate_type} {aggregate_id})"
        )?;
        self.path.as_ref().map_or(Ok(()), |path| write!(f, " at `{path}`"))
    }
}

/// Why a replay did not go to its end.
///
/// ```
/// use outbox_runtime::{replay::ReplayError};
///
/// assert!(ReplayError::Done(uuid::Uuid::nil()).to_string().contains("begin a new one"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// No replay has this id.
    #[error("there is no replay {0}: look for its id, or begin a new one")]
    Unknown(Uuid),
    /// It went to its end before.
    #[error("replay {0} went to its end: begin a new one")]
    Done(Uuid),
    /// Another process runs it, or died less than its lease ago.
    #[error("replay {0} is running elsewhere: stop it there, or wait until its lease is over")]
    Running(Uuid),
    /// Another process has resumed it, since this one gave no sign of life in time.
    #[error("replay {0} was taken over by another process, which goes on with it")]
    TakenOver(Uuid),
    /// The lease would end while an event is on its way.
    #[error("the lease must be longer than twice the publish time-out")]
    Lease,
    /// Events of an aggregate have left the log: its beginning, or what was deleted while the replay stood still.
    #[error(
        "history gap: of {aggregate_type} {aggregate_id} number {wanted} is wanted and the log goes on at {}: \
         restore the events, or choose `Gaps::Accept`", found.map_or_else(|| "none".to_owned(), |n| n.to_string())
    )]
    HistoryGap {
        /// The aggregate's name.
        aggregate_type: String,
        /// The aggregate's id.
        aggregate_id: String,
        /// The sequence that is missing.
        wanted: i64,
        /// The next that the log has, if any.
        found: Option<i64>,
    },
    /// An event does not parse as its type.
    #[error("{event} cannot be decoded: {}; repair the event's type, or choose `OnBadEvent::Continue`", event.problem)]
    Undecodable {
        /// Which.
        event: Box<NamedEvent>,
    },
    /// The publisher rejects an event.
    #[error("{event} was rejected: mend the cause and resume, or choose `OnBadEvent::Continue`")]
    Rejected {
        /// Which.
        event: Box<NamedEvent>,
        /// What the publisher said.
        #[source]
        source: PublishError,
    },
    /// The consumer's handler fails on an event, or the consumer's database refuses it. Nothing of it was committed.
    #[error("{event} could not be applied: mend the cause and resume, or choose `OnBadEvent::Continue`")]
    Failed {
        /// Which.
        event: Box<NamedEvent>,
        /// What the handler said.
        #[source]
        source: BoxError,
    },
    /// It was begun for another target.
    #[error("replay {replay_id} is a {stored}, not a {given}: resume it as that")]
    OtherTarget {
        /// The replay.
        replay_id: Uuid,
        /// What it was begun as.
        stored: String,
        /// What it was to be resumed as.
        given: String,
    },
    /// A rebuild of part of a consumer's state would lose the rest. Nothing was changed.
    #[error("a rebuild cannot leave out events by `{0}`: select all that the consumer takes")]
    Partial(&'static str),
    /// The consumer has applied events of aggregates that are not selected, and would lose them. Nothing was changed.
    #[error(
        "the consumer knows aggregates of the type `{aggregate_type}`, which is not selected: use `Selection::all()`"
    )]
    NotCovered {
        /// The type.
        aggregate_type: String,
    },
    /// Another rebuild has the consumer.
    #[error("rebuild {0} has the consumer: resume it, or take its place with `Replay::instead_of`")]
    BeingRebuilt(Uuid),
    /// The user's reset failed. Nothing was cleared.
    #[error("the consumer's state could not be reset, so that nothing was cleared")]
    Reset(#[source] BoxError),
    /// A setting of the consumer breaks a promise.
    #[error("the replay was not started: {0}")]
    Setting(String),
    /// The consumer's tables cannot be used.
    #[error("the consumer cannot go on")]
    Consumer(#[source] ConsumeError),
    /// The database refused.
    #[error("the log could not be replayed")]
    Store(#[from] StoreError),
}
