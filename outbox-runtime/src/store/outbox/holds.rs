//! Holds: aggregates whose next event, the *head*, cannot be published yet.
//!
//! The head and the events that it blocks are flagged (`outbox_pending.held`), which hides them from scans. Only the
//! lane's owner creates and releases holds, one operation at a time and under a lock on the lane.
//!
//! Every repair changes the hold's `retry_at`, which therefore serves as its version. The relay remembers the version
//! that it read with a head, so that the result of publishing an outdated payload never overwrites a repair.
//!
//! If the reply to a statement is lost, the relay sends it again, and an operator may have acted in between. Writing a
//! hold again therefore never overwrites a repair, and a hold is never released while its first event is pending. The
//! tests `repeated_write_keeps_a_repair` and `repeated_release_keeps_the_hold_of_a_pending_head` cover these rules.
//!
//! The table `outbox_holds` has the columns `sequence_name`, `sequence_id`, `lane`, `event_id`, `aggregate_sequence`,
//! `attempt_count`, `retry_at`, `last_error`, `error_group`, `changed_at` and `since`, and also:
//!
//! - `state`: `retrying`, `quarantined` or `releasing`.
//! - `released_through`: the last sequence number released so far.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult, Statement};
use uuid::Uuid;

use super::{
    completion::LeasedEvent,
    erasure::{try_exclude, try_share_mysql},
    lanes::{Lease, lock_owned},
    payloads::{self, Page, PayloadColumns, PayloadRow},
    pending::{BLOCKS, PendingRow, SAME_SEQUENCE, pending_row},
    route::{Route, is_writable},
};
use crate::{
    db::{
        Decode as _, Dialect, Insert, Row as _, StoreError, TransactionGuard, TxError,
        autocommit::{self, Plan},
        begin,
        dialect::mysql::uuid_table,
        read_committed,
    },
    event::{ERASED_TEXT, Envelope, EventContext, Headers, SKIPPED_EVENT, error_group, is_reserved},
    fault::{FaultPoint, reach},
};

/// Identifies a sequence of events that must be published in order. Renaming an aggregate does not change its key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SequenceKey {
    pub(crate) lane: i16,
    /// The aggregate's original name.
    pub(crate) name: Arc<str>,
    pub(crate) id: Arc<str>,
}

impl SequenceKey {
    pub(crate) fn new(lane: i16, name: &str, id: &str) -> Self {
        Self { lane, name: name.into(), id: id.into() }
    }

    /// Returns the key of `event`. All events of an outbox have the same producer ID.
    pub(crate) fn of(lane: i16, event: &EventContext) -> Self {
        let key = event.ordering_key();
        Self::new(lane, key.name, key.id)
    }

    /// Returns parameters `$1` and `$2`, the primary key of `outbox_holds`.
    fn values(&self) -> std::array::IntoIter<sea_orm::Value, 2> {
        [(&*self.name).into(), (&*self.id).into()].into_iter()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum HoldState {
    /// Publishing the head failed and will be retried.
    Retrying,
    /// The head needs a repair.
    Quarantined,
    /// The head was published, and the blocked events are being unflagged in sequence order.
    Releasing,
}

/// The head of a hold, as the relay read it.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub(crate) key: SequenceKey,
    pub(crate) lease: Lease,
    pub(crate) event_id: Uuid,
    /// The hold's version at that time, or `None` if the event had no hold that could be repaired.
    pub(crate) version: Option<DateTime<Utc>>,
}

/// A hold to insert or replace.
#[derive(Clone, Debug)]
pub(crate) struct NewHold {
    pub(crate) head: Head,
    pub(crate) sequence: i64,
    pub(crate) state: HoldState,
    pub(crate) attempts: u32,
    /// The time until the hold is due.
    pub(crate) retry_after: Option<Duration>,
    pub(crate) error: Option<String>,
    /// The [`content_hash`] of the copy that `error` may quote.
    pub(crate) content_hash: Option<u64>,
    /// The events to flag: the head and its successors in the relay's buffer.
    pub(crate) events: Vec<Uuid>,
}

impl NewHold {
    /// Returns whether a stored hold of another version could result from an earlier write of this hold whose reply
    /// was lost. Otherwise it results from a repair, which never leaves a hold quarantined.
    pub(crate) fn matches_earlier_write(&self, stored: HoldState) -> bool {
        stored == self.state && (self.head.version.is_none() || stored == HoldState::Quarantined)
    }
}

/// Hashes the parts of an event that an erasure can change.
pub(crate) fn content_hash(payload: &serde_json::Value, headers: &Headers) -> u64 {
    let mut hasher = DefaultHasher::new();
    payload.hash(&mut hasher);
    for header in headers.iter().filter(|(name, _)| !is_reserved(name)) {
        header.hash(&mut hasher);
    }
    hasher.finish()
}

/// The result of [`write`].
#[derive(Debug, Default)]
pub(crate) struct WriteResult {
    /// The lanes that the relay still owns.
    pub(crate) owned: Vec<i16>,
    /// The heads whose holds were left unchanged because of a repair.
    pub(crate) repaired: Vec<Uuid>,
}

/// A hold whose `retry_at` has passed.
#[derive(Debug)]
pub(crate) struct DueHold {
    pub(crate) key: SequenceKey,
    pub(crate) event_id: Uuid,
    pub(crate) attempts: u32,
    pub(crate) retry_at: DateTime<Utc>,
    /// The head's row, or `None` if it was completed and the hold can be released.
    pub(crate) head: Option<PendingRow>,
}

impl PayloadRow for DueHold {
    fn event_mut(&mut self) -> Option<(&mut Envelope, Option<usize>)> {
        self.head.as_mut()?.event_mut()
    }

