//! Inspection of [saga](crate::saga) instances, in the database of the consumer that runs them. Requires the
//! `sagas` feature.
//!
//! ```
//! use outbox_runtime::admin::{AdminError, sagas};
//!
//! async fn is_checked_out(db: &sea_orm::DatabaseConnection, key: &str) -> Result<bool, AdminError> {
//!     let instance = sagas::find(db, "checkout", key).await?;
//!     Ok(instance.is_some_and(|instance| instance.progress.phase().is_finished()))
//! }
//! ```

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
pub use crate::store::inbox::sagas::SagaInstance;
#[doc(hidden)]
pub use crate::store::inbox::{
    saga_buffer::BufferedEvent,
    sagas::{SagaFilter, SagaProblems, SagaSummary},
};
use crate::{
    clock,
    db::{StoreError, Tx, read_committed},
    saga::Repair,
    store::inbox::{
        saga_buffer::{self, SagaBuffer},
        sagas::{self, Sagas},
    },
};

/// Returns up to `limit` instances, ordered by name and key. Reads no state.
///
/// Filtering by phase may examine all saga instances.
///
/// # Errors
/// Returns [`AdminError::Store`] if the query fails.
#[doc(hidden)]
pub async fn list(
    db: &DatabaseConnection,
    filter: &SagaFilter<'_>,
    limit: u32,
) -> Result<Vec<SagaSummary>, AdminError> {
    Ok(sagas::list(db, filter, limit).await?)
}

/// Returns up to `limit` buffered outside events, earliest deadline first. Reads no payloads.
///
/// # Errors
/// Returns [`AdminError::Store`] if the query fails.
#[doc(hidden)]
pub async fn buffered(
    db: &DatabaseConnection,
    name: Option<&str>,
    key: Option<&str>,
    limit: u32,
) -> Result<Vec<BufferedEvent>, AdminError> {
    Ok(saga_buffer::list(db, name, key, limit).await?)
}

/// Returns the instance of the saga `name` that has this key.
///
/// A saga instance whose stored record is corrupt has no state or history, and is stuck unless it has finished.
///
/// # Errors
/// Returns [`AdminError::Store`] if the query fails.
pub async fn find(db: &DatabaseConnection, name: &str, key: &str) -> Result<Option<SagaInstance>, AdminError> {
    Ok(Sagas::new(db, name)?.find(db, key).await?)
}

/// Checks that `instance` allows a repair, without accessing the database.
///
/// # Errors
/// Returns [`AdminError::Invalid`] or [`AdminError::Refused`].
#[doc(hidden)]
pub fn check(instance: &SagaInstance, repair: Repair, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate()?;
    let Some(reason) = instance.progress.repair_obstacle(repair) else { return Ok(()) };
    Err(AdminError::Refused(format!(
        "cannot {repair} saga `{name}` with key `{key}`: {reason}",
        name = instance.name,
        key = instance.key
    )))
}

/// Requests a repair and records `audit` in the saga instance's history and the audit log. Returns without waiting for
/// a consumer.
///
/// A running consumer carries out the repair within about a second. If a reply or another request comes first, this
/// one is discarded, which the history shows. [`Repair::Abandon`] takes effect immediately, and a consumer then
/// reports the saga instance's buffered events as unused.
///
/// # Errors
/// Returns [`AdminError::Changed`] if `instance` is out of date, [`AdminError::Invalid`],
/// [`AdminError::Refused`] or [`AdminError::Store`].
#[doc(hidden)]
pub async fn repair(
    db: &DatabaseConnection,
    instance: &SagaInstance,
    repair: Repair,
    audit: Audit<'_>,
) -> Result<(), AdminError> {
    check(instance, repair, audit)?;
    let SagaInstance { name, key, revision, .. } = instance;
    let store = Sagas::new(db, name)?;
    let tx = Tx::open(db, read_committed(db)).await.map_err(StoreError::from)?;
    let request = async {
        // The start time distinguishes a new instance that reuses the key of a deleted one.
        let is_unchanged =
            |found: &SagaInstance| (found.revision, found.started_at) == (*revision, instance.started_at);
        let Some(SagaInstance { mut progress, headers, .. }) = store.lock(&tx, key).await?.filter(is_unchanged) else {
            return Err(AdminError::Changed(format!(
                "cannot repair saga `{name}` with key `{key}`: it has changed; inspect it again"
            )));
        };
        progress.request(repair, audit.actor, audit.reason, clock::now());
        let kind = format!("saga_{repair}");
        store.audit(&tx, key, &headers, [&kind, audit.actor, audit.reason]).await.map_err(StoreError::from)?;
        if repair == Repair::Abandon {
            // Only a consumer has the closures for unused events.
            let buffer = SagaBuffer::new(db, name)?;
            buffer.expire(&tx, key).await.map_err(StoreError::from)?;
        }
        let timeout = (!progress.phase().is_finished()).then_some(Duration::ZERO);
        Ok(store.update(&tx, key, &progress, &headers, timeout).await.map_err(StoreError::from)?)
    };
    let result = request.await;
    if result.is_ok() {
        tx.finish().await.map_err(StoreError::from)?;
    } else {
        tx.abort().await;
    }
    result
}
