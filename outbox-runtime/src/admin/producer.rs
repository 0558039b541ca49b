//! The ID that distinguishes an outbox's sequences from those of other services.

use sea_orm::DatabaseConnection;

use super::error::AdminError;
use crate::{db::StoreError, event::MAX_PRODUCER_ID, store::outbox::producer};

/// Returns the outbox's producer ID, which is part of every event's [`OrderingKey`](crate::event::OrderingKey).
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn producer_id(db: &DatabaseConnection) -> Result<String, StoreError> {
    producer::id(db).await
}

/// Replaces the random producer ID that the migration generated. No two outboxes of a consumer may have the same ID.
///
/// The ID can only change before the first event is saved, and changing it requires the privileges of the tables'
/// owner. Setting the current ID does nothing, so you can call this after `migrate` at every startup.
///
/// A concurrent first save either commits first, in which case this call fails, or uses the new ID. The save can also
/// fail if its transaction's snapshot is older than the change.
///
/// # Errors
/// Returns [`AdminError`] if `id` is invalid, the outbox has ever stored an event, or a statement fails.
pub async fn set_producer_id(db: &DatabaseConnection, id: &str) -> Result<(), AdminError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=MAX_PRODUCER_ID).contains(&id.len()) || !id.bytes().all(is_allowed) {
        return Err(AdminError::InvalidProducerId(id.to_owned()));
    }
    if producer::id(db).await? == id {
        return Ok(());
    }
    // Check without locks first, so that a misconfigured instance cannot block the saves of other instances.
    let result = if producer::is_used(db).await? { Ok(()) } else { producer::set_if_unused(db, id).await };
    // Another instance may have set the same ID meanwhile.
    let current = producer::id(db).await?;
    if current == id {
        return Ok(());
    }
    result?;
    Err(AdminError::ProducerIdInUse { current })
}