    fn set_corrupt(&mut self, problem: String) {
        if let Some(head) = &mut self.head {
            head.set_corrupt(problem);
        }
    }
}

/// The result of [`release`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseProgress {
    LeaseLost,
    /// Flagged events remain.
    Partial,
    /// The hold was deleted, or has a new head.
    Done,
}

/// Writes `holds` and flags their events and the `blocked` ones, in the lanes that `relay` still owns.
///
/// A hold is only written if its head is pending, and an event is only flagged if a hold blocks it.
pub(crate) async fn write(
    db: &DatabaseConnection,
    relay: &str,
    holds: &[&NewHold],
    blocked: &[LeasedEvent],
    has_fanout: bool,
) -> Result<WriteResult, StoreError> {
    let dialect = Dialect::of(db)?;
    let leases: BTreeSet<_> =
        holds.iter().map(|hold| hold.head.lease).chain(blocked.iter().map(|event| event.lease)).collect();
    let tx = begin(db, read_committed(db)).await?;
    let owned = lock_owned(&tx, relay, &Vec::from_iter(leases)).await?;
    let mut flagged: Vec<_> =
        blocked.iter().filter(|event| owned.contains(&event.lease.lane)).map(|event| event.event_id).collect();
    let mut repaired = Vec::new();
    for hold in holds {
        if !owned.contains(&hold.head.lease.lane) {
            continue;
        }
        flagged.extend(&hold.events);
        if let Some(stored) = state_if_changed(&tx, dialect, &hold.head).await? {
            if !hold.matches_earlier_write(stored) {
                repaired.push(hold.head.event_id);
            }
        } else {
            write_failure(&tx, dialect, hold).await?;
        }
    }
    // Waiting for an application's transaction would delay every other hold. A later scan flags the skipped events.
    if dialect == Dialect::MySql && !flagged.is_empty() {
        // There, flagging also locks the log.
        flagged = try_share_mysql(&tx, &flagged).await?;
    }
    if !flagged.is_empty() {
        tx.execute_raw(flag(dialect, &flagged, has_fanout)).await?;
    }
    reach(FaultPoint::DuringHold).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    reach(FaultPoint::AfterHold).await?;
    Ok(WriteResult { owned, repaired })
}

/// Locks the hold of `head`, and returns its state if its version differs from the one that the relay read.
async fn state_if_changed(
    tx: &TransactionGuard,
    dialect: Dialect,
    head: &Head,
) -> Result<Option<HoldState>, StoreError> {
    let sql = format!(
        "SELECT COALESCE(retry_at, since) AS version, state FROM outbox_holds
         WHERE sequence_name = $1 AND sequence_id = $2 AND event_id = $3 {}",
        dialect.for_update()
    );
    let row = tx.query_one_raw(dialect.statement(sql, head.key.values().chain([dialect.uuid(head.event_id)]))).await?;
    let changed = row.decode::<(DateTime<Utc>, String)>()?.filter(|(version, _)| head.version != Some(*version));
    let Some((_, text)) = changed else { return Ok(None) };
    text.parse().map(Some).map_err(|_| StoreError::Corrupt { table: "outbox_holds", found: format!("state = {text}") })
}

