//! The ID that distinguishes an outbox's sequences from those of others, and moving sequences between outboxes.

use sea_orm::DatabaseConnection;

use super::error::AdminError;
use crate::{
    aggregate::{Append, OutboxTransaction, key},
    db::{Dialect, StoreError, autocommit},
    event::{MAX_PRODUCER_ID, excerpt, is_shared_sequence},
    store::outbox::{
        producer,
        timers::{self, Owner},
    },
    telemetry::propagation,
};

/// Returns the outbox's producer ID, which is part of the [`OrderingKey`](crate::event::OrderingKey) of every
/// sequence that starts in this outbox.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn producer_id(db: &DatabaseConnection) -> Result<String, StoreError> {
    producer::id(db).await
}

/// Replaces the random producer ID that the migration generated. No two outboxes of a consumer may have the same ID.
///
/// Existing sequences keep their ID, so consumers see no gap. A change requires the privileges of the tables' owner.
/// Setting the current ID does nothing, so you can call this after `migrate` at every startup.
///
/// # Errors
/// Returns [`AdminError`] if `id` is invalid or a statement fails.
pub async fn set_producer_id(db: &DatabaseConnection, id: &str) -> Result<(), AdminError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=MAX_PRODUCER_ID).contains(&id.len()) || !id.bytes().all(is_allowed) {
        return Err(AdminError::Invalid(format!(
            "invalid producer ID {id:?}; use 1 to {MAX_PRODUCER_ID} ASCII letters, digits, `.`, `_` or `-`",
            id = excerpt(id)
        )));
    }
    if producer::id(db).await? == id {
        return Ok(());
    }
    autocommit::check_enabled(db).await?;
    Ok(producer::set_id(db, id).await?)
}

/// Copies the sequence of the aggregate `id` to another outbox, where its next event continues that sequence. Returns
/// the last sequence number, or `None` if the aggregate has no events.
///
/// Call this while moving the aggregate's rows to another shard. Commit `to` first, direct the aggregate's requests
/// there, and then commit `from`, which blocks its saves until then. The copy can be repeated after a failure, and an
/// aggregate can move back. For a tenant's aggregate, call it inside [`with_tenant`](crate::aggregate::with_tenant).
///
/// Once `from` has committed, appends there fail with [`SaveError::Moved`](crate::aggregate::SaveError::Moved). If `to`
/// was rolled back nevertheless, set `outbox_sequences.moved_after` to null in the first outbox. Its role needs the
/// privileges of `outbox_writer`.
///
/// Stored events stay in the first outbox, whose relay publishes them. Consumers park the events that overtake them.
/// Receivers that do not park, such as webhooks, keep the order only if those events are published before the first
/// save in the new outbox. To a replay of one outbox, the events in the other look like deleted history.
///
/// Cancel the aggregate's timers first, and schedule them again in the new outbox. Idempotency keys do not move either,
/// so copy the rows of requests that may still be retried.
///
/// # Errors
/// Returns [`AdminError::Refused`] if the aggregate belongs to a shared sequence, has a timer or
/// has already moved, if the tenant scope is wrong, or if the target has another aggregate with this ID. Returns
/// [`AdminError::Store`] if a statement fails.
#[doc(alias("shard", "move"))]
pub async fn copy_sequence<A: Append>(
    from: &impl OutboxTransaction,
    to: &impl OutboxTransaction,
    id: A::Key,
) -> Result<Option<i64>, AdminError> {
    let name = A::__SEQUENCE_NAME;
    let refuse = |reason: String| {
        AdminError::Refused(format!(
            "cannot copy the sequence of aggregate `{aggregate}`: {reason}",
            aggregate = A::__NAME
        ))
    };
    if is_shared_sequence(name) {
        return Err(refuse("other aggregates share it, and it can continue in only one outbox".to_owned()));
    }
    let id = key::encode(A::__NAME, id.into()).map_err(|error| refuse(error.to_string()))?;
    let id = propagation::tenant_sequence_id(A::__NAME, &id);
    // A sequence from before the aggregate required a tenant can still move.
    if !propagation::is_tenant_missing(A::__NAME) {
        propagation::check_tenant(A::__NAME).map_err(|problem| refuse(problem.to_owned()))?;
    }
    let Some(source) = producer::lock_sequence(from, name, &id).await.map_err(StoreError::from)? else {
        if propagation::is_tenant_missing(A::__NAME) {
            return Err(refuse("the aggregate requires a tenant; use `with_tenant`".to_owned()));
        }
        return Ok(None);
    };
    if source.moved_after.is_some() {
        return Err(refuse(format!("`{id}` has already moved out of the source")));
    }
    // The two transactions do not commit together, so a copied timer could fire in both outboxes.
    let owner = Owner::new(A::__NAME, name, id.clone());
    let lock = Dialect::of(from)?.for_update();
    if let Some(timer) = timers::of_owner(from, &owner, lock).await.map_err(StoreError::from)?.first() {
        return Err(refuse(format!(
            "it has the timer `{}`; cancel it, and schedule it again after the move",
            timer.name
        )));
    }
    let target = producer::lock_sequence(to, name, &id).await.map_err(StoreError::from)?;
    if let Some(target) = &target {
        // Deleting the old row after a move without events leaves such a sequence.
        let is_unused =
            !target.has_history() && timers::of_owner(to, &owner, "").await.map_err(StoreError::from)?.is_empty();
        if target.producer_id != source.producer_id && !is_unused {
            return Err(refuse(format!("the target has another aggregate with the ID `{id}`")));
        }
        if target.last_sequence > source.last_sequence {
            return Err(refuse(format!("the target has later events of `{id}`, so it has already moved")));
        }
    }
    producer::write_sequence(to, name, &id, &source, target.is_some()).await?;
    producer::mark_moved(from, name, &id).await?;
    Ok(Some(source.last_sequence))
}
