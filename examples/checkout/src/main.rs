//! Runs a checkout saga for real purchases, prints one history of each kind, and checks money and stock.
//!
//! ```text
//! cargo run -p checkout                          # the first 300 purchases
//! cargo run -p checkout -- --purchases 6919      # all of them
//! cargo run -p checkout -- --keep                # keep the database, to try `outbox saga`
//! ```
#![allow(clippy::print_stdout, reason = "the example prints its results")]

#[allow(dead_code, unreachable_pub, reason = "shared with the quickstart, which uses more fields")]
#[path = "../../quickstart/src/input.rs"]
mod input;

use std::{collections::BTreeMap, io, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use checkout::{payments, shop, warehouse};
use clap::Parser;
use outbox_runtime::{
    admin::sagas::{self, SagaInstance},
    saga::Phase,
};
use sea_orm::{
    ConnectOptions, Database, DatabaseConnection, EntityTrait as _,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tracing_subscriber::filter::LevelFilter;

use crate::input::Purchase;

/// Much shorter than in a real system, so that the example finishes quickly.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the backlog, because time spent in a queue counts towards the timeout.
const MAX_RUNNING: usize = 20;
const INITIAL_STOCK: i32 = 20_000;

/// Run a checkout saga across three services.
#[derive(Debug, Parser)]
struct Args {
    /// Number of purchases to process, up to 6,919.
    #[arg(long, default_value_t = 300)]
    purchases: usize,
    /// Keep the database and print its location.
    #[arg(long)]
    keep: bool,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    tracing_subscriber::fmt().with_writer(io::stderr).with_max_level(LevelFilter::WARN).init();
    let purchases: Vec<Purchase> = input::purchases()?.into_iter().take(args.purchases).collect();
    let directory = tempfile::Builder::new().prefix("checkout").disable_cleanup(args.keep).tempdir()?;
    let db = open(&directory.path().join("shop.db")).await?;
    warehouse::create_tables(&db, INITIAL_STOCK).await?;
    payments::create_tables(&db).await?;

    let service = checkout::service(db.clone(), TIMEOUT)?.start().await?;
    println!("Running a checkout saga for each of {} real purchases.", purchases.len());
    let instances = service.run_until(place_all(&db, &purchases)).await??;

    print_outcomes(&instances);
    check_totals(&instances, &purchases, &db).await?;
    if args.keep {
        println!("\nTry: outbox saga list --stuck --database-url sqlite://{}/shop.db", directory.path().display());
    }
    Ok(())
}

async fn open(file: &Path) -> Result<DatabaseConnection> {
    let mut options = ConnectOptions::new(format!("sqlite://{}?mode=rwc", file.display()));
    // The data is temporary, so commits do not need to survive a power failure.
    options.sqlx_logging(false).map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).synchronous(SqliteSynchronous::Off)
    });
    let db = Database::connect(options).await?;
    outbox_runtime::migrate(&db).await?;
    Ok(db)
}

/// Places the purchases, and returns their sagas once each is finished or stuck.
async fn place_all(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<Vec<SagaInstance>> {
    let mut tasks = tokio::task::JoinSet::new();
    let mut instances = Vec::new();
    for purchase in purchases {
        if tasks.len() >= MAX_RUNNING {
            instances.push(tasks.join_next().await.context("no running task")???);
        }
        tasks.spawn(place(db.clone(), *purchase));
    }
    for instance in tasks.join_all().await {
        instances.push(instance?);
    }
    instances.sort_by_key(|instance| instance.started_at);
    Ok(instances)
}

async fn place(db: DatabaseConnection, purchase: Purchase) -> Result<SagaInstance> {
    shop::place(&db, purchase.number, purchase.discs, purchase.cents).await?;
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let instance = sagas::find(&db, "checkout", &purchase.number.to_string()).await?;
        if let Some(instance) = instance.filter(|instance| instance.deadline.is_none()) {
            return Ok(instance);
        }
    }
}

/// Prints the number of sagas with each outcome, and the history of the first.
fn print_outcomes(instances: &[SagaInstance]) {
    let mut outcomes = BTreeMap::<String, (usize, &SagaInstance)>::new();
    for instance in instances {
        let outcome = match (instance.progress.stuck_reason(), instance.progress.cause()) {
            (Some(reason), _) => format!("stuck because {reason}"),
            (None, Some(cause)) => format!("compensated because {cause}"),
            (None, None) => "completed".to_owned(),
        };
        outcomes.entry(outcome).or_insert((0, instance)).0 += 1;
    }
    for (outcome, (count, first)) in outcomes {
        println!("\n{count} {outcome}. History of order {}:", first.key);
        for entry in first.progress.history() {
            let time = entry.at.format("%T%.3f");
            let change = entry.description();
            println!("  {time}  {:<12}  {:<7}  {change}", entry.phase, entry.step);
        }
    }
}

/// Checks that money and stock have moved only for completed and stuck sagas.
async fn check_totals(instances: &[SagaInstance], purchases: &[Purchase], db: &DatabaseConnection) -> Result<()> {
    let mut discs = 0;
    let mut cents = 0;
    for instance in instances.iter().filter(|instance| instance.progress.phase() != Phase::Compensated) {
        let purchase = purchases.get(instance.key.parse::<usize>()? - 1).context("saga without a purchase")?;
        (discs, cents) = (discs + purchase.discs, cents + purchase.cents);
    }
    let taken = INITIAL_STOCK - warehouse::stock::Entity::find().one(db).await?.context("no stock")?.available;
    let balance = payments::balance::Entity::find().one(db).await?.context("no balance")?.cents;
    println!("\nCompleted and stuck orders: {discs} discs, {cents} cents");
    println!("Warehouse and payments:     {taken} discs, {balance} cents");
    ensure!((taken, balance) == (discs, cents), "money or stock was not conserved");
    Ok(())
}
