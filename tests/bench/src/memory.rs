//! Measures the peak resident memory of a default relay, replay and consumer with large events. PostgreSQL only.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Consumer, Envelope, Relay,
    replay::{Replay, Selection},
    transport::{Destination, Incoming, PublishError, Publisher},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, sqlx};
use tokio::sync::mpsc;

use crate::{
    consumer::{CREATE_EFFECTS, generate_events, record_effect},
    database::{BenchDatabase, DatabaseKind, connect},
    machine::{child_peak_memory, print_peak_memory},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const PAYLOAD_BYTES: usize = 500_000;
const LIMIT_MIB: f64 = 200.0;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MemoryArguments {
    /// Number of events of 500 kB in the backlog.
    #[arg(long, default_value_t = 1_500, default_value_if("quick", IS_SET, "20"))]
    events: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Role {
    Relay,
    Replay,
    Consumer,
}

pub(crate) async fn run(arguments: &MemoryArguments) -> Result<()> {
    let MemoryArguments { events, options } = arguments;
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.fill_log(*events, *events).await?;
    let enlarge = format!(
        "UPDATE outbox_events SET size_bytes = {PAYLOAD_BYTES}, \
         payload = jsonb_build_object('by', 1, 'note', repeat('x', {PAYLOAD_BYTES}))"
    );
    database.conn.execute_unprepared(&enlarge).await?;
    // The consumer must be slower than its source.
    let slow_down = "ALTER TABLE bench_effects ADD delay text DEFAULT pg_sleep(0.02)::text";
    database.conn.execute_unprepared(&format!("{CREATE_EFFECTS}; {slow_down}")).await?;
    for role in ["relay", "replay", "consumer"] {
        let name = format!("{role}, {events} events of 500 kB");
        let mut case = Case::pair("memory", name, "peak RSS in MiB", "default settings", "limit", Goal::AtMost(1.0));
        for _ in 0..options.round_count {
            database.clear(&["bench_effects", "outbox_consumer_processed", "outbox_consumer_positions"]).await?;
            if role == "relay" {
                database.fill_queue().await?;
            }
            let peak = child_peak_memory(&["memory-child", role, &database.url, &events.to_string()]).await?;
            case.record(Side::Ours, peak / 1_024.0);
            case.record(Side::Baseline, LIMIT_MIB);
        }
        case.print(options);
    }
    database.drop().await
}

/// Counts events, and keeps an encoded copy of each while it waits for the acknowledgement.
struct SlowBroker {
    delay: Duration,
    published: Arc<AtomicU32>,
}

impl Publisher for SlowBroker {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = serde_json::to_vec(&event.payload).map_err(PublishError::rejected)?;
        tokio::time::sleep(self.delay).await;
        self.published.fetch_add(u32::from(message.len() > PAYLOAD_BYTES), Ordering::Relaxed);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Runs in the child process. Works off the backlog and prints the peak resident memory.
pub(crate) async fn run_child(role: Role, url: &str, events: u32) -> Result<()> {
    let db = connect(url).await?;
    let done = Arc::new(AtomicU32::new(0));
    let broker = |millis| SlowBroker { delay: Duration::from_millis(millis), published: Arc::clone(&done) };
    match role {
        Role::Relay => {
            let relay = Relay::builder(db, broker(500)).start().await?;
            relay.status().wait_for(|status| status.published >= u64::from(events)).await?;
            relay.stop().await?;
        }
        Role::Replay => {
            let _outcome = Replay::publish(db, Selection::all(), broker(1)).run().await?;
        }
        Role::Consumer => done.store(consume(&db, events).await?, Ordering::Relaxed),
    }
    let done = done.load(Ordering::Relaxed);
    ensure!(done == events, "{role:?} processed {done} of {events} events");
    print_peak_memory()
}

/// Delivers events as fast as the consumer accepts them. Returns the number that it applied.
async fn consume(db: &DatabaseConnection, events: u32) -> Result<u32> {
    let (broker, deliveries) = mpsc::channel::<Incoming>(1);
    let consumer = tokio::spawn(Consumer::builder(db.clone(), "bench").on(record_effect).run(deliveries));
    for mut event in generate_events(events, events)? {
        event.payload = serde_json::json!({ "by": 1, "note": "x".repeat(PAYLOAD_BYTES) });
        broker.send(Incoming::new(event, async || Ok(()))).await.ok().context("the consumer stopped")?;
    }
    drop(broker);
    consumer.await??;
    let sql = "SELECT count(*) FROM bench_effects";
    let applied: i64 = sqlx::query_scalar(sql).fetch_one(db.get_postgres_connection_pool()).await?;
    Ok(u32::try_from(applied)?)
}
