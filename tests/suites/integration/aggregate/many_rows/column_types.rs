//! The values of each column type in a batched insert and a batched update.

use std::fmt::Debug;

use chrono::DateTime;
use outbox_runtime::prelude::*;
use outbox_test_support::{Kind, TestDb};
use sea_orm::prelude::*;
use serde_json::json;

use super::with_statement_limit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
#[sea_orm(rs_type = "Enum", db_type = "Enum", enum_name = "mood")]
pub enum Mood {
    #[sea_orm(string_value = "calm")]
    Calm,
    #[sea_orm(string_value = "wild")]
    Wild,
}

mod specimen {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[aggregate(root = Specimen, name = "specimen")]
    #[derive(Clone, Debug, Default, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "specimens")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub text: Option<String>,
        pub flag: Option<bool>,
        pub small: Option<i16>,
        pub large: Option<i64>,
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
        pub mood: Option<super::Mood>,
        pub json: Option<Json>,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

mod series {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[aggregate(root = Series, name = "specimen_series")]
    #[derive(Clone, Debug, Default, PartialEq, DeriveEntityModel)]
    #[sea_orm(schema_name = "other", table_name = "series")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub numbers: Option<Vec<f64>>,
        pub names: Option<Vec<String>>,
        pub moods: Option<Vec<super::Mood>>,
        #[sea_orm(column_type = "JsonBinary", nullable)]
        pub json: Option<Json>,
        #[sea_orm(select_as = "text", save_as = "inet")]
        pub address: Option<String>,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

/// Inserts rows and updates them three times. `row` takes a key and a variant, of which 0 has only `NULL`, and 1 and 2
/// differ in every column.
async fn assert_values_are_stored<A>(db: &TestDb, new: fn(A::Model) -> A, row: fn(i64, i64) -> A::Model)
where
    A: Aggregate,
    A::Model: Clone + Debug + PartialEq,
{
    let mut roots: Vec<A> = Vec::new();
    for round in 0..4 {
        // In the last round, no value of a statement reveals the type of its column.
        let expected: Vec<_> = (1..=90).map(|id| row(id, if round == 3 { 0 } else { (id + round) % 3 })).collect();
        if roots.is_empty() {
            roots.extend(expected.iter().cloned().map(new));
        }
        for (root, model) in roots.iter_mut().zip(&expected) {
            A::Model::clone_from(root, model);
        }
        let saved = with_statement_limit(db, 45, async |pool| save_all(&mut roots, pool).await.unwrap()).await;
        assert_eq!(saved.into_iter().map(|saved| saved.model).collect::<Vec<_>>(), expected, "round {round}");
        let stored = A::read_all(&db.conn, <A::Entity as EntityTrait>::find()).await.unwrap();
        assert_eq!(stored.iter().map(|root| A::Model::clone(root)).collect::<Vec<_>>(), expected, "round {round}");
    }
}

fn specimen_row(id: i64, variant: i64) -> specimen::Model {
    if variant == 0 {
        return specimen::Model { id, ..specimen::Model::default() };
    }
    let is_first = variant == 1;
    let instant = DateTime::from_timestamp(1_772_328_600 + variant * 100_000 + id, 0).unwrap();
    specimen::Model {
        id,
        text: Some(if is_first { "007".into() } else { format!("'\"\\?$1 é {id} ") }),
        flag: Some(is_first),
        small: Some(if is_first { i16::MIN } else { 0 }),
        large: Some(if is_first { i64::MAX - id } else { i64::MIN + id }),
        single: Some(if is_first { 0.1 } else { -2.0 }),
        double: Some(if is_first { 0.1 + 0.2 } else { 1e300 }),
        price: Some(Decimal::new(100 * id + 25 * variant, 2)),
        bytes: Some(if is_first { vec![0xff] } else { vec![0] }),
        uuid: Some(Uuid::from_u64_pair(variant.unsigned_abs(), id.unsigned_abs())),
        date: Some(instant.date_naive()),
        time: Some(instant.time()),
        local: Some(instant.naive_utc()),
        instant: Some(instant),
        mood: Some(if is_first { Mood::Calm } else { Mood::Wild }),
        json: Some(if is_first { json!({"a": [id, null, 0.5, "é"]}) } else { json!(null) }),
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn values_of_every_portable_type_are_stored(db: TestDb) {
    if db.kind == Kind::Postgres {
        db.run("CREATE TYPE mood AS ENUM ('calm', 'wild')").await;
    }
    db.create_table(specimen::Entity).await;
    assert_values_are_stored::<specimen::Specimen>(&db, specimen::Specimen::new, specimen_row).await;
}

fn series_row(id: i64, variant: i64) -> series::Model {
    let Some(length) = usize::try_from(variant).unwrap().checked_sub(1) else {
        return series::Model { id, ..series::Model::default() };
    };
    series::Model {
        id,
        numbers: Some([f64::INFINITY, 0.1].repeat(length)),
        names: Some(vec!["{a,\"NULL\"}".into(); 3 * length]),
        moods: Some([Mood::Wild, Mood::Calm].repeat(length)),
        json: Some(json!([id, variant])),
        address: Some(format!("10.0.{variant}.{id}/32")),
    }
}

#[databases(postgres)]
async fn arrays_and_cast_values_are_stored_in_another_schema(db: TestDb) {
    db.run(
        "CREATE TYPE mood AS ENUM ('calm', 'wild'); CREATE SCHEMA other;
         CREATE TABLE other.series (
           id bigint PRIMARY KEY, numbers float8[], names text[], moods mood[], json jsonb, address inet)",
    )
    .await;
    assert_values_are_stored::<series::Series>(&db, series::Series::new, series_row).await;
}
