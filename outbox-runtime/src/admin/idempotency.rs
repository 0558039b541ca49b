//! Cleanup of expired idempotency keys.

use std::time::Duration;

use sea_orm::DatabaseConnection;

pub use crate::store::outbox::idempotency::IDEMPOTENCY_KEY_RETENTION;
use crate::{
    db::{StoreError, autocommit},
    store::outbox::idempotency,
};

/// Deletes up to 1,000 idempotency keys older than `age` by the database clock, and returns the number deleted.
///
/// The keys stored by [`transact_once`](crate::transact_once) are never deleted automatically. Call this
/// periodically, repeating until it returns 0. A request whose key was deleted runs again if it is retried, so `age`
/// must exceed the clients' retry window.
///
/// # Errors
/// Returns [`StoreError`] if the table is missing or a statement fails.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys}};
///
/// async fn hourly_cleanup(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
///     while delete_expired_idempotency_keys(db, IDEMPOTENCY_KEY_RETENTION).await? > 0 {}
///     Ok(())
/// }
/// ```
pub async fn delete_expired_idempotency_keys(db: &DatabaseConnection, age: Duration) -> Result<u64, StoreError> {
    autocommit::check_enabled(db).await?;
    idempotency::delete_expired(db, age).await
}
