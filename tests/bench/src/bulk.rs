//! Measures the time and the statements of writes of many rows, and the rate of grouped writes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use chrono::{TimeDelta, Utc};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use outbox_runtime::prelude::*;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, EntityTrait as _, Statement, TransactionTrait as _};
use tokio::task::JoinSet;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{self, Order, Raised},
    playlist::{self, EDITOR, Playlist},
    report::{Case, Goal, IS_SET, RunOptions, Side, selected_or_all},
};

const SUITE: &str = "bulk";
/// The default size of a pool in sqlx.
const POOL: u32 = 10;
const PROBE_STATEMENTS: u32 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BulkCase {
    /// Moves the last child to the front, under a unique index on the parent and the position.
    MoveChild,
    /// Removes all children.
    RemoveChildren,
    /// Saves new roots with `save_all`.
    SaveAll,
    /// The same with a timer for each root.
    SaveAllTimers,
    /// Updates every root with `modify_each`.
    ModifyEach,
    /// Erases an aggregate with many events.
    Erase,
    /// Saves concurrently, with and without grouped writes.
    Writers,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BulkArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum, value_delimiter = ',')]
    cases: Vec<BulkCase>,
    #[arg(long, value_enum, default_value_t = DatabaseKind::Postgres)]
    pub(crate) database: DatabaseKind,
    /// Delay that a proxy adds to each round trip, in microseconds. Not for SQLite.
    #[arg(long, default_value_t = 0)]
    delay_micros: u64,
    /// Number of children.
    #[arg(long, default_value_t = 3_000, default_value_if("quick", IS_SET, "30"))]
    children: u32,
    /// Number of roots.
    #[arg(long, default_value_t = 1_500, default_value_if("quick", IS_SET, "30"))]
    roots: u32,
    /// Number of events to erase.
    #[arg(long, default_value_t = 3_000, default_value_if("quick", IS_SET, "30"))]
    events: u32,
    /// Number of concurrent saves in `writers`.
    #[arg(long, default_value_t = 32)]
    writers: u32,
    /// Duration of each measurement of `writers`, in milliseconds.
    #[arg(long, default_value_t = 1_500, default_value_if("quick", IS_SET, "100"))]
    millis: u64,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

impl BulkArguments {
    fn delay(&self) -> Duration {
        Duration::from_micros(self.delay_micros)
    }

    fn case_name(&self, name: &str) -> String {
        format!("{name}, {:?}, {} µs of network delay", self.database, self.delay_micros)
    }
}

pub(crate) async fn run(arguments: &BulkArguments) -> Result<()> {
    let &BulkArguments { children, roots, events, .. } = arguments;
    for case in selected_or_all(&arguments.cases) {
        let (operation, rows, name) = match case {
            BulkCase::MoveChild => (Operation::MoveChild, children, format!("move one of {children} children")),
            BulkCase::RemoveChildren => (Operation::RemoveChildren, children, format!("remove {children} children")),
            BulkCase::SaveAll => {
                (Operation::SaveAll { has_timers: false }, roots, format!("save_all of {roots} roots"))
            }
            BulkCase::SaveAllTimers => {
                (Operation::SaveAll { has_timers: true }, roots, format!("save_all of {roots} roots with timers"))
            }
            BulkCase::ModifyEach => (Operation::ModifyEach, roots, format!("modify_each over {roots} roots")),
            BulkCase::Erase => (Operation::Erase, events, format!("erase {events} events")),
            BulkCase::Writers => {
                Box::pin(compare_writers(arguments)).await?;
                continue;
            }
        };
        Box::pin(measure(operation, rows, &name, arguments)).await?;
    }
    Ok(())
}

/// A write of many rows.
#[derive(Clone, Copy, Debug)]
enum Operation {
    MoveChild,
    RemoveChildren,
    SaveAll { has_timers: bool },
    ModifyEach,
    Erase,
}

impl Operation {
    async fn prepare(self, db: &DatabaseConnection, rows: u32) -> Result<()> {
        match self {
            Self::MoveChild | Self::RemoveChildren => {
                Playlist::with_tracks(rows).save(db).await?;
            }
            Self::SaveAll { .. } => {}
            Self::ModifyEach => save_orders(db, rows, false).await?,
            Self::Erase => playlist::append_edits(db, rows).await?,
        }
        Ok(())
    }

    async fn execute(self, db: &DatabaseConnection, rows: u32) -> Result<()> {
        match self {
            Self::MoveChild => {
                Playlist::modify(db, Playlist::ID, Playlist::move_last_to_front).await?;
            }
            Self::RemoveChildren => {
                Playlist::modify(db, Playlist::ID, Playlist::remove_tracks).await?;
            }
            Self::SaveAll { has_timers } => save_orders(db, rows, has_timers).await?,
            Self::ModifyEach => {
                let report = Order::modify_each(db, order::Entity::find(), |order| order.raise(1)).await?;
                ensure!(report.accepted == u64::from(rows), "modified {} of {rows} roots", report.accepted);
            }
            Self::Erase => playlist::erase(db).await?,
        }
        Ok(())
    }

