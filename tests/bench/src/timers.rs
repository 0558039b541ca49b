//! Measures the cost of waiting timers, and of many timers that are due at once. PostgreSQL only.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use outbox_runtime::{
    Envelope, Payload as _, Relay,
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Schema};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    growth::drain,
    machine::child_peak_memory,
    order::{self, Order, Placed},
    report::{Case, Goal, IS_SET, RunOptions, Side, percentile},
};

const WRITERS: u32 = 8;
const TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TimersArguments {
    /// Number of timers that are not due.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "5000"))]
    waiting: u32,
    /// Number of timers that are due at once. The small burst has a tenth of them.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", IS_SET, "1000"))]
    due: u32,
    /// Number of events per measurement of delivery. A measurement of saves writes a tenth of them.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", IS_SET, "1000"))]
    events: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Default)]
struct CountingPublisher {
    saved: watch::Sender<usize>,
    fired: watch::Sender<u32>,
}

impl Publisher for CountingPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if event.event_type == Placed::TYPE {
            self.saved.send_modify(|count| *count += 1);
        } else {
            self.fired.send_modify(|count| *count += 1);
        }
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

pub(crate) async fn run(arguments: &TimersArguments) -> Result<()> {
    compare_rates(arguments).await?;
    compare_memory(arguments).await?;
    compare_latency(arguments).await
}

/// Creates a database in which each of `timers` orders has a timer that is due in `days`.
async fn create_database(timers: u32, days: u32) -> Result<BenchDatabase> {
    let db = BenchDatabase::create(DatabaseKind::Postgres).await?;
    db.conn.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
    if timers == 0 {
        return Ok(db);
    }
    let sql = format!(
        "WITH sequences AS ( \
           INSERT INTO outbox_sequences (sequence_name, sequence_id, last_sequence, producer_id) \
           SELECT 'bench_order', '00000000-0000-7000-8000-' || lpad(n::text, 12, '0'), 0, \
             (SELECT producer_id FROM outbox_meta) \
           FROM generate_series(1, {timers}) AS n RETURNING sequence_name AS name, sequence_id AS id \
         ) \
         INSERT INTO outbox_timers (owner, aggregate_key, name, timer_id, due_at, fire_at, sequence_name, sequence_id, \
           aggregate_type, aggregate_id, event_type, schema_version, headers, payload) \
         SELECT name, id, 'fee', id::uuid, due_at, due_at, name, id, name, id, 'bench.raised', 1, '{{}}', \
           jsonb_build_object('by', 1, 'note', 'a payload of an ordinary size') \
         FROM sequences, (SELECT now() + interval '{days} days' AS due_at) due"
    );
    db.conn.execute_unprepared(&sql).await?;
    db.conn.execute_unprepared("VACUUM ANALYZE outbox_sequences, outbox_timers").await?;
    db.checkpoint(timers.into()).await?;
    Ok(db)
}

async fn compare_rates(arguments: &TimersArguments) -> Result<()> {
    let TimersArguments { waiting, events, options, .. } = arguments;
    let full = create_database(*waiting, 365).await?;
    let empty = create_database(0, 0).await?;
    let database = |side: Side| if side == Side::Ours { &full } else { &empty };
    let new_case = |work: &str| {
        let name = format!("{work} with {waiting} waiting timers");
        Case::pair("timers", name, "events/s", "waiting timers", "no timers", Goal::AtLeast(0.9))
    };

    let mut case = new_case("saves");
    case.measure(options, async |side| save_rate(&database(side).conn, *events / 10).await).await?;
    case.print(options);

    for db in [&full, &empty] {
        db.fill_log(*events, events.div_ceil(5)).await?;
    }
    let mut case = new_case("delivery");
    let deliver = async |side| {
        database(side).fill_queue().await?;
        drain::measure(&database(side).conn, *events).await
    };
    case.measure(options, deliver).await?;
    case.print(options);
    full.drop().await?;
    empty.drop().await
}

/// Returns saves per second. A relay runs meanwhile, because it polls the timers.
async fn save_rate(db: &DatabaseConnection, saves: u32) -> Result<f64> {
    let relay = Relay::builder(db.clone(), CountingPublisher::default()).start().await?;
    let per_writer = saves.div_ceil(WRITERS);
    let started = Instant::now();
    try_join_all((0..WRITERS).map(|_| async move {
        for cents in 0..per_writer {
            Order::place(cents.into()).save(db).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    let rate = f64::from(per_writer * WRITERS) / started.elapsed().as_secs_f64();
    relay.stop().await?;
    Ok(rate)
}

async fn compare_memory(arguments: &TimersArguments) -> Result<()> {
    let (large, small) = (arguments.due, arguments.due.div_ceil(10));
    let name = format!("memory while firing {large} timers vs. {small}");
    let mut case = Case::pair("timers", name, "peak RSS in kB", "large burst", "small burst", Goal::AtMost(1.2));
    for (side, timers) in [(Side::Ours, large), (Side::Baseline, small)] {
        let db = create_database(timers, 0).await?;
        case.record(side, child_peak_memory(&["drain", "--url", &db.url, "--events", &timers.to_string()]).await?);
        db.drop().await?;
    }
    case.print(&arguments.options);
    Ok(())
}

async fn compare_latency(arguments: &TimersArguments) -> Result<()> {
    let TimersArguments { due, options, .. } = arguments;
    let during = timeout(TIMEOUT, Box::pin(latencies(*due, 1))).await.context("the burst did not end")??;
    let without = latencies(0, during.len()).await?;
    for (label, percent) in [("p50", 50), ("p99", 99), ("maximum", 100)] {
        let name = format!("{label} latency of other events while firing {due} timers");
        let mut case = Case::pair("timers", name, "ms", "during the burst", "no timers", Goal::ReportOnly);
        case.record(Side::Ours, percentile(&during, percent));
        case.record(Side::Baseline, percentile(&without, percent));
        case.print(options);
    }
    Ok(())
}

/// Saves at least `min_saves` orders, and continues until the events of `due` timers are published. Returns the time
/// from the start of each save to its publication, in milliseconds.
async fn latencies(due: u32, min_saves: usize) -> Result<Vec<f64>> {
    let db = create_database(due, 0).await?;
    let publisher = CountingPublisher::default();
    let mut latencies = Vec::new();
    let relay = Relay::builder(db.conn.clone(), publisher.clone()).start().await?;
    while latencies.len() < min_saves || *publisher.fired.borrow() < due {
        sleep(Duration::from_millis(10)).await;
        let started = Instant::now();
        Order::place(0).save(&db.conn).await?;
        publisher.saved.subscribe().wait_for(|count| *count > latencies.len()).await?;
        latencies.push(started.elapsed().as_secs_f64() * 1e3);
    }
    relay.stop().await?;
    db.drop().await?;
    Ok(latencies)
}
