//! Runs two replicas through kills, handler failures and a rollout, while concurrent writers save the purchases.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

mod check;
pub mod replica;
mod writers;

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use outbox_runtime::admin::{self, WaitError};
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, Schema,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tokio::time::{sleep, timeout};

use self::replica::{Release, Replica};
use crate::{
    customer,
    input::{self, Purchase},
    leaderboard,
    revenue::{self, NEW, OLD},
};

/// The number of the purchase at which the leaderboard halts until the rollout.
const REJECTED_PURCHASE: usize = 3_601;
/// The number of purchases that are made before the rollout.
const EARLIER_PURCHASES: usize = 3_800;
const PURCHASES_PER_KILL: usize = 1_200;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_mins(4);

pub async fn run(url: &str) -> Result<()> {
    timeout(TIMEOUT, Box::pin(run_steps(url))).await.with_context(|| format!("timed out after {TIMEOUT:?}"))?
}

async fn run_steps(url: &str) -> Result<()> {
    let all = input::purchases()?;
    let (earlier, later) = all.split_at(EARLIER_PURCHASES);
    let (accepted, blocked) = earlier.split_at(REJECTED_PURCHASE - 1);
    let db = connect(url).await?;
    Box::pin(create_tables(&db)).await?;

    println!("1. Run two replicas of the faulty release, with kills and failing handlers");
    let mut deployment = Box::pin(Deployment::start(url, &db)).await?;
    Box::pin(deployment.save_with_kills(accepted, Release::Faulty)).await?;
    catch_up(&db, leaderboard::NAME).await?;

    println!("\n2. Save a purchase that this release cannot add to the leaderboard");
    Box::pin(deployment.halt_leaderboard(blocked)).await?;

    println!("\n3. Roll out the fixed release, while purchases and reads continue");
    revenue::create_table(&db, NEW).await?;
    tokio::try_join!(Box::pin(deployment.roll_out(later)), Box::pin(check::watch_reads(&db, earlier, &all)))?;
    Box::pin(deployment.finish()).await?;

    println!("\n4. Compare the tables with the input file");
    Box::pin(check::compare_revenue(&db, &all)).await?;
    Box::pin(check::compare_leaderboard(&db, &all)).await?;

    println!("\n5. Rebuild the leaderboard");
    Box::pin(check::compare_rebuild(&db)).await
}

struct Deployment<'a> {
    db: &'a DatabaseConnection,
    /// A separate pool, so that reads do not queue behind a writer that waits for SQLite's lock.
    writer_db: DatabaseConnection,
    /// The replica that has run longest comes first.
    replicas: [Replica<'a>; 2],
}

impl<'a> Deployment<'a> {
    /// Starts the faulty release, and waits until the leaderboard would receive every purchase live.
    async fn start(url: &'a str, db: &'a DatabaseConnection) -> Result<Self> {
        let replicas = [Replica::start(url, Release::Faulty)?, Replica::start(url, Release::Faulty)?];
        catch_up(db, leaderboard::NAME).await?;
        Ok(Self { db, writer_db: connect(url).await?, replicas })
    }

    /// Saves the purchases. Meanwhile, kills the replicas in turn at random times, and restarts them with `release`.
    async fn save_with_kills(&mut self, purchases: &[Purchase], release: Release) -> Result<()> {
        for chunk in purchases.chunks(PURCHASES_PER_KILL) {
            let [oldest, _] = &mut self.replicas;
            let kill = async {
                sleep_randomly(200..2_000).await;
                oldest.restart(release)?;
                println!("killed a replica with {} purchases in {OLD}", check::count_applied(self.db, OLD).await?);
                anyhow::Ok(())
            };
            tokio::try_join!(writers::save(&self.writer_db, chunk), kill)?;
            self.replicas.reverse();
        }
        Ok(())
    }

