//! Rebuilds one read model and replaces another, using the quickstart's purchases.
//!
//! ```text
//! purchases ─► feed ─┬─► leaderboard: depends on their order ─► identical after a rebuild
//!                    ├─► revenue_v1: drops the cents         ─► reads, until revenue_v2 has caught up
//!                    └─► revenue_v2: added in a rollout      ─► reads, from then on
//! ```
//!
//! **Start with `leaderboard` and `revenue`, which contain the application.** `harness` runs it in two child processes,
//! with concurrent writers, random kills, failing handlers and a rollout. It fails if the rebuild changes a row, a read
//! sees a partial model, or the totals differ from the input file. The injected failures appear in the log.
//!
//! ```text
//! cargo run -p replay                                                            # a temporary SQLite file
//! cargo run -p replay --features postgres -- postgres://postgres@127.0.0.1/shop  # an empty database
//! cargo run -p replay --features mysql -- mysql://root@127.0.0.1/shop
//! ```
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

#[path = "../../quickstart/src/domain/customer.rs"]
mod customer;
mod harness;
#[path = "../../quickstart/src/input.rs"]
mod input;
mod leaderboard;
mod revenue;

use std::{env, io};

use anyhow::{Result, bail};
use tracing_subscriber::filter::LevelFilter;

use crate::harness::replica::{self, Release};

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_max_level(LevelFilter::WARN).init();
    match env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => {
            let directory = tempfile::tempdir()?;
            let url = format!("sqlite://{}?mode=rwc", directory.path().join("replay.db").display());
            Box::pin(harness::run(&url)).await
        }
        [url] if !url.starts_with('-') => Box::pin(harness::run(url)).await,
        [command, url] if command == "serve-faulty" => Box::pin(replica::serve(url, Release::Faulty)).await,
        [command, url] if command == "serve-fixed" => Box::pin(replica::serve(url, Release::Fixed)).await,
        _ => bail!("usage: replay [DATABASE_URL]"),
    }
}
