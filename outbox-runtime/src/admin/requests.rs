//! Forgetting requests that nobody repeats any more.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use crate::{db::StoreError, store::outbox::idempotency};

/// How long clients may go on repeating a request with the same key, unless they were told otherwise: 24 hours.
pub const IDEMPOTENCY_KEY_RETENTION: Duration = Duration::from_hours(24);

/// Deletes answers that [`transact_once`](crate::transact_once) stored longer ago than `age`, by the database's clock: the
/// oldest, at most 1,000. Returns how many; call it again until that is 0, once an hour or so. Nobody else deletes them.
///
/// A request that is repeated later is done once more. So `age` is a promise to the clients: [`IDEMPOTENCY_KEY_RETENTION`] or longer.
///
/// # Errors
/// [`StoreError`] if the table is missing or the database cannot be asked. What was deleted by then stays deleted.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys}};
///
/// async fn every_hour(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
///     while delete_expired_idempotency_keys(db, IDEMPOTENCY_KEY_RETENTION).await? > 0 {}
///     Ok(())
/// }
/// ```
pub async fn delete_expired_idempotency_keys(db: &DatabaseConnection, age: Duration) -> Result<u64, StoreError> {
    idempotency::delete_expired(db, age).await
}
