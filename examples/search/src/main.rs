//! Adds a search index to a database that already contains the quickstart's purchases.
//!
//! **Start with `customer` and `index`, which contain the application.** `harness` runs it with live
//! writes, random kills and an erasure, and fails unless the index equals the tables.
//!
//! ```text
//! cargo run -p search
//! ```
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod customer;
mod harness;
mod index;
#[path = "../../quickstart/src/input.rs"]
mod input;
mod purchase;

use std::{env, future::pending, io, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail};
use outbox_runtime::{Service, transport::DatabaseTransport};
use sea_orm::{
    ConnectOptions, Database, DatabaseConnection,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tracing_subscriber::filter::LevelFilter;

use crate::index::SearchIndex;

/// The name of the application's database.
const SHOP: &str = "shop";
/// Shorter than the default, because each restart waits for the leases of the killed process.
const LEASE: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_max_level(LevelFilter::WARN).init();
    match env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => harness::run().await,
        // The harness runs this command as a child process.
        [command, directory] if command == "serve" => {
            harness::process::exit_with_parent();
            serve(Path::new(directory)).await
        }
        _ => bail!("usage: search"),
    }
}

/// Fills the index, and keeps it up to date until the process is killed.
async fn serve(directory: &Path) -> Result<()> {
    let db = connect(directory, SHOP).await?;
    let search = SearchIndex::open(connect(directory, index::NAME).await?).await?;
    let service = Service::builder(db.clone())
        .transport(DatabaseTransport::new(db).lease(LEASE))
        // Small pages make the fill last through several kills.
        .index_with(index::NAME, search, |index| index.batch_size(50).lease(LEASE));
    let service = service.start().await?;
    Ok(service.run_until(pending::<()>()).await?)
}

/// Opens or creates an SQLite file. In WAL mode, one process can read while another writes.
async fn connect(directory: &Path, name: &str) -> Result<DatabaseConnection> {
    let mut options = ConnectOptions::new(format!("sqlite://{}.db?mode=rwc", directory.join(name).display()));
    options.max_connections(1).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options
            .journal_mode(SqliteJournalMode::Wal)
            // Survives a kill. Use `Full` in production, or a power failure can undo acknowledged writes.
            .synchronous(SqliteSynchronous::Normal)
            .busy_timeout(Duration::from_secs(10))
    });
    Database::connect(options).await.with_context(|| format!("failed to open {name}.db"))
}
