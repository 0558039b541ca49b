//! Deploys both releases, kills the second at random, and checks every read against the input file.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

pub mod child;

use std::{
    process::Child,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::admin;
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, Schema,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tokio::time::sleep;

use crate::{
    customer, input,
    revenue::{self, NEW, OLD, Report},
};

/// The number of purchases that are made before the fix is deployed.
const EARLIER_PURCHASES: i64 = 5_000;
const TIMEOUT: Duration = Duration::from_mins(3);

pub async fn run(url: &str) -> Result<()> {
    let (earlier, all) = (expected(EARLIER_PURCHASES)?, expected(i64::MAX)?);
    let db = connect(url).await?;
    let customers = Schema::new(db.get_database_backend()).create_table_from_entity(customer::Entity);
    db.execute(&customers).await.context("failed to create the `customers` table; use an empty database")?;
    outbox_runtime::migrate(&db).await?;

    println!("1. Run the faulty release for {EARLIER_PURCHASES} purchases");
    revenue::create_table(&db, OLD).await?;
    let (mut service, started) = (child::spawn(url, false)?, Instant::now());
    while count(&revenue::read(&db, OLD).await?) < EARLIER_PURCHASES {
        pause(&mut service, started).await.with_context(|| format!("{OLD} lacks purchases"))?;
    }
    child::kill(&mut service)?;
    print_total(OLD, &revenue::read(&db, OLD).await?);
    print_total("input file", &earlier);

    println!("\n2. Deploy the fix, while purchases and reads continue");
    revenue::create_table(&db, NEW).await?;
    Box::pin(replace(&db, url, &earlier, count(&all))).await?;

    println!("\n3. Compare each month with the input file");
    let (old, new) = (revenue::read(&db, OLD).await?, revenue::read(&db, NEW).await?);
    for (name, report) in [(OLD, &old), (NEW, &new), ("input file", &all)] {
        print_total(name, report);
    }
    ensure!(new == all, "{NEW} differs from the input file: {new:?}, expected {all:?}");
    ensure!(count(&old) == count(&all) && old != all, "{OLD} must have every purchase, with wrong amounts");
    Ok(())
}

/// Reads the report continuously, until it comes from the new table and all `total` purchases have been applied.
async fn replace(db: &DatabaseConnection, url: &str, earlier: &Report, total: i64) -> Result<()> {
    // Kill the service when the new table has this many purchases: three times in the catch-up, and once after it.
    let ranges = [1..1_500, 1_500..3_000, 3_000..EARLIER_PURCHASES, 6_000..total];
    let mut kills = ranges.into_iter().map(rand::random_range::<i64, _>).peekable();
    let (mut service, started) = (child::spawn(url, true)?, Instant::now());
    let (mut previous, mut reads, mut reads_in_catch_up) = (OLD, 0, 0);
    loop {
        let table = revenue::current_table(db).await?;
        check_complete(table, &revenue::read(db, table).await?, earlier)?;
        let applied = count(&revenue::read(db, NEW).await?);
        reads += 1;
        reads_in_catch_up += u32::from((1..EARLIER_PURCHASES).contains(&applied));
        if table != previous {
            ensure!(table == NEW, "reads switched back to {OLD}");
            println!("reads switched to {NEW} at {applied} purchases");
            previous = table;
        }
        if kills.next_if(|threshold| applied >= *threshold).is_some() {
            child::kill(&mut service)?;
            println!("killed the service with {applied} purchases in {NEW}");
            service = child::spawn(url, true)?;
        } else if table == NEW && applied >= total && is_drained(db).await? {
            break;
        }
        pause(&mut service, started).await.with_context(|| format!("{NEW} has {applied} purchases, {table} serves"))?;
    }
    child::kill(&mut service)?;
    ensure!(reads_in_catch_up > 0, "no read overlapped the catch-up");
    println!("none of {reads} reads saw a partial model; {reads_in_catch_up} ran during the catch-up");
    Ok(())
}

/// Fails if a month lacks purchases from before the deployment. Later ones may lag, as in any read model.
fn check_complete(table: &str, report: &Report, earlier: &Report) -> Result<()> {
    for (month, minimum) in earlier {
        let total = report.get(month).copied().unwrap_or_default();
        ensure!(
            total.purchases >= minimum.purchases && (table == OLD || total.cents >= minimum.cents),
            "a read of {table} saw a partial model: {month} has {total:?}, expected at least {minimum:?}"
        );
    }
    Ok(())
}

/// Returns whether the old table is as current as the new one, and no queued duplicate can change either.
async fn is_drained(db: &DatabaseConnection) -> Result<bool> {
    let (old, new) = (revenue::read(db, OLD).await?, revenue::read(db, NEW).await?);
    Ok(count(&old) >= count(&new) && admin::subscriptions(db).await?.iter().all(|queue| queue.backlog == 0))
}

/// Waits between two reads. Fails if the service has exited or the step has timed out.
async fn pause(service: &mut Child, started: Instant) -> Result<()> {
    ensure!(service.try_wait()?.is_none(), "the service exited unexpectedly");
    ensure!(started.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?}");
    sleep(Duration::from_millis(10)).await;
    Ok(())
}

/// Computes the report of the first `purchases` purchases from the input file.
fn expected(purchases: i64) -> Result<Report> {
    let mut report = Report::new();
    for purchase in input::purchases()?.iter().filter(|purchase| i64::from(purchase.number) <= purchases) {
        let total = report.entry(purchase.date.format("%Y-%m").to_string()).or_default();
        total.purchases += 1;
        total.cents += purchase.cents;
    }
    Ok(report)
}

fn count(report: &Report) -> i64 {
    report.values().map(|total| total.purchases).sum()
}

fn print_total(name: &str, report: &Report) {
    let cents: i64 = report.values().map(|total| total.cents).sum();
    println!("{name}: {} purchases, ${}.{:02}", count(report), cents / 100, cents % 100);
}

/// Connects with the quickstart's settings. In WAL mode, the parent can read while the child writes.
async fn connect(url: &str) -> Result<DatabaseConnection> {
    let mut options = ConnectOptions::new(url);
    options.max_connections(if url.starts_with("sqlite:") { 1 } else { 16 }).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Normal)
            .busy_timeout(Duration::from_secs(10))
    });
    Database::connect(options).await.context("failed to connect to the database")
}
