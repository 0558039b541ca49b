//! Shared parts of deserializing settings.
//!
//! Settings are applied by calling builder methods, so that both ways of configuring have the same limits.

use std::{fmt, time::Duration};

use fundu::{CustomDurationParser, CustomTimeUnit, Multiplier, TimeUnit};
use serde::{
    Deserialize, Deserializer,
    de::{self, Unexpected, Visitor},
};

/// For each listed field of `$settings` that is `Some`, calls the method of `$builder` that has the same name.
macro_rules! apply_settings {
    ($builder:ident, $settings:ident, [$($option:ident),+ $(,)?]) => {
        $(if let Some(value) = $settings.$option {
            $builder = $builder.$option(value);
        })+
    };
}
pub(crate) use apply_settings;

/// The arguments of a builder method that takes a minimum and a maximum duration.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map with the keys `min` and `max`")]
pub(crate) struct Bounds {
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) min: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) max: Option<Duration>,
}

#[cfg(feature = "relay")]
impl Bounds {
    /// Returns both bounds, using the arguments for those that were omitted.
    pub(crate) fn or(self, min: Duration, max: Duration) -> (Duration, Duration) {
        (self.min.unwrap_or(min), self.max.unwrap_or(max))
    }
}

/// A month has 30.44 days, and a year has 365.25.
const UNITS: [CustomTimeUnit<'static>; 10] = [
    CustomTimeUnit::with_default(TimeUnit::NanoSecond, &["ns", "nsec", "nanos"]),
    CustomTimeUnit::with_default(TimeUnit::MicroSecond, &["us", "µs", "usec"]),
    CustomTimeUnit::with_default(TimeUnit::MilliSecond, &["ms", "msec", "millis"]),
    CustomTimeUnit::with_default(TimeUnit::Second, &["s", "sec", "secs", "second", "seconds"]),
    CustomTimeUnit::with_default(TimeUnit::Minute, &["m", "min", "mins", "minute", "minutes"]),
    CustomTimeUnit::with_default(TimeUnit::Hour, &["h", "hr", "hrs", "hour", "hours"]),
    CustomTimeUnit::with_default(TimeUnit::Day, &["d", "day", "days"]),
    CustomTimeUnit::with_default(TimeUnit::Week, &["w", "wk", "wks", "week", "weeks"]),
    CustomTimeUnit::new(TimeUnit::Day, &["M", "month", "months"], Some(Multiplier(3_044, -2))),
    CustomTimeUnit::with_default(TimeUnit::Year, &["y", "yr", "yrs", "year", "years"]),
];

/// Parses a duration such as `30s`, `1.5h` or `1day 12h`.
///
/// # Errors
/// Fails if the text is malformed or out of range, or if a number other than zero has no unit.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let parse = |default_unit| {
        let parser = CustomDurationParser::builder()
            .time_units(&UNITS)
            .default_unit(default_unit)
            .allow_time_unit_delimiter()
            .parse_multiple(None)
            .disable_exponent()
            .disable_infinity()
            .build();
        // The parser saturates instead of failing.
        Duration::try_from(parser.parse(text.trim()).ok()?).ok().filter(|duration| *duration < Duration::MAX)
    };
    // The parser cannot require a unit. If one is missing, the result depends on the default.
    parse(TimeUnit::Second)
        .filter(|duration| parse(TimeUnit::Hour) == Some(*duration))
        .ok_or("expected a duration with a unit, such as 500ms, 30s, 5m, 12h or 30d")
}

/// Deserializes a duration such as `"30s"`. A number is an error, because its unit would be a guess.
pub(crate) fn optional_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    Ok(Option::<HumanDuration>::deserialize(deserializer)?.map(|duration| duration.0))
}

/// Deserializes a list of durations, each like [`optional_duration`].
pub(crate) fn optional_durations<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<Duration>>, D::Error> {
    let list = Option::<Vec<HumanDuration>>::deserialize(deserializer)?;
    Ok(list.map(|list| list.into_iter().map(|duration| duration.0).collect()))
}

struct HumanDuration(Duration);

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Parser {
            expected: "a duration such as `30s`",
            parse: |text| parse_duration(text).ok().map(Self),
        })
    }
}

/// A visitor that parses a string.
pub(crate) struct Parser<T> {
    pub(crate) expected: &'static str,
    pub(crate) parse: fn(&str) -> Option<T>,
}

impl<T> Visitor<'_> for Parser<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.parse)(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self.expected))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_short_or_long_units_and_add_up() {
        for (text, millis) in [
            ("0", 0),
            ("1500ms", 1_500),
            ("2000µs", 2),
            (" 30 seconds ", 30_000),
            ("1.5m", 90_000),
            ("1h30m", 5_400_000),
            ("1 day 12 hours", 129_600_000),
            ("2w", 1_209_600_000),
            ("1M", 2_630_016_000),
            ("1y", 31_557_600_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn ambiguous_or_unbounded_durations_are_refused() {
        for text in ["", "30", "1h30", "1 30s", "d", "-5s", "1e3s", "inf", "5D", "5é", "99999999999999999999y"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
