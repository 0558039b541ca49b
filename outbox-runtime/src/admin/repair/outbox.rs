//! Repairs of events that a relay could not publish.

use sea_orm::DatabaseConnection;
use serde_json::json;
use uuid::Uuid;

use super::types::{Audit, Change, Replacement, Request};
use crate::{
    admin::error::AdminError,
    notify::signal,
    store::{
        outbox::repair::{self, Repair, RepairTransaction, SKIP_MARKER_VERSION},
        quarantine::{self, Selection},
    },
};

/// Returns the type of a held event, or `None` if it is missing from the log.
async fn held_type(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<String>, AdminError> {
    let selection = Selection { event_id: Some(event_id), ..Selection::default() };
    let row = quarantine::list(db, &selection, 1).await?.pop();
    Ok(row.ok_or(AdminError::NotHeld(event_id))?.event_type)
}

pub(super) async fn check(db: &DatabaseConnection, event_id: Uuid, change: &Change) -> Result<(), AdminError> {
    if matches!(change, Change::Skip) && Box::pin(repair::find_corrupt(db, event_id)).await?.is_some() {
        return Ok(());
    }
    match change {
        Change::Retry | Change::Skip => held_type(db, event_id).await.map(drop),
        Change::Replace(replacement) => {
            let stored = held_type(db, event_id).await?.ok_or(AdminError::NotInLog(event_id))?;
            replacement.check_type(event_id, &stored)
        }
        Change::AcceptGap => Err(AdminError::NoGap(event_id)),
        Change::Discard => Err(AdminError::NotDiscardable(event_id)),
    }
}

pub(super) async fn apply(db: &DatabaseConnection, request: Request<'_>, change: &Change) -> Result<(), AdminError> {
    match change {
        Change::Retry => retry(db, request).await,
        Change::Replace(replacement) => replace(db, request, replacement).await,
        Change::Skip => skip(db, request).await,
        Change::AcceptGap => Err(AdminError::NoGap(request.event_id)),
        Change::Discard => Err(AdminError::NotDiscardable(request.event_id)),
    }
}

async fn retry(db: &DatabaseConnection, request: Request<'_>) -> Result<(), AdminError> {
    let Request { event_id, audit, .. } = request;
    // Retrying a published event releases the events behind its hold.
    lock(db, request).await?.commit_retry(event_id, audit.actor, audit.reason).await?;
    signal::repaired();
    Ok(())
}

async fn replace(db: &DatabaseConnection, request: Request<'_>, replacement: &Replacement) -> Result<(), AdminError> {
    let Request { event_id, audit: Audit { actor, reason }, .. } = request;
    let tx = begin(db, request).await?;
    let result = match tx.original() {
        Some((stored, _)) => replacement.check_type(event_id, stored),
        None => Err(AdminError::NotInLog(event_id)),
    };
    if let Err(error) = result {
        tx.rollback().await?;
        return Err(error);
    }
    let (payload, schema_version) = (&replacement.payload, replacement.version);
    tx.commit(&Repair { event_id, kind: "replace", payload, schema_version, actor, reason }).await?;
    signal::repaired();
    Ok(())
}

async fn skip(db: &DatabaseConnection, request: Request<'_>) -> Result<(), AdminError> {
    let Request { event_id, audit: Audit { actor, reason }, .. } = request;
    let marker =
        |(name, version): (&str, i32)| json!({ "event_type": name, "schema_version": version, "reason": reason });
    let (kind, schema_version) = ("skip", SKIP_MARKER_VERSION);
    match begin(db, request).await {
        Ok(tx) => {
            let payload = &marker(tx.original().unwrap_or_default());
            tx.commit(&Repair { event_id, kind, payload, schema_version, actor, reason }).await?;
        }
        Err(AdminError::NotHeld(_)) => {
            let (row, version) = repair::find_corrupt(db, event_id).await?.ok_or(AdminError::NotHeld(event_id))?;
            request.check_revision(row.revision)?;
            let event_type = row.event_type.unwrap_or_default();
            let payload = &marker((event_type.as_str(), version));
            repair::repair_corrupt(db, &Repair { event_id, kind, payload, schema_version, actor, reason }).await?;
        }
        Err(error) => return Err(error),
    }
    signal::repaired();
    Ok(())
}

async fn begin(db: &DatabaseConnection, request: Request<'_>) -> Result<RepairTransaction, AdminError> {
    let tx = lock(db, request).await?;
    if !tx.is_pending() {
        tx.rollback().await?;
        return Err(AdminError::NotHeld(request.event_id));
    }
    Ok(tx)
}

async fn lock(db: &DatabaseConnection, request: Request<'_>) -> Result<RepairTransaction, AdminError> {
    let tx = RepairTransaction::begin(db, request.event_id).await?.ok_or(AdminError::NotHeld(request.event_id))?;
    if let Err(error) = request.check_revision(tx.revision()) {
        tx.rollback().await?;
        return Err(error);
    }
    Ok(tx)
}
