//! Formats durations for reports.

use std::time::Duration;

/// Formats a duration such as `2days 3h 5s`. The largest unit is the day, because months vary in length.
pub fn format_duration(duration: Duration) -> String {
    let (seconds, nanos) = (duration.as_secs(), u64::from(duration.subsec_nanos()));
    let days = seconds / 86_400;
    let amounts = [
        (days, if days == 1 { "day" } else { "days" }),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
        (nanos / 1_000_000, "ms"),
        (nanos / 1_000 % 1_000, "us"),
        (nanos % 1_000, "ns"),
    ];
    let parts: Vec<_> =
        amounts.iter().filter(|(amount, _)| *amount > 0).map(|(amount, unit)| format!("{amount}{unit}")).collect();
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

/// Like [`format_duration`], but keeps only the two largest units, and no fraction of a second: `3m 5s`.
pub fn format_age(age: Duration) -> String {
    format_duration(Duration::from_secs(age.as_secs())).split(' ').take(2).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::parse_duration;

    #[test]
    fn formatting_reverses_parsing() {
        for text in ["0s", "3m 5s", "1day", "400days 23h 59m 59s 1ms 2us 3ns"] {
            assert_eq!(parse_duration(text).map(format_duration).as_deref(), Ok(text));
        }
    }

    #[test]
    fn age_has_at_most_two_units() {
        let ages = [999, 185_500, 93_784_000].map(|millis| format_age(Duration::from_millis(millis)));
        assert_eq!(ages, ["0s", "3m 5s", "1day 2h"]);
    }
}
