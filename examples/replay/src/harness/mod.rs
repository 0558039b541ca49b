//! Runs two replicas through kills, failures, rollouts and a rollback, while concurrent writers save the purchases.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

mod check;
pub mod replica;
mod writers;

use std::{io, ops::Range, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use outbox_cli::{Cli, clap::Parser as _};
use outbox_runtime::admin::{self, WaitError, repair::Audit};
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, Schema, Statement,
    sea_query::Table,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tokio::time::{sleep, timeout};

use self::replica::{LEASE, Release, Replica};
use crate::{
    customer,
    input::{self, Purchase},
    leaderboard,
    revenue::{self, NEW, OLD},
};

/// The number of the purchase at which the leaderboard halts until the rollout.
const REJECTED_PURCHASE: usize = 1_601;
const PURCHASES_PER_KILL: usize = 1_200;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_mins(4);
const AUDIT: Audit<'static> = Audit::new("replay", "count the cents");

pub async fn run(url: &str) -> Result<()> {
    timeout(TIMEOUT, run_steps(url)).await.with_context(|| format!("timed out after {TIMEOUT:?}"))?
}

async fn run_steps(url: &str) -> Result<()> {
    let all = input::purchases()?;
    let (accepted, remaining) = all.split_at(REJECTED_PURCHASE - 1);
    let (earlier, beside_canary) = accepted.split_at(800);
    let (blocked, remaining) = remaining.split_at(100);
    let (after_rollback, remaining) = remaining.split_at(400);
    let db = connect(url).await?;
    create_tables(&db).await?;

    println!("1. Run two replicas of the faulty release, with kills and failing handlers");
    let mut deployment = Deployment::start(url, &db).await?;
    deployment.save_with_kills(earlier, Release::Faulty).await?;
    catch_up(&db, leaderboard::NAME).await?;

    println!("\n2. Upgrade one replica, and abort the rollout");
    revenue::create_table(&db, NEW).await?;
    tokio::try_join!(deployment.abort_rollout(beside_canary), check::check_first_read(&db, earlier))?;

    println!("\n3. Save a purchase that the faulty release cannot add to the leaderboard");
    deployment.halt_leaderboard(blocked).await?;

    println!("\n4. Roll out the fixed release");
    deployment.roll_out().await?;

    println!("\n5. Roll it back");
    deployment.roll_back(after_rollback).await?;

    println!("\n6. Roll it out again while purchases continue, and remove {OLD}");
    deployment.save_with_kills(remaining, Release::Fixed).await?;
    remove_old_revenue(url, &db).await?;
    deployment.finish().await?;

    println!("\n7. Compare the tables with the input file");
    check::compare_revenue(&db, &all).await?;
    check::compare_leaderboard(&db, &all).await?;

    println!("\n8. Request another rebuild of the leaderboard");
    check::compare_rebuild(&db).await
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
                println!("killed a replica, and started the release {release:?}");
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
            Err(WaitError::Parked { .. } | WaitError::Behind { .. } | WaitError::Waiting { .. }) => {}
            Err(error) => return Err(error.into()),
            Ok(()) => bail!("the leaderboard counts as caught up without purchase {REJECTED_PURCHASE}"),
        }
        let after = check::read_leaderboard(self.db).await?;
        ensure!(after == before, "the leaderboard continued past purchase {REJECTED_PURCHASE}");
        println!("the leaderboard has halted at purchase {REJECTED_PURCHASE}, while {OLD} has continued");
        Ok(())
    }

    /// Runs the fixed release while the faulty one runs, and withdraws it. Checks that version 1 keeps the leaderboard.
    async fn abort_rollout(&mut self, purchases: &[Purchase]) -> Result<()> {
        // The oldest replica stays alive. Without it, version 2 would rebuild the leaderboard after three leases.
        let [_, canary] = &mut self.replicas;
        canary.restart(Release::Fixed)?;
        tokio::join!(writers::save(&self.writer_db, purchases), sleep(LEASE * 4)).0?;
        revenue::wait_until_filled(self.db).await?;
        canary.restart(Release::Faulty)?;
        ensure!(!check::has_cents(self.db).await?, "version 2 wrote to the leaderboard while version 1 was running");
        catch_up(self.db, leaderboard::NAME).await?;
        println!("version 1 has kept the leaderboard, and {NEW} was filled");
        Ok(())
    }

    /// Upgrades both replicas, and kills them once version 2 has begun to refill the leaderboard.
    async fn roll_out(&mut self) -> Result<()> {
        self.restart_all(Release::Fixed)?;
        while !check::has_cents(self.db).await? {
            sleep(POLL_INTERVAL * 4).await;
        }
        sleep_randomly(0..300).await;
        self.restart_all(Release::Fixed)?;
        println!("killed both replicas with {} rows rebuilt", check::read_leaderboard(self.db).await?.len());
        catch_up(self.db, leaderboard::NAME).await
    }

    /// Returns to the faulty release. Checks that it continues its own revenue table, but leaves the leaderboard alone.
    async fn roll_back(&mut self, purchases: &[Purchase]) -> Result<()> {
        let before = check::read_leaderboard(self.db).await?;
        let expected = check::count_applied(self.db, OLD).await? + i64::try_from(purchases.len())?;
        self.restart_all(Release::Faulty)?;
        self.save_with_kills(purchases, Release::Faulty).await?;
        catch_up(self.db, OLD).await?;
        ensure!(check::count_applied(self.db, OLD).await? == expected, "{OLD} must have {expected} purchases");
        ensure!(check::read_leaderboard(self.db).await? == before, "version 1 wrote to the leaderboard of version 2");
        println!("the leaderboard is unchanged, while {OLD} has continued");
        Ok(())
    }

    fn restart_all(&mut self, release: Release) -> Result<()> {
        self.replicas.iter_mut().try_for_each(|replica| replica.restart(release))
    }

    /// Ends the replicas once they have applied every purchase, and no queued duplicate can change a table.
    async fn finish(mut self) -> Result<()> {
        tokio::try_join!(catch_up(self.db, leaderboard::NAME), catch_up(self.db, NEW))?;
        let behind = Statement::from_string(
            self.db.get_database_backend(),
            "SELECT 1 FROM outbox_subscriptions WHERE next_position < (SELECT max(next_position) FROM outbox_feed)",
        );
        while self.db.query_one_raw(behind.clone()).await?.is_some() {
            sleep(POLL_INTERVAL).await;
        }
        self.replicas.iter_mut().try_for_each(Replica::kill)
    }
}

/// Removes the old projection once its killed instances count as stopped, and drops its table.
async fn remove_old_revenue(url: &str, db: &DatabaseConnection) -> Result<()> {
    let command = ["outbox", "consumers", "remove", OLD, "--delete-inbox"];
    let options = ["--database-url", url, "--actor", AUDIT.actor, "--reason", AUDIT.reason, "--yes"];
    loop {
        let cli = Cli::try_parse_from(command.into_iter().chain(options))?;
        let mut error = Vec::new();
        if outbox_cli::run_to(cli, &mut io::sink(), &mut error).await == ExitCode::SUCCESS {
            break;
        }
        let error = String::from_utf8(error)?;
        ensure!(error.contains("it is running"), "{error}");
        sleep(LEASE).await;
    }
    let drop_table = Table::drop().table(OLD).to_owned();
    db.execute(&drop_table).await?;
    Ok(())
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
