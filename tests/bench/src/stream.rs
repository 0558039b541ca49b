//! Compares saving to a shared sequence with ordering per aggregate, and with the same SQL by hand. PostgreSQL only.
#![allow(unreachable_pub, reason = "SeaORM's derives require a public model")]

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use outbox_runtime::prelude::*;
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbBackend, Schema, Set,
    sqlx::{self, AssertSqlSafe},
};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::{self, Order, Placed},
    report::{Case, Goal, IS_SET, RunOptions},
};

#[aggregate(entity = order, name = "bench_entry", sequence = "bench", events(Placed))]
pub struct Entry;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StreamArguments {
    /// Duration of each measurement, in milliseconds.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "100"))]
    millis: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Stream,
    Handwritten,
    PerAggregate,
}

/// The library's statements that lock the shared sequence, insert the row and append the event.
type Statements = [String; 3];

pub(crate) async fn run(StreamArguments { millis, options }: &StreamArguments) -> Result<()> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.conn.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
    let statements = capture(&database.url).await?;
    for writers in [1, 8, 32] {
        let db = connect_with(&database.url, writers).await?;
        let name = format!("new row and 1 event, {writers} writers");
        let mut case = Case::new("stream", name, "transactions/s", Variant::Stream, "stream")
            .against(Variant::Handwritten, "same SQL, handwritten", Goal::AtLeast(0.85))
            .against(Variant::PerAggregate, "order per aggregate", Goal::ReportOnly);
        let run_once = async |variant| {
            let (started, mut tasks) = (Instant::now(), JoinSet::new());
            let end = started + Duration::from_millis((*millis).into());
            for _ in 0..writers {
                tasks.spawn(write_until(db.clone(), variant, statements.clone(), end));
            }
            let saves: u32 = tasks.join_all().await.into_iter().sum::<Result<_>>()?;
            Ok(f64::from(saves) / started.elapsed().as_secs_f64())
        };
        // Warm up: open every connection.
        run_once(Variant::PerAggregate).await?;
        case.measure(options, run_once).await?;
        case.print(options);
        db.close().await?;
    }
    database.drop().await
}

async fn write_until(db: DatabaseConnection, variant: Variant, statements: Statements, end: Instant) -> Result<u32> {
    let mut saves = 0;
    while Instant::now() < end {
        match variant {
            Variant::Stream => save_entry(&db).await?,
            Variant::Handwritten => save_by_hand(&db, &statements).await?,
            Variant::PerAggregate => drop(Order::place(1).save(&db).await?),
        }
        saves += 1;
    }
    Ok(saves)
}

fn placed() -> Placed {
    Placed { cents: 1, note: "a payload of an ordinary size".into() }
}

async fn save_entry(db: &DatabaseConnection) -> Result<()> {
    let mut entry = Entry::new(order::ActiveModel { id: Set(Uuid::now_v7()), cents: Set(1) });
    entry.emit(placed());
    entry.save(db).await?;
    Ok(())
}

/// Reads the statements from `pg_prepared_statements`, so that they always match the library's.
async fn capture(url: &str) -> Result<Statements> {
    let db = connect_with(url, 1).await?;
    save_entry(&db).await?;
    let sql = "SELECT statement FROM pg_prepared_statements";
    let prepared: Vec<String> = sqlx::query_scalar(sql).fetch_all(db.get_postgres_connection_pool()).await?;
    db.close().await?;
    let find = |start| prepared.iter().find(|sql| sql.starts_with(start)).cloned().context("statement not found");
    Ok([find("INSERT INTO outbox_sequences")?, find("INSERT INTO \"bench_orders\"")?, find("WITH seq")?])
}

async fn save_by_hand(db: &DatabaseConnection, [lock, insert, append]: &Statements) -> Result<()> {
    const SEQUENCE: &str = "outbox.shared.bench";
    let (id, payload) = (Uuid::now_v7(), serde_json::to_value(placed())?);
    let mut tx = db.get_postgres_connection_pool().begin().await?;
    sqlx::query(AssertSqlSafe(&**lock)).bind(SEQUENCE).bind("all").execute(&mut *tx).await?;
    sqlx::query(AssertSqlSafe(&**insert)).bind(id).bind(1_i64).fetch_one(&mut *tx).await?;
    let append = sqlx::query(AssertSqlSafe(&**append))
        .bind(SEQUENCE)
        .bind(id.to_string())
        .bind(Uuid::now_v7())
        .bind("bench_entry")
        .bind(Placed::TYPE)
        .bind(1_i32)
        .bind(payload)
        .bind(serde_json::json!({}))
        .bind(chrono::Utc::now())
        .bind(0_i64)
        .bind("all");
    append.fetch_one(&mut *tx).await?;
    Ok(tx.commit().await?)
}
