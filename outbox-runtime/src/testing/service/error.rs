//! The ways in which a test of a service fails.

use std::{error::Error as _, fmt};

use anyhow::anyhow;

use super::transcript::Transcript;
use crate::{
    aggregate::{changes::unexplained::UnexplainedWrite, missing_events::MissingEvent},
    db::StoreError,
    service::ServiceError,
    telemetry::chain,
};

pub(super) const SEED_VARIABLE: &str = "OUTBOX_EXPLORE_SEED";

/// An error from a [`TestService`](crate::testing::TestService) or an [exploration](crate::testing::explore).
///
/// `Debug` prints the message and its causes, so that `unwrap` and `?` give readable output.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    /// A call has ended with an unexpected problem. See [`Transcript::problems`]. The service remains usable. Fix the
    /// listed errors, advance past the retry, or expect the problem.
    #[error("{}", describe_problems(.0))]
    Problems(Transcript),
    /// An exploration has found a failure. This includes the failures of its final checks.
    #[error(
        "seed {seed} failed: {failure}\n\nsteps since {}:\n{}\n\nrepeat it with `.seed({seed})` or `{}={seed}`",
        .transcript.started_at(),
        .transcript.last_steps(),
        SEED_VARIABLE
    )]
    #[non_exhaustive]
    Seed {
        /// The first seed that failed.
        seed: u64,
        /// The error with its causes, or the message of the panic.
        failure: String,
        /// The steps of all calls.
        transcript: Transcript,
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
    /// Anything else, such as a change without an event, an endless chain of events, a missing expected problem or an
    /// unreachable database. To end an endless chain, give one of its handlers a condition. Schedule timers from
    /// [`now`](crate::now), or declare a recurring event.
    #[error(transparent)]
    Other(anyhow::Error),
}

impl fmt::Debug for TestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        self.source().map_or(Ok(()), |source| write!(f, "\ncaused by: {}", chain(source)))
    }
}

/// Reports events that keep causing each other while almost no time passes.
pub(super) fn endless_chain(cause: &str) -> TestError {
    TestError::Other(anyhow!("endless chain of events: {cause}"))
}

/// Reports changes of aggregates that no reader can learn of.
pub(super) fn missing_events(changes: &[MissingEvent]) -> TestError {
    TestError::Other(anyhow!("a change needs an event in the same transaction:\n{}", list(changes)))
}

/// Reports writes that an audit trail would lack.
pub(super) fn unexplained_writes(writes: &[UnexplainedWrite]) -> TestError {
    TestError::Other(anyhow!(
        "a write has stored no `Changed`; use the root's `insert`, `update`, `delete_by_id` or `save`, or wrap the \
         test's own SQL in `arrange`:\n{}",
        list(writes)
    ))
}

/// Reports that the final checks cannot rebuild a projection, load an index or erase an aggregate.
pub(super) fn cannot_check(name: &str, reason: &str) -> anyhow::Error {
    anyhow!("cannot check `{name}`: {reason}. To omit the check, add `.unchecked(\"{name}\")` to the exploration")
}

fn describe_problems(transcript: &Transcript) -> String {
    let summary = "the service has unfinished work; if that is intended, call `expect_problem` first";
    format!("{summary}\n{}\n\nsteps:\n{}", list(transcript.problems()), transcript.last_steps())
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
