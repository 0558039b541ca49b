//! Empties the library's tables between tests.

use sea_orm::DatabaseConnection;

use crate::{
    admin::migrations::{MigrateOptions, installed_schemas},
    db::StoreError,
    store::{
        MigrateError,
        migrations::{Schema, clear::clear_tables},
    },
};

/// Deletes all events, sequences, timers, subscriptions and consumer state in `db`, in one transaction. Also restores
/// the rows that saves need, so call it after a test has truncated every table.
///
/// The application's tables are unchanged, including those of projections. The producer and inbox IDs, the number of
/// lanes and the declared aggregates are kept, unless they were truncated.
///
/// Stop the services on `db` first. Sequences restart at 1, so reset the databases of their consumers too. If the call
/// is cancelled, repeat it.
///
/// # Errors
/// Returns [`StoreError::NotMigrated`] if `db` has neither an outbox nor an inbox. Otherwise fails like
/// [`migrate`](crate::migrate).
#[doc(alias("truncate", "clean"))]
pub async fn reset(db: &DatabaseConnection) -> Result<(), MigrateError> {
    let schemas = installed_schemas(db).await?;
    if schemas.is_empty() {
        return Err(StoreError::NotMigrated.into());
    }
    clear_tables(db, &schemas).await?;
    if schemas.contains(&Schema::Outbox) {
        // Declares the linked aggregates.
        MigrateOptions::default().outbox_only().run(db).await?;
    }
    Ok(())
}
