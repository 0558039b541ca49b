//! Bounds the bytes that a read of the log transfers and decodes.
//!
//! A read selects its payloads with [`PayloadColumns`], which replaces large ones with their size. [`load`] then
//! fetches those that fit the read's budget. Small events need no second query. Decoded JSON can be many times larger
//! than its text, so payloads are fetched in steps, and decoded one at a time until the budget is reached.
//!
//! MariaDB still reads the omitted payloads on the server. Avoiding that takes a second lookup per row, which makes
//! scans of small events at least a third slower.

use hashbrown::HashMap;
use sea_orm::{DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use super::route::Route;
use crate::{
    db::{
        Dialect, Row as _, StoreError,
        autocommit::{self, Plan},
    },
    event::{Envelope, Headers, LOCAL_EVENT, SKIPPED_EVENT, local, reset_compatible_version},
};

/// The problem of an event that has no log row.
pub(super) const MISSING: &str = "event is missing from the log";

/// The leading rows of a read.
#[derive(Debug)]
pub(crate) struct Page<T> {
    pub(crate) rows: Vec<T>,
    /// Whether further rows were dropped because of the byte budget.
    pub(crate) is_truncated: bool,
}

/// SQL expressions over log row `e` and its repair.
pub(super) struct PayloadColumns {
    /// Two columns: the payload and the headers. Both are empty objects if the event is large.
    pub(super) content: String,
    /// The stored size of a large event, and otherwise null. Decoded by [`omitted_bytes`].
    pub(super) omitted: String,
}

impl PayloadColumns {
    /// Returns the columns for a read of up to `rows` rows and `max_bytes` bytes. `repair` is the repair's alias.
    pub(super) fn new(dialect: Dialect, repair: &str, rows: usize, max_bytes: usize) -> Self {
        // Powers of two keep the number of prepared statements small.
        let limit = 1_u32 << (max_bytes / 2 / rows.max(1)).clamp(1, 1 << 16).ilog2();
        let repair_size = match dialect {
            Dialect::Postgres => format!("octet_length({repair}.payload::text)"),
            Dialect::MySql => format!("CAST(length({repair}.payload) AS SIGNED)"),
            Dialect::Sqlite => format!("length(CAST({repair}.payload AS BLOB))"),
        };
        let size = format!("COALESCE({repair_size}, e.size_bytes)");
        let if_large = format!("CASE WHEN {size} > {limit} THEN");
        Self {
            content: format!(
                "{if_large} '{{}}' ELSE COALESCE({repair}.payload, e.payload) END,
                 {if_large} '{{}}' ELSE COALESCE(e.headers, '{{}}') END"
            ),
            omitted: format!("{if_large} {size} END"),
        }
    }
}

/// Decodes [`PayloadColumns::omitted`].
pub(super) fn omitted_bytes(row: &QueryResult, index: usize) -> Result<Option<usize>, DbErr> {
    Ok(row.get::<Option<i64>>(index)?.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)))
}

/// Decodes the headers of an event of `event_type`. A marker drops corrupt ones, so that it can be published.
pub(super) fn headers(row: &QueryResult, index: usize, event_type: &str) -> Result<Headers, DbErr> {
    let headers = row.get::<serde_json::Value>(index).and_then(|value| {
        serde_json::from_value::<Headers>(value)
            .map_err(|error| DbErr::Type(format!("headers are not a map of strings: {error}")))
    });
    if matches!(event_type, SKIPPED_EVENT | LOCAL_EVENT) { Ok(headers.unwrap_or_default()) } else { headers }
}

pub(super) fn schema_version(row: &QueryResult, index: usize) -> Result<u16, DbErr> {
    let version: i32 = row.get(index)?;
    u16::try_from(version).map_err(|_| DbErr::Type(format!("invalid schema_version {version}")))
}

/// Corrects the headers if a repair changed the event's version from that in the column `stored_version`.
pub(super) fn repair_headers(envelope: &mut Envelope, row: &QueryResult) -> Result<(), DbErr> {
    if row.get::<Option<i32>>("stored_version")? != Some(i32::from(envelope.schema_version)) {
        reset_compatible_version(envelope);
    }
    Ok(())
}

