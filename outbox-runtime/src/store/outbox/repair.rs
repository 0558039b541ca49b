//! Retrying and repairing quarantined events.
//!
//! A repair never modifies the log. It adds a row to `outbox_repairs`, which relays overlay on the original event,
//! and a permanent entry to `outbox_audit`. The feed's readers get the original.
//!
//! The table `outbox_repairs` has the columns `event_id`, `kind`, `payload`, `schema_version`, `actor`, `reason` and
//! `repaired_at`. Consumers of the feed get the original event.

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult, Statement};
use uuid::Uuid;

use super::pending;
use crate::{
    db::{
        Decode as _, Dialect, FromRow, Insert, Row as _, StoreError, TransactionGuard, TxError, autocommit, begin,
        read_committed,
    },
    event::{Envelope, Headers, StoredError, TENANT_HEADER, headers::tenant_of, secret},
    store::{
        parked_event::ParkedEvent,
        parked_selection::{ParkedSelection, TRACKED_TYPE},
        preview,
    },
};

/// The schema version of the marker that is published in place of a skipped event.
pub(crate) const SKIP_MARKER_VERSION: u16 = 1;

/// Returns the type, version and a [preview] of the payload of a logged event, with any repair applied.
///
/// Returns `None` if the event is missing from the log or its payload is not JSON.
pub(crate) async fn content(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<Envelope>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT e.event_type, COALESCE(r.schema_version, e.schema_version) AS schema_version, {} AS payload,
           {} AS headers
         FROM outbox_events e LEFT JOIN outbox_repairs r ON r.event_id = e.event_id WHERE e.event_id = $1",
        preview::as_text(dialect, "COALESCE(r.payload, e.payload)"),
        preview::as_text(dialect, "e.headers")
    );
    let select = dialect.statement(sql, [dialect.uuid(event_id)]);
    let Some(row) = autocommit::query_one(db, &select).await? else { return Ok(None) };
    let (event_type, version, text) = <(String, u16, String)>::from_row(&row)?;
    let headers: String = row.get("headers")?;
    let Ok(mut payload) = preview::parse(&text) else { return Ok(None) };
    secret::clear_payload(&event_type, version, &serde_json::from_str(&headers).unwrap_or_default(), &mut payload);
    Ok(Some(Envelope::new(event_type, version, payload)))
}

/// Returns the IDs of all skipped and replaced events.
pub(crate) async fn repaired_ids(db: &DatabaseConnection) -> Result<Vec<Uuid>, StoreError> {
    autocommit::fetch_all(db, &Dialect::of(db)?.statement("SELECT event_id FROM outbox_repairs", [])).await
}

