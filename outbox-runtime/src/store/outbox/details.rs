//! Loads a stored event with its publication and repair, for display.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use crate::{
    db::{Decode as _, Dialect, FromRow, Row as _, StoreError, autocommit},
    event::{redacted, secret},
    store::preview,
};

/// An event in the log, with its publication time and repair.
#[derive(Clone, derive_more::Debug, PartialEq, FromRow)]
#[non_exhaustive]
pub struct EventDetails {
    /// Unique ID of the event.
    pub event_id: Uuid,
    /// Name of the aggregate at the time the event was emitted.
    pub aggregate_type: String,
    /// ID of the aggregate.
    pub aggregate_id: String,
    /// The producer ID in the event's [`OrderingKey`](crate::event::OrderingKey).
    pub producer_id: String,
    /// The name in the event's ordering key.
    pub sequence_name: String,
    /// The ID in the event's ordering key.
    pub sequence_id: String,
    /// Sequence number within the aggregate, starting at 1.
    pub aggregate_sequence: i64,
    /// Wire name of the event.
    pub event_type: String,
    /// Schema version of `payload`.
    pub schema_version: i32,
    /// The original payload, even if the event was repaired. Secret fields are empty.
    #[debug("{}", redacted(event_type, u16::try_from(*schema_version).unwrap_or(0), payload))]
    #[row(try_with = decode_payload)]
    pub payload: serde_json::Value,
    /// Headers such as the correlation ID and trace context.
    pub headers: serde_json::Value,
    /// When the event was emitted, by the application's clock.
    pub occurred_at: DateTime<Utc>,
    /// When the event was stored, by the database clock.
    pub recorded_at: DateTime<Utc>,
    /// When the event was published, by the database clock. Only recorded for [late](crate::retention::Retention::For)
    /// publications.
    pub published_at: Option<DateTime<Utc>>,
    /// The repair that was published in place of the event.
    #[row(try_with = decode_repair)]
    pub repair: Option<RepairDetails>,
}

/// A replacement payload or skip marker that was published in place of an event.
#[derive(Clone, derive_more::Debug, PartialEq, FromRow)]
#[non_exhaustive]
pub struct RepairDetails {
    /// `replace` or `skip`.
    pub kind: String,
    /// The published payload.
    // The event type is not available here, so the payload is redacted as that of an unknown type.
    #[debug("{:?}", payload.as_ref().map(|payload| redacted("", 0, payload)))]
    #[row(try_with = decode_repair_payload)]
    pub payload: Option<serde_json::Value>,
    /// Schema version of `payload`.
    #[row("repair_version")]
    pub schema_version: Option<i32>,
    /// The person or process that made the repair.
    pub actor: String,
    /// The reason given for the repair.
    pub reason: String,
    /// When the repair was made, by the database clock.
    pub repaired_at: DateTime<Utc>,
}

/// Returns the event, if it is in the log. Its payloads are only [previews](preview).
pub(crate) async fn load(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<EventDetails>, StoreError> {
    let dialect = Dialect::of(db)?;
    let [payload, repair_payload] = ["e.payload", "r.payload"].map(|column| preview::as_text(dialect, column));
    let sql = format!(
        "SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version,
           e.producer_id, e.sequence_name, e.sequence_id, {payload} AS payload, e.headers, e.occurred_at, e.recorded_at,
           u.published_at,
           r.kind, {repair_payload} AS repair_payload, r.schema_version AS repair_version, r.actor, r.reason,
           r.repaired_at
         FROM outbox_events e
         LEFT JOIN outbox_published u ON u.event_id = e.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
         WHERE e.event_id = $1"
    );
    let row = autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await?;
    let details = row.decode::<EventDetails>().map_err(|error| StoreError::Corrupt {
        table: "outbox_events",
        found: format!("failed to decode event {event_id}: {error}"),
    })?;
    Ok(details.map(without_secrets))
}

fn without_secrets(mut event: EventDetails) -> EventDetails {
    let headers = serde_json::from_value(event.headers.clone()).unwrap_or_default();
    let replacement = event.repair.as_mut().filter(|repair| repair.kind == "replace");
    let replacement = replacement.and_then(|repair| repair.schema_version.zip(repair.payload.as_mut()));
    for (version, payload) in replacement.into_iter().chain([(event.schema_version, &mut event.payload)]) {
        secret::clear_payload(&event.event_type, u16::try_from(version).unwrap_or(0), &headers, payload);
    }
    event
}

fn decode_repair(row: &QueryResult) -> Result<Option<RepairDetails>, DbErr> {
    let is_repaired = row.get::<Option<String>>("kind")?.is_some();
    is_repaired.then(|| RepairDetails::from_row(row)).transpose()
}

fn decode_payload(row: &QueryResult) -> Result<serde_json::Value, DbErr> {
    Ok(decode_preview(row, "payload")?.unwrap_or_default())
}

fn decode_repair_payload(row: &QueryResult) -> Result<Option<serde_json::Value>, DbErr> {
    decode_preview(row, "repair_payload")
}

fn decode_preview(row: &QueryResult, column: &str) -> Result<Option<serde_json::Value>, DbErr> {
    let text: Option<String> = row.get(column)?;
    text.as_deref().map(preview::parse).transpose().map_err(|error| DbErr::Json(error.to_string()))
}
