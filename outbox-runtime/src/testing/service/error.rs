//! The ways in which a test of a service fails.

use std::{error::Error as _, fmt};

use super::trace::Trace;
use crate::{db::StoreError, event::BoxError, service::ServiceError, telemetry::chain};

pub(super) const SEED_VARIABLE: &str = "OUTBOX_EXPLORE_SEED";

/// An error from a [`TestService`](crate::testing::TestService) or an [exploration](crate::testing::explore).
///
/// `Debug` prints the message and its causes, so that `unwrap` and `?` give readable output.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    /// A call has ended with an unexpected problem. See [`Trace::problems`]. The service remains usable.
    #[error("{}", describe_problems(.0))]
    Problems(Trace),
    /// The test has expected a problem with this name, but none remains.
    #[error("expected `{0}` to have a problem, but it has none")]
    MissingProblem(String),
    /// Events keep causing each other while almost no time passes. The text shows the cycle or the timer's event.
    #[error("endless chain of events: {0}")]
    Cycle(String),
    /// A rebuild has changed a table. Rows are formatted as `column = value, …`.
    #[error(
        "a rebuild has changed the columns {columns:?} of `{table}`; derive them only from the events, without random \
         values such as new UUIDs, the clock or other tables. If they held erased data, clear it in a handler for \
         `Erased`. If the projection has a custom reset, check that it restores them. \
         If a handler needs its own transaction, set `batch_size(1)`. If nothing refers to a generated \
         value, exclude it as \"{table}.COLUMN\"\nbefore:\n{}\nafter:\n{}",
        list(.only_live),
        list(.only_rebuilt)
    )]
    #[non_exhaustive]
    Mismatch {
        /// The first table that differs.
        table: String,
        /// The columns whose values differ, or are combined into other rows.
        columns: Vec<String>,
        /// The rows that existed only before the rebuild.
        only_live: Vec<String>,
        /// The rows that existed only after it, including additional copies of a row.
        only_rebuilt: Vec<String>,
    },
    /// A projection reads the current rows of an aggregate, so its result depends on when it runs.
    #[error(
        "projection `{name}` reads the aggregate table `{table}`, whose rows can be newer than the event; put the \
         values in the event, or exclude \"{table}\" if they never change"
    )]
    #[non_exhaustive]
    AggregateRead {
        /// The projection's name.
        name: String,
        /// The table of a root or its children, in lowercase and without its schema.
        table: String,
    },
    /// A projection writes a table that a rebuild does not clear.
    #[error(
        "projection `{name}` writes the undeclared table `{table}`, which a rebuild does not clear; declare it with \
         `table`, or exclude \"{table}\" if the writes can be repeated"
    )]
    #[non_exhaustive]
    UndeclaredWrite {
        /// The projection's name.
        name: String,
        /// The table, in lowercase and without its schema.
        table: String,
    },
    /// A custom reset does not clear an unmanaged table into which the projection inserts rows.
    #[error(
        "the reset of projection `{name}` leaves its rows in `{table}`; delete them in the function passed to \
         `reset`, or exclude \"{table}\" if they must survive a rebuild"
    )]
    #[non_exhaustive]
    IncompleteReset {
        /// The projection's name.
        name: String,
        /// The table that the reset has not changed.
        table: String,
    },
    /// The documents that an index has sent differ from a fresh load.
    #[error(
        "index `{name}` has stale documents; emit an event for every change and deletion of the rows that `load` \
         reads, and return the document's ID from `affected`. If a field may be stale, exclude \"{name}.FIELD\"\n{}",
        list(.documents)
    )]
    #[non_exhaustive]
    StaleDocuments {
        /// The index's name.
        name: String,
        /// The ID of each stale document, with its sent and its current content.
        documents: Vec<String>,
    },
    /// The final checks of an exploration cannot rebuild a projection, load an index or erase an aggregate.
    #[error("cannot check `{name}`: {reason}. To omit the check, add `.unchecked(\"{name}\")` to the exploration")]
    #[non_exhaustive]
    Unchecked {
        /// The name of the projection, index or aggregate type.
        name: String,
        /// The obstacle.
        reason: String,
    },
    /// The test's [database](crate::testing::database) could not be created, migrated or dropped.
    #[error("failed to create or drop the test's database; check the URL, and that its user may create databases")]
    Database(#[source] BoxError),
    /// An exploration has found a failure.
    #[error(
        "seed {seed} failed: {failure}\n\nsteps since {}:\n{}\n\nrepeat it with `.seed({seed})` or `{}={seed}`",
        .trace.started_at(),
        .trace.last_steps(),
        SEED_VARIABLE
    )]
    #[non_exhaustive]
    Seed {
        /// The first seed that failed.
        seed: u64,
        /// The error with its causes, or the message of the panic.
        failure: String,
        /// The steps of all calls.
        trace: Trace,
    },
    /// A projection could not be rebuilt.
    #[error("failed to rebuild projection `{name}`; fix the cause, or mark it as `unchecked` if it is never rebuilt")]
    #[non_exhaustive]
    Rebuild {
        /// The projection's name.
        name: String,
        /// The cause.
        source: BoxError,
    },
    /// A consumer could not use its inbox or logs.
    #[error("failed to run consumer `{name}`")]
    #[non_exhaustive]
    Consumer {
        /// The consumer's name.
        name: String,
        /// The cause.
        source: BoxError,
    },
    /// The test has requested something impossible, or something that would check nothing.
    #[error("invalid test: {0}")]
    Invalid(String),
    /// A service has failed a startup check, as it would in production.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// A table could not be read or updated.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl fmt::Debug for TestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        self.source().map_or(Ok(()), |source| write!(f, "\ncaused by: {}", chain(source)))
    }
}

fn describe_problems(trace: &Trace) -> String {
    let summary = "the service has unfinished work; if that is intended, call `expect_problem` first";
    format!("{summary}\n{}\n\nsteps:\n{}", list(trace.problems()), trace.last_steps())
}

/// Formats the first items, one per line.
pub(super) fn list<T: fmt::Display>(items: &[T]) -> String {
    const LIMIT: usize = 10;
    let mut lines: Vec<_> = items.iter().take(LIMIT).map(|item| format!("  {item}")).collect();
    if items.len() > LIMIT {
        lines.push(format!("  and {} more", items.len() - LIMIT));
    }
    lines.join("\n")
}
