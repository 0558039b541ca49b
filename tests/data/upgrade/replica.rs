//! Usage: `replica DATABASE_URL`
//!
//! Runs the quickstart's service until standard input has the line `stop`. `tests/scripts/upgrade` adds this file to
//! the quickstart of an earlier commit, and builds it with that commit's library and with the current one.
//!
//! A line such as `odd 500` saves the purchases of those customers up to that number. Once the consumers have caught up,
//! the replica prints the line, and the number of events that it has applied since the previous line.
// The quickstart runs the tests of these modules itself.
#![cfg(not(test))]
#![allow(dead_code, unreachable_pub, reason = "the quickstart uses more of these modules")]

#[path = ".."]
mod quickstart {
    pub mod domain;
    pub mod input;

    pub mod harness {
        pub mod check;
        pub mod counter;
        pub mod database;
        pub mod journal;
        pub mod shop;
    }
}

use std::{env, io, thread, time::Duration};

use anyhow::{Context as _, Result, bail};
use indicatif::ProgressBar;
use outbox_runtime::{admin, prelude::*, transport::StartFrom};
use sea_orm::DatabaseConnection;
use tokio::sync::mpsc;

use crate::quickstart::{
    domain::{self, loyalty, revenue, tiers},
    harness::{counter::PurchaseCounter, database, journal, shop},
    input,
};

/// `tiers` comes last, because it reads the events of `loyalty`.
const READERS: [&str; 3] = [revenue::NAME, loyalty::NAME, tiers::NAME];
const LEASE: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_mins(2);

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_max_level(tracing_subscriber::filter::LevelFilter::WARN).init();
    let db = database::open(&env::args().nth(1).context("expected a database URL")?, false).await?;
    let builder = domain::service(
        &db,
        DatabaseTransport::new(db.clone()).lease(LEASE),
        |projection| journal::attach_to_revenue(projection).lease(LEASE),
        |consumer| journal::attach(consumer).start_from(StartFrom::Beginning).lease(LEASE).batch_size(64),
    );
    let service = builder.start().await?;
    let statuses: Vec<_> = READERS.iter().filter_map(|name| service.status().consumer(name)).collect();

    // Tokio's standard input would keep the runtime from shutting down after an error.
    let (sender, mut lines) = mpsc::unbounded_channel();
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let work = async {
        let mut reported = 0;
        while let Some(line) = lines.recv().await.filter(|line| line != "stop") {
            save(&db, &line).await?;
            for name in READERS {
                admin::wait_until_caught_up(&db, name, TIMEOUT).await?;
            }
            let applied: u64 = statuses.iter().map(|status| status.borrow().applied).sum();
            println!("{line}: applied {}", applied - reported);
            reported = applied;
        }
        Ok(())
    };
    service.run_until(work).await?
}

async fn save(db: &DatabaseConnection, line: &str) -> Result<()> {
    let (remainders, last): (&[i32], i32) = match line.split_once(' ') {
        Some(("all", last)) => (&[0, 1], last.parse()?),
        Some(("even", last)) => (&[0], last.parse()?),
        Some(("odd", last)) => (&[1], last.parse()?),
        _ => bail!("invalid line `{line}`: expected `all`, `even` or `odd`, and a number"),
    };
    let mut purchases = shop::remaining_purchases(db, &input::purchases()?).await?;
    purchases.retain(|purchase| purchase.number <= last && remainders.contains(&(purchase.customer % 2)));
    shop::run(db, &purchases, &PurchaseCounter::new(None, ProgressBar::hidden())).await
}
