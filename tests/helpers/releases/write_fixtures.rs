//! The program that `tests/scripts/write-fixtures` links to the library of a release. It is not in the workspace.
//!
//! `files DIRECTORY` writes the schemas, messages and lock files. `rows URL` fills an empty database.
#![allow(dead_code, reason = "the tests use the rest of the shared modules")]

#[path = "../../suites/integration/released/hotel/mod.rs"]
mod hotel;
#[path = "../../suites/integration/released/samples.rs"]
mod samples;

use std::{env, fs, path::Path, time::Duration};

use anyhow::{Result, bail};
use hotel::service::{partner_broker, service, with_schedule};
use outbox_runtime::{MigrateOptions, schema::SchemaLock};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, DbBackend, sqlx::sqlite::SqliteJournalMode};

#[tokio::main]
async fn main() -> Result<()> {
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [command, directory] if command == "files" => write_files(Path::new(directory)),
        [command, url] if command == "rows" => write_rows(url).await,
        _ => bail!("usage: write-fixtures files DIRECTORY | rows URL"),
    }
}

fn write_files(directory: &Path) -> Result<()> {
    for (name, backend) in
        [("sqlite", DbBackend::Sqlite), ("postgres", DbBackend::Postgres), ("mysql", DbBackend::MySql)]
    {
        fs::write(directory.join(format!("{name}.sql")), MigrateOptions::default().sql(backend)?)?;
    }
    for (file, message) in samples::messages() {
        fs::write(directory.join(file), serde_json::to_string_pretty(&message)? + "\n")?;
    }
    SchemaLock::new(directory.join("schemas")).add_missing(true).check_events(samples::locked_events())?;

    let service = with_schedule(service(&DatabaseConnection::default(), hotel::Run::First, &partner_broker()?)?, 0);
    let lock = SchemaLock::new(directory.join("hotel/schemas")).add_missing(true).within(hotel::MODULE);
    lock.service(&service).check()?;
    Ok(())
}

async fn write_rows(url: &str) -> Result<()> {
    let mut options = ConnectOptions::new(url);
    options.max_connections(12).map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
    });
    let db = Database::connect(options).await?;
    Box::pin(hotel::first_run::run(&db)).await?;
    Ok(db.close().await?)
}
