//! The queue: reading what is to be published, deleting what was.

use std::time::Duration;

use sea_orm::{DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use super::lanes::Lease;
use crate::{
    db::{StoreError, autocommit},
    event::{Envelope, EventContext, Headers},
    retention::policy::CompletionOptions,
    store::dialect::Dialect,
};

/// A pending row with its event.
#[derive(Debug)]
pub(crate) struct PendingRow {
    pub(crate) lane: i16,
    pub(crate) position: i64,
    pub(crate) event_id: Uuid,
    pub(crate) event: Result<Envelope, Broken>,
    /// The name that its sequence is counted under, where the log does not say so.
    pub(crate) sequence_name: Option<String>,
    /// It stands behind the held head of its aggregate.
    pub(crate) is_held: bool,
    /// Not to be published before this long after the read.
    pub(crate) wait: Option<Duration>,
}

/// A pending row that cannot be published as it stands.
#[derive(Debug)]
pub(crate) struct Broken {
    /// The aggregate's type and id, where the log has the event.
    pub(crate) aggregate_type: Option<String>,
    pub(crate) aggregate_id: Option<String>,
    pub(crate) problem: String,
}

/// An event that the broker has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Published {
    pub(crate) event_id: Uuid,
    #[cfg_attr(not(any(feature = "mysql", feature = "sqlite")), allow(dead_code))]
    pub(crate) lane: i16,
}

/// What to read of one lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneRead {
    pub(crate) number: i16,
    /// Only positions above this one.
    pub(crate) after: i64,
    /// How many rows deep, known ones counted.
    #[cfg_attr(not(any(feature = "mysql", feature = "postgres")), allow(dead_code))]
    pub(crate) take: i64,
}

/// An event that may have to wait for one before it.
#[derive(Clone, Debug)]
pub(crate) struct Doubt {
    pub(crate) event_id: Uuid,
    pub(crate) lane: i16,
    /// Under which its aggregate is counted.
    pub(crate) name: String,
    pub(crate) aggregate_id: String,
    /// The sequence of the event before it, which may stand under a former name of the aggregate.
    pub(crate) predecessor: i64,
}

/// Reads the lowest pending rows of each lane above its position, `known` ones left out, at most `most` in all.
///
/// One statement, so one snapshot: in a lane read from position 0, when an event of an aggregate is in it, so are
/// all earlier ones that are neither published nor in `known`. Not so where [`reads_one_snapshot`] says no.
///
/// `is_short`: without a depth per lane, which is quicker where little waits. All must be read from position 0.
pub(crate) async fn read(
    db: &DatabaseConnection,
    lanes: &[LaneRead],
    known: &[Uuid],
    most: i64,
    is_short: bool,
) -> Result<Vec<PendingRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    autocommit::query_map(db, || dialect.read(lanes, known, most, is_short), |row| pending_row(dialect, row)).await
}

/// The next pending events of an aggregate behind a sequence, in sequence, at most `most`: where the queue is long, this asks the
/// log by number.
pub(crate) async fn refill(
    db: &DatabaseConnection,
    (aggregate_type, aggregate_id): (&str, &str),
    after: i64,
    most: i64,
    lane: i16,
) -> Result<Vec<PendingRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let values = [aggregate_type.into(), aggregate_id.into(), after.into(), most.into(), lane.into()];
    let statement = dialect.statement(dialect.refill(), values);
    autocommit::query_map(db, || statement.clone(), |row| pending_row(dialect, row)).await
}

/// Whether [`read`] takes all lanes in one order of positions instead of `take` rows of each.
pub(crate) fn reads_in_one_order(db: &DatabaseConnection) -> bool {
    Dialect::of(db).is_ok_and(Dialect::reads_in_one_order)
}

