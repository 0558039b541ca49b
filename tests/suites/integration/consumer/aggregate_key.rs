//! Decoding of aggregate IDs into primary keys.

use std::{fmt::Debug, time::SystemTime};

use chrono::{DateTime, Local};
use outbox_runtime::{Delivery, consumer::FromAggregateId, testing::DeliveryBuilder};
use outbox_test_support::fixtures::{
    account::Credited,
    shelf::{by_kind::Kind, by_number::ShelfNumber},
};
use sea_orm::{
    prelude::{Decimal, TimeDate, TimeDateTimeWithTimeZone},
    sea_query::ValueTuple,
};
use uuid::Uuid;

mod native {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
    #[sea_orm(rs_type = "Enum", db_type = "Enum", enum_name = "tea")]
    pub enum Tea {
        #[sea_orm(string_value = "green")]
        Green,
        #[sea_orm(string_value = "black")]
        Black,
    }
}

fn delivery(key: impl Into<ValueTuple>) -> Delivery {
    DeliveryBuilder::new::<Credited>("account", key).build().unwrap()
}

#[track_caller]
fn round_trip<K, Shape>(key: K)
where
    K: FromAggregateId<Shape> + Into<ValueTuple> + Clone + Debug + PartialEq,
{
    assert_eq!(delivery(key.clone()).aggregate_key::<K, Shape>(), Ok(key));
}

#[test]
fn every_key_type_round_trips() {
    round_trip(i8::MIN);
    round_trip(i16::MIN);
    round_trip(i32::MIN);
    round_trip(i64::MIN);
    round_trip(u8::MAX);
    round_trip(u16::MAX);
    round_trip(u32::MAX);
    round_trip(u64::MAX);
    round_trip(true);
    round_trip('/');
    round_trip(Uuid::now_v7());
    round_trip(vec![0_u8, 0x2f, 0xff]);
    round_trip(Kind::Tools);
    round_trip(native::Tea::Black);
    round_trip(ShelfNumber(-3));
    let instant = DateTime::parse_from_rfc3339("2026-03-01T01:30:00.123456+02:00").unwrap();
    round_trip(instant);
    round_trip(instant.to_utc());
    round_trip(instant.with_timezone(&Local));
    round_trip(instant.naive_local());
    round_trip(instant.date_naive());
    round_trip(instant.time());
    round_trip((Uuid::now_v7(), Kind::Tools, instant.to_utc(), vec![1_u8], ShelfNumber(0)));
}

#[test]
fn decimals_and_the_types_of_the_time_crate_round_trip() {
    let instant = DateTime::parse_from_rfc3339("2026-03-01T01:30:00.123456+02:00").unwrap();
    let instant = TimeDateTimeWithTimeZone::from(SystemTime::from(instant));
    round_trip(instant);
    round_trip(instant.date());
    round_trip(instant.time());
    round_trip(instant.date().with_time(instant.time()));
    round_trip(Decimal::from(u64::MAX));
    round_trip((instant.date(), Decimal::new(-1_250, 2)));
    assert!(delivery("2026-02-30").aggregate_key::<TimeDate, _>().is_err());
}

#[test]
fn text_with_separators_round_trips() {
    for text in ["", "7", "/", "~", "~0", "~1", "~01", "a/~/b", "日本"] {
        round_trip(text.to_owned());
        round_trip((text.to_owned(), -1_i32));
        round_trip((1_i64, text.to_owned(), text.to_owned()));
    }
}

#[test]
fn mismatched_key_type_is_an_error() {
    let error = delivery("tea").aggregate_key::<i64, _>().unwrap_err();
    assert_eq!(error.to_string(), "cannot decode aggregate ID `tea` as `i64`");
    assert!(delivery(256).aggregate_key::<u8, _>().is_err());
    assert!(delivery("toys").aggregate_key::<Kind, _>().is_err());
    assert!(delivery((1, 2)).aggregate_key::<i32, _>().is_err());
    assert!(delivery(1).aggregate_key::<(i32, i32), _>().is_err());
    assert!(delivery((1, 2, 3)).aggregate_key::<(i32, i32), _>().is_err());
    assert!(delivery((1, "a")).aggregate_key::<(i32, i32), _>().is_err());
}