/// A row that was selected with [`PayloadColumns`].
pub(super) trait PayloadRow: Send {
    /// Returns the event and its [`omitted_bytes`], or `None` if the row needs no payload.
    fn event_mut(&mut self) -> Option<(&mut Envelope, Option<usize>)>;

    /// Records that the payload cannot be decoded, or was deleted after the row was selected.
    fn set_corrupt(&mut self, problem: String);
}

/// Completes the leading `rows` until their decoded events reach `max_bytes`, and drops the rest. Keeps at least one.
///
/// Every event for a broker passes through here, so this also turns local events into markers.
pub(super) async fn load<T: PayloadRow>(
    db: &DatabaseConnection,
    route: Route,
    mut rows: Vec<T>,
    max_bytes: usize,
) -> Result<Page<T>, StoreError> {
    let mut kept = 0;
    let mut left = max_bytes.max(1);
    while kept < rows.len() && left > 0 {
        let mut large = Vec::new();
        let mut stored = 0_usize;
        let mut step = 0;
        for row in rows.iter_mut().skip(kept) {
            step += 1;
            if let Some((envelope, Some(bytes))) = row.event_mut() {
                stored = stored.saturating_add(bytes);
                large.push(envelope.context.event_id);
            }
            if stored >= left || stored > max_bytes / 8 {
                break;
            }
        }
        let fetched = if large.is_empty() { HashMap::new() } else { fetch(db, route, large).await? };
        for row in rows.iter_mut().skip(kept).take(step) {
            kept += 1;
            match complete(row, route, &fetched) {
                Ok(bytes) => left = left.saturating_sub(bytes),
                Err(problem) => row.set_corrupt(problem),
            }
            if left == 0 {
                break;
            }
        }
    }
    let is_truncated = kept < rows.len();
    rows.truncate(kept);
    Ok(Page { rows, is_truncated })
}

/// Returns the undecoded content of the events.
async fn fetch(
    db: &DatabaseConnection,
    route: Route,
    event_ids: Vec<Uuid>,
) -> Result<HashMap<Uuid, QueryResult>, StoreError> {
    let dialect = Dialect::of(db)?;
    let event_type = route.event_type("r");
    // A repair may have been stored since the rows were selected, so this reads everything that a repair changes.
    let sql = format!(
        "SELECT j.event_id, {event_type},
           COALESCE(r.schema_version, e.schema_version), COALESCE(r.payload, e.payload), COALESCE(e.headers, '{{}}'),
           e.schema_version AS stored_version
         FROM {} j LEFT JOIN outbox_events e ON e.event_id = j.event_id
         LEFT JOIN outbox_repairs r ON {} WHERE e.event_id IS NOT NULL OR r.kind = 'skip'",
        dialect.uuid_table("$1"),
        route.repair_of("j.event_id")
    );
    let statement = dialect.statement(sql, [dialect.list(event_ids)]);
    let results = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
    results.into_iter().map(|result| Ok((result.get(0)?, result))).collect()
}

/// Decodes the row's payload if it was omitted. Returns the event's size in memory, or why it is corrupt.
fn complete<T: PayloadRow>(row: &mut T, route: Route, fetched: &HashMap<Uuid, QueryResult>) -> Result<usize, String> {
    let Some((envelope, omitted)) = row.event_mut() else { return Ok(0) };
    if omitted.is_some() {
        let result = fetched.get(&envelope.context.event_id).ok_or(MISSING)?;
        fill(envelope, result).map_err(|error| error.to_string())?;
    }
    if route == Route::Relay {
        local::withhold(envelope);
    }
    Ok(envelope.memory_size())
}

fn fill(envelope: &mut Envelope, row: &QueryResult) -> Result<(), DbErr> {
    envelope.event_type = row.get(1)?;
    envelope.schema_version = schema_version(row, 2)?;
    envelope.payload = row.get(3)?;
    envelope.context.headers = headers(row, 4, &envelope.event_type)?;
    repair_headers(envelope, row)
}
