//! Issues placeholders for database-generated values, and detects copies that a save would not replace.
//!
//! Each integer type has a range of placeholders, far from ordinary keys and from limits such as `MIN`. Data can still
//! fall into that range, so a value only counts if this process has issued it.
//!
//! All times have one placeholder. The years around it are reserved too, so that a deadline computed from it is found.

use std::{
    collections::HashSet,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::SystemTime,
};

use chrono::{DateTime, Datelike, FixedOffset, Local, NaiveDate, NaiveDateTime, Utc};
use sea_orm::Value;
use serde_json::Value as Json;
use uuid::Uuid;

use super::untyped::integer;

/// A type of key or time that the database can generate.
///
/// For a timestamp of the `time` crate, convert `SystemTime::generated()`.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::prelude::*;
///
/// async fn place(db: &sea_orm::DatabaseConnection) -> anyhow::Result<i64> {
///     let mut order = Order::new(order::Model { id: i64::generated(), total_cents: 0 });
///     order.raise(4_200);
///     order.save(db).await?;
///     Ok(order.id)
/// }
/// # fn main() {}
/// ```
#[doc(alias("auto increment", "serial", "NotSet", "placeholder"))]
pub trait Generated {
    /// Returns a placeholder for a new root or child. `save` leaves its column to the database, provided that it is a
    /// key or is listed in `generated(…)`.
    ///
    /// Consecutive calls return different integers and UUIDs, so a method can find a new child by its key. A time is in
    /// the year 7654.
    ///
    /// A save fails with [`SaveError::Invalid`](super::SaveError::Invalid) if the placeholder was copied into an
    /// event, a timer or another column, and also for a time within 200 years of it. It cannot detect other computed
    /// values, such as a number or a date in a custom format.
    fn generated() -> Self;
}

/// For a nullable column. `None` also leaves the column to the database, but a save cannot detect its copies.
impl<T: Generated> Generated for Option<T> {
    fn generated() -> Self {
        Some(T::generated())
    }
}

/// The placeholders of one type, which are issued in a cycle.
struct Series {
    first: i128,
    len: u64,
    /// How many of the latest values are recognized outside their root. Few, if data could have them by chance.
    remembered: u64,
    issued: AtomicU64,
}

impl Series {
    const fn new(first: i128, len: u64, remembered: u64) -> Self {
        Self { first, len, remembered, issued: AtomicU64::new(0) }
    }

    fn issue(&self) -> i128 {
        self.first + i128::from(self.issued.fetch_add(1, Ordering::Relaxed) % self.len)
    }

    /// Returns how many values were issued after `number`, or `None` if it was never issued.
    fn age(&self, number: i128) -> Option<u64> {
        let index = u64::try_from(number.checked_sub(self.first)?).ok().filter(|index| *index < self.len)?;
        Some(self.issued.load(Ordering::Relaxed).checked_sub(index + 1)? % self.len)
    }
}

const LONG: u64 = 1 << 32;

static I16: Series = Series::new(-32_749, 1 << 14, 0);
static I32: Series = Series::new(-2_139_062_143, 1 << 20, 256);
static U32: Series = Series::new(4_278_124_286, 1 << 20, 256);
static I64: Series = Series::new(-9_187_201_950_435_737_471, LONG, LONG);
static U64: Series = Series::new(18_374_403_900_871_474_942, LONG, LONG);
static UUID: Series = Series::new(0x0000_0000_fefe_8efe_befe_fefe_0000_0000, LONG, LONG);

/// The text that all placeholders of [`UUID`] contain, with and without hyphens.
const UUID_PREFIXES: [&str; 2] = ["00000000-fefe-8efe-befe-fefe", "00000000fefe8efebefefefe"];

macro_rules! generated_key {
    ($($ty:ty => $series:ident),*) => {$(
        impl Generated for $ty {
            fn generated() -> Self {
                Self::try_from($series.issue()).unwrap_or_default()
            }
        }
    )*};
}

generated_key!(i16 => I16, i32 => I32, u32 => U32, i64 => I64, u64 => U64);

impl Generated for Uuid {
    fn generated() -> Self {
        Self::from_u128(UUID.issue().unsigned_abs())
    }
}

/// The placeholder of a time. Applications use the years 1970, 2999 and 9999 as limits.
const TIME: DateTime<Utc> = match DateTime::from_timestamp(179_376_638_400, 0) {
    Some(time) => time,
    None => DateTime::<Utc>::MAX_UTC,
};
const DATE_TEXT: &str = "7654-03-21";
const DERIVED_YEARS: RangeInclusive<i32> = 7454..=7854;