/// Returns whether an erasure is changing the head of `hold`, or has changed it since the relay read it. Otherwise, the
/// next erasure waits for `tx`.
async fn was_erased(tx: &TransactionGuard, dialect: Dialect, hold: &NewHold) -> Result<bool, DbErr> {
    let Some(sent) = hold.content_hash else { return Ok(false) };
    let Head { ref key, event_id, .. } = hold.head;
    let is_excluded = try_exclude(tx, dialect, [&*key.name, &*key.id], event_id).await?;
    let sql = "SELECT COALESCE(r.payload, e.payload), COALESCE(e.headers, '{}')
               FROM outbox_events e LEFT JOIN outbox_repairs r ON r.event_id = e.event_id WHERE e.event_id = $1";
    let Some(row) = tx.query_one_raw(dialect.statement(sql, [dialect.uuid(event_id)])).await? else {
        return Ok(false);
    };
    if !is_excluded {
        return Ok(true);
    }
    // An erasure leaves no corrupt JSON, and corrupt headers must not prevent the hold of a skip marker.
    let Ok(payload) = row.get::<serde_json::Value>(0) else { return Ok(false) };
    Ok(content_hash(&payload, &payloads::headers(&row, 1, SKIPPED_EVENT)?) != sent)
}

async fn write_failure(tx: &TransactionGuard, dialect: Dialect, hold: &NewHold) -> Result<(), DbErr> {
    let Head { ref key, event_id, .. } = hold.head;
    let error = if was_erased(tx, dialect, hold).await? { Some(ERASED_TEXT) } else { hold.error.as_deref() };
    let upsert = Insert::new(dialect, "outbox_holds")
        .value("sequence_name", &*key.name)
        .value("sequence_id", &*key.id)
        .value("lane", key.lane)
        .expr("event_id", "p.event_id")
        .value("aggregate_sequence", hold.sequence)
        .value("state", hold.state.as_ref())
        .value("attempt_count", i32::try_from(hold.attempts).unwrap_or(i32::MAX))
        .after("retry_at", hold.retry_after)
        .value("last_error", error.map(str::to_owned))
        .value("error_group", error.map(error_group))
        .source(|row, params| {
            let id = params.bind(dialect.uuid(event_id));
            let lane = params.bind(key.lane);
            let replace = replace(dialect);
            format!("SELECT {row} FROM outbox_pending p WHERE p.event_id = {id} AND p.lane = {lane} {replace}")
        });
    tx.execute_raw(upsert).await.map(drop)
}

/// Returns the clause with which an `INSERT` replaces the sequence's hold.
fn replace(dialect: Dialect) -> String {
    const COLUMNS: [&str; 8] =
        ["lane", "event_id", "aggregate_sequence", "state", "attempt_count", "retry_at", "last_error", "error_group"];
    let assignments = COLUMNS.map(|column| format!("{column} = {}", dialect.excluded(column))).join(", ");
    let on_conflict = dialect.upsert("sequence_name, sequence_id", &[]);
    let now = dialect.now();
    let new_head = dialect.excluded("event_id");
    // `since` comes first because on MySQL an assignment sees the preceding ones.
    format!(
        "{on_conflict} since = CASE WHEN outbox_holds.event_id <> {new_head} THEN {now} ELSE outbox_holds.since END,
         released_through = NULL, changed_at = {now}, {assignments}"
    )
}

