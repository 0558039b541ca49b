//! Compares saving a row and its events with a save without events, and with other crates.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use outbox_runtime::aggregate::save_all;
use sea_orm::{ActiveModelTrait as _, DatabaseConnection, Set, TransactionTrait as _};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::{self, Order},
    report::{Case, Goal, IS_SET, Measurement, RunOptions, selected_or_all},
    rivals::{self, Rival, RivalOptions},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Inserts a row with one event.
    New,
    /// Updates a row with three events.
    Update,
    /// Inserts 100 rows with one event each, using `save_all`.
    Many,
}

impl Workload {
    /// Returns the number of events per transaction.
    fn events(self) -> u32 {
        match self {
            Self::New => 1,
            Self::Update => 3,
            Self::Many => 100,
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ProducerArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<Workload>,
    /// Duration of each measurement, in milliseconds.
    #[arg(long, default_value_t = 3_000, default_value_if("quick", IS_SET, "100"))]
    millis: u32,
    #[command(flatten)]
    rivals: RivalOptions,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Ours,
    RowOnly,
    Crate(Rival),
}

pub(crate) async fn run(arguments: &ProducerArguments) -> Result<()> {
    for workload in selected_or_all(&arguments.cases) {
        let pool_sizes: &[u32] = if *workload == Workload::New { &[1, 8, 32] } else { &[8] };
        for connections in pool_sizes {
            measure(arguments, *workload, *connections).await?;
        }
    }
    Ok(())
}

async fn measure(arguments: &ProducerArguments, workload: Workload, connections: u32) -> Result<()> {
    let description = match workload {
        Workload::New => "new row and 1 event",
        Workload::Update => "updated row and 3 events",
        Workload::Many => "save_all of 100 new rows with 1 event each",
    };
    let name = format!("{description}, {connections} connections");
    let mut case = Case::new("producer", name, "transactions/s", Variant::Ours, "ours");
    case = case.against(Variant::RowOnly, "row only, SeaORM", Goal::ReportOnly);
    if workload != Workload::Many {
        case = arguments.rivals.add_baselines(case, Variant::Crate);
    }
    let database = BenchDatabase::with_orders(DatabaseKind::Postgres).await?;
    let db = connect_with(&database.url, connections).await?;
    let run_once = async |variant| {
        if let Variant::Crate(rival) = variant {
            return rivals::produce(rival, connections, workload.events(), arguments.millis).await;
        }
        let mut writers = Vec::new();
        for _ in 0..connections {
            let mut orders: Vec<Order> =
                (0..if workload == Workload::Update { 50 } else { 0 }).map(|_| Order::place(0)).collect();
            save_all(&mut orders, &db).await?;
            writers.push(Writer { db: db.clone(), variant, workload, orders, next: 0 });
        }
        // Assume about ten events per millisecond.
        database.checkpoint((arguments.millis * 10).into()).await?;
        run_writers(&db, writers, Duration::from_millis(arguments.millis.into())).await
    };
    // Warm up: open every connection and prepare its statements.
    for variant in [Variant::Ours, Variant::RowOnly] {
        run_once(variant).await?;
    }
    for round in 0..arguments.options.round_count {
        for variant in case.run_order(round) {
            case.record(variant, run_once(variant).await?);
        }
    }
    case.print(&arguments.options);
    db.close().await?;
    database.drop().await
}

/// Runs the writers concurrently for `duration` and returns transactions per second.
async fn run_writers(db: &DatabaseConnection, writers: Vec<Writer>, duration: Duration) -> Result<Measurement> {
    measure_cost(db, async || {
        let started = Instant::now();
        let mut transactions = 0_u32;
        let mut events = 0;
        let mut tasks = JoinSet::new();
        for mut writer in writers {
            tasks.spawn(async move {
                let mut written = 0;
                while started.elapsed() < duration {
                    writer.write().await?;
                    written += 1;
                }
                anyhow::Ok((written, writer.workload.events()))
            });
        }
        while let Some(done) = tasks.join_next().await {
            let (written, events_per_tx) = done??;
            transactions += written;
            events += u64::from(written * events_per_tx);
        }
        Ok((f64::from(transactions) / started.elapsed().as_secs_f64(), events))
    })
    .await
}

struct Writer {
    db: DatabaseConnection,
    variant: Variant,
    workload: Workload,
    /// Orders to update, round-robin.
    orders: Vec<Order>,
    next: usize,
}

impl Writer {
    async fn write(&mut self) -> Result<()> {
        let Self { db, variant, workload, orders, next } = self;
        match (*variant, *workload) {
            (Variant::Ours, Workload::New) => drop(Order::place(1).save(&*db).await?),
            (Variant::Ours, Workload::Many) => {
                let mut orders: Vec<Order> = (0..100).map(Order::place).collect();
                save_all(&mut orders, &*db).await?;
            }
            (_, Workload::Update) => {
                *next = (*next + 1) % orders.len();
                let Some(order) = orders.get_mut(*next) else { return Ok(()) };
                update_order(order, *variant, db).await?;
            }
            (_, Workload::New) => {
                row(1).insert(&*db).await?;
            }
            (_, Workload::Many) => {
                let tx = db.begin().await?;
                for cents in 0..100 {
                    row(cents).insert(&tx).await?;
                }
                tx.commit().await?;
            }
        }
        Ok(())
    }
}

fn row(cents: i64) -> order::ActiveModel {
    order::ActiveModel { id: Set(Uuid::now_v7()), cents: Set(cents) }
}

async fn update_order(order: &mut Order, variant: Variant, db: &DatabaseConnection) -> Result<()> {
    if variant == Variant::Ours {
        for _ in 0..Workload::Update.events() {
            order.raise(1);
        }
        order.save(db).await?;
        return Ok(());
    }
    // Bypassing the aggregate root is safe here because these orders are never saved through it again.
    order.cents += 1;
    let row = order::ActiveModel { id: sea_orm::Unchanged(order.id), cents: Set(order.cents) };
    row.update(db).await?;
    Ok(())
}
