//! Retrying and repairing quarantined events.
//!
//! A repair never modifies the log. It adds a row to `outbox_repairs`, which relays overlay on the original event,
//! and a permanent entry to `outbox_audit`. The feed's readers get the original.
//!
//! The table `outbox_repairs` has the columns `event_id`, `kind`, `payload`, `schema_version`, `actor`, `reason` and
//! `repaired_at`. Consumers of the feed get the original event.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Statement, Value};
use serde_json::{Value as Json, json};
use uuid::Uuid;

use super::{
    lists::{ColumnType, List},
    pending,
};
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

/// The condition that a hold is quarantined or being retried.
const IS_HELD: &str = "state IN ('quarantined', 'retrying')";

/// The relay waits for the lock on a hold, so this limits how long a stalled repair can keep it on PostgreSQL.
const WITH_IDLE_TIMEOUT: &str =
    "WITH idle_timeout AS MATERIALIZED (SELECT set_config('idle_in_transaction_session_timeout', '10s', true))";

const EVENT_ID: (&str, ColumnType) = ("event_id", ColumnType::Uuid);

/// Returns the payload that is published in place of a skipped event.
pub(crate) fn skip_marker(event_type: &str, schema_version: i32, reason: &str) -> Json {
    json!({ "event_type": event_type, "schema_version": schema_version, "reason": reason })
}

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

/// Returns SQL for the `retry_at` of a repaired hold.
fn due_now(dialect: Dialect) -> String {
    let now = dialect.now();
    // The relay detects a repair by a changed `retry_at`. Add a microsecond if the clock has not advanced.
    if dialect == Dialect::Sqlite { format!("{now} + (retry_at IS {now})") } else { now.to_owned() }
}