fn flag(dialect: Dialect, ids: &[Uuid], has_fanout: bool) -> Statement {
    let is_writable = is_writable(has_fanout, "p");
    let sql = if dialect == Dialect::MySql {
        format!(
            "UPDATE {} j STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = j.event_id
             STRAIGHT_JOIN outbox_events e FORCE INDEX (PRIMARY) ON e.event_id = p.event_id
             STRAIGHT_JOIN outbox_holds h FORCE INDEX (PRIMARY) ON {SAME_SEQUENCE}
             SET p.held = 1 WHERE p.held = 0 AND {is_writable} AND {BLOCKS}",
            uuid_table("$1")
        )
    } else {
        // With a join, the planner could start from the holds and read every event that they block.
        format!(
            "UPDATE outbox_pending AS p SET held = true WHERE NOT held AND {is_writable} AND {} AND (
               SELECT EXISTS (SELECT 1 FROM outbox_holds h WHERE {SAME_SEQUENCE} AND {BLOCKS})
               FROM outbox_events e WHERE e.event_id = p.event_id)",
            dialect.in_list("p.event_id", "$1")
        )
    };
    dialect.statement(sql, [dialect.uuids(ids)])
}

/// Records that `head` was published, after which repairs are rejected. Returns `false` if a repair came first.
pub(crate) async fn confirm(db: &DatabaseConnection, head: &Head) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let (with, from) = match dialect {
        Dialect::Postgres => {
            ("WITH settings AS MATERIALIZED (SELECT set_config('lock_timeout', '3s', true)) ", "FROM settings")
        }
        Dialect::MySql | Dialect::Sqlite => ("", ""),
    };
    let sql = format!(
        "{with}UPDATE outbox_holds SET state = 'releasing', released_through = aggregate_sequence, retry_at = {} {from}
         WHERE sequence_name = $1 AND sequence_id = $2 AND event_id = $3 AND retry_at = $4
           AND state IN ('retrying', 'releasing')",
        dialect.now()
    );
    let values =
        head.key.values().chain([dialect.uuid(head.event_id), dialect.timestamp(head.version.unwrap_or_default())]);
    Ok(autocommit::execute(db, &dialect.statement(sql, values)).await? > 0)
}

/// Returns up to `limit` due holds in the lanes of `leases`, ordered by `(retry_at, event_id)` and following `after`.
/// The result is truncated once its heads take `max_bytes` of memory.
pub(crate) async fn due(
    db: &DatabaseConnection,
    leases: &[Lease],
    limit: usize,
    max_bytes: usize,
    after: Option<(DateTime<Utc>, Uuid)>,
) -> Result<Page<DueHold>, StoreError> {
    let dialect = Dialect::of(db)?;
    let lanes = dialect.list(leases.iter().map(|lease| lease.lane));
    if dialect == Dialect::Postgres {
        // Spare an idle relay the cost of a custom plan.
        let any_due = "SELECT 1 FROM outbox_holds WHERE lane = ANY ($1) AND retry_at <= statement_timestamp() LIMIT 1";
        if autocommit::query_one(db, &dialect.statement(any_due, [lanes.clone()])).await?.is_none() {
            return Ok(Page { rows: Vec::new(), is_truncated: false });
        }
    }
    let (holds, range) = if dialect == Dialect::MySql {
        (
            "JSON_TABLE($1, '$[*]' COLUMNS (lane smallint PATH '$')) l STRAIGHT_JOIN outbox_holds h ON h.lane = l.lane",
            "h.retry_at >= $3 AND (h.retry_at > $3 OR h.event_id > $4)".into(),
        )
    } else {
        ("outbox_holds h", dialect.in_list("h.lane", "$1") + " AND (h.retry_at, h.event_id) > ($3, $4)")
    };
    let PayloadColumns { content, omitted } = PayloadColumns::new(dialect, "r", limit, max_bytes);
    let now = dialect.now();
    let event_type = Route::Relay.event_type("r");
    // The leading columns are those of a scan. They fall back to the hold's, so that an event that is missing from
    // the log can still be skipped.
    let select = format!(
        "SELECT h.lane, COALESCE(p.position, 0), h.event_id, COALESCE(e.aggregate_type, h.sequence_name),
           COALESCE(e.aggregate_id, h.sequence_id), h.aggregate_sequence,
           {event_type},
           COALESCE(r.schema_version, e.schema_version), {content},
           COALESCE(e.occurred_at, h.since),
           COALESCE(e.producer_id, (SELECT s.producer_id FROM outbox_sequences s
                                    WHERE s.sequence_name = h.sequence_name AND s.sequence_id = h.sequence_id),
                    (SELECT producer_id FROM outbox_meta)),
           h.sequence_name AS hold_name, h.sequence_id AS hold_id, false, {omitted},
           e.schema_version AS stored_version, h.attempt_count, h.retry_at,
           p.event_id IS NOT NULL AS is_pending
         FROM {holds} LEFT JOIN outbox_pending p ON p.event_id = h.event_id
         LEFT JOIN outbox_events e ON e.event_id = h.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = h.event_id
         WHERE {range} AND h.retry_at <= {now} AND h.state <> 'quarantined'"
    );
    let order = "ORDER BY h.retry_at, h.event_id LIMIT $2";
    let (time, event_id) = after.unwrap_or_default();

    let values =
        [lanes, i64::try_from(limit).unwrap_or(i64::MAX).into(), dialect.timestamp(time), dialect.uuid(event_id)];
    let decode = |row: &QueryResult| -> Result<DueHold, StoreError> {
        let name: String = row.get("hold_name")?;
        let id: String = row.get("hold_id")?;
        Ok(DueHold {
            key: SequenceKey::new(row.get(0)?, &name, &id),
            event_id: row.get(2)?,
            attempts: row.get("attempt_count")?,
            retry_at: row.get("retry_at")?,
            head: row.get::<bool>("is_pending")?.then(|| pending_row(row)).transpose()?,
        })
    };
    let all = dialect.statement(format!("{select} {order}"), values);
    let rows = autocommit::query_map(Plan::Custom(db), || all.clone(), decode).await?;
    payloads::load(db, Route::Relay, rows, max_bytes).await
}