/// Whether a snapshot that shows a transaction shows all that was committed before it. `MariaDB` makes a snapshot by
/// walking through the open transactions while they end: one that it met as open may be hidden, and one that waited for
/// it and was met as ended be seen.
pub(crate) fn reads_one_snapshot(db: &DatabaseConnection) -> bool {
    Dialect::of(db).is_ok_and(Dialect::reads_one_snapshot)
}

/// Which of these events have a predecessor that is still pending, and that predecessor.
pub(crate) async fn blocked(db: &DatabaseConnection, doubts: &[Doubt]) -> Result<Vec<(Uuid, Uuid)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut blocked = Vec::new();
    for doubts in doubts.chunks(DOUBTS) {
        for row in autocommit::query_all(db, || dialect.blocked(doubts)).await? {
            blocked.push((dialect.get_uuid(&row, 0)?, dialect.get_uuid(&row, 1)?));
        }
    }
    Ok(blocked)
}

/// In one statement. For many more at once `PostgreSQL` compiles the statement, which takes longer than running it.
const DOUBTS: usize = 512;

/// Deletes the pending rows of `published`, lane by lane only where the lease still stands; those lanes.
pub(crate) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    leases: &[Lease],
    published: &[Published],
    marking: Option<CompletionOptions>,
) -> Result<Vec<i16>, StoreError> {
    let dialect = Dialect::of(db)?;
    match marking {
        Some(marking) => dialect.mark_with(db, relay, leases, published, marking).await,
        None => dialect.mark(db, relay, leases, published).await,
    }
}

/// By index and not by name: this is the hot path. The columns stand in the order of `READ`.
pub(crate) fn pending_row(dialect: Dialect, row: &QueryResult) -> Result<PendingRow, StoreError> {
    let event_id = dialect.get_uuid(row, 2)?;
    let aggregate_id: Option<String> = row.try_get_by_index(4)?;
    let event = match aggregate_id {
        Some(id) => envelope(dialect, row, event_id, id).map_err(|(id, error)| Broken {
            aggregate_type: row.try_get_by_index(3).ok(),
            aggregate_id: Some(id),
            problem: error.to_string(),
        }),
        None => Err(Broken { aggregate_type: None, aggregate_id: None, problem: "the log has no such event".into() }),
    };
    let wait: Option<i64> = row.try_get_by_index(13)?;
    Ok(PendingRow {
        lane: row.try_get_by_index(0)?,
        position: row.try_get_by_index(1)?,
        event_id,
        event,
        sequence_name: row.try_get_by_index(11)?,
        is_held: row.try_get_by_index(12)?,
        wait: wait.map(|millis| Duration::from_millis(u64::try_from(millis).unwrap_or(0))),
    })
}

pub(crate) fn envelope(
    dialect: Dialect,
    row: &QueryResult,
    event_id: Uuid,
    aggregate_id: String,
) -> Result<Envelope, (String, DbErr)> {
    let read = || -> Result<(EventContext, String, u16, serde_json::Value), DbErr> {
        let version: i32 = row.try_get_by_index(7)?;
        let headers: serde_json::Value = row.try_get_by_index(9)?;
        let context = EventContext {
            event_id,
            aggregate_type: row.try_get_by_index(3)?,
            aggregate_id: String::new(),
            aggregate_sequence: row.try_get_by_index(5)?,
            occurred_at: dialect.get_timestamp(row, 10)?,
            headers: serde_json::from_value::<Headers>(headers)
                .map_err(|error| DbErr::Type(format!("headers are no map of text: {error}")))?,
        };
        let version = u16::try_from(version).map_err(|_| DbErr::Type(format!("schema_version is {version}")))?;
        Ok((context, row.try_get_by_index(6)?, version, row.try_get_by_index(8)?))
    };
    match read() {
        Ok((context, event_type, schema_version, payload)) => {
            Ok(Envelope { context: EventContext { aggregate_id, ..context }, event_type, schema_version, payload })
        }
        Err(error) => Err((aggregate_id, error)),
    }
}
