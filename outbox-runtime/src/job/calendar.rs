//! Evaluates a cron expression in a time zone.

use chrono::{DateTime, FixedOffset, Utc};
use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule},
};
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};

use crate::event::BoxError;

/// An invalid argument of [`cron`](crate::job::cron).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CronError {
    /// The expression is malformed, or matches no date.
    #[error("invalid cron expression `{expression}`")]
    #[non_exhaustive]
    Expression {
        /// The expression.
        expression: String,
        /// The problem.
        source: BoxError,
    },
    /// The system has no rules for the time zone.
    #[error("unknown time zone `{zone}`; use a name such as `Europe/London`, and install the `tzdata` package")]
    #[non_exhaustive]
    Zone {
        /// The name of the zone.
        zone: String,
        /// The problem.
        source: BoxError,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Calendar {
    cron: Cron,
    zone: TimeZone,
}

impl Calendar {
    pub(super) fn new(expression: &str, zone: &str) -> Result<Self, CronError> {
        let invalid = |source| CronError::Expression { expression: expression.to_owned(), source };
        // By default, a list such as `30 2,14 * * *` loses a run in spring and repeats one in autumn.
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let cron = parser.parse(expression).map_err(|error| invalid(error.into()))?;
        // Rejects a date that never occurs, such as 30 February.
        cron.find_next_occurrence(&ZonedDateTime::UNIX_EPOCH, false).map_err(|error| invalid(error.into()))?;
        let zone =
            TimeZone::get(zone).map_err(|error| CronError::Zone { zone: zone.to_owned(), source: error.into() })?;
        Ok(Self { cron, zone })
    }

    pub(super) fn next_after(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let after = ZonedDateTime::new(Timestamp::from_second(after.timestamp()).ok()?, self.zone.clone());
        let next = self.cron.find_next_occurrence(&after, false).ok()?;
        DateTime::from_timestamp(next.timestamp().as_second(), 0)
    }

    pub(super) fn offset_at(&self, time: DateTime<Utc>) -> Option<FixedOffset> {
        FixedOffset::east_opt(self.zone.to_offset(Timestamp::from_second(time.timestamp()).ok()?).seconds())
    }
}