/// The number of events that one call to [`release`] unflags. Bounds how long the lane stays locked.
const RELEASE_BATCH: i64 = 1_000;

/// The condition that `h` is the hold of `$1` and `$2`, and is being released.
const RELEASING: &str = "h.sequence_name = $1 AND h.sequence_id = $2 AND h.state = 'releasing'";

/// The condition that event `e` follows those that `h` has released.
const UNRELEASED: &str =
    "e.sequence_name = h.sequence_name AND e.sequence_id = h.sequence_id AND e.aggregate_sequence > h.released_through";

/// The condition that `p` is the flagged pending row of `e`.
const FLAGGED: &str = "p.event_id = e.event_id AND p.held";

/// Unflags the next batch of events after a completed head, and deletes the hold if none remain.
pub(crate) async fn release(
    db: &DatabaseConnection,
    relay: &str,
    lease: Lease,
    key: &SequenceKey,
) -> Result<ReleaseProgress, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(db)).await?;
    if lock_owned(&tx, relay, &[lease]).await?.is_empty() {
        tx.rollback().await?;
        return Ok(ReleaseProgress::LeaseLost);
    }
    // A retried release may find that a later event has become the head. Only the hold keeps that event visible.
    let head_is_pending = "SELECT 1 FROM outbox_holds h JOIN outbox_pending p ON p.event_id = h.event_id
        WHERE h.sequence_name = $1 AND h.sequence_id = $2";
    if tx.query_one_raw(dialect.statement(head_is_pending, key.values())).await?.is_some() {
        tx.rollback().await?;
        return Ok(ReleaseProgress::Done);
    }
    let start = format!(
        "UPDATE outbox_holds SET state = 'releasing', released_through = aggregate_sequence, retry_at = {}
         WHERE sequence_name = $1 AND sequence_id = $2 AND state = 'retrying'
           AND NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = outbox_holds.event_id)",
        dialect.now()
    );
    tx.execute_raw(dialect.statement(start, key.values())).await?;
    let values = || key.values().chain([RELEASE_BATCH.into()]);
    unflag(&tx, dialect, dialect.statement(next_batch(dialect), values())).await?;
    let advance = format!("UPDATE outbox_holds AS h SET released_through = released_through + $3 WHERE {RELEASING}");
    let advanced = tx.execute_raw(dialect.statement(advance, values())).await?.rows_affected() > 0;
    let deleted = delete_if_released(&tx, dialect, key).await?;
    reach(FaultPoint::DuringRelease).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(if advanced && !deleted { ReleaseProgress::Partial } else { ReleaseProgress::Done })
}

