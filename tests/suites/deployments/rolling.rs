//! Usage: `deployment rolling POSTGRES_URL`
//!
//! Runs the quickstart's purchases through two replicas that share the database transport. Meanwhile, it deploys a
//! release that adds a projection, rolls it back, deploys it again, and kills a random replica at each step. The totals
//! and journals of all consumers must then match the input file.

use std::{env, io, process::Stdio, thread, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use outbox_runtime::{admin, prelude::*};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement};
use tokio::{
    process::{Child, Command},
    sync::oneshot,
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use crate::{
    purchases::{compare, configure, count, expected_effects, save},
    quickstart::{
        domain::{loyalty, revenue, tiers},
        harness::{database, journal},
        input,
    },
};

/// Runs the consumers `loyalty` and `tiers`.
const OLD: &str = "old";
/// Also runs the projection `revenue`.
const NEW: &str = "new";
/// The release of each replica at each step.
const STEPS: [[&str; 2]; 7] = [[OLD, OLD], [NEW, OLD], [NEW, NEW], [OLD, NEW], [OLD, OLD], [OLD, NEW], [NEW, NEW]];

const LEASE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_mins(3);

pub async fn run(arguments: &[&str]) -> Result<()> {
    match arguments {
        [url] => deploy(url).await,
        [url, index, release] => serve(url, index.parse()?, release).await,
        _ => bail!("expected the URL of an empty PostgreSQL database"),
    }
}

async fn deploy(url: &str) -> Result<()> {
    let db = database::open(url, false).await?;
    let purchases = input::purchases()?;
    let started = Instant::now();
    db.execute_unprepared("CREATE TABLE demand AS SELECT 0::bigint AS purchases").await?;
    let mut replicas = [Replica::start(url, 0, OLD)?, Replica::start(url, 1, OLD)?];
    for (step, releases) in (1..).zip(STEPS) {
        let demand = i64::try_from(purchases.len() * step / STEPS.len())?;
        let raise = "UPDATE demand SET purchases = $1";
        db.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, raise, [demand.into()])).await?;
        for (replica, release) in replicas.iter_mut().zip(releases) {
            replica.upgrade(url, release).await?;
        }

        let [victim, delay, ..] = Uuid::new_v4().into_bytes();
        let victim = usize::from(victim % 2);
        let delay = Duration::from_millis(u64::from(delay) * 10);
        println!("step {step}: {releases:?}, killing replica {victim} after {delay:?}");
        sleep(delay).await;
        replicas.get_mut(victim).context("no such replica")?.crash(url).await?;

        wait_for(&db, &mut replicas, "SELECT coalesce(sum(purchases), 0) FROM customers", demand).await?;
        if releases.contains(&NEW) {
            // The rollback must find a projection that has started.
            wait_for(&db, &mut replicas, "SELECT count(*) FROM monthly_revenue", 1).await?;
        }
    }

    let effects = expected_effects(&purchases)?;
    // After a timeout, the comparison below reports the missing events.
    let delivered = wait_for(&db, &mut replicas, "SELECT count(*) FROM journal", effects).await;
    let drained = timeout(TIMEOUT, drain(&db)).await;
    let summary = compare(&db, &purchases).await?;
    delivered?;
    drained.context("events are still queued or parked")??;
    println!("rolling deployment: {summary} ({} s)", started.elapsed().as_secs());
    Ok(())
}

/// Waits until `sql` returns at least `minimum`. Fails if a replica exits.
async fn wait_for(db: &DatabaseConnection, replicas: &mut [Replica], sql: &str, minimum: i64) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while count(db, sql).await? < minimum {
        ensure!(Instant::now() < deadline, "`{sql}` did not reach {minimum}");
        replicas.iter_mut().try_for_each(Replica::ensure_running)?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until nothing is left to deliver, so that the comparison also covers redeliveries.
async fn drain(db: &DatabaseConnection) -> Result<()> {
    loop {
        let status = admin::unstable::status(db).await?;
        let queued: u64 =
            admin::unstable::subscriptions(db).await?.iter().map(|subscription| subscription.backlog).sum();
        if status.backlog.pending + queued == 0 && status.parked.is_empty() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A process that runs [`serve`].
struct Replica {
    index: i32,
    release: &'static str,
    process: Child,
}

impl Replica {
    fn start(url: &str, index: i32, release: &'static str) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["rolling", url]).arg(index.to_string()).arg(release).stdin(Stdio::piped()).kill_on_drop(true);
        Ok(Self { index, release, process: command.spawn()? })
    }

    fn ensure_running(&mut self) -> Result<()> {
        let status = self.process.try_wait()?;
        ensure!(status.is_none(), "replica {} exited: {status:?}", self.index);
        Ok(())
    }

    /// Stops the process gracefully and starts `release`, unless it already runs that release.
    async fn upgrade(&mut self, url: &str, release: &'static str) -> Result<()> {
        if release != self.release {
            drop(self.process.stdin.take());
            let status = timeout(TIMEOUT, self.process.wait()).await??;
            ensure!(status.success(), "replica {} failed: {status}", self.index);
            *self = Self::start(url, self.index, release)?;
        }
        Ok(())
    }

    /// Sends SIGKILL and starts the same release again.
    async fn crash(&mut self, url: &str) -> Result<()> {
        self.ensure_running()?;
        self.process.kill().await?;
        *self = Self::start(url, self.index, self.release)?;
        Ok(())
    }
}

/// Runs a producer and the consumers of `release` until standard input is closed.
async fn serve(url: &str, index: i32, release: &str) -> Result<()> {
    let (stop, stopped) = oneshot::channel::<()>();
    // Tokio's standard input would keep the runtime from shutting down after an error.
    thread::spawn(move || {
        let _ = io::stdin().read_line(&mut String::new());
        drop(stop);
    });
    let db = database::open(url, false).await?;
    let mut builder = Service::builder(db.clone())
        .transport(DatabaseTransport::new(db.clone()).lease(LEASE))
        .consumer(loyalty::NAME, |consumer| configure(consumer.on(loyalty::handle)).lease(LEASE))
        .consumer(tiers::NAME, |consumer| configure(consumer.on(tiers::handle)).lease(LEASE));
    if release == NEW {
        builder = builder.projection(revenue::NAME, |projection| {
            journal::attach_to_revenue(revenue::projection(projection)).lease(LEASE)
        });
    }
    let service = builder.start().await?;
    let work = async {
        tokio::select! {
            result = produce(&db, index) => result,
            _ = stopped => Ok(()),
        }
    };
    service.run_until(work).await?
}

/// Saves the purchases of every second customer, as far as the `demand` table allows. Only returns after an error.
async fn produce(db: &DatabaseConnection, index: i32) -> Result<()> {
    let saved = format!("SELECT coalesce(max(last_purchase), 0)::bigint FROM customers WHERE id % 2 = {index}");
    let saved = count(db, &saved).await?;
    let mut purchases = input::purchases()?;
    purchases.retain(|purchase| purchase.customer % 2 == index && i64::from(purchase.number) > saved);
    for batch in purchases.chunks(10) {
        let first = batch.first().map_or(0, |purchase| i64::from(purchase.number));
        while count(db, "SELECT purchases FROM demand").await? < first {
            sleep(POLL_INTERVAL).await;
        }
        save(db, batch).await?;
    }
    std::future::pending().await
}