static HAS_ISSUED_TIME: AtomicBool = AtomicBool::new(false);

macro_rules! generated_time {
    ($($ty:ty => $convert:ident),*) => {$(
        impl Generated for $ty {
            fn generated() -> Self {
                HAS_ISSUED_TIME.store(true, Ordering::Relaxed);
                TIME.$convert()
            }
        }
    )*};
}

generated_time!(
    DateTime<Utc> => to_utc, DateTime<FixedOffset> => into, DateTime<Local> => into, SystemTime => into,
    NaiveDateTime => naive_utc, NaiveDate => date_naive
);

fn as_number(value: &Value) -> Option<i128> {
    if let Value::Uuid(Some(id)) = value { i128::try_from(id.as_u128()).ok() } else { integer(value) }
}

/// Returns whether `value` is an integer or UUID from [`Generated::generated`].
pub(super) fn is_generated_key(value: &Value) -> bool {
    let series = match value {
        Value::SmallInt(_) => &I16,
        Value::Int(_) => &I32,
        Value::Unsigned(_) => &U32,
        Value::BigInt(_) => &I64,
        Value::BigUnsigned(_) => &U64,
        Value::Uuid(_) => &UUID,
        _ => return false,
    };
    as_number(value).and_then(|number| series.age(number)).is_some()
}

/// Returns whether `value` is a time from [`Generated::generated`].
pub(super) fn is_generated_time(value: &Value) -> bool {
    match value {
        Value::ChronoDateTimeLocal(Some(time)) => *time == TIME,
        Value::ChronoDateTimeWithTimeZone(Some(time)) => *time == TIME,
        _ => is_time(value, DATE_TEXT, "12:00:00"),
    }
}

/// Returns whether `value` is zero or empty. A time never is, because times computed from 1970 look like real ones.
pub(super) fn is_zero(value: &Value) -> bool {
    *value == value.dummy_value() && !is_epoch(value)
}

/// Returns whether `value` is the default of a date or timestamp.
pub(super) fn is_epoch(value: &Value) -> bool {
    match value {
        Value::ChronoDateTimeLocal(Some(time)) => *time == DateTime::UNIX_EPOCH,
        _ => is_time(value, "1970-01-01", "00:00:00"),
    }
}

/// Compares the SQL literal, which also covers the types of optional crates.
fn is_time(value: &Value, date: &str, time: &str) -> bool {
    let literal = value.to_string();
    literal.trim_matches('\'').strip_prefix(date).is_some_and(|rest| rest.is_empty() || rest.trim().starts_with(time))
}

/// Returns whether `time` was probably computed from a placeholder.
pub(super) fn is_derived_time(time: &impl Datelike) -> bool {
    DERIVED_YEARS.contains(&time.year()) && HAS_ISSUED_TIME.load(Ordering::Relaxed)
}

/// The placeholders that one save replaces. A search also finds recent keys of other roots and of earlier saves.
#[derive(Debug, Default)]
pub(super) struct Placeholders {
    keys: HashSet<i128>,
    has_time: bool,
    has_nil_key: bool,
}

impl Placeholders {
    pub(super) fn insert(&mut self, value: &Value) {
        if is_generated_key(value) {
            self.keys.extend(as_number(value));
        } else {
            self.has_time = self.has_time || is_generated_time(value);
            self.has_nil_key |= *value == Value::from(Uuid::nil());
        }
    }

    pub(super) fn is_in_column(&self, value: &Value) -> bool {
        match value {
            Value::String(Some(text)) => self.is_in_text(text),
            Value::Json(Some(json)) => self.is_in_json(json),
            Value::ChronoDateTime(Some(time)) => is_derived_time(time),
            Value::ChronoDateTimeUtc(Some(time)) => is_derived_time(time),
            Value::ChronoDateTimeWithTimeZone(Some(time)) => is_derived_time(time),
            Value::ChronoDateTimeLocal(Some(time)) => is_derived_time(time),
            Value::ChronoDate(Some(date)) => is_derived_time(date),
            value => as_number(value).is_some_and(|number| self.contains(number)),
        }
    }

    pub(super) fn is_in_json(&self, json: &Json) -> bool {
        match json {
            Json::Null | Json::Bool(_) => false,
            Json::Number(number) => number.as_i128().is_some_and(|number| self.contains(number)),
            Json::String(text) => self.is_in_text(text),
            Json::Array(items) => items.iter().any(|item| self.is_in_json(item)),
            Json::Object(fields) => fields.iter().any(|(name, value)| self.is_in_text(name) || self.is_in_json(value)),
        }
    }

