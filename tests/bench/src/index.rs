//! Measures the rate and peak resident memory of filling an index from existing rows. PostgreSQL only.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Delivery, Service, Tx,
    consumer::{ExternalIndex, IndexWrite},
};
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, DatabaseConnection, EntityTrait as _, QueryFilter as _, QueryOrder as _,
    QuerySelect as _, QueryTrait as _, Select, sqlx,
};
use tokio::time::timeout;
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect},
    machine::{child_peak_memory, print_peak_memory},
    order::{Column, Entity, Model, OrderEvent},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const SUITE: &str = "index";
/// The default of an index.
const PAGE_SIZE: u64 = 256;
const TIMEOUT: Duration = Duration::from_mins(15);

const CREATE_DOCUMENTS: &str = "CREATE TABLE documents (id uuid PRIMARY KEY, version bigint NOT NULL, text text)";
const UPSERT: &str = "INSERT INTO documents SELECT * FROM unnest($1::uuid[], $2::bigint[], $3::text[]) \
    ON CONFLICT (id) DO UPDATE SET version = excluded.version, text = excluded.text \
    WHERE excluded.version > documents.version";

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IndexArguments {
    /// Number of rows in the large table.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "3000"))]
    large: u32,
    /// Number of rows in the small table, which is the baseline for memory.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", IS_SET, "300"))]
    small: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ChildArguments {
    url: String,
    rows: usize,
    /// The database that stores the documents. Without it, they are discarded.
    #[arg(long)]
    engine: Option<String>,
    #[arg(long)]
    by_hand: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Engine {
    Table,
    Discard,
}

struct Outcome {
    rows_per_second: f64,
    peak_kb: f64,
}

pub(crate) async fn run(arguments: &IndexArguments) -> Result<()> {
    let &IndexArguments { large, small, ref options } = arguments;
    let rate_case = |name, goal| Case::pair(SUITE, name, "rows/s", "index", "handwritten loop", goal);

    let mut rate = rate_case(format!("fill of {large} rows"), Goal::AtLeast(0.7));
    let name = format!("memory for {large} rows vs. {small}");
    let mut memory = Case::pair(SUITE, name, "peak RSS in kB", "large table", "small table", Goal::AtMost(1.2));
    rate.measure(options, async |side| {
        let outcome = measure(side, Engine::Table, large).await?;
        if side == Side::Ours {
            memory.record(Side::Ours, outcome.peak_kb);
            memory.record(Side::Baseline, measure(side, Engine::Table, small).await?.peak_kb);
        }
        Ok(outcome.rows_per_second)
    })
    .await?;
    rate.print(options);
    memory.print(options);

    let mut rate = rate_case(format!("fill of {large} rows, discarding the documents"), Goal::ReportOnly);
    rate.measure(options, async |side| Ok(measure(side, Engine::Discard, large).await?.rows_per_second)).await?;
    rate.print(options);
    Ok(())
}

/// Runs one variant in a child process, on new databases.
async fn measure(side: Side, engine: Engine, rows: u32) -> Result<Outcome> {
    let documents = BenchDatabase::empty(DatabaseKind::Postgres).await?;
    documents.conn.execute_unprepared(CREATE_DOCUMENTS).await?;
    let database = BenchDatabase::with_orders(DatabaseKind::Postgres).await?;
    let insert = format!(
        "INSERT INTO bench_orders (id, cents) SELECT lpad(n::text, 32, '0')::uuid, n FROM generate_series(1, {rows}) n"
    );
    database.conn.execute_unprepared(&insert).await?;
    database.conn.execute_unprepared("VACUUM (ANALYZE) bench_orders").await?;
    database.checkpoint(rows.into()).await?;

    let count = rows.to_string();
    let mut command = vec!["index-child", database.url.as_str(), count.as_str()];
    if engine == Engine::Table {
        command.extend(["--engine", documents.url.as_str()]);
    }
    if side == Side::Baseline {
        command.push("--by-hand");
    }
    let started = Instant::now();
    let peak_kb = child_peak_memory(&command).await?;
    let rows_per_second = f64::from(rows) / started.elapsed().as_secs_f64();

    if engine == Engine::Table {
        let pool = documents.conn.get_postgres_connection_pool();
        let stored: i64 = sqlx::query_scalar("SELECT count(text) FROM documents").fetch_one(pool).await?;
        ensure!(stored == i64::from(rows), "stored {stored} of {rows} documents");
    }
    database.drop().await?;
    documents.drop().await?;
    Ok(Outcome { rows_per_second, peak_kb })
}

/// Runs in the child process. Sends every row and prints the peak resident memory.
pub(crate) async fn run_child(arguments: &ChildArguments) -> Result<()> {
    let db = connect(&arguments.url).await?;
    let engine = match &arguments.engine {
        Some(url) => Some(connect(url).await?),
        None => None,
    };
    let sent = Arc::new(AtomicUsize::new(0));
    let index = Orders { engine, sent: Arc::clone(&sent) };
    if arguments.by_hand {
        fill_by_hand(&db, &index).await?;
    } else {
        fill(db, index).await?;
    }
    let sent = sent.load(Ordering::Relaxed);
    ensure!(sent == arguments.rows, "sent {sent} documents for {} rows", arguments.rows);
    print_peak_memory()
}

async fn fill(db: DatabaseConnection, index: Orders) -> Result<()> {
    let service = Service::builder(db).index("bench", index).start().await?;
    let mut status = service.status().consumer("bench").context("the index has no status")?;
    // The borrowed status must be released before the service can stop.
    let done = async { status.wait_for(|status| status.caught_up).await.map(drop) };
    Ok(service.run_until(timeout(TIMEOUT, done)).await?.context("the index did not catch up")??)
}

async fn fill_by_hand(db: &DatabaseConnection, index: &Orders) -> Result<()> {
    let mut after = None;
    loop {
        let orders = page(after, PAGE_SIZE).all(db).await?;
        let Some(last) = orders.last() else { return Ok(()) };
        after = Some(last.id);
        let write = |order: &Model| IndexWrite { id: order.id, version: 1, document: Some(describe(order)) };
        index.send(orders.iter().map(write).collect()).await?;
    }
}

fn page(after: Option<Uuid>, limit: u64) -> Select<Entity> {
    let query = Entity::find().apply_if(after, |query, after| query.filter(Column::Id.gt(after)));
    query.order_by_asc(Column::Id).limit(limit)
}

fn describe(order: &Model) -> String {
    format!("order {} for {} cents, in a document of an ordinary size", order.id, order.cents)
}

/// By default, this index discards its documents.
#[derive(Default)]
pub(crate) struct Orders {
    engine: Option<DatabaseConnection>,
    sent: Arc<AtomicUsize>,
}

impl ExternalIndex for Orders {
    type Event = OrderEvent;
    type Id = Uuid;
    type Document = String;

    async fn affected(&self, _: OrderEvent, delivery: &Delivery, _: &Tx) -> Result<Vec<Uuid>> {
        Ok(vec![delivery.aggregate_key()?])
    }

    async fn erased(&self, delivery: &Delivery, _: &Tx) -> Result<Vec<Uuid>> {
        Ok(vec![delivery.aggregate_key()?])
    }

    async fn ids(&self, after: Option<Uuid>, limit: u64, db: &DatabaseConnection) -> Result<Vec<Uuid>> {
        Ok(page(after, limit).select_only().column(Column::Id).into_tuple().all(db).await?)
    }

    async fn load(&self, ids: &[Uuid], db: &DatabaseConnection) -> Result<Vec<(Uuid, String)>> {
        let orders = Entity::find().filter(Column::Id.is_in(ids.to_vec())).all(db).await?;
        Ok(orders.iter().map(|order| (order.id, describe(order))).collect())
    }

    async fn send(&self, writes: Vec<IndexWrite<Uuid, String>>) -> Result<()> {
        self.sent.fetch_add(writes.len(), Ordering::Relaxed);
        let Some(engine) = &self.engine else { return Ok(()) };
        let (ids, versions, texts): (Vec<_>, Vec<_>, Vec<_>) =
            writes.into_iter().map(|write| (write.id, write.version, write.document)).collect();
        sqlx::query(UPSERT).bind(ids).bind(versions).bind(texts).execute(engine.get_postgres_connection_pool()).await?;
        Ok(())
    }
}
