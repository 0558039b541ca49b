//! Replaces a faulty read model beside the old one, while the quickstart's purchases arrive and the service is killed.
//!
//! ```text
//! purchases ─► log ─┬─► revenue_v1: drops the cents ─► reads, until revenue_v2 has caught up
//!                   └─► revenue_v2: added later     ─► reads, from then on
//! ```
//!
//! Fixing a handler does not correct the rows that it has written. The fix is therefore a projection with a new name
//! and a new table, which starts at the beginning of the log while the old one keeps serving.
//!
//! **Start with `revenue`, which contains the application.** `harness` runs it in child processes, and fails if a read
//! sees a partial model or the totals differ from the input file.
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
mod revenue;

use std::{env, io};

use anyhow::{Result, bail};
use tracing_subscriber::filter::LevelFilter;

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
        [command, url, has_fix] if command == "serve" => Box::pin(harness::child::serve(url, has_fix.parse()?)).await,
        _ => bail!("usage: replay [DATABASE_URL]"),
    }
}
