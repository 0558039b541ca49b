//! Fixes two read models that drop the cents of the quickstart's purchases.
//!
//! ```text
//!               faulty release    fixed release
//! leaderboard   version 1      ─► version 2, which rebuilds the table in place
//! revenue       revenue_v1     ─► revenue_v2, a new table that is filled before it is read
//! ```
//!
//! **Start with `leaderboard` and `revenue`, which contain the application.** `harness` runs it in two child processes,
//! with concurrent writers, random kills and failing handlers. It aborts a rollout, completes one, rolls it back and
//! repeats it. It fails if the totals then differ from the input file, or another rebuild changes a row. The injected
//! failures appear in the log.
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
            harness::run(&url).await
        }
        [url] if !url.starts_with('-') => harness::run(url).await,
        [command, url] if command == "serve-faulty" => replica::serve(url, Release::Faulty).await,
        [command, url] if command == "serve-fixed" => replica::serve(url, Release::Fixed).await,
        _ => bail!("usage: replay [DATABASE_URL]"),
    }
}