    async fn check(self, database: &BenchDatabase, rows: u32) -> Result<()> {
        let events = match self {
            Self::MoveChild => {
                let playlist = Playlist::read(&database.conn, Playlist::ID).await?;
                let expected = (0..rows).map(|place| ((place + rows - 1) % rows).to_string());
                ensure!(playlist.titles().map(str::to_owned).eq(expected), "the children are in the wrong order");
                2
            }
            Self::RemoveChildren => {
                database.expect_rows("bench_tracks", 0).await?;
                2
            }
            Self::SaveAll { has_timers } => {
                database.expect_rows("bench_orders", rows).await?;
                database.expect_rows("outbox_timers", if has_timers { rows } else { 0 }).await?;
                rows
            }
            Self::ModifyEach => {
                database.expect_rows("bench_orders WHERE cents = 1", rows).await?;
                2 * rows
            }
            Self::Erase => {
                let payload = if database.kind == DatabaseKind::Postgres { "CAST(payload AS text)" } else { "payload" };
                database.expect_rows(&format!("outbox_events WHERE {payload} LIKE '%{EDITOR}%'"), 0).await?;
                // The erasure appends an event of its own.
                rows + 1
            }
        };
        database.expect_rows("outbox_events", events).await
    }
}

async fn save_orders(db: &DatabaseConnection, count: u32, has_timers: bool) -> Result<()> {
    let due_at = Utc::now() + TimeDelta::days(1);
    let mut orders: Vec<Order> = (0..count).map(|_| Order::place(0)).collect();
    if has_timers {
        for order in &mut orders {
            order.schedule_timer("fee", due_at, Raised { by: 1, note: "a payload of an ordinary size".into() });
        }
    }
    save_all(&mut orders, db).await?;
    Ok(())
}

/// Runs the operation on a new database in each round, and prints its time and its statements.
async fn measure(operation: Operation, rows: u32, name: &str, arguments: &BulkArguments) -> Result<()> {
    let [mut time, mut count] = [("time", "ms"), ("statements", "statements")].map(|(quantity, unit)| {
        let name = arguments.case_name(&format!("{quantity}: {name}"));
        Case::pair(SUITE, name, unit, "ours", "one `SELECT 1` per row", Goal::ReportOnly)
    });
    for _ in 0..arguments.options.round_count {
        let database = BenchDatabase::with_playlists(arguments.database).await?;
        Box::pin(operation.prepare(&database.conn, rows)).await?;
        let (mut db, _proxy) = database.connect_with_delay(2, arguments.delay()).await?;
        // Open both connections before the clock starts.
        try_join_all([db.ping(), db.ping()]).await?;
        time.record(Side::Baseline, round_trip_millis(&db).await? * f64::from(rows));
        count.record(Side::Baseline, f64::from(rows));

        let statements = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&statements);
        db.set_metric_callback(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let started = Instant::now();
        Box::pin(operation.execute(&db, rows)).await?;
        time.record(Side::Ours, started.elapsed().as_secs_f64() * 1e3);
        count.record(Side::Ours, f64::from(statements.load(Ordering::Relaxed)));

        Box::pin(operation.check(&database, rows)).await?;
        db.close().await?;
        database.drop().await?;
    }
    time.print(&arguments.options);
    count.print(&arguments.options);
    Ok(())
}

/// Returns the mean duration of a trivial statement.
async fn round_trip_millis(db: &DatabaseConnection) -> Result<f64> {
    let tx = db.begin().await?;
    let started = Instant::now();
    for _ in 0..PROBE_STATEMENTS {
        tx.query_all_raw(Statement::from_string(db.get_database_backend(), "SELECT 1")).await?;
    }
    let millis = started.elapsed().as_secs_f64() * 1e3 / f64::from(PROBE_STATEMENTS);
    tx.rollback().await?;
    Ok(millis)
}

async fn compare_writers(arguments: &BulkArguments) -> Result<()> {
    let name = arguments.case_name(&format!("{} writers save, pool of {POOL}", arguments.writers));
    let mut case = Case::pair(SUITE, name, "saves/s", "grouped writes", "defaults", Goal::ReportOnly);
    case.measure(&arguments.options, async |side| save_rate(arguments, side == Side::Ours).await).await?;
    case.print(&arguments.options);
    Ok(())
}

/// Returns saves per second on a new database.
async fn save_rate(arguments: &BulkArguments, is_grouped: bool) -> Result<f64> {
    let database = BenchDatabase::with_orders(arguments.database).await?;
    let (db, _proxy) = database.connect_with_delay(POOL, arguments.delay()).await?;
    if is_grouped {
        outbox_runtime::group_writes(&db).await;
    }
    let duration = Duration::from_millis(arguments.millis);
    let warm_up = save_for(&db, arguments.writers, duration / 3).await?;
    let started = Instant::now();
    let saved = save_for(&db, arguments.writers, duration).await?;
    let rate = f64::from(saved) / started.elapsed().as_secs_f64();
    database.expect_rows("bench_orders", warm_up + saved).await?;
    database.expect_rows("outbox_events", warm_up + saved).await?;
    db.close().await?;
    database.drop().await?;
    Ok(rate)
}

/// Saves new orders concurrently, and returns their number.
async fn save_for(db: &DatabaseConnection, writers: u32, duration: Duration) -> Result<u32> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    for _ in 0..writers {
        let db = db.clone();
        tasks.spawn(async move {
            let mut saved = 0_u32;
            while Instant::now() < deadline {
                Order::place(1).save(&db).await?;
                saved += 1;
            }
            anyhow::Ok(saved)
        });
    }
    tasks.join_all().await.into_iter().sum()
}
