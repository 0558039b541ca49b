//! What each service needs: tables in a schema of its own, the stream, and a sign to end.

use std::env;

use outbox_runtime::{
    BoxError,
    async_nats::{self, jetstream},
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, EntityTrait, Schema};
use sea_orm_migration::{MigrationTrait, MigratorTrait};
use tokio::signal::unix::{SignalKind, signal};

struct Tables;
impl MigratorTrait for Tables {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        outbox_runtime::migrations()
    }
}

/// A pool on the service's own schema, with the outbox, the inbox, and the table of its aggregate.
pub async fn database(service: &str, aggregate: impl EntityTrait) -> Result<DatabaseConnection, BoxError> {
    let url = env::var("DATABASE_URL").unwrap_or_else(|_| "postgres://postgres@127.0.0.1:5432/orders".into());
    // Identifiers cannot be bound as parameters, so quote the name and escape any quotes in it.
    let schema = format!("\"{}\"", service.replace('"', "\"\""));
    let mut options = ConnectOptions::new(url);
    options.set_schema_search_path(&schema).max_connections(24).sqlx_logging(false);
    let db = Database::connect(options).await?;
    db.execute_unprepared(&format!("CREATE SCHEMA IF NOT EXISTS {schema}")).await?;
    Tables::up(&db, None).await?;
    // In a real service: a migration of its own.
    let table = Schema::new(db.get_database_backend()).create_table_from_entity(aggregate).if_not_exists().take();
    db.execute(&table).await?;
    Ok(db)
}

/// All three publish to one stream, each consumer has its own place in it.
pub async fn nats() -> Result<async_nats::Client, BoxError> {
    let client = async_nats::connect(env::var("NATS_URL").unwrap_or_else(|_| "127.0.0.1:4222".into())).await?;
    let stream =
        jetstream::stream::Config { name: "outbox".into(), subjects: vec!["outbox.*".into()], ..Default::default() };
    jetstream::new(client.clone()).get_or_create_stream(stream).await?;
    Ok(client)
}

/// Ready when the process is asked to end. A relay that is stopped gives its work back at once; after a `kill -9` the next
/// one waits up to 15 s for it.
pub async fn end() -> Result<(), BoxError> {
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminated.recv() => Ok(()),
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}
