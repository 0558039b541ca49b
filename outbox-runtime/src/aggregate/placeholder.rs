//! Issues placeholders for database-generated values, and detects copies that a save would not replace.
//!
//! A new row has no key until the database generates one. A *placeholder* fills such a column meanwhile, so a new root
//! has the same type and methods as a stored one.
//!
//! Suppose that `credits DEFAULT 100` is listed in `generated`, and zero left it to the database. A member who should
//! start with 0 would get 100, and an event that copied the zero would contradict its row. A placeholder must therefore
//! differ from all data, and an insert refuses every other value in a listed column. A type such as `bool` has no value
//! to spare, so its `Default` serves instead, and copies of that are not detected.
//!
//! Each integer type has a range of placeholders, far from ordinary keys and from limits such as `MIN`. Data can still
//! fall into that range, so a value only counts if this process has issued it. The ranges of `i8`, `u8` and `u16` are
//! too close to ordinary data, so their values only count in a key that the database generates.
//!
//! Text and decimals contain a placeholder of `i64`, so the same search finds their copies. Text also has a prefix,
//! which tells it from a copy such as `id.to_string()`.
//!
//! All times have one placeholder. The years around it are reserved too, so that a deadline computed from it is found.

use std::{
    collections::HashSet,
    marker::PhantomData,
    ops::{Deref, RangeInclusive},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::SystemTime,
};

use chrono::{DateTime, Datelike, FixedOffset, Local, NaiveDate, NaiveDateTime, Utc};
use sea_orm::Value;
use serde_json::Value as Json;
use uuid::Uuid;

use super::untyped::integer;

/// A type that has a placeholder for a value that the database supplies.
///
/// `Decimal` requires the feature `rust_decimal`, and `BigDecimal` the feature `bigdecimal`. For a timestamp of the
/// `time` crate, convert `SystemTime::generated()`. For a newtype, wrap the placeholder of its inner type.
///
/// If a type does not implement this trait, its `Default` leaves a column in `generated(…)` to the database. Examples are
/// `false`, and `None` for an `Option<bool>`. This also applies to `i8`, `u8` and `u16`, unless the column is a key. A
/// value such as `false` could also be data, so an insert fails if its column has a `DEFAULT` instead of being computed.
///
/// - An insert fails with [`SaveError::Refused`](super::SaveError::Refused) if a column in `generated(…)` holds any
///   other value. Only a key can be supplied. When you duplicate a row, reset its listed columns to placeholders.
/// - If a newly built model replaces a stored child, its placeholders keep the stored values.
/// - A computed column changes only during the save. Every closure of that save sees its final value, and likewise the
///   final foreign key and order column of a child. Save between two changes if each event needs its own.
/// - A placeholder does not sort like the value that replaces it.
/// - An auto-increment or listed key cannot be 0, nil or empty.
/// - For a key of type `i8`, `u8` or `u16`, a copy is detected only in the same save, and not inside text. An equal
///   number in that save fails it too.
/// - On MySQL and MariaDB, a placeholder in a composite key is an error.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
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
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no placeholder",
    note = "for a decimal, enable the feature `rust_decimal` or `bigdecimal` of `outbox-runtime`",
    note = "otherwise list the column in `generated(…)`, and use `Default::default()`"
)]
pub trait Generated {
    #[doc(hidden)]
    const __OUTSIDE_KEY: Placeholder = Placeholder::Generated;

    /// Returns a placeholder for a new root or child. `save` leaves its column to the database, provided that it is a
    /// key or is listed in `generated(…)`.
    ///
    /// Consecutive calls return different values, so a method can find a new child by its key. Only times are all
    /// equal, and in the year 7654.
    ///
    /// A save fails with [`SaveError::Invalid`](super::SaveError::Invalid) if the placeholder was copied into an
    /// event, a timer or another column, and also for a time within 200 years of it. It cannot detect other computed
    /// values, such as a number or a date in a custom format.
    fn generated() -> Self;
}

/// For a nullable column, in which `None` is an ordinary value.
impl<T: Generated> Generated for Option<T> {
    const __OUTSIDE_KEY: Placeholder = T::__OUTSIDE_KEY;

    fn generated() -> Self {
        Some(T::generated())
    }
}

/// The value that leaves a column in `generated(…)` to the database.
#[derive(Clone, Copy, Debug)]
pub enum Placeholder {
    /// A result of [`Generated::generated`].
    Generated,
    /// The result of this function, or `NULL` if the column is nullable.
    Default(fn() -> Value),
    /// The type implements neither trait.
    Missing,
}

