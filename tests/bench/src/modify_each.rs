//! Measures the rate and peak resident memory of `modify_each` on rows without events. PostgreSQL only.

use std::time::Instant;

use anyhow::{Result, ensure};
use outbox_runtime::prelude::*;
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, DatabaseConnection, EntityTrait as _, QueryFilter as _, QuerySelect as _,
};
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect},
    machine::{child_peak_memory, print_peak_memory},
    order::{Column, Entity, Order, Placed},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

/// The default of `modify_each`.
const PAGE_SIZE: u32 = 100;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ModifyEachArguments {
    /// Number of rows in the large table, on which each variant runs once.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "1000"))]
    large: u32,
    /// Number of rows in the small table.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", IS_SET, "200"))]
    small: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

struct Outcome {
    rows_per_second: f64,
    peak_kb: f64,
}

pub(crate) async fn run(arguments: &ModifyEachArguments) -> Result<()> {
    let ModifyEachArguments { large, small, options } = arguments;
    let rate_case = |rows: u32| {
        let name = format!("snapshots of {rows} rows");
        Case::pair("modify-each", name, "rows/s", "modify_each", "load_all and save_all", Goal::AtLeast(0.7))
    };
    let mut rate = rate_case(*small);
    rate.measure(options, async |side| Ok(measure(side, *small).await?.rows_per_second)).await?;
    rate.print(options);

    let ours = measure(Side::Ours, *large).await?;
    let mut rate = rate_case(*large);
    rate.record(Side::Ours, ours.rows_per_second);
    rate.record(Side::Baseline, measure(Side::Baseline, *large).await?.rows_per_second);
    rate.print(options);

    let name = format!("memory for {large} rows vs. {small}");
    let mut memory = Case::pair("modify-each", name, "peak RSS in kB", "large table", "small table", Goal::AtMost(1.2));
    memory.record(Side::Ours, ours.peak_kb);
    memory.record(Side::Baseline, measure(Side::Ours, *small).await?.peak_kb);
    memory.print(options);
    Ok(())
}

/// Runs one variant in a child process, on a new database.
async fn measure(side: Side, rows: u32) -> Result<Outcome> {
    let database = BenchDatabase::with_orders(DatabaseKind::Postgres).await?;
    let fill = format!(
        "INSERT INTO bench_orders (id, cents) SELECT lpad(n::text, 32, '0')::uuid, n FROM generate_series(1, {rows}) n"
    );
    database.conn.execute_unprepared(&fill).await?;
    database.conn.execute_unprepared("VACUUM (ANALYZE) bench_orders").await?;
    let count = rows.to_string();
    let mut command = vec!["modify-each-child", database.url.as_str(), count.as_str()];
    if side == Side::Baseline {
        command.push("--by-hand");
    }
    let started = Instant::now();
    let peak_kb = child_peak_memory(&command).await?;
    let rows_per_second = f64::from(rows) / started.elapsed().as_secs_f64();
    database.drop().await?;
    Ok(Outcome { rows_per_second, peak_kb })
}

/// Runs in the child process. Emits a snapshot of every row and prints the peak resident memory.
pub(crate) async fn run_child(url: &str, rows: u32, by_hand: bool) -> Result<()> {
    let db = connect(url).await?;
    let saved = if by_hand {
        save_by_hand(&db).await?
    } else {
        Order::modify_each(&db, Entity::find(), emit_snapshot).page_size(PAGE_SIZE).await?.accepted
    };
    ensure!(saved == u64::from(rows), "saved {saved} of {rows} rows");
    print_peak_memory()
}

fn emit_snapshot(order: &mut Order) {
    let cents = order.cents;
    order.emit(Placed { cents, note: "a payload of an ordinary size".into() });
}

async fn save_by_hand(db: &DatabaseConnection) -> Result<u64> {
    let mut after = Uuid::nil();
    let mut count = 0;
    loop {
        let page = transact(db, async move |tx| {
            let query = Entity::find().filter(Column::Id.gt(after)).limit(u64::from(PAGE_SIZE));
            let mut orders = Order::load_all(tx, query).await?;
            orders.iter_mut().for_each(emit_snapshot);
            anyhow::Ok(save_all(&mut orders, tx).await?)
        });
        let saved = page.await?;
        let Some(last) = saved.last() else { return Ok(count) };
        after = last.id;
        count += saved.len() as u64;
    }
}
