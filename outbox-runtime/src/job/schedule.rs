//! When a job runs, and for how long.

use std::time::Duration;

use chrono::{DateTime, FixedOffset, TimeDelta, Utc};

#[cfg(feature = "cron")]
use super::calendar::{Calendar, CronError};
use crate::recurring::Missed;

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);
/// The step that calls the function needs a longer timeout, and has at most a day.
const MAX_TIMEOUT: Duration = Duration::from_hours(23);

/// The times and options of a [job](crate::ServiceBuilder::job). Created by [`every`] or `cron`.
///
/// # Changing a schedule
///
/// A new schedule counts from the start of the process that declares it. If its next time is earlier than the stored
/// occurrence, it replaces that at once. Otherwise it postpones the stored occurrence when that becomes due, at most
/// once, so `outbox jobs list` shows the old time until then. A rollback is a change like any other.
///
/// | Change | Result |
/// | --- | --- |
/// | From the 10th to the 11th, or back, before the 10th | The job runs once that month, on the new day |
/// | From the 11th to the 10th, between those times | The job runs on the 11th, or the month would have no run |
/// | From the 10th to the 11th, between those times | The job has run on the 10th, and runs again on the 11th |
/// | From yearly to hourly | The next hour is due. Earlier hours do not run |
/// | From an interval of one hour to one day | The next occurrence is due a day after the previous one |
///
/// A schedule does not tell where its periods begin, so the new schedule's nearest time decides. If that is before the
/// stored occurrence and has passed, the occurrence is kept. A move from the 25th to the 1st, deployed on 5 January,
/// therefore counts as a delay: the next run is on 1 February.
#[derive(Clone, Debug)]
#[must_use]
pub struct Schedule {
    times: Times,
    pub(super) missed: Missed,
    pub(super) timeout: Duration,
}

#[derive(Clone, Debug)]
enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<Calendar>),
}

/// Returns a schedule whose first run is due one `interval` after the job is first deployed.
///
/// Each further run is due one interval after the previous due time, regardless of restarts and of how long the runs
/// take. The service fails to start if `interval` is zero.
pub fn every(interval: Duration) -> Schedule {
    Schedule::new(Times::Every(interval))
}

/// Returns the schedule of a cron expression, such as `0 3 * * *`, in a time zone such as `Europe/London` or `UTC`.
/// Requires the `cron` feature.
///
/// The expression has the syntax of [croner](https://docs.rs/croner): minute, hour, day, month and weekday, optionally
/// preceded by the second. When the clocks change, a fixed time is due once, and a wildcard or step follows the clock.
/// `30 2 * * *` is due at 03:00 if 02:30 is skipped, and at the first 02:30 if that hour is repeated.
///
/// # Errors
///
/// Returns [`CronError`] if the expression is malformed or matches no date, or if the system does not know the zone.
#[cfg(feature = "cron")]
pub fn cron(expression: &str, zone: &str) -> Result<Schedule, CronError> {
    Ok(Schedule::new(Times::Cron(Box::new(Calendar::new(expression, zone)?))))
}

impl Schedule {
    fn new(times: Times) -> Self {
        Self { times, missed: Missed::Last, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets how long a run may take. Defaults to 5 minutes. The service fails to start if it is zero or above 23 hours.
    ///
    /// A longer run is cancelled at its current `await`, and counts as failed.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets which runs take place if several are due. Defaults to [`Missed::Last`].
    pub fn missed(mut self, missed: Missed) -> Self {
        self.missed = missed;
        self
    }

    /// Returns the first due time after `after`, or `None` if there is none. Suits
    /// [`Recurring::schedule`](crate::Recurring::schedule).
    pub fn next_after(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        match &self.times {
            Times::Every(interval) => after.checked_add_signed(TimeDelta::from_std(*interval).ok()?),
            #[cfg(feature = "cron")]
            Times::Cron(calendar) => calendar.next_after(after),
        }
    }

    /// Converts a time to the schedule's zone.
    pub(super) fn to_local(&self, time: DateTime<Utc>) -> DateTime<FixedOffset> {
        match &self.times {
            Times::Every(_) => time.fixed_offset(),
            #[cfg(feature = "cron")]
            Times::Cron(calendar) => {
                calendar.offset_at(time).map_or(time.fixed_offset(), |offset| time.with_timezone(&offset))
            }
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if matches!(self.times, Times::Every(interval) if interval.is_zero()) {
            Err("the interval of `every` must be greater than zero".into())
        } else if self.timeout.is_zero() || self.timeout > MAX_TIMEOUT {
            Err(format!("`timeout` is {:?}, but must be greater than zero and at most 23 hours", self.timeout))
        } else {
            Ok(())
        }
    }
}
