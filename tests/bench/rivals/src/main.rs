//! Runs the `outbox-bench` workloads on other outbox crates. Prints one number per line.

mod broker;
mod hexeract;
mod outbox_postgres;

use std::{
    collections::HashMap,
    error::Error,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::{Parser, Subcommand, ValueEnum};
use sqlx::{PgPool, Postgres, Transaction, postgres::PgPoolOptions};
use tokio::task::JoinSet;
use uuid::Uuid;

use self::{
    broker::{Broker, Placed},
    hexeract::Hexeract,
    outbox_postgres::OutboxPostgres,
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Parser)]
struct Arguments {
    /// URL of an empty PostgreSQL database.
    #[arg(long)]
    url: String,
    #[arg(long = "crate", value_enum)]
    rival: CrateName,
    #[command(subcommand)]
    task: Task,
}

#[derive(Clone, Copy, ValueEnum)]
enum CrateName {
    OutboxPostgres,
    HexeractOutboxSql,
}

#[derive(Clone, Copy, Subcommand)]
enum Task {
    /// Prints transactions per second. Each transaction writes one row and `--events` events.
    Produce {
        #[arg(long)]
        connections: u32,
        #[arg(long)]
        events: u32,
        #[arg(long)]
        millis: u64,
    },
    /// Drains a backlog, then prints events per second and the number of events published out of order.
    Drain {
        #[arg(long)]
        events: u32,
        #[arg(long)]
        aggregates: u32,
    },
    /// Prints the median latency from commit to publish in µs, using the crate's default settings.
    Latency {
        #[arg(long)]
        events: u32,
    },
}

/// An outbox implementation for PostgreSQL.
trait Rival: Clone + Send + Sync + 'static {
    /// Creates the crate's tables.
    fn open(pool: PgPool) -> impl Future<Output = Result<Self>> + Send;
    fn write(&self, tx: &mut Transaction<'static, Postgres>, event: Placed) -> impl Future<Output = Result<()>> + Send;
    /// Publishes until the future is dropped. Uses the crate's default batch size if `batch` is `None`.
    fn relay(&self, broker: Arc<Broker>, batch: Option<u32>) -> impl Future<Output = Result<()>> + Send;
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { url, rival, task } = Arguments::parse();
    let connections = if let Task::Produce { connections, .. } = task { connections } else { 8 };
    let pool = PgPoolOptions::new().max_connections(connections).connect(&url).await?;
    sqlx::raw_sql("CREATE TABLE bench_orders (id uuid PRIMARY KEY, cents bigint NOT NULL)").execute(&pool).await?;
    match rival {
        CrateName::OutboxPostgres => run(OutboxPostgres::open(pool.clone()).await?, pool, task).await,
        CrateName::HexeractOutboxSql => run(Hexeract::open(pool.clone()).await?, pool, task).await,
    }
}

async fn run<R: Rival>(rival: R, pool: PgPool, task: Task) -> Result<()> {
    match task {
        Task::Produce { connections, events, millis } => {
            // Warm up: open every connection and prepare its statements.
            produce(&rival, &pool, connections, events, Duration::from_millis(millis / 10)).await?;
            println!("{}", produce(&rival, &pool, connections, events, Duration::from_millis(millis)).await?);
        }
        Task::Drain { events, aggregates } => {
            let mut tx = pool.begin().await?;
            for index in 0..events {
                rival.write(&mut tx, Placed::new(index % aggregates, index / aggregates + 1)).await?;
            }
            tx.commit().await?;
            for statement in ["VACUUM ANALYZE", "CHECKPOINT"] {
                sqlx::raw_sql(statement).execute(&pool).await?;
            }
            let broker = Arc::<Broker>::default();
            let started = Instant::now();
            let relay_task = tokio::spawn({
                let rival = rival.clone();
                let broker = Arc::clone(&broker);
                async move { rival.relay(broker, Some(1_000)).await }
            });
            broker.wait_for(events as usize).await;
            println!("{}", f64::from(events) / started.elapsed().as_secs_f64());
            relay_task.abort();
            println!("{}", out_of_order(&broker));
        }
        Task::Latency { events } => {
            let broker = Arc::<Broker>::default();
            let relay_task = tokio::spawn({
                let rival = rival.clone();
                let broker = Arc::clone(&broker);
                async move { rival.relay(broker, None).await }
            });
            let mut committed = HashMap::new();
            for index in 0..events {
                // Jitter prevents commits from synchronizing with the poll interval.
                tokio::time::sleep(Duration::from_millis(15 + u64::from(index * 7 % 21))).await;
                let mut tx = pool.begin().await?;
                let event = Placed::new(index, 1);
                let id = event.id;
                rival.write(&mut tx, event).await?;
                tx.commit().await?;
                committed.insert(id, Instant::now());
            }
            broker.wait_for(events as usize).await;
            relay_task.abort();
            let latency =
                |(event, at): (Placed, Instant)| Some(at.saturating_duration_since(*committed.get(&event.id)?));
            let mut latencies: Vec<Duration> = broker.received().into_iter().filter_map(latency).collect();
            latencies.sort();
            println!("{}", latencies.get(latencies.len() / 2).ok_or("no events were published")?.as_secs_f64() * 1e6);
        }
    }
    Ok(())
}

async fn produce<R: Rival>(rival: &R, pool: &PgPool, connections: u32, events: u32, duration: Duration) -> Result<f64> {
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    let mut written = 0;
    for _ in 0..connections {
        let rival = rival.clone();
        let pool = pool.clone();
        tasks.spawn(async move {
            let mut written = 0_u32;
            while started.elapsed() < duration {
                let mut tx = pool.begin().await?;
                let insert = "INSERT INTO bench_orders (id, cents) VALUES ($1, $2)";
                sqlx::query(insert).bind(Uuid::now_v7()).bind(1_i64).execute(&mut *tx).await?;
                for sequence in 1..=events {
                    rival.write(&mut tx, Placed::new(1, sequence)).await?;
                }
                tx.commit().await?;
                written += 1;
            }
            Result::Ok(written)
        });
    }
    while let Some(done) = tasks.join_next().await {
        written += done??;
    }
    Ok(f64::from(written) / started.elapsed().as_secs_f64())
}

fn out_of_order(broker: &Broker) -> usize {
    let mut last = HashMap::new();
    let received = broker.received();
    received
        .iter()
        .filter(|(event, _)| {
            let last = last.entry(event.aggregate).or_insert(0);
            let is_late = event.sequence < *last;
            *last = event.sequence.max(*last);
            is_late
        })
        .count()
}
