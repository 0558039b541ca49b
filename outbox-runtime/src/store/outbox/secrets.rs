//! Finds the events with [secrets](crate::event::secret) in the log, and clears them.
//!
//! No index leads to these events, so they are found by a scan in the order of recording. Its progress has a row in
//! `outbox_cleanup_leases` for each set of declarations, so that a newly declared secret is sought in the whole log.
//! In that row, `next_due` is the time before which no secret remains, and `owner` is the oldest event that has one.
//! The [second scan](Scan::Overdue) has a row of its own.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, Value};
use serde_json::json;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    history::{Filter, Range},
    log::header_of,
    subscriptions::LIVE,
};
use crate::{
    db::{
        Dialect, FromRow, Insert, StoreError,
        autocommit::{self, Plan},
    },
    event::{
        Envelope, Headers,
        secret::{self, SECRET_HEADER},
    },
    store::preview::as_text,
};

const TASK_PREFIX: &str = "secrets:";

/// One of the two scans that pass over each part of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    Recent,
    /// Follows at the maximum age of a secret, and finds the events that committed after the first scan had passed.
    Overdue,
}

/// An event in the log, without its payload. JSON is read as text, because it may be corrupt.
#[derive(Debug, FromRow)]
pub(crate) struct SecretEvent {
    pub(crate) event_id: Uuid,
    pub(crate) event_type: String,
    pub(crate) occurred_at: DateTime<Utc>,
    pub(crate) recorded_at: DateTime<Utc>,
    schema_version: u16,
    headers: String,
}

impl SecretEvent {
    fn columns(dialect: Dialect) -> String {
        let headers = as_text(dialect, "e.headers");
        format!("e.event_id, e.event_type, e.occurred_at, e.recorded_at, e.schema_version, {headers} AS headers")
    }

    fn headers(&self) -> Headers {
        serde_json::from_str(&self.headers).unwrap_or_default()
    }

    /// Returns whether a release without the declaration can tell that the event has secrets.
    pub(crate) fn is_marked(&self) -> bool {
        self.headers().contains_key(SECRET_HEADER)
    }

    fn has_secrets(&self) -> bool {
        secret::has_secrets(&self.event_type, self.schema_version, &self.headers())
    }
}

/// Returns the events with secrets on the first page of `range`, and the rest of the range.
pub(crate) async fn scan(
    db: &DatabaseConnection,
    range: Range,
) -> Result<(Vec<SecretEvent>, Option<Range>), StoreError> {
    let dialect = Dialect::of(db)?;
    let is_linked = dialect.in_list("e.event_type", "$4");
    let filter = Filter {
        sql: format!("AND ({is_linked} OR {} IS NOT NULL)", header_of(dialect, "e", SECRET_HEADER)),
        values: vec![dialect.list(secret::linked_types().keys().map(|name| (*name).to_owned()))],
    };
    let (mut events, rest) = range.scan_page::<SecretEvent>(db, &SecretEvent::columns(dialect), &filter).await?;
    events.retain(SecretEvent::has_secrets);
    Ok((events, rest))
}

/// Returns the events among `ids` that are in the log and still have secrets.
pub(crate) async fn find(db: &DatabaseConnection, ids: &[Uuid]) -> Result<Vec<SecretEvent>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT {} FROM {} j {} outbox_events e ON e.event_id = j.event_id",
        SecretEvent::columns(dialect),
        dialect.uuid_table("$1"),
        dialect.ordered_join()
    );
    let select = dialect.statement(sql, [dialect.uuids(ids)]);
    let mut events: Vec<SecretEvent> = autocommit::fetch_all(Plan::Custom(db), &select).await?;
    events.retain(SecretEvent::has_secrets);
    Ok(events)
}