fn default_value<T: Default + Into<Value>>() -> Value {
    T::default().into()
}

/// Tells generated code the `Placeholder` of a field's type.
///
/// A `Value` cannot show this, because an enum or a newtype looks like the text or integer that stores it. If the bound
/// of the inherent method does not hold, the call resolves to that of [`DefaultType`], and then of [`OtherType`].
#[derive(derive_more::Debug)]
#[debug("FieldType")]
pub struct FieldType<T>(DefaultType<T>);

impl<T> FieldType<T> {
    /// Infers the type from a function that borrows the field.
    pub fn of<M>(_: fn(&M) -> &T) -> Self {
        Self(DefaultType(PhantomData))
    }
}

impl<T: Generated> FieldType<T> {
    /// Returns the placeholder of a column that is not a key.
    pub fn placeholder(&self) -> Placeholder {
        T::__OUTSIDE_KEY
    }
}

impl<T> Deref for FieldType<T> {
    type Target = DefaultType<T>;

    fn deref(&self) -> &DefaultType<T> {
        &self.0
    }
}

/// A type that does not implement [`Generated`].
#[derive(derive_more::Debug)]
#[debug("DefaultType")]
pub struct DefaultType<T>(PhantomData<T>);

impl<T: Default + Into<Value>> DefaultType<T> {
    /// Returns `Placeholder::Default`.
    pub fn placeholder(&self) -> Placeholder {
        Placeholder::Default(default_value::<T>)
    }
}

impl<T> Deref for DefaultType<T> {
    type Target = OtherType;

    fn deref(&self) -> &OtherType {
        &OtherType
    }
}

/// A type that implements neither [`Generated`] nor `Default`.
#[derive(Clone, Copy, Debug)]
pub struct OtherType;

impl OtherType {
    /// Returns `Placeholder::Missing`.
    pub fn placeholder(&self) -> Placeholder {
        Placeholder::Missing
    }
}

/// The placeholders of one type, which are issued in a cycle.
struct Series {
    first: i128,
    len: u64,
    /// The distance between two values, so that `credits -= 1` does not turn one placeholder into another.
    step: i128,
    /// How many of the latest values are recognized outside their root. Few, if data could have them by chance.
    remembered: u64,
    issued: AtomicU64,
}

impl Series {
    const fn new(first: i128, len: u64, step: i128, remembered: u64) -> Self {
        Self { first, len, step, remembered, issued: AtomicU64::new(0) }
    }

    fn issue(&self) -> i128 {
        self.first + i128::from(self.issued.fetch_add(1, Ordering::Relaxed) % self.len) * self.step
    }

    /// Returns how many values were issued after `number`, or `None` if it was never issued.
    fn age(&self, number: i128) -> Option<u64> {
        let offset = number.checked_sub(self.first).filter(|offset| offset % self.step == 0)?;
        let index = u64::try_from(offset / self.step).ok().filter(|index| *index < self.len)?;
        Some(self.issued.load(Ordering::Relaxed).checked_sub(index + 1)? % self.len)
    }
}

const LONG: u64 = 1 << 32;

static I8: Series = Series::new(-127, 9, 3, 0);
static U8: Series = Series::new(227, 9, 3, 0);
static U16: Series = Series::new(61_447, 570, 7, 0);
static I16: Series = Series::new(-32_749, 2_340, 7, 0);
static I32: Series = Series::new(-2_139_062_143, 1 << 20, 251, 256);
static U32: Series = Series::new(4_000_000_007, 1 << 20, 251, 256);
static I64: Series = Series::new(-9_187_201_950_435_737_471, LONG, 1_000_003, LONG);
static U64: Series = Series::new(18_374_403_900_871_474_942, LONG, 1_000_003, LONG);
static UUID: Series = Series::new(0x0000_0000_fefe_8efe_befe_fefe_0000_0000, LONG, 1, LONG);

/// The text that all placeholders of [`UUID`] contain, with and without hyphens.
const UUID_PREFIXES: [&str; 2] = ["00000000-fefe-8efe-befe-fefe", "00000000fefe8efebefefefe"];

macro_rules! generated_key {
    ($outside_key:expr; $($ty:ty => $series:ident),*) => {$(
        impl Generated for $ty {
            const __OUTSIDE_KEY: Placeholder = $outside_key;

            fn generated() -> Self {
                Self::try_from($series.issue()).unwrap_or_default()
            }
        }
    )*};
}

