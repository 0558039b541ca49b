//! The values of each column type.

use std::{collections::HashSet, fmt::Debug};

use chrono::{DateTime, NaiveDate};
use outbox_runtime::{
    aggregate::ColumnChange,
    event::{MAX_PAYLOAD_BYTES, MAX_PAYLOAD_DEPTH},
    prelude::*,
};
use outbox_test_support::{Kind, TestDb};
use sea_orm::{FromJsonQueryResult, IntoActiveModel as _, Set, prelude::*, sea_query::ValueType};
use serde_json::json;

use super::fixture::{changes, entity, last};

#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
#[sea_orm(rs_type = "String", db_type = "String(StringLen::N(8))")]
pub enum Size {
    #[sea_orm(string_value = "S")]
    Small,
    #[sea_orm(string_value = "L")]
    Large,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
#[sea_orm(rs_type = "Enum", db_type = "Enum", enum_name = "mood")]
pub enum Mood {
    #[sea_orm(string_value = "calm")]
    Calm,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, FromJsonQueryResult)]
pub struct Labels(HashSet<String>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, DeriveValueType)]
pub struct Cents(i64);

entity!(sample, "samples", {
    pub id: i64,
    pub text: Option<String>,
    pub flag: Option<bool>,
    pub small: Option<i16>,
    pub cents: Option<super::Cents>,
    pub single: Option<f32>,
    pub double: Option<f64>,
    #[sea_orm(column_type = "Decimal(Some((10, 2)))")]
    pub price: Option<Decimal>,
    pub bytes: Option<Vec<u8>>,
    pub uuid: Option<Uuid>,
    pub date: Option<Date>,
    pub time: Option<Time>,
    pub local: Option<DateTime>,
    pub instant: Option<DateTimeUtc>,
    pub size: Option<super::Size>,
    pub mood: Option<super::Mood>,
    pub json: Option<Json>,
    pub labels: Option<super::Labels>,
});

#[aggregate(
    name = "sample",
    changes(
        text, flag, small, cents, single, double, price, bytes, uuid, date, time, local, instant, size, mood, json,
        labels
    )
)]
struct Sample {
    row: sample::Model,
}

async fn create_table(db: &TestDb) {
    if db.kind == Kind::Postgres {
        db.run("CREATE TYPE mood AS ENUM ('calm')").await;
    }
    db.create_table(sample::Entity).await;
    Sample::insert(&db.conn, empty()).await.unwrap();
}

fn empty() -> sample::ActiveModel {
    sample::ActiveModel { id: Set(1), ..Default::default() }
}