/// Clears the secrets of an event and of its replacement. Returns `false` if it has changed since it was found.
///
/// This holds no lock between its statements, so it cannot deadlock with an erasure. An erasure that changes a payload
/// also changes the headers, so comparing those keeps this from restoring an erased value.
pub(crate) async fn clear(db: &DatabaseConnection, found: &SecretEvent) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let id = dialect.uuid(found.event_id);
    let [payload, replacement] = ["e.payload", "r.payload"].map(|column| as_text(dialect, column));
    let sql = format!(
        "SELECT {payload} AS payload, {replacement} AS replacement, r.schema_version
         FROM outbox_events e LEFT JOIN outbox_repairs r ON r.event_id = e.event_id AND r.kind = 'replace'
         WHERE e.event_id = $1"
    );
    let row: Option<(String, Option<String>, Option<u16>)> =
        autocommit::fetch_optional(db, &dialect.statement(sql, [id.clone()])).await?;
    let Some((payload, replacement, replacement_version)) = row else { return Ok(true) };
    let cleared = |text: &str, version| {
        let mut event = Envelope::new(&found.event_type, version, serde_json::from_str(text).unwrap_or_default());
        event.context.headers = found.headers();
        secret::clear(&mut event);
        event
    };
    if let Some(text) = replacement {
        let event = cleared(&text, replacement_version.unwrap_or(found.schema_version));
        let is_unchanged = as_text(dialect, "payload");
        let sql = format!("UPDATE outbox_repairs SET payload = $2 WHERE event_id = $1 AND {is_unchanged} = $3");
        if autocommit::execute(db, &dialect.statement(sql, [id.clone(), event.payload.into(), text.into()])).await? == 0
        {
            return Ok(false);
        }
    }
    let event = cleared(&payload, found.schema_version);
    // The other databases generate this column.
    let size = if dialect == Dialect::Postgres {
        ", size_bytes = octet_length(CAST($2::jsonb AS text)) + octet_length(CAST($3::jsonb AS text))"
    } else {
        ""
    };
    let sql = format!(
        "UPDATE outbox_events SET payload = $2, headers = $3{size} WHERE event_id = $1 AND {} = $4",
        as_text(dialect, "headers")
    );
    let values: [Value; 4] = [id, event.payload.into(), json!(event.context.headers).into(), (&found.headers).into()];
    Ok(autocommit::execute(db, &dialect.statement(sql, values)).await? == 1)
}

/// Returns the name of each subscribed consumer with the ID of its inbox, which is empty until it has connected.
pub(crate) async fn subscribers(db: &DatabaseConnection) -> Result<Vec<(String, String)>, StoreError> {
    let sql = "SELECT consumer_name, inbox_id FROM outbox_subscriptions WHERE consumer_name <> $1 ORDER BY 1";
    autocommit::fetch_all(db, &Dialect::of(db)?.statement(sql, [LIVE.into()])).await
}

/// Returns the name of the row with the progress of `kind` for this program's declarations.
fn task(kind: Scan) -> String {
    let mut declared = BTreeSet::new();
    for (name, structs) in secret::linked_types() {
        declared.extend(structs.iter().flat_map(|event| event.secrets.concat()).map(|field| (name, field)));
    }
    let prefix = match kind {
        Scan::Recent => TASK_PREFIX,
        Scan::Overdue => "overdue-secrets:",
    };
    format!("{prefix}{:016x}", xxh3_64(json!(declared).to_string().as_bytes()))
}

/// Returns the time before which no secret remains, if a scan has stored one.
pub(crate) async fn load_progress(db: &DatabaseConnection, kind: Scan) -> Result<Option<DateTime<Utc>>, StoreError> {
    let sql = "SELECT next_due FROM outbox_cleanup_leases WHERE task = $1";
    autocommit::fetch_optional(db, &Dialect::of(db)?.statement(sql, [task(kind).into()])).await
}

/// Stores that no secret remains before `time`, and the `oldest` event that is known to have one.
pub(crate) async fn store_progress(
    db: &DatabaseConnection,
    kind: Scan,
    time: DateTime<Utc>,
    oldest: Option<Uuid>,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let upsert = Insert::new(dialect, "outbox_cleanup_leases")
        .value("task", task(kind))
        .value("next_due", dialect.timestamp(time))
        .value("owner", oldest.map(|id| id.to_string()))
        .upsert(&["task"]);
    autocommit::execute(db, &upsert).await.map(drop)
}

/// Returns the oldest event with a secret that the scans of any release have found.
pub(crate) async fn oldest(db: &DatabaseConnection) -> Result<Option<SecretEvent>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT owner FROM outbox_cleanup_leases WHERE task LIKE '{TASK_PREFIX}%' AND owner IS NOT NULL");
    let ids: Vec<String> = autocommit::fetch_all(db, &dialect.statement(sql, [])).await?;
    let ids: Vec<Uuid> = ids.iter().filter_map(|id| id.parse().ok()).collect();
    if ids.is_empty() {
        return Ok(None);
    }
    Ok(find(db, &ids).await?.into_iter().min_by_key(|event| event.recorded_at))
}

/// Returns whether the role has the privileges that clearing needs.
pub(crate) async fn is_permitted(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    for sql in [
        "UPDATE outbox_events SET payload = payload, headers = headers",
        "UPDATE outbox_repairs SET payload = payload",
        "UPDATE outbox_cleanup_leases SET next_due = next_due",
        "INSERT INTO outbox_cleanup_leases (task) SELECT consumer_name FROM outbox_subscriptions",
    ] {
        let result = autocommit::execute(db, &dialect.statement(format!("{sql} WHERE 1 = 0"), [])).await;
        if StoreError::unless_denied(result)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
