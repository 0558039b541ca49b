//! Decides which occurrence to append and which to store, without I/O.
//!
//! During a rollout, two releases can have different schedules for one timer, and neither can tell which is newer. If
//! each stored its own next time, they could keep postponing the occurrence. A process can therefore move it to an
//! earlier time of its own schedule whenever it has one, but to a later time only once.
//!
//! The postponement waits until the occurrence is due, so a rollback before then finds the timer unchanged. It is
//! omitted if an earlier time of the new schedule is nearer, because that period would lose its run. A release that is
//! still running moves a postponed occurrence back, so it loses none of its times.
//!
//! A process must also tell a changed schedule from a restart with the same one. The row therefore stores the time that
//! was passed to the schedule, together with the result. A process never deletes the timer of a schedule that it lacks,
//! because another release may declare it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use chrono::{DateTime, Datelike as _, SubsecRound as _, Utc};

use crate::store::outbox::recurring::{Occurrence, StoredOccurrence};

/// Bounds the time for which skipping missed occurrences locks the sequence.
const MAX_SKIPPED: usize = 1_000;

/// Declares a [recurring event](crate::ServiceBuilder::recurring). No field has a default that suits every job.
#[derive(Clone, derive_more::Debug)]
#[debug("Recurring {{ name: {name:?}, missed: {missed:?}, .. }}")]
pub struct Recurring<'a, A, E, S, F>
where
    S: Fn(DateTime<Utc>) -> Option<DateTime<Utc>>,
    F: Fn(DateTime<Utc>) -> E,
{
    /// The aggregate of the events, which must be declared with `key = String`.
    pub aggregate: A,
    /// The aggregate's ID, with 1 to 128 characters. It must be unique within the service.
    pub name: &'a str,
    /// Returns the first due time after its argument, or `None` to end.
    pub schedule: S,
    /// The occurrences to run after downtime or a failure.
    pub missed: Missed,
    /// Builds the event for a due time.
    pub event: F,
}

/// Which occurrences of a [recurring event](crate::ServiceBuilder::recurring) run if several are due, as after
/// downtime or while its handler fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Missed {
    /// Every occurrence, oldest first. Suits work for a period, such as daily invoices.
    All,
    /// Only the latest occurrence. Suits work on the current state, such as a cleanup.
    ///
    /// In a consumer of the database transport, a newer occurrence also supersedes one that is unapplied, even if it is
    /// quarantined. That happens only between attempts. Projections, sagas, consumers with an
    /// [`Envelope`](crate::Envelope) handler and consumers on a broker receive every occurrence that was appended.
    Last,
}

/// The changes of one transaction.
pub(super) struct ScheduleChange {
    /// The due time of the event to append.
    pub(super) append: Option<DateTime<Utc>>,
    /// Replaces the stored occurrence. `None` if the schedule has ended.
    pub(super) next: Option<Occurrence>,
}

type NextTime = dyn Fn(DateTime<Utc>) -> Option<DateTime<Utc>> + Send + Sync;

pub(crate) struct Schedule {
    missed: Missed,
    next_time: Box<NextTime>,
}

impl Schedule {
    pub(crate) fn new(missed: Missed, next_time: Box<NextTime>) -> Self {
        Self { missed, next_time }
    }

    pub(super) fn missed(&self) -> Missed {
        self.missed
    }

    /// Returns the first occurrence after `after`. Times that a database cannot store end the schedule.
    pub(super) fn next(&self, after: DateTime<Utc>) -> Result<Option<Occurrence>, String> {
        let due_at = catch_panic("the schedule", || (self.next_time)(after))?;
        match due_at.map(|time| time.trunc_subsecs(6)).filter(|time| time.year() <= 9_999) {
            Some(due_at) if due_at <= after => {
                Err(format!("the schedule returned {due_at} for {after}; it must return a later time"))
            }
            due_at => Ok(due_at.map(|due_at| Occurrence { after, due_at, is_postponed: false })),
        }
    }

    /// Returns the next step of a process that has declared the schedule since `started_at`, if there is any work.
    pub(super) fn plan(
        &self,
        stored: Option<&StoredOccurrence>,
        started_at: DateTime<Utc>,
        now: DateTime<Utc>,
    ) -> Result<Option<ScheduleChange>, String> {
        let store = |next| ScheduleChange { append: None, next: Some(next) };
        let Some(stored) = stored else { return Ok(self.next(now)?.map(store)) };
        let current = stored.occurrence;
        if let Some(requested_at) = stored.requested_at() {
            return Ok(Some(ScheduleChange { append: Some(requested_at), next: Some(current) }));
        }
        let is_own = self.next(current.after)?.is_some_and(|own| own.due_at == current.due_at);
        if current.due_at <= now {
            if !is_own
                && !current.is_postponed
                && let Some(due_at) = self.later_time(current)?
            {
                return Ok(Some(store(Occurrence { due_at, is_postponed: true, ..current })));
            }
            return self.fire(current, now).map(Some);
        }
        // If another schedule has stored the occurrence, this one must not yield times from before its deployment.
        let not_before = if is_own { current.after } else { current.after.max(started_at) };
        let earlier = self.next(not_before)?.filter(|own| own.due_at < current.due_at);
        let earlier = earlier.map(|own| Occurrence { due_at: own.due_at, ..current });
        // Storing the same occurrence clears the error of a release that has been corrected.
        Ok(earlier.or(stored.last_error.is_some().then_some(current)).map(store))
    }

    /// Returns the time to which this schedule postpones a due occurrence, unless one of its earlier times is nearer.
    ///
    /// If a job moves from the 11th to the 10th, and that is deployed in between, the stored 11th is the month's only
    /// run. Postponing it to the next 10th would lose that run.
    fn later_time(&self, current: Occurrence) -> Result<Option<DateTime<Utc>>, String> {
        let Some(next) = self.next(current.due_at)? else { return Ok(None) };
        let window_start = current.due_at - (next.due_at - current.due_at).min(current.due_at - current.after);
        // For an interval, the result counts from the previous occurrence instead of from the stored one.
        Ok(self.next(window_start)?.map(|own| own.due_at).filter(|due_at| *due_at > current.due_at))
    }

    fn fire(&self, mut current: Occurrence, now: DateTime<Utc>) -> Result<ScheduleChange, String> {
        for _ in 0..MAX_SKIPPED {
            match self.next(current.due_at)? {
                Some(next) if self.missed == Missed::Last && next.due_at <= now => current = next,
                next => return Ok(ScheduleChange { append: Some(current.due_at), next }),
            }
        }
        Ok(ScheduleChange { append: None, next: Some(current) })
    }
}

/// Calls a function of the application, and returns its panic as a message about `subject`.
pub(super) fn catch_panic<T>(subject: &str, call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        format!("{subject} panicked: {}", text.unwrap_or("non-string panic payload"))
    })
}
