//! The guide's recipe for cron expressions and time zones.

// ANCHOR: cron
use chrono::{DateTime, Utc};
use chrono_tz::Tz;
use croner::parser::{CronParser, FixedTimeRule};

pub fn cron(expression: &str, zone: Tz) -> anyhow::Result<impl Fn(DateTime<Utc>) -> Option<DateTime<Utc>> + use<>> {
    // By default, a list such as `30 2,14 * * *` loses a run in spring and repeats one in autumn.
    let cron = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression)?;
    // Rejects a date that never occurs, such as 30 February.
    cron.find_next_occurrence(&DateTime::UNIX_EPOCH, false)?;
    Ok(move |after: DateTime<Utc>| {
        let next = cron.find_next_occurrence(&after.with_timezone(&zone), false).ok()?;
        Some(next.to_utc())
    })
}
// ANCHOR_END: cron
