//! Inspection and repair of [saga](crate::saga) instances, in the database of the consumer that runs them.
//!
//! ```
//! use outbox_runtime::{admin::{repair::Audit, sagas::{self, SagaError, SagaFilter}}, saga::Repair};
//!
//! async fn retry_stuck_checkouts(db: &sea_orm::DatabaseConnection) -> Result<(), SagaError> {
//!     let filter = SagaFilter { name: Some("checkout"), stuck: true, ..SagaFilter::default() };
//!     let audit = Audit { actor: "ada", reason: "the payment service is back" };
//!     for instance in sagas::list(db, &filter, 100).await? {
//!         sagas::repair(db, &instance, Repair::Retry, audit).await?;
//!     }
//!     Ok(())
//! }
//! ```

use std::time::Duration;

use chrono::Utc;
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use super::repair::Audit;
pub use crate::store::inbox::sagas::{SagaFilter, SagaInstance, SagaProblems};
use crate::{
    db::{Dialect, StoreError, Tx, read_committed},
    saga::Repair,
    store::inbox::{
        repair::audit_statement,
        sagas::{self, Sagas},
    },
};

/// An error from reading or repairing a saga instance. A rejected repair changes nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SagaError {
    /// The instance has changed or was deleted since it was read.
    #[error("cannot repair saga `{name}` with key `{key}`: it has changed; inspect it again")]
    Changed {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
    },
    /// The instance's phase or step does not allow the repair.
    #[error("cannot {repair} saga `{name}` with key `{key}`: {reason}")]
    NotAllowed {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
        /// The rejected repair.
        repair: Repair,
        /// Why it is not allowed.
        reason: String,
    },
    /// The actor or reason is blank or contains U+0000.
    #[error("actor and reason must not be blank or contain U+0000")]
    InvalidAudit,
    /// A database operation failed.
    #[error("failed to read or repair sagas")]
    Store(#[from] StoreError),
}

/// Returns up to `limit` instances, ordered by name and key. Filtering by phase may read all instances.
///
/// An instance whose stored record is corrupt is listed as running, without a state or history.
///
/// # Errors
/// Returns [`SagaError::Store`] if the query fails.
pub async fn list(
    db: &DatabaseConnection,
    filter: &SagaFilter<'_>,
    limit: u32,
) -> Result<Vec<SagaInstance>, SagaError> {
    Ok(sagas::list(db, filter, limit).await?)
}

/// Returns the instance of the saga `name` that has this key.
///
/// # Errors
/// Returns [`SagaError::Store`] if the query fails.
pub async fn find(db: &DatabaseConnection, name: &str, key: &str) -> Result<Option<SagaInstance>, SagaError> {
    Ok(Sagas::new(db, name)?.find(db, key).await?)
}

/// Checks that `instance` allows a repair, without accessing the database.
///
/// # Errors
/// Returns [`SagaError::InvalidAudit`] or [`SagaError::NotAllowed`].
pub fn check(instance: &SagaInstance, repair: Repair, audit: Audit<'_>) -> Result<(), SagaError> {
    audit.validate().map_err(|_| SagaError::InvalidAudit)?;
    let Some(reason) = instance.progress.repair_obstacle(repair) else { return Ok(()) };
    Err(SagaError::NotAllowed { name: instance.name.clone(), key: instance.key.clone(), repair, reason })
}

/// Requests a repair and records `audit` in the instance's history and the audit log. Returns without waiting for a consumer.
///
/// A running consumer carries out the repair within about a second. If a reply or another request comes first, this
/// one is discarded, which the history shows.
///
/// # Errors
/// Returns [`SagaError::Changed`] if `instance` is out of date, [`SagaError::Store`], or an error of [`check`].
pub async fn repair(
    db: &DatabaseConnection,
    instance: &SagaInstance,
    repair: Repair,
    audit: Audit<'_>,
) -> Result<(), SagaError> {
    check(instance, repair, audit)?;
    let SagaInstance { name, key, revision, .. } = instance;
    let store = Sagas::new(db, name)?;
    let tx = Tx::open(db, read_committed(db)).await.map_err(StoreError::from)?;
    let request = async {
        // The start time distinguishes a new instance that reuses the key of a deleted one.
        let is_unchanged =
            |found: &SagaInstance| (found.revision, found.started_at) == (*revision, instance.started_at);
        let Some(SagaInstance { mut progress, headers, .. }) = store.lock(&tx, key).await?.filter(is_unchanged) else {
            return Err(SagaError::Changed { name: name.clone(), key: key.clone() });
        };
        progress.request(repair, audit.actor, audit.reason, Utc::now());
        let entry = [&format!("saga_{repair}"), audit.actor, audit.reason];
        let entry = audit_statement(Dialect::of(db)?, name, Uuid::nil(), Some(key), entry);
        tx.execute_raw(entry).await.map_err(StoreError::from)?;
        Ok(store.update(&tx, key, &progress, &headers, Some(Duration::ZERO)).await.map_err(StoreError::from)?)
    };
    let result = request.await;
    if result.is_ok() {
        tx.finish().await.map_err(StoreError::from)?;
    } else {
        tx.abort().await;
    }
    result
}
