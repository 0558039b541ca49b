//! Soak test. Runs a steady load while killing processes, checks that every event is applied exactly once and in order,
//! and reports resource use over time. PostgreSQL only.

mod chart;
mod child;
mod groups;
mod ordering;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, FromQueryResult, Schema, Statement};
use tokio::{
    process::{Child, Command},
    time::Instant,
};

pub(crate) use self::child::{ChildArguments, run_child};
use self::ordering::Positions;
use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{self, Order},
    report::IS_SET,
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SoakArguments {
    /// Duration of the run, in minutes.
    #[arg(long, default_value_t = 30)]
    minutes: u32,
    /// Events per second.
    #[arg(long, default_value_t = 500, default_value_if("quick", IS_SET, "100"))]
    rate: u32,
    /// Seconds between faults. Each fault kills a relay or terminates all database connections.
    #[arg(long, default_value_t = 15, default_value_if("quick", IS_SET, "4"))]
    fault_every: u32,
    /// Runs for six seconds as a smoke test, ignoring `--minutes`.
    #[arg(long)]
    quick: bool,
    /// Writes charts to this SVG file.
    #[arg(long)]
    chart: Option<PathBuf>,
}

const ORDERS: usize = 5_000;
/// Each order starts with one event, so a quick run needs fewer orders to finish in time.
const QUICK_ORDERS: usize = 100;
const PIPELINES: usize = 2;
const SAMPLES: u32 = 60;
const QUICK_SAMPLES: u32 = 8;

/// Statistics for one sampling interval.
#[derive(Clone, Debug, Default, FromQueryResult)]
pub(crate) struct Sample {
    effects: i64,
    /// Sum of the applied sequence numbers. Detects a loss and a duplicate that cancel out in `effects`.
    sequences: i64,
    p50_ms: f64,
    p99_ms: f64,
    dead_rows: i64,
    table_mb: f64,
    pending: i64,
    #[sea_orm(skip)]
    minute: f64,
    #[sea_orm(skip)]
    per_second: f64,
    #[sea_orm(skip)]
    memory_mb: f64,
}

/// `id` records the order in which the handlers ran, across all processes.
const CREATE_EFFECTS: &str = "CREATE UNLOGGED TABLE soak_effects \
    (id bigserial, lag_us bigint NOT NULL, aggregate_id text NOT NULL, sequence bigint NOT NULL)";

const SAMPLE_SQL: &str = "SELECT count(*) AS effects, CAST(COALESCE(sum(sequence), 0) AS bigint) AS sequences, \
    COALESCE(percentile_cont(0.5) WITHIN GROUP (ORDER BY lag_us), 0) / 1000 AS p50_ms, \
    COALESCE(percentile_cont(0.99) WITHIN GROUP (ORDER BY lag_us), 0) / 1000 AS p99_ms, \
    (SELECT CAST(sum(n_dead_tup) AS bigint) FROM pg_stat_user_tables \
      WHERE relname NOT IN ('soak_effects', 'bench_orders')) AS dead_rows, \
    (SELECT CAST(sum(pg_total_relation_size(relid)) AS double precision) / 1048576 FROM pg_stat_user_tables \
      WHERE relname NOT IN ('soak_effects', 'bench_orders')) AS table_mb, \
    (SELECT count(*) FROM outbox_pending) AS pending FROM soak_effects";

fn spawn_child(role: &str, url: &str, rate: u32) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["soak-child", "--role", role, "--url", url, "--rate", &rate.to_string()]);
    Ok(command.kill_on_drop(true).spawn()?)
}

/// Summarizes and removes the effects recorded since the previous sample. Fails if they are out of order.
async fn take_sample(db: &DatabaseConnection, positions: &mut Positions) -> Result<Sample> {
    let tx = sea_orm::TransactionTrait::begin(db).await?;
    tx.execute_unprepared("LOCK TABLE soak_effects").await?;
    let statement = Statement::from_string(DbBackend::Postgres, SAMPLE_SQL);
    let sample = Sample::find_by_statement(statement).one(&tx).await?.context("query returned no rows")?;
    let in_order = "SELECT aggregate_id, sequence FROM soak_effects ORDER BY id";
    let effects = tx.query_all_raw(Statement::from_string(DbBackend::Postgres, in_order)).await?;
    tx.execute_unprepared("TRUNCATE soak_effects").await?;
    tx.commit().await?;
    for effect in effects {
        positions.advance(&effect.try_get::<String>("", "aggregate_id")?, effect.try_get("", "sequence")?)?;
    }
    Ok(sample)
}

/// Returns the total resident memory of the running processes, in MB.
fn resident_mb(pipelines: &[Child]) -> f64 {
    let pages = |pipeline: &Child| -> Option<f64> {
        let statm = std::fs::read_to_string(format!("/proc/{}/statm", pipeline.id()?)).ok()?;
        statm.split(' ').nth(1)?.parse().ok()
    };
    pipelines.iter().filter_map(pages).sum::<f64>() * 4_096.0 / 1_048_576.0
}

async fn count(db: &DatabaseConnection, sql: &str) -> Result<i64> {
    let row =
        db.query_one_raw(Statement::from_string(DbBackend::Postgres, sql)).await?.context("query returned no rows")?;
    Ok(row.try_get_by_index(0)?)
}