/// Returns the [`unflag`] statement for the next `$3` events. Sequences have no gaps, so these form a range.
fn next_batch(dialect: Dialect) -> String {
    const IN_BATCH: &str = "e.aggregate_sequence <= h.released_through + $3";
    match dialect {
        // The array and `LATERAL` stop the planner from scanning the whole queue for each batch.
        Dialect::Postgres => format!(
            "UPDATE outbox_pending p SET held = false WHERE held AND event_id = ANY (ARRAY(
               SELECT batch.event_id FROM outbox_holds h CROSS JOIN LATERAL (
                 SELECT e.event_id FROM outbox_events e WHERE {UNRELEASED} AND {IN_BATCH}
                 ORDER BY e.aggregate_sequence LIMIT $3) batch
               WHERE {RELEASING}))"
        ),
        Dialect::MySql => format!("{} AND {IN_BATCH}", select_flagged(dialect)),
        Dialect::Sqlite => format!(
            "UPDATE outbox_pending SET held = false WHERE event_id IN ({} AND {IN_BATCH})",
            select_flagged(dialect)
        ),
    }
}

/// Returns a query, for MySQL or SQLite, for the events that a hold has yet to release.
fn select_flagged(dialect: Dialect) -> String {
    let join = dialect.ordered_join();
    format!(
        "SELECT p.event_id FROM outbox_holds h {join} outbox_events e ON {UNRELEASED}
         {join} outbox_pending p ON {FLAGGED} WHERE {RELEASING}"
    )
}

/// Deletes the hold unless it has flagged events left. Returns whether it was deleted.
async fn delete_if_released(tx: &TransactionGuard, dialect: Dialect, key: &SequenceKey) -> Result<bool, DbErr> {
    let sql = if dialect == Dialect::Postgres {
        // The subquery reads the hold again. If it were correlated, a plan for an empty table would scan all holds.
        format!(
            "DELETE FROM outbox_holds h WHERE {RELEASING} AND NOT EXISTS (
               SELECT 1 FROM outbox_holds h CROSS JOIN LATERAL (
                 SELECT 1 FROM outbox_events e
                 CROSS JOIN LATERAL (SELECT 1 FROM outbox_pending p WHERE {FLAGGED} OFFSET 0) flagged
                 WHERE {UNRELEASED} ORDER BY e.aggregate_sequence LIMIT 1) first
               WHERE {RELEASING})"
        )
    } else if tx.query_one_raw(dialect.statement(select_flagged(dialect) + " LIMIT 1", key.values())).await?.is_some() {
        return Ok(false);
    } else {
        "DELETE FROM outbox_holds WHERE sequence_name = $1 AND sequence_id = $2 AND state = 'releasing'".into()
    };
    Ok(tx.execute_raw(dialect.statement(sql, key.values())).await?.rows_affected() > 0)
}

/// Clears `held` on pending rows whose hold was deleted manually. Returns the number of rows updated.
pub(crate) async fn sweep(db: &DatabaseConnection, relay: &str, leases: &[Lease]) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let is_orphaned = format!(
        "NOT EXISTS (SELECT 1 FROM outbox_events e {} outbox_holds h ON {SAME_SEQUENCE}
                     WHERE e.event_id = p.event_id)",
        dialect.ordered_join()
    );
    let sql = if dialect == Dialect::MySql {
        format!(
            "SELECT p.event_id FROM JSON_TABLE($1, '$[*]' COLUMNS (lane smallint PATH '$')) l
             STRAIGHT_JOIN outbox_pending p ON p.lane = l.lane AND p.held = 1 WHERE {is_orphaned}"
        )
    } else {
        let in_lanes = dialect.in_list("lane", "$1");
        format!("UPDATE outbox_pending AS p SET held = false WHERE held AND {in_lanes} AND {is_orphaned}")
    };
    let tx = begin(db, read_committed(db)).await?;
    let owned = lock_owned(&tx, relay, leases).await?;
    let unflagged = unflag(&tx, dialect, dialect.statement(sql, [dialect.list(owned)])).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(unflagged)
}

