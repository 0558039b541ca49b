//! Shared parts of deserializing settings.
//!
//! Settings are applied by calling builder methods, so that both ways of configuring have the same limits.

use std::{fmt, time::Duration};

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

impl Bounds {
    /// Returns both bounds, using the arguments for those that were omitted.
    pub(crate) fn or(self, min: Duration, max: Duration) -> (Duration, Duration) {
        (self.min.unwrap_or(min), self.max.unwrap_or(max))
    }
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
            parse: |text| humantime::parse_duration(text).ok().map(Self),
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