generated_key!(Placeholder::Default(default_value::<Self>); i8 => I8, u8 => U8, u16 => U16);
generated_key!(Placeholder::Generated; i16 => I16, i32 => I32, u32 => U32, i64 => I64, u64 => U64);

impl Generated for Uuid {
    fn generated() -> Self {
        Self::from_u128(UUID.issue().unsigned_abs())
    }
}

const TEXT_PREFIX: &str = "generated";

impl Generated for String {
    fn generated() -> Self {
        format!("{TEXT_PREFIX}{}", i64::generated())
    }
}

#[cfg(feature = "rust_decimal")]
impl Generated for sea_orm::prelude::Decimal {
    fn generated() -> Self {
        i64::generated().into()
    }
}

#[cfg(feature = "bigdecimal")]
impl Generated for sea_orm::prelude::BigDecimal {
    fn generated() -> Self {
        i64::generated().into()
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

/// Returns the SQL literal without its quotes. The variants of decimals and of the `time` crate depend on SeaORM's
/// features, so only their literals are available.
fn literal(value: &Value) -> String {
    match value {
        // sea-query panics for a character outside ASCII.
        Value::Char(letter) => letter.iter().collect(),
        _ => value.to_string().trim_matches('\'').to_owned(),
    }
}

/// Returns the number of a placeholder from [`Generated::generated`], unless it is a time.
fn issued_number(value: &Value) -> Option<i128> {
    let (series, number) = match value {
        Value::TinyInt(_) => (&I8, as_number(value)),
        Value::TinyUnsigned(_) => (&U8, as_number(value)),
        Value::SmallUnsigned(_) => (&U16, as_number(value)),
        Value::SmallInt(_) => (&I16, as_number(value)),
        Value::Int(_) => (&I32, as_number(value)),
        Value::Unsigned(_) => (&U32, as_number(value)),
        Value::BigInt(_) => (&I64, as_number(value)),
        Value::BigUnsigned(_) => (&U64, as_number(value)),
        Value::Uuid(_) => (&UUID, as_number(value)),
        Value::String(text) => (&I64, text.as_ref()?.strip_prefix(TEXT_PREFIX)?.parse().ok()),
        _ => (&I64, literal(value).parse().ok()),
    };
    number.filter(|number| series.age(*number).is_some())
}

/// Returns whether `value` is from [`Generated::generated`], and is not plausible as data.
pub(super) fn is_generated(value: &Value) -> bool {
    is_generated_key(value) || is_generated_time(value)
}

/// Returns whether `value` is a placeholder that differs from all others, and can therefore identify a row.
pub(super) fn is_generated_key(value: &Value) -> bool {
    !matches!(value, Value::TinyInt(_) | Value::TinyUnsigned(_) | Value::SmallUnsigned(_)) && is_issued(value)
}

/// Like [`is_generated_key`], but includes the small integers.
pub(super) fn is_issued(value: &Value) -> bool {
    issued_number(value).is_some()
}

fn is_generated_time(value: &Value) -> bool {
    match value {
        Value::ChronoDateTimeLocal(Some(time)) => *time == TIME,
        Value::ChronoDateTimeWithTimeZone(Some(time)) => *time == TIME,
        _ => literal(value)
            .strip_prefix(DATE_TEXT)
            .is_some_and(|time| time.is_empty() || time.trim().starts_with("12:00:00")),
    }
}

/// Returns whether `float` can be the placeholder of a decimal or an `i64`, after rounding to 53 bits.
fn is_rounded_copy(float: f64) -> bool {
    const ROUNDING: i128 = 1 << 11;
    let issued = i128::from(I64.issued.load(Ordering::Relaxed).min(I64.len)) * I64.step;
    #[allow(clippy::cast_possible_truncation, reason = "the cast saturates, and the range has no fractions")]
    let number = float as i128;
    issued > 0 && (I64.first - ROUNDING..I64.first + issued + ROUNDING).contains(&number)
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
}

impl Placeholders {
    pub(super) fn insert(&mut self, value: &Value) {
        match issued_number(value) {
            Some(number) => self.keys.extend([number]),
            None => self.has_time = self.has_time || is_generated_time(value),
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
            Value::Double(Some(float)) => is_rounded_copy(*float),
            Value::Bytes(Some(bytes)) => self.is_in_bytes(bytes),
            #[cfg(feature = "postgres")]
            Value::Array(_, Some(items)) => items.iter().any(|item| self.is_in_column(item)),
            value => match as_number(value) {
                Some(number) => self.contains(number),
                None => self.is_in_text(&literal(value)),
            },
        }
    }

    /// Searches text, or compares the whole value with a binary `i64` or UUID.
    fn is_in_bytes(&self, bytes: &[u8]) -> bool {
        let integers = <[u8; 8]>::try_from(bytes).map(|bytes| [i64::from_be_bytes(bytes), i64::from_le_bytes(bytes)]);
        integers.into_iter().flatten().any(|number| self.contains(number.into()))
            || Uuid::from_slice(bytes).is_ok_and(|id| self.is_in_column(&id.into()))
            || str::from_utf8(bytes).is_ok_and(|text| self.is_in_text(text))
    }

    pub(super) fn is_in_json(&self, json: &Json) -> bool {
        match json {
            Json::Null | Json::Bool(_) => false,
            Json::Number(number) => match number.as_i128() {
                Some(number) => self.contains(number),
                None => number.as_f64().is_some_and(is_rounded_copy),
            },
            Json::String(text) => self.is_in_text(text),
            Json::Array(items) => items.iter().any(|item| self.is_in_json(item)),
            Json::Object(fields) => fields.iter().any(|(name, value)| self.is_in_text(name) || self.is_in_json(value)),
        }
    }

    pub(super) fn is_in_text(&self, text: &str) -> bool {
        let is_used = |series: &Series| series.issued.load(Ordering::Relaxed) > 0;
        self.is_time_in(text)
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
    fn copies_are_found_in_bytes() {
        let (number, id, search) = (i64::generated(), Uuid::generated(), Placeholders::default());
        let text = format!("/7/{number}");
        for bytes in [&number.to_be_bytes()[..], &number.to_le_bytes(), id.as_bytes(), text.as_bytes()] {
            assert!(search.is_in_column(&bytes.to_vec().into()), "{bytes:?}");
        }
        for data in [Value::from(vec![0xff_u8; 8]), vec![0_u8; 16].into(), 'é'.into()] {
            assert!(!search.is_in_column(&data) && !is_generated(&data), "{data:?}");
        }
    }

    #[test]
    fn text_placeholder_differs_from_a_copied_number() {
        let (text, number) = (String::generated(), i64::generated().to_string());
        assert!(is_generated(&text.clone().into()) && !is_generated(&number.clone().into()));
        let search = Placeholders::default();
        assert!(search.is_in_text(&format!("/{}/", text.to_uppercase())));
        assert!(search.is_in_json(&json!(number.parse::<f64>().ok())));
        assert!(!search.is_in_json(&json!(["generated", "generated-1", -9e18, f64::MIN, 0.5])));
    }

    #[test]
    fn every_type_of_time_has_a_placeholder_that_differs_from_its_default() {
        fn check<T: Generated + Default + Into<Value>>() {
            let (placeholder, default) = (T::generated().into(), T::default().into());
            assert!(is_generated_time(&placeholder) && Placeholders::default().is_in_column(&placeholder));
            assert!(!is_generated(&default), "{default}");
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
    fn changed_placeholder_is_not_another_placeholder() {
        fn check<T: Generated + From<u8> + std::ops::Sub<Output = T> + Into<Value>>() {
            let [_, second] = [T::generated(), T::generated()];
            let changed = (second - T::from(1)).into();
            assert!(!is_generated(&changed), "{changed}");
        }
        check::<i16>();
        check::<i32>();
        check::<u32>();
        check::<i64>();
        check::<u64>();
    }

    #[test]
    fn small_integers_are_only_placeholders_in_a_generated_key() {
        for _ in 0..600 {
            for value in [Value::from(i8::generated()), u8::generated().into(), u16::generated().into()] {
                assert!(is_issued(&value) && !is_generated(&value), "{value}");
            }
        }
    }

    #[test]
    fn only_issued_values_have_an_age() {
        let series = Series::new(10, 3, 1, 0);
        assert_eq!([series.issue(), series.issue()], [10, 11]);
        assert_eq!([9, 10, 11, 12].map(|number| series.age(number)), [None, Some(1), Some(0), None]);
        assert_eq!([series.issue(), series.issue()], [12, 10]);
        assert_eq!([10, 11, 12, 13].map(|number| series.age(number)), [Some(0), Some(2), Some(1), None]);
    }
}