/// Runs an update that unflags rows, and returns their number.
///
/// On MySQL, `statement` selects the IDs instead. An update there waits for every locked row that it examines, such as
/// an uncommitted append. The selection stays valid because only the lane's owner changes flags.
async fn unflag(tx: &TransactionGuard, dialect: Dialect, mut statement: Statement) -> Result<u64, DbErr> {
    if dialect == Dialect::MySql {
        let ids = tx.query_all_raw(statement).await?.decode::<Uuid>()?;
        if ids.is_empty() {
            return Ok(0);
        }
        let sql = format!(
            "UPDATE {} j STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = j.event_id
             SET p.held = 0",
            uuid_table("$1")
        );
        statement = dialect.statement(sql, [dialect.uuids(&ids)]);
    }
    Ok(tx.execute_raw(statement).await?.rows_affected())
}

/// Repeats operations as a relay does after a lost reply.
#[cfg(all(test, feature = "sqlite"))]
mod tests {
    use sea_orm::Database;

    use super::*;
    use crate::{MigrateOptions, event::BoxError, store::outbox::completion::complete};

    const RELAY: &str = "relay";
    const LEASE: Lease = Lease { lane: 0, fence: 1 };

    /// Creates an outbox with three pending events of one aggregate.
    async fn outbox() -> Result<DatabaseConnection, DbErr> {
        let db = Database::connect("sqlite::memory:").await?;
        MigrateOptions::default().outbox_only().lanes(1).run(&db).await?;
        let fill = "UPDATE outbox_lanes SET claimed_by = 'relay', fence = 1;
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                       schema_version, payload, occurred_at, producer_id, sequence_name, sequence_id)
            SELECT '00000000-0000-0000-0000-00000000000' || value, 'order', '7', value, 'order.paid', 1, '{}', 0,
                   'shop', 'order', '7'
            FROM json_each('[1, 2, 3]');
            INSERT INTO outbox_pending (lane, event_id) SELECT 0, event_id FROM outbox_events";
        db.execute_unprepared(fill).await?;
        Ok(db)
    }

    fn hold(sequence: u8, state: HoldState) -> NewHold {
        let key = SequenceKey::new(0, "order", "7");
        let event_id = Uuid::from_u128(sequence.into());
        NewHold {
            head: Head { key, lease: LEASE, event_id, version: None },
            sequence: sequence.into(),
            state,
            attempts: 1,
            retry_after: (state == HoldState::Retrying).then_some(Duration::ZERO),
            error: None,
            content_hash: None,
            events: (sequence.into()..=3).map(Uuid::from_u128).collect(),
        }
    }

    #[tokio::test]
    async fn repeated_write_keeps_a_repair() -> Result<(), BoxError> {
        let db = outbox().await?;
        let hold = hold(1, HoldState::Quarantined);
        for _ in 0..2 {
            assert!(write(&db, RELAY, &[&hold], &[], false).await?.repaired.is_empty());
        }
        db.execute_unprepared("UPDATE outbox_holds SET state = 'retrying', retry_at = 1, attempt_count = 0").await?;

        let result = write(&db, RELAY, &[&hold], &[], false).await?;
        assert_eq!(
            due(&db, &[LEASE], 9, 1 << 20, None).await?.rows.len(),
            1,
            "the repaired event was quarantined again"
        );
        assert_eq!(result.repaired, [hold.head.event_id]);
        Ok(())
    }

    #[tokio::test]
    async fn repeated_release_keeps_the_hold_of_a_pending_head() -> Result<(), BoxError> {
        let db = outbox().await?;
        let first = hold(1, HoldState::Retrying);
        let second = hold(2, HoldState::Retrying);
        write(&db, RELAY, &[&first], &[], false).await?;
        complete(&db, RELAY, &[LeasedEvent { lease: LEASE, event_id: first.head.event_id }], None, false, false)
            .await?;
        release(&db, RELAY, LEASE, &first.head.key).await?;
        // The second event is held, retried and confirmed, but not completed.
        write(&db, RELAY, &[&second], &[], false).await?;
        let version = due(&db, &[LEASE], 9, 1 << 20, None).await?.rows.first().map(|hold| hold.retry_at);
        assert!(confirm(&db, &Head { version, ..second.head }).await?);

        release(&db, RELAY, LEASE, &first.head.key).await?;
        assert_eq!(
            due(&db, &[LEASE], 9, 1 << 20, None).await?.rows.len(),
            1,
            "the flagged head can no longer be found"
        );
        Ok(())
    }
}
