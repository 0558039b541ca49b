//! The guide's recipe for cron expressions and time zones.

// ANCHOR: cron
use chrono::{DateTime, Utc};
use croner::parser::{CronParser, FixedTimeRule};
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};

pub fn cron(expression: &str, zone: &str) -> anyhow::Result<impl Fn(DateTime<Utc>) -> Option<DateTime<Utc>> + use<>> {
    let zone = TimeZone::get(zone)?;
    // By default, a list such as `30 2,14 * * *` loses a run in spring and repeats one in autumn.
    let cron = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression)?;
    // Rejects a date that never occurs, such as 30 February.
    cron.find_next_occurrence(&ZonedDateTime::UNIX_EPOCH, false)?;
    Ok(move |after: DateTime<Utc>| {
        let after = ZonedDateTime::new(Timestamp::from_second(after.timestamp()).ok()?, zone.clone());
        let next = cron.find_next_occurrence(&after, false).ok()?;
        DateTime::from_timestamp(next.timestamp().as_second(), 0)
    })
}
// ANCHOR_END: cron