    pub(super) fn is_in_text(&self, text: &str) -> bool {
        let is_used = |series: &Series| series.issued.load(Ordering::Relaxed) > 0;
        self.is_time_in(text)
            || (self.has_nil_key && Uuid::try_parse(text).is_ok_and(|id| id.is_nil()))
            || (is_used(&UUID) && UUID_PREFIXES.iter().any(|prefix| text.contains(prefix)))
            || ([&I32, &U32, &I64, &U64].into_iter().any(is_used) && self.is_number_in(text))
    }

    fn is_number_in(&self, text: &str) -> bool {
        // A hyphen can be a sign or a separator.
        let runs = text.split(|c: char| !c.is_ascii_digit() && c != '-').flat_map(|run| run.split('-').enumerate());
        // Text can contain a 16-bit placeholder by chance.
        runs.filter(|(_, digits)| digits.len() > 5).any(|(index, digits)| {
            digits.parse::<i128>().is_ok_and(|number| self.contains(number) || (index > 0 && self.contains(-number)))
        })
    }

    /// A part number can look like a date, so a computed date only counts with a time of day, or as the whole text.
    fn is_time_in(&self, text: &str) -> bool {
        let starts_with_time = |tail: &str| {
            NaiveDate::parse_and_remainder(tail, "%Y-%m-%d").is_ok_and(|(date, rest)| {
                let has_time_of_day = matches!(rest.as_bytes(), [b'T' | b' ', _, _, b':', ..]);
                is_derived_time(&date) && (has_time_of_day || (self.has_time && text.len() == DATE_TEXT.len()))
            })
        };
        let tails = text.match_indices('7').filter_map(|(start, _)| text.get(start..));
        HAS_ISSUED_TIME.load(Ordering::Relaxed)
            && tails
                .filter(|tail| tail.get(4..5) == Some("-"))
                .any(|tail| tail.starts_with(DATE_TEXT) || starts_with_time(tail))
    }

    fn contains(&self, number: i128) -> bool {
        let is_recent = |series: &Series| series.age(number).is_some_and(|age| age < series.remembered);
        let unix_times = [TIME.timestamp(), TIME.timestamp_millis(), TIME.timestamp_micros()].map(i128::from);
        self.keys.contains(&number)
            || (self.has_time && unix_times.contains(&number))
            || [&I32, &U32, &I64, &U64, &UUID].into_iter().any(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn copies_are_found_but_limits_are_data() {
        let search = Placeholders::default();
        for key in [json!(i32::generated()), json!(u32::generated()), json!(i64::generated()), json!(Uuid::generated())]
        {
            assert!(search.is_in_json(&json!({ "lines": [key] })), "{key}");
            assert!(search.is_in_text(&format!("2027-{key}/1")), "{key}");
        }
        assert!(!search.is_in_json(&json!([
            i32::MIN,
            i64::MIN,
            u32::MAX,
            u64::MAX,
            0,
            Uuid::nil(),
            "-",
            "2139062143"
        ])));
    }

    #[test]
    fn every_type_of_time_has_a_placeholder_that_differs_from_its_default() {
        fn check<T: Generated + Default + Into<Value>>() {
            let (placeholder, default) = (T::generated().into(), T::default().into());
            assert!(is_generated_time(&placeholder) && Placeholders::default().is_in_column(&placeholder));
            assert!(!is_generated_time(&default) && !is_zero(&default), "{default}");
        }
        check::<DateTime<Utc>>();
        check::<DateTime<FixedOffset>>();
        check::<DateTime<Local>>();
        check::<NaiveDateTime>();
        check::<NaiveDate>();
    }

    #[test]
    fn computed_times_are_found_but_real_dates_are_data() {
        let time = DateTime::<Utc>::generated();
        let mut search = Placeholders::default();
        search.insert(&time.into());
        let earlier = time - chrono::TimeDelta::days(400);
        for copy in
            [json!(earlier), json!(earlier.date_naive()), json!(format!("at {earlier}")), json!(time.timestamp())]
        {
            assert!(search.is_in_json(&copy), "{copy}");
        }
        assert!(!search.is_in_json(&json!(["1970-01-01T00:00:00Z", "9999-12-31", "part 7600-01-15", "7é-"])));
    }

    #[test]
    fn only_issued_values_have_an_age() {
        let series = Series::new(10, 3, 0);
        assert_eq!([series.issue(), series.issue()], [10, 11]);
        assert_eq!([9, 10, 11, 12].map(|number| series.age(number)), [None, Some(1), Some(0), None]);
        assert_eq!([series.issue(), series.issue()], [12, 10]);
        assert_eq!([10, 11, 12, 13].map(|number| series.age(number)), [Some(0), Some(2), Some(1), None]);
    }
}