/// Asserts that an update has replaced `NULL` with `value`.
#[track_caller]
fn assert_filled<T>(change: &Changed, column: impl ColumnTrait, value: Option<T>)
where
    Option<T>: ValueType + PartialEq + Debug,
{
    assert!(value.is_some(), "{column:?}");
    assert_eq!(change.get(column), Ok(ColumnChange::Updated { old: None, new: value }), "{column:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn each_value_reads_back_as_the_type_of_its_column(db: TestDb) {
    use sample::Column;

    create_table(&db).await;
    let instant = DateTime::from_timestamp(1_772_328_600, 123_456_789).unwrap();
    let given = sample::Model {
        id: 1,
        text: Some("NaN".into()),
        flag: Some(false),
        small: Some(i16::MIN),
        cents: Some(Cents(i64::MAX)),
        single: Some(0.1),
        double: Some(0.1 + 0.2),
        price: Some(Decimal::new(1_225, 2)),
        bytes: Some(vec![0xff]),
        uuid: Some(Uuid::from_u128(7)),
        date: NaiveDate::from_ymd_opt(2026, 3, 1),
        time: Some(instant.time()),
        local: Some(instant.naive_utc()),
        instant: Some(instant),
        size: Some(Size::Large),
        mood: Some(Mood::Calm),
        json: Some(json!({"a": [1, null, 0.5]})),
        labels: Some(Labels((0..20).map(|n| n.to_string()).collect())),
    };
    let row = Sample::update(&db.conn, given.into_active_model().reset_all()).await.unwrap();

    let events = changes(&db).await;
    let [created, change] = &events[..] else { panic!("{events:?}") };
    assert_eq!(created.get::<Option<Size>>(Column::Size), Ok(ColumnChange::Created { new: None }));
    assert!(created.get::<Size>(Column::Size).is_err());
    assert_filled(change, Column::Text, row.text);
    assert_filled(change, Column::Flag, row.flag);
    assert_filled(change, Column::Small, row.small);
    assert_filled(change, Column::Cents, row.cents);
    assert_filled(change, Column::Single, row.single);
    assert_filled(change, Column::Double, row.double);
    assert_filled(change, Column::Price, row.price);
    assert_filled(change, Column::Bytes, row.bytes);
    assert_filled(change, Column::Uuid, row.uuid);
    assert_filled(change, Column::Date, row.date);
    assert_filled(change, Column::Time, row.time);
    assert_filled(change, Column::Local, row.local);
    assert_filled(change, Column::Instant, row.instant);
    assert_filled(change, Column::Size, row.size);
    assert_filled(change, Column::Mood, row.mood);
    assert_filled(change, Column::Json, row.json);
    assert_filled(change, Column::Labels, row.labels);
    let shown = json!(change.columns());
    let new = ["single", "price", "bytes", "date", "mood"].map(|name| shown[name]["new"].clone());
    assert_eq!(json!(new), json!([0.1, "12.25", "\\xff", "2026-03-01", "calm"]));

    // The set is read again in another order, which is no change.
    Sample::update(&db.conn, sample::ActiveModel { flag: Set(Some(true)), ..empty() }).await.unwrap();
    assert_eq!(last(&db).await, json!({"flag": {"old": false, "new": true}}));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn json_null_differs_from_sql_null(db: TestDb) {
    create_table(&db).await;
    let row = Sample::update(&db.conn, sample::ActiveModel { json: Set(Some(Json::Null)), ..empty() }).await.unwrap();
    assert_filled(&changes(&db).await[1], sample::Column::Json, row.json);
}

#[databases(extended(postgres, mariadb))]
async fn rounded_decimal_is_recorded_as_stored(db: TestDb) {
    create_table(&db).await;
    Sample::update(&db.conn, sample::ActiveModel { price: Set(Some(Decimal::new(10_006, 3))), ..empty() })
        .await
        .unwrap();
    assert_eq!(last(&db).await, json!({"price": {"old": null, "new": "10.01"}}));
}

entity!(series, "series", {
    pub id: i64,
    pub numbers: Option<Vec<f64>>,
    pub names: Option<Vec<String>>,
    pub prices: Option<Vec<Decimal>>,
    pub sizes: Option<Vec<super::Size>>,
    pub zoned: Option<DateTimeWithTimeZone>,
});

#[aggregate(name = "series", changes(numbers, names, prices, sizes, zoned))]
struct Series {
    row: series::Model,
}

#[databases(postgres)]
async fn arrays_and_numbers_that_json_lacks_read_back(db: TestDb) {
    use series::Column;

    db.create_table(series::Entity).await;
    Series::insert(&db.conn, series::ActiveModel { id: Set(1), ..Default::default() }).await.unwrap();
    let given = series::Model {
        id: 1,
        numbers: Some(vec![f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1e300, f64::MIN_POSITIVE]),
        names: Some(Vec::new()),
        prices: Some(vec![Decimal::MAX]),
        sizes: Some(vec![Size::Large, Size::Small]),
        zoned: DateTime::parse_from_rfc3339("2026-03-01T01:30:00.5+02:00").ok(),
    };
    let row = Series::update(&db.conn, given.into_active_model().reset_all()).await.unwrap();
    let change = &changes(&db).await[1];
    let numbers = change.get::<Option<Vec<f64>>>(Column::Numbers).unwrap();
    assert_eq!(format!("{numbers:?}"), format!("{:?}", ColumnChange::Updated { old: None, new: row.numbers }));
    assert_filled(change, Column::Names, row.names);
    assert_filled(change, Column::Prices, row.prices);
    assert_filled(change, Column::Sizes, row.sizes);
    assert_filled(change, Column::Zoned, row.zoned);
    // No variant has the stored value.
    let error = change.get::<Option<Vec<Size>>>(Column::Prices).unwrap_err();
    assert!(matches!(error, outbox_runtime::aggregate::ColumnError::Type { column: "prices", .. }), "{error:?}");
}

entity!(meter, "meters", { pub id: i64, pub reading: u64 });

#[aggregate(name = "meter", changes(reading))]
struct Meter {
    row: meter::Model,
}

#[databases(mariadb)]
async fn largest_unsigned_number_reads_back(db: TestDb) {
    db.create_table(meter::Entity).await;
    Meter::insert(&db.conn, meter::ActiveModel { id: Set(1), reading: Set(u64::MAX) }).await.unwrap();
    assert_eq!(changes(&db).await[0].get(meter::Column::Reading), Ok(ColumnChange::Created { new: u64::MAX }));
}

entity!(document, "documents", { pub id: i64, pub title: String, pub body: String, pub outline: Json });

#[aggregate(name = "document", changes(title, body, outline))]
struct Document {
    row: document::Model,
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn write_succeeds_and_omits_a_value_that_cannot_be_stored(db: TestDb) {
    let (text, json) = (db.by_kind("text", "text", "longtext"), db.by_kind("text", "json", "longtext"));
    db.run(&format!("CREATE TABLE documents (id bigint PRIMARY KEY, title {text}, body {text}, outline {json})")).await;
    let row = |title: &str, body: String, outline: Json| document::ActiveModel {
        id: Set(1),
        title: Set(title.to_owned()),
        body: Set(body),
        outline: Set(outline),
    };
    let large = |letter: &str| letter.repeat(MAX_PAYLOAD_BYTES * 3 / 4);
    Document::insert(&db.conn, row("a", large("a"), json!(1))).await.unwrap();
    assert_eq!(last(&db).await["body"]["new"].as_str().map(str::len), Some(large("a").len()));

    let deep = (1..MAX_PAYLOAD_DEPTH).fold(json!(1), |inner, _| json!([inner]));
    Document::update(&db.conn, row("b", large("b"), deep)).await.unwrap();
    assert_eq!(last(&db).await, json!({"title": {"old": "a", "new": "b"}, "body": "omitted", "outline": "omitted"}));
    assert_eq!(changes(&db).await[1].get::<String>(document::Column::Body), Ok(ColumnChange::Omitted));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn value_with_a_nul_character_is_omitted(db: TestDb) {
    create_table(&db).await;
    // PostgreSQL stores this character only as an escape in `json`, which SeaORM would send as `jsonb`.
    db.run(db.by_kind(
        "UPDATE samples SET text = 'a' || char(0)",
        r#"UPDATE samples SET json = '"a\u0000"'"#,
        "UPDATE samples SET text = CONCAT('a', CHAR(0))",
    ))
    .await;
    let row = sample::ActiveModel { text: Set(None), json: Set(None), flag: Set(Some(true)), ..empty() };
    Sample::update(&db.conn, row).await.unwrap();
    let omitted = db.by_kind("text", "json", "text");
    assert_eq!(last(&db).await, json!({omitted: "omitted", "flag": {"old": null, "new": true}}));
}
