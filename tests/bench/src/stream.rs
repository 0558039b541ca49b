//! Compares saving to a shared sequence with ordering per aggregate. PostgreSQL only.
#![allow(unreachable_pub, reason = "SeaORM's derives require a public model")]

use std::time::{Duration, Instant};

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Schema};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::{self, Order, Placed},
    report::{Case, Goal, IS_SET, RunOptions},
};

#[aggregate(name = "bench_entry", sequence = "bench", events(Placed))]
#[derive(Clone, Debug)]
pub struct Entry {
    row: order::Model,
}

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
    PerAggregate,
}

pub(crate) async fn run(StreamArguments { millis, options }: &StreamArguments) -> Result<()> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.conn.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
    for writers in [1, 8, 32] {
        let db = connect_with(&database.url, writers).await?;
        let name = format!("new row and 1 event, {writers} writers");
        let mut case = Case::new("stream", name, "transactions/s", Variant::Stream, "stream");
        case = case.against(Variant::PerAggregate, "order per aggregate", Goal::ReportOnly);
        let run_once = async |variant| {
            let started = Instant::now();
            let mut tasks = JoinSet::new();
            let end = started + Duration::from_millis((*millis).into());
            for _ in 0..writers {
                tasks.spawn(write_until(db.clone(), variant, end));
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

async fn write_until(db: DatabaseConnection, variant: Variant, end: Instant) -> Result<u32> {
    let mut saves = 0;
    while Instant::now() < end {
        match variant {
            Variant::Stream => save_entry(&db).await?,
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
    let mut entry = Entry::new(order::Model { id: Uuid::now_v7(), cents: 1 });
    entry.emit(placed());
    entry.save(db).await?;
    Ok(())
}
