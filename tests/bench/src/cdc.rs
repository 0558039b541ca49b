//! Compares CDC with default polling, for a producer that runs SQL in another process.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Envelope, Relay,
    notify::CdcStatus,
    transport::{PublishError, Publisher},
};
use rand::Rng as _;
use tokio::{process::Command, sync::mpsc, time::sleep};

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    report::{Case, Goal, IS_SET, RunOptions, percentile},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CdcArguments {
    /// Number of events per measurement.
    #[arg(long, default_value_t = 100, default_value_if("quick", IS_SET, "2"))]
    events: u32,
    /// Mean time between events, in milliseconds.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "100"))]
    interval: u64,
    /// Duration of the idle measurement, in seconds. It follows a warm-up of half that length.
    #[arg(long, default_value_t = 120, default_value_if("quick", IS_SET, "1"))]
    idle: u64,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

/// Sends the time from each append to its publication, in milliseconds. This includes the commit.
struct LatencyPublisher(mpsc::UnboundedSender<f64>);

impl Publisher for LatencyPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let latency = (chrono::Utc::now() - event.context.occurred_at).as_seconds_f64();
        self.0.send(latency * 1e3).map_err(PublishError::unavailable)
    }
}

pub(crate) async fn run(arguments: &CdcArguments) -> Result<()> {
    let case = |name: &str, unit| {
        Case::new("cdc", name.to_owned(), unit, true, "CDC").against(false, "default polling", Goal::AtMost(0.1))
    };
    let mut cases = [case("idle queue reads", "per hour"), case("median latency", "ms"), case("p99 latency", "ms")];
    for _ in 0..arguments.options.round_count {
        // Both are almost idle, so they can run at the same time.
        let (cdc, polling) = tokio::try_join!(measure(arguments, true), measure(arguments, false))?;
        for ((case, cdc), polling) in cases.iter_mut().zip(cdc).zip(polling) {
            case.record(true, cdc);
            case.record(false, polling);
        }
    }
    for case in &cases {
        case.print(&arguments.options);
    }
    Ok(())
}

/// Returns the idle reads per hour, and the median and p99 latency.
async fn measure(arguments: &CdcArguments, cdc: bool) -> Result<[f64; 3]> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    // The relay uses a pool of this size directly, so the callback sees its statements.
    let (mut db, reads) = (connect_with(&database.url, 3).await?, Arc::new(AtomicU32::new(0)));
    let counter = Arc::clone(&reads);
    db.set_metric_callback(move |info| {
        counter.fetch_add(info.statement.sql.contains("outbox_pending").into(), Ordering::Relaxed);
    });
    let (sender, mut published) = mpsc::unbounded_channel();
    let relay = Relay::builder(db.clone(), LatencyPublisher(sender)).cdc(cdc).start().await?;
    relay.status().wait_for(|status| status.caught_up && (status.cdc == CdcStatus::Streaming) == cdc).await?;

    let idle = Duration::from_secs(arguments.idle);
    sleep(idle / 2).await;
    reads.store(0, Ordering::Relaxed);
    sleep(idle).await;
    let reads_per_hour = f64::from(reads.load(Ordering::Relaxed)) * 3_600.0 / idle.as_secs_f64();

    let mut psql = Command::new("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", &database.url]);
    for id in 0..arguments.events {
        let pause = Duration::from_millis(arguments.interval).as_secs_f64() * rand::rng().random_range(0.5..1.5);
        psql.args(["-c", &format!("SELECT pg_sleep({pause})")]);
        psql.args(["-c", &format!("SELECT outbox_append('bench_order', '{id}', 'order.placed', 1, '{{}}')")]);
    }
    let output = psql.output().await.context("failed to run psql")?;
    ensure!(output.status.success(), "psql failed: {}", String::from_utf8_lossy(&output.stderr));
    let mut latencies = Vec::new();
    for _ in 0..arguments.events {
        latencies.push(published.recv().await.context("the relay has stopped")?);
    }
    relay.stop().await?;
    db.close().await?;
    // The server drops the slot asynchronously, and refuses to drop its database until then.
    sleep(Duration::from_secs(1)).await;
    database.drop().await?;
    Ok([reads_per_hour, percentile(&latencies, 50), percentile(&latencies, 99)])
}
