//! Setup shared by the services: database, NATS stream and shutdown signal.

use std::{env, time::Duration};

use outbox_brokers::{
    NatsTransport,
    async_nats::{self, jetstream::stream},
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, EntityTrait, Schema};
use tokio::signal::unix::{SignalKind, signal};

/// Connects to the service's schema and creates the outbox and inbox tables if they do not exist.
pub async fn database(service: &str) -> anyhow::Result<DatabaseConnection> {
    let url = env::var("DATABASE_URL").unwrap_or_else(|_| "postgres://postgres@127.0.0.1:5432/orders".into());
    // Identifiers cannot be bound as parameters, so quote the name and escape any quotes in it.
    let schema = format!("\"{}\"", service.replace('"', "\"\""));
    let mut options = ConnectOptions::new(url);
    options.test_before_acquire_if_idle_for(Duration::from_secs(1));
    options.set_schema_search_path(&schema).max_connections(24).sqlx_logging(false);
    let db = Database::connect(options).await?;
    db.execute_unprepared(&format!("CREATE SCHEMA IF NOT EXISTS {schema}")).await?;
    outbox_runtime::migrate(&db).await?;
    Ok(db)
}

/// Creates the entity's table if it does not exist. A real application would use a migration.
pub async fn create_table(db: &DatabaseConnection, entity: impl EntityTrait) -> anyhow::Result<()> {
    let table = Schema::new(db.get_database_backend()).create_table_from_entity(entity).if_not_exists().take();
    db.execute(&table).await?;
    Ok(())
}

/// Connects to NATS in the background, so a service starts while NATS is down. All services publish to one stream, in
/// which each consumer tracks its own position.
pub async fn nats() -> anyhow::Result<NatsTransport> {
    let url = env::var("NATS_URL").unwrap_or_else(|_| "127.0.0.1:4222".into());
    let nats = NatsTransport::connect(&url, async_nats::ConnectOptions::new()).await?;
    Ok(nats.create_stream(stream::Config::default()))
}

/// Waits for SIGTERM or Ctrl-C.
///
/// A relay that stops gracefully releases its lanes immediately. After `kill -9`, its replacement waits up to 15
/// seconds for the leases to expire.
pub async fn shutdown_signal() -> anyhow::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = sigterm.recv() => Ok(()),
        result = tokio::signal::ctrl_c() => Ok(result?),
    }
}
