//! The `Parcel` aggregate, a load generator and database setup.

use std::time::Duration;

use outbox_runtime::prelude::*;
use sea_orm::{ConnectOptions, Database, Schema, entity::prelude::*, sqlx::sqlite::SqliteJournalMode};

use crate::{
    fault::{Fault, INVALID_TOWN},
    notice,
};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.sent", version = 1)]
pub struct ParcelSent {
    pub town: String,
}

#[aggregate(root = Parcel, name = "parcel", events(ParcelSent))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "parcels")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub town: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Parcel {
    fn send(town: &str) -> Self {
        let mut parcel = Self::new(Model { id: i64::generated(), town: town.into() });
        parcel.emit(ParcelSent { town: town.into() });
        parcel
    }
}

/// Sends 10 parcels per second, or 200 when simulating a backlog.
pub async fn send(db: &DatabaseConnection, fault: Option<Fault>) {
    let batch_size = if fault == Some(Fault::Backlog) { 20 } else { 1 };
    let mut town = if fault == Some(Fault::Quarantine) { INVALID_TOWN } else { "Ghent" };
    let mut ticker = tokio::time::interval(Duration::from_millis(100));
    loop {
        ticker.tick().await;
        let mut parcels: Vec<_> = (0..batch_size).map(|_| Parcel::send(town)).collect();
        match save_all(&mut parcels, db).await {
            Ok(_) => town = "Ghent",
            // Keep running during a database outage, and discard the unsaved events.
            Err(error) => {
                tracing::warn!(%error, "failed to save parcels");
                parcels.into_iter().for_each(Parcel::discard);
            }
        }
    }
}

/// Connects and creates any missing tables.
pub async fn open(url: &str) -> Result<DatabaseConnection, DbErr> {
    let mut options = ConnectOptions::new(url);
    options.test_before_acquire_if_idle_for(Duration::from_secs(1));
    // SQLite allows only one writer at a time. With a single connection, writers queue fairly in the pool.
    options.max_connections(if url.starts_with("sqlite:") { 1 } else { 24 }).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| options.journal_mode(SqliteJournalMode::Wal));
    let db = Database::connect(options).await?;
    outbox_runtime::migrate(&db).await?;
    // A real application would use a migration here.
    let schema = Schema::new(db.get_database_backend());
    db.execute(schema.create_table_from_entity(Entity).if_not_exists()).await?;
    db.execute(schema.create_table_from_entity(notice::Entity).if_not_exists()).await?;
    Ok(db)
}