pub(crate) async fn run(arguments: &SoakArguments) -> Result<()> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let db = &database.conn;
    // Table growth is only meaningful with autovacuum enabled.
    let autovacuum_enabled = "SELECT CAST(current_setting('autovacuum') = 'on' AS integer)::bigint";
    ensure!(
        arguments.quick || count(db, autovacuum_enabled).await? == 1,
        "cannot measure table growth: autovacuum is disabled on this server"
    );
    db.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
    db.execute_unprepared(CREATE_EFFECTS).await?;
    let (orders, sample_count) = if arguments.quick { (QUICK_ORDERS, QUICK_SAMPLES) } else { (ORDERS, SAMPLES) };
    let mut orders: Vec<Order> = (0..orders).map(|_| Order::place(0)).collect();
    outbox_runtime::aggregate::save_all(&mut orders, db).await?;

    let mut pipelines =
        (0..PIPELINES).map(|_| spawn_child("pipeline", &database.url, 0)).collect::<Result<Vec<_>>>()?;
    let mut writer = spawn_child("writer", &database.url, arguments.rate)?;
    let duration = if arguments.quick { Duration::from_secs(6) } else { Duration::from_mins(1) * arguments.minutes };
    let started = Instant::now();
    let grouped = tokio::spawn(groups::run(database.url.clone(), started, duration));
    let mut faults = 0_u32;
    let mut effects = 0;
    let mut sequences = 0;
    let mut positions = Positions::default();
    let mut sample_ticks = tokio::time::interval(duration / sample_count);
    let mut fault_ticks = tokio::time::interval(Duration::from_secs(arguments.fault_every.max(1).into()));
    sample_ticks.tick().await;
    fault_ticks.tick().await;
    let mut samples: Vec<Sample> = Vec::new();
    let mut last = started;
    println!("minute  events/s  p50 ms  p99 ms  memory MB  dead rows  tables MB  pending");
    while started.elapsed() < duration && !grouped.is_finished() {
        tokio::select! {
            _ = sample_ticks.tick() => {
                let mut sample = take_sample(db, &mut positions).await?;
                effects += sample.effects;
                sequences += sample.sequences;
                sample.minute = started.elapsed().as_secs_f64() / 60.0;
                #[allow(clippy::cast_precision_loss, reason = "only used for display")]
                let applied = sample.effects as f64;
                sample.per_second = applied / last.elapsed().as_secs_f64();
                last = Instant::now();
                sample.memory_mb = resident_mb(&pipelines);
                println!(
                    "{:6.1}  {:8.0}  {:6.1}  {:6.0}  {:9.1}  {:9}  {:9.1}  {:7}",
                    sample.minute, sample.per_second, sample.p50_ms, sample.p99_ms, sample.memory_mb, sample.dead_rows,
                    sample.table_mb, sample.pending
                );
                samples.push(sample);
            }
            _ = fault_ticks.tick() => {
                faults += 1;
                if faults.is_multiple_of(4) {
                    let disconnect_all = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                        WHERE datname = current_database() AND pid <> pg_backend_pid()";
                    db.execute_unprepared(disconnect_all).await?;
                } else {
                    let index = rand::rng().random_range(0..PIPELINES);
                    if let Some(pipeline) = pipelines.get_mut(index) {
                        pipeline.kill().await?;
                        *pipeline = spawn_child("pipeline", &database.url, 0)?;
                    }
                }
            }
        }
    }
    writer.kill().await?;
    grouped.await??;
    while count(db, "SELECT count(*) FROM outbox_pending").await? > 0 {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let sample = take_sample(db, &mut positions).await?;
    effects += sample.effects;
    sequences += sample.sequences;
    let committed = count(db, "SELECT CAST(sum(last_sequence) AS bigint) FROM outbox_sequences").await?;
    let expected = "SELECT CAST(sum(last_sequence * (last_sequence + 1) / 2) AS bigint) FROM outbox_sequences";
    let expected = count(db, expected).await?;
    println!(
        "faults={faults} committed={committed} effects={effects} lost={} duplicated={}",
        (committed - effects).max(0),
        (effects - committed).max(0)
    );
    print_trends(&samples);
    if let Some(path) = &arguments.chart {
        chart::draw(path, &samples)?;
    }
    for pipeline in &mut pipelines {
        pipeline.kill().await?;
    }
    ensure!(committed == effects, "{committed} events were committed, but {effects} were applied");
    ensure!(expected == sequences, "events were lost and duplicated: sequence sum is {sequences}, expected {expected}");
    database.drop().await
}

/// A reported time series: name, unit and accessor.
pub(crate) type Series = (&'static str, &'static str, fn(&Sample) -> f64);

#[allow(clippy::cast_precision_loss, reason = "only used for display")]
pub(crate) const SERIES: [Series; 6] = [
    ("throughput", "events/s", |sample| sample.per_second),
    ("lag, median", "ms", |sample| sample.p50_ms),
    ("lag, 99th percentile", "ms", |sample| sample.p99_ms),
    ("memory of two relays with consumers", "MB", |sample| sample.memory_mb),
    ("dead rows", "", |sample| sample.dead_rows as f64),
    ("tables with indexes", "MB", |sample| sample.table_mb),
];

/// Compares the last quarter of the run with the second. The first quarter is warm-up.
fn print_trends(samples: &[Sample]) {
    let quarters: Vec<&[Sample]> = samples.chunks(samples.len().div_ceil(4).max(1)).collect();
    let &[_, second, _, last] = &*quarters else { return };
    let median = |samples: &[Sample], value: fn(&Sample) -> f64| {
        let mut values: Vec<f64> = samples.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    };
    for (name, unit, value) in SERIES {
        let second = median(second, value);
        let last = median(last, value);
        println!("{name}: {second:.1} {unit} in the second quarter, {last:.1} in the last: {:.2}", last / second);
    }
}
