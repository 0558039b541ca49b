//! Recent throughput and the audit log.

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{migrations::installed_schemas, repair::Target};
use crate::{
    db::StoreError,
    store::{
        migrations::Schema,
        stats::activity::{self, AuditEntry, Throughput},
    },
};

/// Counts the events that the outbox has recently recorded, or that a consumer has recently processed.
///
/// Reads at most 10,000 index entries. Events that cleanup has deleted are not counted.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn throughput(db: &DatabaseConnection, target: Target<'_>) -> Result<Throughput, StoreError> {
    let consumer = if let Target::Consumer(name) = target { Some(name) } else { None };
    activity::throughput(db, consumer).await
}

/// Returns up to `limit` repairs of events and sagas, newest first. `before` is the last ID of the previous page.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn audit_log(
    db: &DatabaseConnection,
    before: Option<Uuid>,
    limit: u32,
) -> Result<Vec<AuditEntry>, StoreError> {
    let mut entries = Vec::new();
    for schema in installed_schemas(db).await? {
        entries.extend(activity::audit_log(db, schema == Schema::Inbox, before.unwrap_or(Uuid::max()), limit).await?);
    }
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.id));
    entries.truncate(limit as usize);
    Ok(entries)
}
