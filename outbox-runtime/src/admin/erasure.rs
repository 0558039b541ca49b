//! Erasing an aggregate's personal data by name, and listing past erasures.
//!
//! [`Append::erase`](crate::aggregate::Append::erase) describes what an erasure does.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
pub use crate::store::outbox::erasure::ErasedAggregate;
use crate::{
    aggregate::{EraseRequest, Erasure, SaveError, erase_aggregate},
    db::{StoreError, Tx, read_committed},
    event::{AggregateDescriptor, MAX_AGGREGATE_ID},
    store::{
        outbox::append::intern,
        outbox::{erasure, names},
    },
};

/// Erases an aggregate in a new transaction. This program must contain the types of its events.
///
/// `aggregate_id` is the ID as stored in the log. Repeating an erasure is safe, and also clears any newer events.
/// For a tenant's aggregate, call this inside [`with_tenant`](crate::aggregate::with_tenant). For events from
/// before the aggregate was declared with `tenant`, use [`erase_partial`].
///
/// # Errors
/// Returns [`AdminError::InvalidAudit`], [`AdminError::UnknownAggregate`], [`AdminError::Erase`] or
/// [`AdminError::Store`].
pub async fn erase(
    db: &DatabaseConnection,
    aggregate_type: &str,
    aggregate_id: &str,
    audit: Audit<'_>,
) -> Result<Erasure, AdminError> {
    commit(db, aggregate_type, aggregate_id, audit, false).await
}

/// Like [`erase`], but does not fail if the ID keeps events with or without a tenant.
///
/// Outside [`with_tenant`](crate::aggregate::with_tenant), this erases only the events from before the aggregate was
/// declared with `tenant`. Inside, it erases only that tenant's events. Use it to repeat the entries of [`list`].
///
/// # Errors
/// Otherwise fails like [`erase`].
pub async fn erase_partial(
    db: &DatabaseConnection,
    aggregate_type: &str,
    aggregate_id: &str,
    audit: Audit<'_>,
) -> Result<Erasure, AdminError> {
    commit(db, aggregate_type, aggregate_id, audit, true).await
}

/// Runs [`erase`] and rolls it back. This takes the same locks and needs the same privileges.
///
/// # Errors
/// Fails like [`erase`].
pub async fn check(db: &DatabaseConnection, aggregate_type: &str, aggregate_id: &str) -> Result<Erasure, AdminError> {
    roll_back(db, aggregate_type, aggregate_id, false).await
}

/// Runs [`erase_partial`] and rolls it back.
///
/// # Errors
/// Fails like [`erase_partial`].
pub async fn check_partial(
    db: &DatabaseConnection,
    aggregate_type: &str,
    aggregate_id: &str,
) -> Result<Erasure, AdminError> {
    roll_back(db, aggregate_type, aggregate_id, true).await
}

/// Returns all erasures, oldest first. Keep a copy outside the database, to repeat them after restoring a backup.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn list(db: &DatabaseConnection) -> Result<Vec<ErasedAggregate>, StoreError> {
    erasure::list(db).await
}

async fn commit(
    db: &DatabaseConnection,
    aggregate_type: &str,
    id: &str,
    audit: Audit<'_>,
    is_partial: bool,
) -> Result<Erasure, AdminError> {
    audit.validate()?;
    let (tx, erasure) = Box::pin(begin(db, aggregate_type, id, audit, is_partial)).await?;
    tx.finish().await.map_err(StoreError::from)?;
    Ok(erasure)
}

async fn roll_back(
    db: &DatabaseConnection,
    aggregate_type: &str,
    id: &str,
    is_partial: bool,
) -> Result<Erasure, AdminError> {
    let (tx, erasure) = Box::pin(begin(db, aggregate_type, id, Audit::new("", ""), is_partial)).await?;
    tx.abort().await;
    Ok(Erasure { event_id: None, ..erasure })
}

/// Returns an erasure with its open transaction.
async fn begin(
    db: &DatabaseConnection,
    aggregate_type: &str,
    id: &str,
    audit: Audit<'_>,
    is_partial: bool,
) -> Result<(Tx, Erasure), AdminError> {
    let linked = AggregateDescriptor::all().find(|known| known.name == aggregate_type);
    let (aggregate, sequence_name) = if let Some(known) = linked {
        (known.name, known.sequence_name)
    } else {
        let declared = names::declared(db).await?.remove_entry(aggregate_type);
        let (name, sequence_name) = declared.ok_or_else(|| AdminError::UnknownAggregate(aggregate_type.to_owned()))?;
        (intern(name), intern(sequence_name))
    };
    let aggregate_id = if id.chars().count() > MAX_AGGREGATE_ID || id.contains('\0') {
        Err(SaveError::Key { aggregate, problem: "key is too long or contains U+0000".into() })
    } else {
        Ok(id.to_owned())
    };
    let audit = [audit.actor.to_owned(), audit.reason.to_owned()];
    let tx = Tx::open(db, read_committed(db)).await.map_err(StoreError::from)?;
    let request = EraseRequest { aggregate, sequence_name, aggregate_id, audit, is_partial };
    let result = erase_aggregate(&tx, request).await;
    match result {
        Ok(erasure) => Ok((tx, erasure)),
        Err(error) => {
            tx.abort().await;
            Err(AdminError::Erase(Box::new(error)))
        }
    }
}
