//! Schema version checks, and migrations for databases that no application migrator manages.

use sea_orm::{DatabaseConnection, DbErr, DynIden, sea_query::IntoIden as _};
use sea_orm_migration::{MigrationTrait, MigratorTraitSelf};

use crate::{
    db::StoreError,
    store::{
        migrations::{DEFAULT_LANES, Schema, inbox_migrations, outbox_migrations},
        stats::{doctor, overview},
    },
};

/// An error from [`migrate`] or [`pending_migrations`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrateError {
    /// The tables exist, but were not created by [`migrate`].
    #[error("cannot migrate tables that were created by the application's migrator; run that migrator instead")]
    ExternallyManaged,
    /// A migration failed, or the migration history could not be read.
    #[error(transparent)]
    Migration(#[from] DbErr),
    /// The schema could not be inspected, or no migration leads from its version to the required one.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Checks that `schema` is fully migrated and has the version that this build requires.
///
/// # Errors
/// Returns [`StoreError::NotMigrated`] or [`StoreError::SchemaVersion`] if it is not, or another variant if the query
/// fails.
pub async fn check_schema(db: &DatabaseConnection, schema: Schema) -> Result<(), StoreError> {
    schema.check(db).await
}

/// Returns the schemas that exist in the database and that the role can access, regardless of their versions.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn installed_schemas(db: &DatabaseConnection) -> Result<Vec<Schema>, StoreError> {
    let tables = overview::tables(db).await?;
    Ok(Schema::ALL.into_iter().filter(|schema| tables.iter().any(|table| table.name == schema.main_table())).collect())
}

/// Applies the pending migrations of `schemas` and returns their names.
///
/// If your application has its own migrator, add [`migrations()`](crate::migrations()) to it instead. `lanes` is only
/// used when the outbox is created; see [`outbox_migrations`].
///
/// # Errors
/// Returns [`MigrateError::ExternallyManaged`] if another migrator created the tables. If a migration fails, earlier
/// ones may remain applied.
pub async fn migrate(db: &DatabaseConnection, schemas: &[Schema], lanes: u16) -> Result<Vec<String>, MigrateError> {
    let mut applied = Vec::new();
    for (schema, names) in plan(db, schemas).await? {
        Migrator { schema, lanes }.up(db, None).await?;
        applied.extend(names);
    }
    Ok(applied)
}

/// Returns the names of the migrations that [`migrate`] would apply, without changing the database.
///
/// # Errors
/// Returns [`MigrateError`] if [`migrate`] would reject the database, or if a query fails.
pub async fn pending_migrations(db: &DatabaseConnection, schemas: &[Schema]) -> Result<Vec<String>, MigrateError> {
    Ok(plan(db, schemas).await?.into_iter().flat_map(|(_, names)| names).collect())
}

/// Validates all `schemas` and returns those that need migrating, with the names of their pending migrations.
async fn plan(db: &DatabaseConnection, schemas: &[Schema]) -> Result<Vec<(Schema, Vec<String>)>, MigrateError> {
    let tables = doctor::table_names(db).await?;
    let mut plan = Vec::new();
    for &schema in schemas {
        let has_history = tables.contains(history_table(schema));
        if tables.contains(schema.main_table()) {
            if !has_history {
                return Err(MigrateError::ExternallyManaged);
            }
            match schema.check(db).await {
                Ok(()) | Err(StoreError::NotMigrated) => {}
                Err(StoreError::SchemaVersion { found, expected, .. }) if found < expected => {}
                Err(error) => return Err(error.into()),
            }
        }
        // The names do not depend on the number of lanes.
        let migrator = Migrator { schema, lanes: DEFAULT_LANES };
        // `get_pending_migrations` would create a missing history table.
        let names: Vec<String> = if has_history {
            migrator.get_pending_migrations(db).await?.iter().map(|migration| migration.name().to_owned()).collect()
        } else {
            migrator.migrations().iter().map(|migration| migration.name().to_owned()).collect()
        };
        if names.is_empty() {
            schema.check(db).await?;
        } else {
            plan.push((schema, names));
        }
    }
    Ok(plan)
}

struct Migrator {
    schema: Schema,
    lanes: u16,
}

#[async_trait::async_trait]
impl MigratorTraitSelf for Migrator {
    fn migrations(&self) -> Vec<Box<dyn MigrationTrait>> {
        match self.schema {
            Schema::Outbox => outbox_migrations(self.lanes),
            Schema::Inbox => inbox_migrations(),
        }
    }

    fn migration_table_name(&self) -> DynIden {
        history_table(self.schema).into_iden()
    }
}

/// Returns the table that records the applied migrations of `schema`.
///
/// SeaORM rejects a history with unknown migrations, so the table cannot be shared with the application or with the
/// other schema.
fn history_table(schema: Schema) -> &'static str {
    match schema {
        Schema::Outbox => "outbox_migrations",
        Schema::Inbox => "outbox_migrations_inbox",
    }
}