    /// Saves the rejected purchase and then the others. Checks that none overtakes it, and that the revenue continues.
    async fn halt_leaderboard(&self, purchases: &[Purchase]) -> Result<()> {
        let before = check::read_leaderboard(self.db).await?;
        let (rejected, others) = purchases.split_at(1);
        writers::save(&self.writer_db, rejected).await?;
        writers::save(&self.writer_db, others).await?;
        catch_up(self.db, OLD).await?;
        match admin::wait_until_caught_up(self.db, leaderboard::NAME, Duration::from_secs(1)).await {
            Err(WaitError::Parked { .. } | WaitError::Behind { .. }) => {}
            Err(error) => return Err(error.into()),
            Ok(()) => bail!("the leaderboard counts as caught up without purchase {REJECTED_PURCHASE}"),
        }
        let after = check::read_leaderboard(self.db).await?;
        ensure!(after == before, "the leaderboard continued past purchase {REJECTED_PURCHASE}");
        println!("the leaderboard has halted at purchase {REJECTED_PURCHASE}, while {OLD} has continued");
        Ok(())
    }

    /// Upgrades one replica, kills it during the catch-up of the new projection, and then upgrades the other.
    async fn roll_out(&mut self, purchases: &[Purchase]) -> Result<()> {
        let (first, remaining) = purchases.split_at(PURCHASES_PER_KILL);
        let [oldest, _] = &mut self.replicas;
        oldest.restart(Release::Fixed)?;
        let kill = async {
            let threshold: i64 = rand::random_range(1_000..3_000);
            while check::count_applied(self.db, NEW).await? < threshold {
                sleep(POLL_INTERVAL).await;
            }
            oldest.restart(Release::Fixed)?;
            println!(
                "killed the upgraded replica with {} purchases in {NEW}",
                check::count_applied(self.db, NEW).await?
            );
            anyhow::Ok(())
        };
        tokio::try_join!(writers::save(&self.writer_db, first), kill)?;
        self.replicas.reverse();
        // The leaderboard must continue although the faulty release is still running.
        catch_up(self.db, leaderboard::NAME).await?;
        Box::pin(self.save_with_kills(remaining, Release::Fixed)).await
    }

    /// Ends the replicas once they have applied every purchase, and no queued duplicate can change a table.
    async fn finish(mut self) -> Result<()> {
        tokio::try_join!(catch_up(self.db, leaderboard::NAME), catch_up(self.db, OLD), catch_up(self.db, NEW))?;
        while admin::subscriptions(self.db).await?.iter().any(|queue| queue.backlog > 0) {
            sleep(POLL_INTERVAL).await;
        }
        self.replicas.iter_mut().try_for_each(Replica::kill)
    }
}

/// Waits until the projection has applied every purchase that is committed by now.
async fn catch_up(db: &DatabaseConnection, name: &str) -> Result<()> {
    Ok(admin::wait_until_caught_up(db, name, TIMEOUT / 2).await?)
}

async fn sleep_randomly(millis: Range<u64>) {
    sleep(Duration::from_millis(rand::random_range(millis))).await;
}

async fn create_tables(db: &DatabaseConnection) -> Result<()> {
    let schema = Schema::new(db.get_database_backend());
    let customers = schema.create_table_from_entity(customer::Entity);
    db.execute(&customers).await.context("failed to create the `customers` table; use an empty database")?;
    db.execute(&schema.create_table_from_entity(leaderboard::Entity)).await?;
    outbox_runtime::migrate(db).await?;
    revenue::create_table(db, OLD).await
}

/// Connects with the quickstart's settings. In WAL mode, one process can read while another writes.
async fn connect(url: &str) -> Result<DatabaseConnection> {
    let mut options = ConnectOptions::new(url);
    options.test_before_acquire_if_idle_for(Duration::from_secs(1));
    options.max_connections(if url.starts_with("sqlite:") { 1 } else { 16 }).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Normal)
            .busy_timeout(Duration::from_secs(10))
    });
    Database::connect(options).await.context("failed to connect to the database")
}
