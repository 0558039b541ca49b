//! The public summary of a consumer's record.

use std::{fmt, time::Duration};

use uuid::Uuid;

use crate::{store::parked_event::Reason, telemetry::format_duration};

/// How far a consumer or projection has processed its events.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerProgress {
    /// It processes nothing until an operator or a new release resolves the problem.
    #[non_exhaustive]
    Waiting {
        /// The problem and its remedy.
        reason: String,
    },
    /// It is reading its logs, or is about to. A projection then also applies the events that have arrived meanwhile.
    #[non_exhaustive]
    CatchingUp {
        /// The number of events up to the last checkpoint.
        read: u64,
        /// The number of events to read, or 0 if that is unknown.
        total: u64,
        /// The estimated time to read the rest, while an instance is doing so.
        remaining: Option<Duration>,
    },
    /// The index is sending the documents of all rows. It also sends live changes meanwhile.
    #[non_exhaustive]
    Filling {
        /// The number of IDs that the fill has passed.
        documents: u64,
        /// Why the next IDs cannot be listed, which is retried. Redacted like a log message.
        error: Option<String>,
    },
    /// The projection applies no further event until this one succeeds or is [repaired](crate::admin::repair).
    #[non_exhaustive]
    Halted {
        /// The event's ID.
        event_id: Uuid,
        /// Why the event is parked.
        reason: Reason,
        /// The time since the event first failed.
        age: Duration,
        /// Whether the event is an [erasure](crate::event::Erased), so that skipping it can leave personal data.
        is_erasure: bool,
    },
    /// It processes live events while an instance is running.
    #[non_exhaustive]
    Live {
        /// A projection or index has applied every event that was committed longer ago than this, apart from rejected
        /// documents. `None` for a consumer.
        lag: Option<Duration>,
    },
    /// The projection processes live events, but may lack earlier ones.
    #[non_exhaustive]
    Unknown {
        /// Why that is unknown.
        reason: String,
    },
    /// The projection processes live events, but lacks earlier ones.
    #[non_exhaustive]
    NeedsRebuild {
        /// Which events it lacks.
        reason: String,
    },
}

impl fmt::Display for ConsumerProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting { reason } => write!(f, "waiting: {reason}"),
            Self::CatchingUp { read: 0, total: 0, .. } => f.write_str("catching up"),
            Self::CatchingUp { read, total: 0, .. } => write!(f, "catching up: {read} events read"),
            Self::CatchingUp { read, total, remaining } => {
                write!(f, "catching up: {read} of {total} events")?;
                remaining.map_or(Ok(()), |time| write!(f, ", about {} left", format_duration(time)))
            }
            Self::Filling { documents, error } => {
                write!(f, "filling: {documents} documents so far")?;
                error.as_ref().map_or(Ok(()), |error| write!(f, ", but `ids` fails: {error}"))
            }
            Self::Halted { event_id, reason, .. } => {
                write!(f, "halted at event {event_id}, which is parked as `{}`", reason.as_str())
            }
            Self::Live { lag: None } => f.write_str("live"),
            Self::Live { lag: Some(lag) } => {
                let lag = Duration::from_secs(lag.as_secs() + u64::from(lag.subsec_nanos() > 0));
                write!(f, "live: has applied everything committed until {} ago", format_duration(lag))
            }
            Self::Unknown { reason } => write!(f, "completeness unknown: {reason}"),
            Self::NeedsRebuild { reason } => write!(f, "needs a rebuild: {reason}"),
        }
    }
}
