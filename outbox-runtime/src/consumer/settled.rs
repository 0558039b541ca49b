//! What is to be settled by one transaction, and what it has settled.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{effect::Upcoming, failure::Failure, line::Key, retry::Halt};
use crate::{db::StoreError, event::RawEvent, store::inbox::ParkReason};

/// What is to be settled.
#[derive(Clone, Debug)]
pub(super) enum Matter {
    /// A delivery.
    Delivered(Arc<RawEvent>, Through),
    /// The lowest parked event of an aggregate.
    Parked(Key),
}

impl Matter {
    /// Whose event it is: type and id.
    pub(super) fn aggregate(&self) -> (&str, &str) {
        match self {
            Self::Delivered(event, _) => (&event.context.aggregate_type, &event.context.aggregate_id),
            Self::Parked((aggregate_type, aggregate_id)) => (aggregate_type, aggregate_id),
        }
    }
}

/// By which way an event has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Through {
    Source,
    /// From the log, for a consumer that may have missed it. With `over_gaps` an aggregate that it has never seen may begin
    /// anywhere.
    Redelivery {
        over_gaps: bool,
    },
    /// From the log, by this rebuild. With `over_gaps` events that the log has lost are not waited for.
    Rebuild {
        replay: Uuid,
        over_gaps: bool,
    },
}

/// Which event, and which attempt at it.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) event_id: Uuid,
    pub(super) aggregate_type: String,
    pub(super) aggregate_id: String,
    pub(super) sequence: i64,
    pub(super) attempt: u32,
    /// None of what a replay has sent.
    pub(super) occurred_at: Option<DateTime<Utc>>,
    /// What was tried: a repair may have put something else in its place meanwhile. None of what only stands in the table.
    pub(super) event: Option<Arc<RawEvent>>,
}

/// What one transaction has committed. `more`: the event after it is parked and now due.
#[derive(Debug)]
pub(super) enum Settled {
    Applied {
        subject: Subject,
        more: bool,
        /// No other should have been applied before it.
        in_turn: bool,
    },
    Ignored {
        subject: Subject,
        more: bool,
    },
    Duplicate {
        more: bool,
    },
    Parked {
        subject: Subject,
        reason: ParkReason,
        is_new: bool,
        is_failure: bool,
        error: Option<String>,
    },
    /// Parked for a repair, since others are missing before it.
    Rejected {
        subject: Subject,
        is_new: bool,
        error: Option<String>,
    },
    /// A missing event has not arrived in the time that it was given.
    Overdue(Subject),
    /// Nothing parked, or its time has not come.
    Stays,
    /// Redelivered, passed long ago, and not in the inbox: forgotten there, or given up as a gap.
    Passed,
    /// A rebuild has come to an event whose predecessor is missing: the sequence wanted.
    Hole(i64),
    /// Another rebuild has the consumer.
    TakenOver,
}

impl Settled {
    /// Others are missing before it, or after it.
    pub(super) fn out_of_turn(self) -> Self {
        match self {
            Self::Applied { subject, more, .. } => Self::Applied { subject, more, in_turn: false },
            other => other,
        }
    }

    /// The next may be due already.
    pub(super) fn and_more(self) -> Self {
        match self {
            Self::Applied { subject, in_turn, .. } => Self::Applied { subject, more: true, in_turn },
            Self::Ignored { subject, .. } => Self::Ignored { subject, more: true },
            Self::Duplicate { .. } => Self::Duplicate { more: true },
            other => other,
        }
    }

    /// What was parked is parked because of a gap.
    pub(super) fn rejected(self) -> Self {
        match self {
            Self::Parked { subject, is_new, error, .. } => Self::Rejected { subject, is_new, error },
            other => other,
        }
    }

    pub(super) fn more(&self) -> bool {
        matches!(
            self,
            Self::Applied { more: true, .. } | Self::Ignored { more: true, .. } | Self::Duplicate { more: true }
        )
    }
}

/// An attempt that failed by the event's or the handler's fault.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) subject: Subject,
    pub(super) failure: Failure,
}

impl Failed {
    /// It says something of this attempt at this event, as it stands now.
    pub(super) fn is_about(&self, event: &RawEvent, attempt: u32) -> bool {
        self.subject.attempt == attempt
            && self.subject.event_id == event.context.event_id
            && self.subject.event.as_deref().is_none_or(|tried| tried == event)
    }
}

/// What is known of a matter from tries before this one.
#[derive(Debug, Default)]
pub(super) enum Known {
    #[default]
    Nothing,
    /// The attempt at its event has failed.
    Failed(Failed),
    /// The calls to others that this event needs are made.
    Called(Arc<RawEvent>),
}

impl Known {
    pub(super) fn failed(&self) -> Option<&Failed> {
        if let Self::Failed(failed) = self { Some(failed) } else { None }
    }

    /// Nothing more is to be called for this event, as it stands now.
    pub(super) fn is_called(&self, event: &RawEvent) -> bool {
        matches!(self, Self::Called(called) if **called == *event)
    }
}

/// Nothing was committed (after a failed COMMIT: perhaps).
#[derive(Debug)]
pub(super) struct Undone {
    pub(super) cause: Cause,
    /// A rerun at once may succeed: deadlock, serialization failure, busy database.
    pub(super) is_transient: bool,
}

/// Whose fault it is that nothing was committed.
#[derive(Debug)]
pub(super) enum Cause {
    Event(Failed),
    /// A handler has failed, and its connection is gone.
    Lost(Failed, StoreError),
    Store(StoreError),
    /// Calls to others come first, with no transaction open.
    Calls(Box<Upcoming>),
    /// Another run is at work on it, perhaps for so long.
    Elsewhere(Duration),
    /// The run is to end.
    Halt(Halt),
}

/// How often the connection of a handler may be lost before that is its event's fault.
pub(super) const LOSSES: u32 = 3;

impl Cause {
    /// A connection that is lost says nothing about the event, unless it is lost again and again while it is handled. `lost`: how
    /// often that was.
    pub(super) fn judged(self, lost: &mut u32) -> Self {
        let Self::Lost(event, error) = self else { return self };
        *lost += 1;
        if *lost < LOSSES { Self::Store(error) } else { Self::Event(event) }
    }
}

impl<E: Into<StoreError>> From<E> for Cause {
    fn from(error: E) -> Self {
        Self::Store(error.into())
    }
}
