//! Loads a stored event with its publication and repair, for display.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use crate::{
    db::{Dialect, Row as _, StoreError, autocommit},
    event::redacted,
    store::preview,
};

/// An event in the log, with its publication time and repair.
#[derive(Clone, derive_more::Debug, PartialEq)]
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
    /// The original payload, even if the event was repaired.
    #[debug("{}", redacted(event_type, u16::try_from(*schema_version).unwrap_or(0), payload))]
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
    pub repair: Option<RepairDetails>,
}

/// A replacement payload or skip marker that was published in place of an event.
#[derive(Clone, derive_more::Debug, PartialEq)]
#[non_exhaustive]
pub struct RepairDetails {
    /// `replace` or `skip`.
    pub kind: String,
    /// The published payload.
    // The event type is not available here, so the payload is redacted as that of an unknown type.
    #[debug("{:?}", payload.as_ref().map(|payload| redacted("", 0, payload)))]
    pub payload: Option<serde_json::Value>,
    /// Schema version of `payload`.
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
    row.as_ref().map(decode).transpose().map_err(|error| StoreError::Corrupt {
        table: "outbox_events",
        found: format!("failed to decode event {event_id}: {error}"),
    })
}

fn decode(row: &QueryResult) -> Result<EventDetails, DbErr> {
    let payload = |column: &str| -> Result<Option<serde_json::Value>, DbErr> {
        let text: Option<String> = row.get(column)?;
        text.as_deref().map(preview::parse).transpose().map_err(|error| DbErr::Json(error.to_string()))
    };
    let repair = match row.get::<Option<String>>("kind")? {
        Some(kind) => Some(RepairDetails {
            kind,
            payload: payload("repair_payload")?,
            schema_version: row.get("repair_version")?,
            actor: row.get("actor")?,
            reason: row.get("reason")?,
            repaired_at: row.get("repaired_at")?,
        }),
        None => None,
    };
    Ok(EventDetails {
        event_id: row.get("event_id")?,
        aggregate_type: row.get("aggregate_type")?,
        aggregate_id: row.get("aggregate_id")?,
        producer_id: row.get("producer_id")?,
        sequence_name: row.get("sequence_name")?,
        sequence_id: row.get("sequence_id")?,
        aggregate_sequence: row.get("aggregate_sequence")?,
        event_type: row.get("event_type")?,
        schema_version: row.get("schema_version")?,
        payload: payload("payload")?.unwrap_or_default(),
        headers: row.get("headers")?,
        occurred_at: row.get("occurred_at")?,
        recorded_at: row.get("recorded_at")?,
        published_at: row.get("published_at")?,
        repair,
    })
}
