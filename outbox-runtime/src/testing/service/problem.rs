//! The states that would need an operator in production.

use std::fmt;

/// Unfinished work that fails a test, unless the test [expects](crate::testing::TestService::expect_problem) it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The name of the consumer, projection, saga or timer.
    pub name: String,
    /// The state that it is in.
    pub kind: ProblemKind,
    /// The affected event or instance, and its last error.
    pub message: String,
}

/// The kind of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProblemKind {
    /// A handler, effect, timer or document has failed, and its retry is not due yet.
    Failing,
    /// An event needs a [repair](crate::admin::repair).
    Quarantined,
    /// An event waits for a missing predecessor or a newer release, or conflicts with another event.
    Parked,
    /// A projection has halted at an event.
    Halted,
    /// A saga instance cannot continue.
    Stuck,
    /// A consumer or projection needs a start, a table or a log.
    Waiting,
    /// A projection lacks earlier events.
    NeedsRebuild,
    /// A consumer or projection handles a type that an erasure has cleared, and has neither a handler for
    /// [`Erased`](crate::event::Erased) nor
    /// [`stores_no_personal_data`](crate::consumer::ConsumerBuilder::stores_no_personal_data).
    IgnoresErasure,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.kind {
            ProblemKind::Failing => "is still failing",
            ProblemKind::Quarantined => "has quarantined an event",
            ProblemKind::Parked => "has parked an event",
            ProblemKind::Halted => "has halted",
            ProblemKind::Stuck => "is stuck",
            ProblemKind::Waiting => "is waiting",
            ProblemKind::NeedsRebuild => "needs a rebuild",
            ProblemKind::IgnoresErasure => "ignores an erasure",
        };
        write!(f, "`{}` {state}: {}", self.name, self.message)
    }
}
