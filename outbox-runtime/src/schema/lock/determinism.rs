//! Finds the fields whose values depend on the time or on chance.
//!
//! Decoding a payload repeatedly reveals a random value or a precise time. A date or a count of seconds stays the same
//! for longer than a test runs, so it is recognized by being close to the current time.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use serde_json::Value;

use super::{
    declared::DeclaredVersion,
    decode::{masked, read},
};
use crate::clock;

/// Covers the start of the current day in any time zone.
const TOLERANCE_SECONDS: u64 = 2 * 24 * 60 * 60;

/// Returns the paths of the fields that vary, or show the current time, if `reader` decodes `payloads` of `version`.
pub(super) fn varying_fields(reader: &DeclaredVersion, version: u16, payloads: &[Value]) -> BTreeSet<String> {
    let now = clock::now();
    let mut fields = BTreeSet::new();
    for payload in payloads {
        let Ok(value) = read(reader, version, payload) else { continue };
        // An example may have been copied from a recent event.
        let is_recent = shows_time(&payload.to_string(), now);
        let is_clock = |text: &str| !is_recent && shows_time(text, now);
        masked(value, reader, version, payload).collect_wildcards("", &is_clock, &mut fields);
    }
    fields
}

/// Returns whether `text` contains the date of `now` in any time zone, or a Unix time near it.
fn shows_time(text: &str, now: DateTime<Utc>) -> bool {
    let mut days = (-1..=1).filter_map(|offset| now.checked_add_signed(TimeDelta::days(offset)));
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse::<i64>().ok());
    let is_near = |number: i64| {
        let units = [1, 1_000, 1_000_000, 1_000_000_000];
        units.into_iter().any(|per_second: i64| (number / per_second).abs_diff(now.timestamp()) < TOLERANCE_SECONDS)
    };
    days.any(|day| text.contains(&day.date_naive().to_string())) || numbers.any(is_near)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_the_current_date_and_unix_time() {
        let now = DateTime::UNIX_EPOCH + chrono::TimeDelta::seconds(1_800_000_000);
        for text in ["2027-01-15", "2027-01-14T23:00:00-09:00", "1800000000", "1799971200000", "1800000000.5"] {
            assert!(shows_time(text, now), "{text}");
        }
        for text in ["", "2027-01-12", "1970-01-01T00:00:00Z", "1700000000", "4294967295", "9007199254740993"] {
            assert!(!shows_time(text, now), "{text}");
        }
    }
}
