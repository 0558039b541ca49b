//! Runs real purchases through an outbox, a projection and two consumers, then verifies that each applied its
//! events exactly once and in order.
//!
//! ```text
//! 6,919 purchases ─► Customer::buy ─► purchase.made ─┬─► revenue: totals by month
//!                    row + event,                    └─► loyalty: LoyaltyAccount ─► loyalty.tier_raised ─► tiers
//!                    one transaction                     row + effect + event,
//!                                                        one transaction
//! ```
//!
//! **Start with `domain/`, which contains the application.** Read `customer` (an aggregate), `revenue` (a projection),
//! `loyalty` (a consumer that emits events), `tiers` and `mod.rs` (the service). This file and `harness/` only run and
//! check it; `save_batch` in `harness/shop.rs` runs the commands.
//!
//! ```text
//! cargo run -p quickstart                                     # SQLite, ./quickstart.db
//! cargo run -p quickstart -- --fresh --crash-after 500        # kill -9 after 500 purchases; omit the flags to resume
//! cargo run -p quickstart --features dashboard -- --dashboard # then serve the dashboard, with an event to repair
//! cargo run -p quickstart --features postgres -- --database-url postgres://postgres@127.0.0.1/shop
//! cargo run -p quickstart --features mysql -- --database-url mysql://root@127.0.0.1/shop
//! ```
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod domain;
mod harness;
mod input;

use std::{io, process::ExitCode};

use anyhow::{Result, ensure};
use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use sea_orm::DatabaseConnection;
use tracing_subscriber::filter::LevelFilter;

use crate::{
    domain::{loyalty, revenue, tiers},
    harness::{
        check::{self, EventKind, Journal},
        counter::PurchaseCounter,
        database, demo, journal,
        pipeline::{self, MissingEvents},
        shop,
        totals::{Table, Totals, thousands},
    },
};

/// Send 6,919 real purchases through a transactional outbox and verify the result.
#[derive(Debug, Parser)]
struct Args {
    /// URL of a SQLite, PostgreSQL, MySQL or MariaDB database.
    #[arg(long, value_name = "URL", default_value = "sqlite://quickstart.db?mode=rwc")]
    database_url: String,
    /// Start over: delete the SQLite file, or drop the example's tables and the outbox and inbox tables.
    #[arg(long)]
    fresh: bool,
    /// Kill the process with SIGKILL after committing this many purchases.
    #[arg(long, value_name = "PURCHASES", value_parser = clap::value_parser!(u32).range(1..))]
    crash_after: Option<u32>,
    /// Let up to this many events share a consumer's transaction. The projection always batches.
    #[arg(long, value_name = "EVENTS", default_value_t = 1)]
    batch_size: usize,
    /// Afterwards, serve the dashboard with a quarantined event to repair.
    #[arg(long)]
    dashboard: bool,
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its results")]
async fn main() -> Result<ExitCode> {
    let Args { database_url, fresh, crash_after, batch_size, dashboard } = Args::parse();
    check_features(&database_url, dashboard)?;
    tracing_subscriber::fmt().with_writer(io::stderr).with_max_level(LevelFilter::WARN).init();

    let purchases = input::purchases()?;
    let records = check::expected_events(&purchases);
    let db = database::open(&database_url, fresh).await?;
    println!("Sending {} real purchases through a transactional outbox.", thousands(purchases.len()));
    println!("\n1. Save each purchase and its event in one transaction, and run a projection and two consumers");
    println!("database: {}", database::display_url(&database_url));

    let remaining = shop::remaining_purchases(&db, &purchases).await?;
    let [revenue, loyalty, tiers] = read_journals(&db).await?;
    let missing = MissingEvents {
        revenue: revenue.missing(&records).count(),
        loyalty: loyalty.missing(&records).count(),
        tiers: tiers.missing(&records).count(),
    };
    match (remaining.len(), missing.sum()) {
        (0, 0) => println!("already completed by an earlier run; use --fresh to start over"),
        (count, effects) => {
            println!("remaining: {} purchases, {} consumer updates", thousands(count), thousands(effects));
        }
    }

    let bar = progress_bar(missing.sum())?;
    let counter = PurchaseCounter::new(crash_after.map(usize::try_from).transpose()?, bar.clone());
    pipeline::run(&db, &remaining, missing, batch_size, &counter, &bar).await?;
    bar.finish_and_clear();

    println!("\n2. Read one stored event from the outbox_events table");
    demo::print_stored_event(&db).await?;

    println!("\n3. Upcast a sample payload from an old schema version, as consumers do before calling a handler");
    demo::print_upcast()?;

    println!("\n4. Compare the database with the input file to detect lost, duplicated or reordered events");
    let actual = Totals::from_database(&db).await?;
    let expected = Totals::from_input(&purchases);
    let summary = check::check(&records, &read_journals(&db).await?);
    println!("{}", Table { actual: &actual, expected: &expected });
    if actual != expected {
        println!("error: the totals in the database do not match the input file");
    }
    println!("{summary}");
    #[cfg(feature = "dashboard")]
    if dashboard {
        harness::dashboard::serve(&db).await?;
    }
    Ok(if summary.is_clean() && actual == expected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Fails if an option requires a Cargo feature that this build lacks.
fn check_features(url: &str, dashboard: bool) -> Result<()> {
    for (option, is_used, feature, is_enabled) in [
        ("`--dashboard`", dashboard, "dashboard", cfg!(feature = "dashboard")),
        ("a MySQL or MariaDB URL", url.starts_with("mysql"), "mysql", cfg!(feature = "mysql")),
        ("a PostgreSQL URL", url.starts_with("postgres"), "postgres", cfg!(feature = "postgres")),
    ] {
        ensure!(
            is_enabled || !is_used,
            "{option} requires the `{feature}` feature; add `--features {feature}` after `cargo run -p quickstart`"
        );
    }
    Ok(())
}

/// Reads the journals of all consumers.
async fn read_journals(db: &DatabaseConnection) -> Result<[Journal; 3]> {
    Ok([
        journal::read(db, revenue::NAME, EventKind::Purchase).await?,
        journal::read(db, loyalty::NAME, EventKind::Purchase).await?,
        journal::read(db, tiers::NAME, EventKind::TierRaised).await?,
    ])
}

/// Creates the progress bar, which is hidden unless stderr is a terminal.
fn progress_bar(effects: usize) -> Result<ProgressBar> {
    let style = ProgressStyle::with_template("{bar:40} {human_pos}/{human_len} consumer updates, {msg} ({elapsed})")?;
    Ok(ProgressBar::new(effects.try_into()?).with_style(style).with_message("0 purchases saved"))
}

#[cfg(test)]
mod tests {
    use super::check_features;

    #[test]
    fn options_require_their_features() {
        assert!(check_features("sqlite::memory:", false).is_ok());
        for (url, dashboard, is_enabled) in [
            ("sqlite::memory:", true, cfg!(feature = "dashboard")),
            ("mysql://host/shop", false, cfg!(feature = "mysql")),
            ("postgres://host/shop", false, cfg!(feature = "postgres")),
            ("postgresql://host/shop", false, cfg!(feature = "postgres")),
        ] {
            assert_eq!(check_features(url, dashboard).is_ok(), is_enabled, "{url}");
        }
    }
}