/// Returns the event if it is pending and cannot be decoded. The relay never holds it.
pub(crate) async fn find_corrupt(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<ParkedEvent>, StoreError> {
    let Some(problem) = pending::corruption(db, event_id).await? else { return Ok(None) };
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT event_id, {TRACKED_TYPE} AS tracked_type, aggregate_id, sequence_id, aggregate_sequence,
           event_type AS type_name, 'rejected' AS reason, recorded_at AS since, NULL AS last_error,
           0 AS attempt_count, NULL AS last_applied_sequence, FALSE AS will_retry, FALSE AS was_made_due,
           (SELECT count(*) FROM outbox_audit a WHERE a.event_id = $1) AS revision
         FROM outbox_events WHERE event_id = $1"
    );
    let event = autocommit::fetch_optional(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await?;
    let stored_error = Some(StoredError::without_kind(&problem));
    Ok(event.map(|event: ParkedEvent| ParkedEvent { error: Some(problem), stored_error, ..event }))
}

/// Resets the event's attempt count and makes it due, if it is quarantined or being retried.
fn retry_statement(dialect: Dialect, event_id: Uuid) -> Statement {
    let now = dialect.now();
    let update = format!("UPDATE outbox_holds SET state = 'retrying', attempt_count = 0, retry_at = {now}");
    let filter = "event_id = $1 AND state IN ('quarantined', 'retrying')";
    let sql = match dialect {
        // The relay waits for this row lock, so limit how long a stalled repair transaction can keep it.
        Dialect::Postgres => format!(
            "WITH idle_timeout AS MATERIALIZED (SELECT set_config('idle_in_transaction_session_timeout', '10s', true))
             {update} FROM idle_timeout WHERE {filter}"
        ),
        Dialect::MySql => format!("{update} WHERE {filter}"),
        // The relay detects a repair by a changed `retry_at`. Add a microsecond if the clock has not advanced.
        Dialect::Sqlite => format!("{update} + (retry_at IS {now}) WHERE {filter}"),
    };
    dialect.statement(sql, [dialect.uuid(event_id)])
}

/// Retries the selected events and returns their number.
pub(crate) async fn retry_all(
    db: &DatabaseConnection,
    selection: &ParkedSelection<'_>,
    [actor, reason]: [&str; 2],
) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let table = selection.table();
    let (condition, values) = selection.condition(dialect);
    // MySQL only allows a subquery on the table being updated if it is materialized, which `DISTINCT` ensures.
    let sql = format!(
        "UPDATE outbox_holds SET state = 'retrying', retry_at = {now}, attempt_count = 0
         WHERE state = 'quarantined' AND event_id IN (
           SELECT event_id FROM (SELECT DISTINCT event_id FROM {table} WHERE {condition}) selected)"
    );
    // The entry comes first, so that a crash cannot leave a retry unrecorded.
    let entry = audit_entry(dialect, Uuid::nil(), ["retry_all", actor, reason])
        .value("aggregate_type", selection.aggregate_type.clone())
        .value("tenant", selection.filter.tenant.map(str::to_owned))
        .value("event_type", selection.filter.event_type.map(str::to_owned))
        .build("");
    autocommit::execute(db, &entry).await?;
    autocommit::execute(db, &dialect.statement(sql, values)).await
}

/// A payload to publish in place of an event's original payload.
pub(crate) struct Repair<'a> {
    pub(crate) event_id: Uuid,
    /// `replace` or `skip`.
    pub(crate) kind: &'static str,
    pub(crate) payload: &'a serde_json::Value,
    pub(crate) schema_version: u16,
    pub(crate) actor: &'a str,
    pub(crate) reason: &'a str,
}

/// Starts an entry of the audit log with the columns that every entry has.
pub(super) fn audit_entry(dialect: Dialect, event_id: Uuid, [kind, actor, reason]: [&str; 3]) -> Insert {
    Insert::new(dialect, "outbox_audit")
        .default_now("repaired_at")
        .value("audit_id", dialect.uuid(Uuid::now_v7()))
        .value("event_id", dialect.uuid(event_id))
        .value("kind", kind)
        .value("actor", actor)
        .value("reason", reason)
}

pub(super) async fn audit(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    event_id: Uuid,
    fields: [&str; 3],
) -> Result<(), DbErr> {
    // On MariaDB, `INSERT ... SELECT` would lock the event, and wait for a transaction that is erasing it.
    let select = format!(
        "SELECT aggregate_type, aggregate_id, event_type, aggregate_sequence, sequence_id, {} AS headers
         FROM outbox_events WHERE event_id = $1",
        preview::as_text(dialect, "headers")
    );
    let event = tx.query_one_raw(dialect.statement(select, [dialect.uuid(event_id)])).await?;
    let tenant = event.as_ref().map(tenant).transpose()?.flatten();
    let mut entry = audit_entry(dialect, event_id, fields).value("tenant", tenant);
    for column in ["aggregate_type", "aggregate_id", "event_type"] {
        entry = entry.value(column, event.as_ref().map(|row| row.get::<String>(column)).transpose()?);
    }
    let sequence = event.map(|row| row.get::<i64>("aggregate_sequence")).transpose()?;
    tx.execute_raw(entry.value("aggregate_sequence", sequence).build("")).await.map(drop)
}

