//! Compares the latency of healthy aggregates during an incident with the same load without it.

mod incident;
mod replicas;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use sea_orm::{ConnectionTrait as _, sqlx};
use tokio::time::sleep;

use self::replicas::Replicas;
pub(crate) use self::{incident::Incident, replicas::run_replica};
use crate::{
    database::{BenchDatabase, DatabaseKind},
    database_transport::setup::{CREATE_APPLIED, TIMEOUT, count_applied},
    latency::{Pacer, write},
    report::{Case, Goal, IS_SET, RunOptions, Side, percentile, selected_or_all},
};

/// A restarted replica replaces the dead one after about three seconds, and the handover can take another second.
const REJOIN_SECONDS: u32 = 5;

#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("round_count", |rounds| rounds.default_value("1")))]
pub(crate) struct IsolationArguments {
    /// Incidents to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<Incident>,
    /// Duration of each measurement. The `slow` incident ends after about 100 seconds.
    #[arg(long, default_value_t = 7, default_value_if("quick", IS_SET, "1"))]
    seconds: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &IsolationArguments) -> Result<()> {
    for &incident in selected_or_all(&arguments.cases) {
        let name = incident.description();
        let case = |metric: &str, goal| {
            Case::pair("isolation", format!("{metric}, {name}"), "ms", "incident", "no incident", goal)
        };
        let mut tail = case("p99", Goal::AtMost(3.0));
        let mut onset = case("longest initial wait", Goal::ReportOnly);
        let run_once = async |side| {
            let (initial, steady) = measure(arguments, incident, side).await.context(name)?;
            onset.record(side, percentile(&initial, 100));
            Ok(percentile(&steady, 99))
        };
        tail.measure(&arguments.options, run_once).await?;
        tail.print(&arguments.options);
        if incident != Incident::Blocked {
            onset.print(&arguments.options);
        }
    }
    Ok(())
}

/// Returns the latencies of the healthy events behind the burst or the restarts, and of those that follow, in ms.
async fn measure(arguments: &IsolationArguments, incident: Incident, side: Side) -> Result<(Vec<f64>, Vec<f64>)> {
    let database = BenchDatabase::with_orders(DatabaseKind::Postgres).await?;
    let db = &database.conn;
    db.execute_unprepared(CREATE_APPLIED).await?;
    let replicas = Replicas::start(incident, &database).await?;
    // The healthy load alone must stay below the rate limit.
    let rate = if incident == Incident::Unhandled { 5 } else { 50 };
    let mut load = HealthyLoad { database: &database, replicas, rate, saved: 0, measured: 0 };
    // Warm up: open connections and prepare statements.
    load.save(rate / 2).await?;
    load.take_latencies().await?;

    let has_incident = side == Side::Ours;
    if has_incident {
        incident.trigger(db, arguments.options.quick).await?;
        if incident == Incident::Crash {
            load.save_until_quarantine().await?;
            if !arguments.options.quick {
                load.save(rate * REJOIN_SECONDS).await?;
            }
        }
    }
    // A blocked thread has neither a burst nor a restart to exclude.
    if incident != Incident::Blocked {
        load.save(rate / 2).await?;
    }
    let initial = load.take_latencies().await?;

    let sustain = async { if has_incident { incident.sustain(db, arguments.seconds).await } else { Ok(()) } };
    tokio::try_join!(load.save(rate * arguments.seconds), sustain)?;
    let steady = load.take_latencies().await?;
    load.replicas.stop().await?;
    database.drop().await?;
    Ok((initial, steady))
}

/// Saves healthy orders with one event each, and keeps the replicas running until they are applied.
struct HealthyLoad<'a> {
    database: &'a BenchDatabase,
    replicas: Replicas,
    /// Events per second.
    rate: u32,
    saved: u32,
    /// Number of events whose latencies have been taken.
    measured: u32,
}

impl HealthyLoad<'_> {
    async fn save(&mut self, events: u32) -> Result<()> {
        write(&self.database.conn, 1, Pacer::new(Duration::from_secs(1) / self.rate, events)).await?;
        self.saved += events;
        Ok(())
    }

    async fn save_until_quarantine(&mut self) -> Result<()> {
        let sql = "SELECT EXISTS (SELECT 1 FROM outbox_consumer_parked WHERE reason = 'quarantined')";
        let pool = self.database.conn.get_postgres_connection_pool();
        let started = Instant::now();
        while !sqlx::query_scalar::<_, bool>(sql).fetch_one(pool).await? {
            ensure!(started.elapsed() < TIMEOUT, "the fatal event was not quarantined within {TIMEOUT:?}");
            self.save(5).await?;
            self.replicas.restart_crashed()?;
        }
        Ok(())
    }

    /// Waits for the events saved since the last call, and returns their latencies. Fails if one is lost or repeated.
    async fn take_latencies(&mut self) -> Result<Vec<f64>> {
        let saved = self.saved;
        let started = Instant::now();
        loop {
            self.replicas.restart_crashed()?;
            let applied = count_applied(self.database).await?;
            if applied == saved {
                break;
            }
            ensure!(started.elapsed() < TIMEOUT, "{applied} of {saved} healthy events were applied in {TIMEOUT:?}");
            sleep(Duration::from_millis(50)).await;
        }
        let sql = "SELECT CAST(1000 * extract(epoch FROM applied_at - occurred_at) AS double precision) \
            FROM bench_applied JOIN outbox_events USING (aggregate_id) ORDER BY nth OFFSET $1";
        let query = sqlx::query_scalar::<_, f64>(sql).bind(i64::from(self.measured));
        let latencies = query.fetch_all(self.database.conn.get_postgres_connection_pool()).await?;
        ensure!(latencies.len() == (saved - self.measured) as usize, "healthy events are missing from the log");
        self.measured = saved;
        Ok(latencies)
    }
}
