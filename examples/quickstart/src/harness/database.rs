//! Connects to the database and creates the outbox, the inbox and the example's tables.

use std::{fs, io, time::Duration};

use anyhow::{Context as _, Result};
use outbox_runtime::admin;
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, DbErr, Schema,
    sea_query::{Table, TableCreateStatement},
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};

use super::journal;
use crate::domain::{customer, loyalty, revenue, tiers};

/// Connects and creates missing tables. If `fresh` is set, first deletes the data of earlier runs.
pub async fn open(url: &str, fresh: bool) -> Result<DatabaseConnection> {
    if fresh && let Some(file) = sqlite_file(url) {
        delete_sqlite_files(file)?;
    }
    let db = connect(url).await.with_context(|| format!("failed to connect to {}", display_url(url)))?;
    if fresh {
        drop_tables(&db).await.context("failed to drop tables")?;
        for schema in [admin::Schema::Outbox, admin::Schema::Inbox] {
            admin::drop_tables(&db, schema).await.context("failed to drop tables")?;
        }
    }
    outbox_runtime::migrate(&db).await.context("failed to create the outbox and inbox")?;
    create_tables(&db).await.context("failed to create tables")?;
    Ok(db)
}

async fn connect(url: &str) -> Result<DatabaseConnection, DbErr> {
    let mut options = ConnectOptions::new(url);
    options.test_before_acquire_if_idle_for(Duration::from_secs(1));
    // SQLite allows only one writer at a time. With a single connection, writers queue fairly in the pool instead of
    // polling the file lock.
    options.max_connections(if url.starts_with("sqlite:") { 1 } else { 16 });
    options.acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
    // In WAL mode with `synchronous = NORMAL`, commits survive a process crash, but a power failure can lose the most
    // recent ones. Producer and consumers share this file, so they stay consistent. Use `FULL` if other systems rely on
    // a commit being durable.
    options.map_sqlx_sqlite_opts(|options| {
        options
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Normal)
            .busy_timeout(Duration::from_secs(10))
    });
    Database::connect(options).await
}

fn sqlite_file(url: &str) -> Option<&str> {
    let path = url.strip_prefix("sqlite:")?;
    let path = path.strip_prefix("//").unwrap_or(path);
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    (path != ":memory:").then_some(path)
}

fn delete_sqlite_files(file: &str) -> Result<()> {
    for suffix in ["", "-wal", "-shm"] {
        match fs::remove_file(format!("{file}{suffix}")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("failed to delete {file}{suffix}"));
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the SQLite path, or the URL without its user name and password.
pub fn display_url(url: &str) -> &str {
    sqlite_file(url).or_else(|| url.rsplit_once('@').map(|(_, server)| server)).unwrap_or(url)
}

async fn create_tables(db: &DatabaseConnection) -> Result<(), DbErr> {
    let schema = Schema::new(db.get_database_backend());
    let tables: [TableCreateStatement; 5] = [
        schema.create_table_from_entity(customer::Entity),
        schema.create_table_from_entity(journal::Entity),
        schema.create_table_from_entity(revenue::Entity),
        schema.create_table_from_entity(loyalty::Entity),
        schema.create_table_from_entity(tiers::Entity),
    ];
    for mut table in tables {
        table.if_not_exists();
        db.execute(&table).await?;
    }
    Ok(())
}

async fn drop_tables(db: &DatabaseConnection) -> Result<(), DbErr> {
    for table in ["customers", "journal", "monthly_revenue", "loyalty_accounts", "tier_counts"] {
        let statement = Table::drop().table(table).if_exists().take();
        db.execute(&statement).await?;
    }
    Ok(())
}
