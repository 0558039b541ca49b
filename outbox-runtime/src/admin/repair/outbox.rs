//! Repairs of events that a relay could not publish.

use sea_orm::DatabaseConnection;
use serde_json::json;
use uuid::Uuid;

use super::types::{Audit, Change, QuarantinedEvent, Reason, RepairFilter, Replacement, Request};
use crate::{
    admin::error::AdminError,
    event::is_shared_sequence,
    notify::signal,
    store::outbox::{
        names,
        repair::{self, QuarantinedRow, Repair, RepairTransaction, SKIP_MARKER_VERSION},
        schedule::{self, ScheduleChange},
    },
};

pub(super) async fn list(
    db: &DatabaseConnection,
    after: Option<Uuid>,
    limit: u32,
) -> Result<Vec<QuarantinedEvent>, AdminError> {
    Ok(repair::list(db, after, limit).await?.into_iter().map(quarantined_event).collect())
}

pub(super) async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<QuarantinedEvent>, AdminError> {
    if let Some(row) = repair::find(db, event_id).await? {
        return Ok(Some(quarantined_event(row)));
    }
    Ok(repair::find_corrupt(db, event_id).await?.map(quarantined_event))
}

pub(super) async fn check(db: &DatabaseConnection, event_id: Uuid, change: &Change) -> Result<(), AdminError> {
    let not_held = || AdminError::NotHeld(event_id);
    match change {
        Change::Retry => repair::find(db, event_id).await?.map(drop).ok_or_else(not_held),
        Change::Skip => find(db, event_id).await?.map(drop).ok_or_else(not_held),
        Change::Replace(replacement) => {
            let row = repair::find(db, event_id).await?.ok_or_else(not_held)?;
            let (stored, ..) = row.event.ok_or(AdminError::NotInLog(event_id))?;
            replacement.check_type(event_id, &stored)
        }
        Change::AcceptGap => Err(AdminError::NoGap(event_id)),
        Change::Discard => Err(AdminError::NotDiscardable(event_id)),
        Change::Cancel | Change::Release => {
            schedule::find(db, event_id).await?.map(drop).ok_or(AdminError::NotScheduled(event_id))
        }
    }
}

pub(super) async fn apply(db: &DatabaseConnection, request: Request<'_>, change: &Change) -> Result<(), AdminError> {
    match change {
        Change::Retry => retry(db, request).await,
        Change::Replace(replacement) => replace(db, request, replacement).await,
        Change::Skip => skip(db, request).await,
        Change::AcceptGap => Err(AdminError::NoGap(request.event_id)),
        Change::Discard => Err(AdminError::NotDiscardable(request.event_id)),
        Change::Cancel => {
            let Audit { actor, reason } = request.audit;
            end_schedule(db, request, "cancel", ScheduleChange::Cancel { actor, reason }).await
        }
        Change::Release => end_schedule(db, request, "release", ScheduleChange::Release).await,
    }
}

async fn end_schedule(
    db: &DatabaseConnection,
    request: Request<'_>,
    kind: &str,
    change: ScheduleChange<'_>,
) -> Result<(), AdminError> {
    let Request { event_id, audit: Audit { actor, reason }, .. } = request;
    // Every audited change ends the schedule, so a scheduled event has no audit entries.
    request.check_revision(0)?;
    if !schedule::apply_audited(db, event_id, change, [kind, actor, reason]).await? {
        return Err(AdminError::NotScheduled(event_id));
    }
    signal::repaired();
    Ok(())
}

async fn retry(db: &DatabaseConnection, request: Request<'_>) -> Result<(), AdminError> {
    let Request { event_id, audit, .. } = request;
    // Retrying a published event releases the events behind its hold.
    lock(db, request).await?.commit_retry(event_id, audit.actor, audit.reason).await?;
    signal::repaired();
    Ok(())
}

/// Returns the name under which the filter's aggregate type is held.
pub(super) async fn sequence_name(
    db: &DatabaseConnection,
    filter: &RepairFilter<'_>,
) -> Result<Option<String>, AdminError> {
    let Some(name) = filter.aggregate_type else { return Ok(None) };
    Ok(Some(names::resolve(db, name, None).await?))
}

pub(super) async fn retry_all(
    db: &DatabaseConnection,
    filter: &RepairFilter<'_>,
    audit: Audit<'_>,
) -> Result<u64, AdminError> {
    let name = sequence_name(db, filter).await?;
    let count = repair::retry_all(db, name.as_deref(), filter.event_type, [audit.actor, audit.reason]).await?;
    signal::repaired();
    Ok(count)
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
            let row = repair::find_corrupt(db, event_id).await?.ok_or(AdminError::NotHeld(event_id))?;
            request.check_revision(row.revision)?;
            let (event_type, version, _) = row.event.unwrap_or_default();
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

fn quarantined_event(row: QuarantinedRow) -> QuarantinedEvent {
    let (event_type, version, payload) = row.event.unwrap_or_default();
    QuarantinedEvent {
        event_id: row.event_id,
        aggregate_type: row
            .aggregate_type
            .filter(|_| is_shared_sequence(&row.sequence_name))
            .unwrap_or_else(|| row.sequence_name.clone()),
        sequence_name: Some(row.sequence_name),
        aggregate_id: row.aggregate_id,
        aggregate_sequence: row.aggregate_sequence,
        event_type,
        schema_version: u16::try_from(version).unwrap_or(0),
        payload,
        headers: None,
        reason: if row.is_replaced { Reason::ReplacementRejected } else { Reason::Rejected },
        attempts: row.attempts,
        error: row.error,
        since: row.since,
        last_applied_sequence: None,
        revision: row.revision,
    }
}