/// Returns the tenant of a logged event. Prefers the ID of its sequence, because the headers may be corrupt.
fn tenant(event: &QueryResult) -> Result<Option<String>, DbErr> {
    let mut headers: Headers = serde_json::from_str(&event.get::<String>("headers")?).unwrap_or_default();
    let of_sequence = tenant_of(&event.get::<String>("sequence_id")?, &event.get::<String>("aggregate_id")?);
    Ok(of_sequence.or_else(|| headers.remove(TENANT_HEADER)))
}

/// A transaction that locks an event's hold, so that the relay sees the retry and the repair together.
pub(crate) struct RepairTransaction {
    tx: TransactionGuard,
    dialect: Dialect,
    is_held: bool,
    state: EventRow,
}

/// The type and version are `None` if the event is missing from the log.
#[derive(FromRow)]
struct EventRow {
    event_type: Option<String>,
    schema_version: Option<i32>,
    pending: i64,
    revision: i64,
}

impl RepairTransaction {
    /// Locks the event's hold, if it has one, and makes it due.
    pub(crate) async fn begin(db: &DatabaseConnection, event_id: Uuid) -> Result<Self, StoreError> {
        let dialect = Dialect::of(db)?;
        let tx = begin(db, read_committed(db)).await?;
        let is_held = tx.execute_raw(retry_statement(dialect, event_id)).await?.rows_affected() > 0;
        let sql = "SELECT e.event_type, e.schema_version,
                     (SELECT count(*) FROM outbox_pending p WHERE p.event_id = $1) AS pending,
                     (SELECT count(*) FROM outbox_audit a WHERE a.event_id = $1) AS revision
                   FROM (SELECT 1 AS one) single_row LEFT JOIN outbox_events e ON e.event_id = $1";
        let row = tx.query_one_raw(dialect.statement(sql, [dialect.uuid(event_id)])).await?;
        let state = row.decode()?.ok_or(StoreError::RowMissing { table: "outbox_events" })?;
        Ok(Self { tx, dialect, is_held, state })
    }

    /// Returns whether the event is quarantined or being retried.
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Returns `false` if the event has been published, and only its hold remains.
    pub(crate) fn is_pending(&self) -> bool {
        self.state.pending > 0
    }

    /// Returns the number of earlier repairs of the event.
    pub(crate) fn revision(&self) -> i64 {
        self.state.revision
    }

    /// Records a retry of the locked event and commits.
    pub(crate) async fn commit_retry(self, event_id: Uuid, actor: &str, reason: &str) -> Result<(), StoreError> {
        audit(&self.tx, self.dialect, event_id, ["retry", actor, reason]).await?;
        Ok(self.tx.commit().await.map_err(TxError::from_commit)?)
    }

    /// Returns the event's original type and schema version, or `None` if it is missing from the log.
    pub(crate) fn original(&self) -> Option<(&str, i32)> {
        self.state.event_type.as_deref().zip(self.state.schema_version)
    }

    /// Stores and audits `repair` of the locked event, overwriting any earlier one, and commits.
    pub(crate) async fn commit(self, repair: &Repair<'_>) -> Result<(), StoreError> {
        let Self { tx, dialect, .. } = self;
        let Repair { event_id, kind, payload, schema_version, actor, reason } = *repair;
        let upsert = Insert::new(dialect, "outbox_repairs")
            .value("event_id", dialect.uuid(event_id))
            .value("kind", kind)
            .value("payload", payload.clone())
            .value("schema_version", i32::from(schema_version))
            .value("actor", actor)
            .value("reason", reason)
            .expr("repaired_at", dialect.now())
            .upsert(&["event_id"]);
        tx.execute_raw(upsert).await?;
        audit(&tx, dialect, event_id, [kind, actor, reason]).await?;
        Ok(tx.commit().await.map_err(TxError::from_commit)?)
    }

    pub(crate) async fn rollback(self) -> Result<(), StoreError> {
        Ok(self.tx.rollback().await?)
    }
}