/// Resets the event's attempt count and makes it due, if it is quarantined or being retried.
fn retry_statement(dialect: Dialect, event_id: Uuid) -> Statement {
    let (with, from) = if dialect == Dialect::Postgres { (WITH_IDLE_TIMEOUT, "FROM idle_timeout") } else { ("", "") };
    let sql = format!(
        "{with} UPDATE outbox_holds SET state = 'retrying', attempt_count = 0, retry_at = {} {from}
         WHERE event_id = $1 AND {IS_HELD}",
        due_now(dialect)
    );
    dialect.statement(sql.trim_start(), [dialect.uuid(event_id)])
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
    pub(crate) payload: &'a Json,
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

/// The columns of a logged event that a repair needs.
#[derive(FromRow)]
struct LoggedEvent {
    event_id: Uuid,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_sequence: i64,
    event_type: String,
    schema_version: i32,
    sequence_name: String,
    sequence_id: String,
    headers: String,
}

impl LoggedEvent {
    /// Reads the events without locking them, and omits those that are missing from the log.
    ///
    /// On MariaDB, a statement that writes or locks would also lock the events that it reads, and wait for a
    /// transaction that is erasing them.
    async fn read(tx: &TransactionGuard, dialect: Dialect, ids: &[Uuid]) -> Result<Vec<Self>, DbErr> {
        let list = List::new(dialect, [EVENT_ID], ids.iter().map(|id| [json!(id)]));
        let sql = format!(
            "SELECT outbox_events.event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
               schema_version, sequence_name, sequence_id, {} AS headers
             FROM {}",
            preview::as_text(dialect, "headers"),
            list.join("outbox_events", &["event_id"])
        );
        list.query(tx, &sql).await
    }

    /// Prefers the ID of the event's sequence, because the headers may be corrupt.
    fn tenant(&self) -> Option<String> {
        tenant_of(&self.sequence_id, &self.aggregate_id)
            .or_else(|| serde_json::from_str::<Headers>(&self.headers).ok()?.remove(TENANT_HEADER))
    }
}

/// Lists the holds of `events` by their primary key. The table has no index on `event_id`.
fn holds_of(dialect: Dialect, events: &[LoggedEvent]) -> List {
    let columns = [("sequence_name", ColumnType::Text), ("sequence_id", ColumnType::Text), EVENT_ID];
    let rows = events.iter().map(|event| [json!(event.sequence_name), json!(event.sequence_id), json!(event.event_id)]);
    List::new(dialect, columns, rows)
}

/// Adds an audit entry for each of `ids`. `logged` has those that are in the log.
async fn audit(
    tx: &TransactionGuard,
    dialect: Dialect,
    ids: &[Uuid],
    logged: &[LoggedEvent],
    fields: [&str; 3],
) -> Result<(), DbErr> {
    let columns = [
        ("audit_id", ColumnType::Uuid),
        EVENT_ID,
        ("tenant", ColumnType::Text),
        ("aggregate_type", ColumnType::Text),
        ("aggregate_id", ColumnType::Text),
        ("event_type", ColumnType::Text),
        ("aggregate_sequence", ColumnType::Integer),
    ];
    let list = List::new(
        dialect,
        columns,
        ids.iter().map(|id| {
            let event = logged.iter().find(|event| event.event_id == *id);
            [
                json!(Uuid::now_v7()),
                json!(id),
                json!(event.and_then(LoggedEvent::tenant)),
                json!(event.map(|event| &event.aggregate_type)),
                json!(event.map(|event| &event.aggregate_id)),
                json!(event.map(|event| &event.event_type)),
                json!(event.map(|event| event.aggregate_sequence)),
            ]
        }),
    );
    let names = columns.map(|(name, _)| name).join(", ");
    let sql = format!(
        "INSERT INTO outbox_audit ({names}, kind, actor, reason, repaired_at) SELECT {names}, $2, $3, $4, {} FROM {} j",
        dialect.now(),
        list.table()
    );
    list.execute_with(tx, &sql, &fields.map(Value::from)).await.map(drop)
}

/// Stores the payload to publish for each event, overwriting any earlier one. The holds must be locked.
async fn store_repairs(
    tx: &TransactionGuard,
    dialect: Dialect,
    payloads: &[(Uuid, String)],
    schema_version: u16,
    [kind, actor, reason]: [&str; 3],
) -> Result<(), DbErr> {
    const COLUMNS: [&str; 6] = ["payload", "schema_version", "kind", "actor", "reason", "repaired_at"];
    let rows = payloads.iter().map(|(id, payload)| [json!(id), json!(payload)]);
    let list = List::new(dialect, [EVENT_ID, ("document", ColumnType::Document)], rows);
    // Without a `WHERE`, SQLite would read `ON` as the start of a join condition.
    let sql = format!(
        "INSERT INTO outbox_repairs (event_id, {}) SELECT j.event_id, j.document, $2, $3, $4, $5, {} FROM {} j
         WHERE true {}",
        COLUMNS.join(", "),
        dialect.now(),
        list.table(),
        dialect.upsert("event_id", &COLUMNS)
    );
    let values: [Value; 4] = [i32::from(schema_version).into(), kind.into(), actor.into(), reason.into()];
    list.execute_with(tx, &sql, &values).await.map(drop)
}

/// Uncommitted skips of several events.
pub(crate) struct SkipTransaction {
    tx: TransactionGuard,
    skipped: Vec<Uuid>,
}

impl SkipTransaction {
    /// Skips each of `events` that is logged, held and pending and has the given revision. Changes no other event.
    ///
    /// The relay and erasures lock holds in their own order, and an erasure locks a repair before its hold. To avoid a
    /// deadlock, this also leaves out an event whose hold is locked or that already has a repair.
    pub(crate) async fn begin(
        db: &DatabaseConnection,
        events: &[(Uuid, i64)],
        [actor, reason]: [&str; 2],
    ) -> Result<Self, StoreError> {
        const KEY: [&str; 2] = ["sequence_name", "sequence_id"];
        let dialect = Dialect::of(db)?;
        let ids: Vec<_> = events.iter().map(|&(id, _)| id).collect();
        let tx = begin(db, read_committed(db)).await?;
        let mut logged = LoggedEvent::read(&tx, dialect, &ids).await?;

        let holds = holds_of(dialect, &logged);
        let (with, join, lock) = match dialect {
            Dialect::Postgres => {
                (WITH_IDLE_TIMEOUT, "CROSS JOIN idle_timeout", "FOR UPDATE OF outbox_holds SKIP LOCKED")
            }
            // MySQL refuses to lock a `JSON_TABLE`, and MariaDB has no `OF`.
            Dialect::MySql => {
                ("", "", "/*M! FOR UPDATE SKIP LOCKED */ /*!80001 FOR UPDATE OF outbox_holds SKIP LOCKED */")
            }
            Dialect::Sqlite => ("", "", ""),
        };
        let sql = format!(
            "{with} SELECT outbox_holds.event_id FROM {} {join}
             WHERE outbox_holds.event_id = j.event_id AND {IS_HELD} {lock}",
            holds.join("outbox_holds", &KEY)
        );
        let locked: Vec<Uuid> = holds.query(&tx, sql.trim_start()).await?;

        // Only a later statement sees every repair that committed before the locks were taken.
        let locked = List::new(dialect, [EVENT_ID], locked.into_iter().map(|id| [json!(id)]));
        let sql = format!(
            "SELECT outbox_pending.event_id,
               (SELECT count(*) FROM outbox_audit a WHERE a.event_id = j.event_id) AS revision
             FROM {} WHERE (SELECT count(*) FROM outbox_repairs r WHERE r.event_id = j.event_id) = 0",
            locked.join("outbox_pending", &["event_id"])
        );
        let current: Vec<(Uuid, i64)> = locked.query(&tx, &sql).await?;
        let skipped: Vec<_> = events.iter().filter(|event| current.contains(event)).map(|&(id, _)| id).collect();
        logged.retain(|event| skipped.contains(&event.event_id));

        let due = due_now(dialect);
        let assignments = [("state", "'retrying'"), ("attempt_count", "0"), ("retry_at", due.as_str())];
        holds_of(dialect, &logged).update(&tx, "outbox_holds", &KEY, &assignments).await?;
        let markers: Vec<_> = logged
            .iter()
            .map(|event| (event.event_id, skip_marker(&event.event_type, event.schema_version, reason).to_string()))
            .collect();
        let fields = ["skip", actor, reason];
        store_repairs(&tx, dialect, &markers, SKIP_MARKER_VERSION, fields).await?;
        audit(&tx, dialect, &skipped, &logged, fields).await?;
        Ok(Self { tx, skipped })
    }

    /// Returns the IDs of the skipped events.
    pub(crate) async fn commit(self) -> Result<Vec<Uuid>, StoreError> {
        self.tx.commit().await.map_err(TxError::from_commit)?;
        Ok(self.skipped)
    }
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
        self.audit_and_commit(event_id, ["retry", actor, reason]).await
    }

    async fn audit_and_commit(self, event_id: Uuid, fields: [&str; 3]) -> Result<(), StoreError> {
        let logged = LoggedEvent::read(&self.tx, self.dialect, &[event_id]).await?;
        audit(&self.tx, self.dialect, &[event_id], &logged, fields).await?;
        Ok(self.tx.commit().await.map_err(TxError::from_commit)?)
    }

    /// Returns the event's original type and schema version, or `None` if it is missing from the log.
    pub(crate) fn original(&self) -> Option<(&str, i32)> {
        self.state.event_type.as_deref().zip(self.state.schema_version)
    }

    /// Stores and audits `repair` of the locked event, overwriting any earlier one, and commits.
    pub(crate) async fn commit(self, repair: &Repair<'_>) -> Result<(), StoreError> {
        let Repair { event_id, kind, payload, schema_version, actor, reason } = *repair;
        let fields = [kind, actor, reason];
        store_repairs(&self.tx, self.dialect, &[(event_id, payload.to_string())], schema_version, fields).await?;
        self.audit_and_commit(event_id, fields).await
    }

    pub(crate) async fn rollback(self) -> Result<(), StoreError> {
        Ok(self.tx.rollback().await?)
    }
}
