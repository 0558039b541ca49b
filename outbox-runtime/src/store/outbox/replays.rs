//! What is stored of replays: what they select, how far they are, and where they were stopped.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{holds::read_committed, pending::envelope};
use crate::{
    db::{StoreError, TxError, autocommit, begin, latest},
    event::Envelope,
    store::dialect::{Dialect, millis},
};

/// Which events of the log. Stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selected {
    pub(crate) aggregate_type: Option<String>,
    pub(crate) aggregate_id: Option<String>,
    pub(crate) first_sequence: Option<i64>,
    pub(crate) last_sequence: Option<i64>,
    pub(crate) event_type: Option<String>,
    pub(crate) recorded_from: Option<DateTime<Utc>>,
    pub(crate) recorded_until: Option<DateTime<Utc>>,
    /// Into what it goes; `None`: to some publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
}

/// A place in the log: what is done ends with this event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) sequence: i64,
}

impl Place {
    pub(crate) fn is_same_aggregate(&self, other: &Self) -> bool {
        self.aggregate_type == other.aggregate_type && self.aggregate_id == other.aggregate_id
    }
}

/// A row of the table, taken by us.
#[derive(Clone, Debug)]
pub(crate) struct Taken {
    pub(crate) id: Uuid,
    pub(crate) fence: i64,
    pub(crate) selected: Selected,
    pub(crate) cursor: Place,
    /// 0 while the log is read, 1 and more while what was stopped is tried again.
    pub(crate) pass: i64,
    pub(crate) sent: i64,
    pub(crate) undecodable: i64,
    pub(crate) rejected: i64,
    /// Not saved yet: where aggregates were stopped (`true`), or are done with (`false`).
    pub(crate) stops: Vec<(Place, bool)>,
}

/// One event of the log.
#[derive(Debug)]
pub(crate) struct LogRow {
    pub(crate) event_id: Uuid,
    /// With its repair, or why its columns cannot be read.
    pub(crate) event: Result<Envelope, DbErr>,
    pub(crate) is_pending: bool,
    /// Behind an event of its aggregate that is quarantined, scheduled, or has been failing for long; or that event itself.
    pub(crate) is_held: bool,
    pub(crate) place: Place,
    pub(crate) event_type: String,
    pub(crate) schema_version: i32,
}

/// Why a replay was not taken.
#[derive(Clone, Debug)]
pub(crate) enum NotTaken {
    Unknown,
    /// With what it had selected.
    Done(Box<Selected>),
    Running,
}

pub(crate) async fn insert(
    db: &DatabaseConnection,
    id: Uuid,
    selected: Selected,
    lease: Duration,
) -> Result<Taken, StoreError> {
    let dialect = Dialect::of(db)?;
    let cursor = Place {
        aggregate_type: selected.aggregate_type.clone().unwrap_or_default(),
        // Below a type that is given, or below everything.
        aggregate_id: selected.aggregate_type.as_ref().and(selected.aggregate_id.clone()).unwrap_or_default(),
        sequence: 0,
    };
    let json = serde_json::to_string(&selected).map_err(|error| DbErr::Json(error.to_string()))?;
    autocommit::execute(db, &dialect.new_replay(id, &json, &cursor, millis(lease))).await?;
    Ok(Taken { id, fence: 1, selected, cursor, pass: 0, sent: 0, undecodable: 0, rejected: 0, stops: Vec::new() })
}

pub(crate) async fn take(
    db: &DatabaseConnection,
    id: Uuid,
    lease: Duration,
) -> Result<Result<Taken, NotTaken>, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, latest(db)).await?;
    let is_ours = tx.execute_raw(dialect.take_replay(id, millis(lease))).await?.rows_affected() > 0;
    let row = tx.query_one_raw(dialect.find_replay(id)).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    let Some(row) = row else { return Ok(Err(NotTaken::Unknown)) };
    let json: String = row.try_get("", "selection")?;
    let selected = serde_json::from_str(&json)
        .map_err(|error| StoreError::Corrupt { table: "outbox_replays", found: format!("selection: {error}") })?;
    if !is_ours {
        let state: String = row.try_get("", "state")?;
        return Ok(Err(if state == "done" { NotTaken::Done(Box::new(selected)) } else { NotTaken::Running }));
    }
    let cursor = Place {
        aggregate_type: row.try_get("", "cursor_type")?,
        aggregate_id: row.try_get("", "cursor_id")?,
        sequence: row.try_get("", "cursor_sequence")?,
    };
    Ok(Ok(Taken {
        id,
        fence: row.try_get("", "fence")?,
        selected,
        cursor,
        pass: row.try_get("", "pass")?,
        sent: row.try_get("", "sent")?,
        undecodable: row.try_get("", "undecodable")?,
        rejected: row.try_get("", "rejected")?,
        stops: Vec::new(),
    }))
}

/// Cursor, counts and stops in one transaction. `false`: somebody else has taken it, and nothing was written.
pub(crate) async fn save(
    db: &DatabaseConnection,
    taken: &mut Taken,
    state: &str,
    lease: Duration,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, latest(db)).await?;
    let counts = [taken.pass, taken.sent, taken.undecodable, taken.rejected];
    let saved = dialect.save_replay((taken.id, taken.fence), &taken.cursor, counts, state, millis(lease));
    if tx.execute_raw(saved).await?.rows_affected() == 0 {
        tx.rollback().await?;
        return Ok(false);
    }
    for (place, is_stopped) in &taken.stops {
        tx.execute_raw(dialect.remove_stop(taken.id, &place.aggregate_type, &place.aggregate_id)).await?;
        if *is_stopped {
            tx.execute_raw(dialect.add_stop(taken.id, place)).await?;
        }
    }
    tx.commit().await.map_err(TxError::Commit)?;
    taken.stops.clear();
    Ok(true)
}

/// From now on the replay reads all that the log has at this instant. `false`: somebody else has taken it.
pub(crate) async fn read_up_to_now(db: &DatabaseConnection, taken: &Taken) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    // By default `MariaDB` locks the end of the log when it looks there: it would wait for each open save, and all others for it.
    let tx = begin(db, read_committed(dialect)).await?;
    // By its own count of rows it would leave out one that has not changed; the driver asks for those found.
    let is_ours = tx.execute_raw(dialect.bound_replay((taken.id, taken.fence))).await?.rows_affected() > 0;
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(is_ours)
}

/// The next events of the log after a place; of its aggregate alone with `only`.
pub(crate) async fn read(
    db: &DatabaseConnection,
    taken: &Taken,
    after: &Place,
    only: bool,
    most: i64,
) -> Result<Vec<LogRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = autocommit::query_all(db, || dialect.read_replay(taken.id, &taken.selected, after, only, most)).await?;
    rows.iter().map(|row| log_row(dialect, row)).collect()
}

fn log_row(dialect: Dialect, row: &QueryResult) -> Result<LogRow, StoreError> {
    let event_id = dialect.get_uuid(row, 2)?;
    let aggregate_id: String = row.try_get_by_index(4)?;
    Ok(LogRow {
        event_id,
        event: envelope(dialect, row, event_id, aggregate_id).map_err(|(_, error)| error),
        is_pending: row.try_get("", "is_pending")?,
        is_held: row.try_get("", "is_held")?,
        place: Place {
            aggregate_type: row.try_get_by_index(3)?,
            aggregate_id: row.try_get_by_index(4)?,
            sequence: row.try_get_by_index(5)?,
        },
        event_type: row.try_get_by_index(6)?,
        schema_version: row.try_get_by_index(7)?,
    })
}

/// Where aggregates after this one were stopped.
pub(crate) async fn stops(
    db: &DatabaseConnection,
    id: Uuid,
    after: &Place,
    most: i64,
) -> Result<Vec<Place>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = autocommit::query_all(db, || dialect.stops(id, after, most)).await?;
    let place = |row: &QueryResult| {
        Ok(Place {
            aggregate_type: row.try_get("", "aggregate_type")?,
            aggregate_id: row.try_get("", "aggregate_id")?,
            sequence: row.try_get("", "aggregate_sequence")?,
        })
    };
    rows.iter().map(place).collect()
}

/// The names of aggregates that the log has.
pub(crate) async fn names(db: &DatabaseConnection) -> Result<Vec<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut names = Vec::new();
    loop {
        let after = names.last().map_or("", String::as_str);
        let next = autocommit::query_one(db, &dialect.next_name(after))
            .await?
            .map(|row| row.try_get::<Option<String>>("", "name"));
        match next.transpose()?.flatten() {
            Some(name) => names.push(name),
            None => return Ok(names),
        }
    }
}

/// Where the event before another one stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before {
    /// Nowhere, or under the same name.
    Here,
    /// Under a former name of its aggregate. `is_later`: the log is read in the order of names, and that one comes later.
    Renamed { is_later: bool },
}

pub(crate) async fn before(db: &DatabaseConnection, place: &Place, names: &[String]) -> Result<Before, StoreError> {
    let Some(row) = autocommit::query_one(db, &Dialect::of(db)?.before(place, names)).await? else {
        return Ok(Before::Here);
    };
    let is_renamed: bool = row.try_get("", "is_renamed")?;
    Ok(if is_renamed { Before::Renamed { is_later: row.try_get("", "is_later")? } } else { Before::Here })
}

/// Whether the aggregate has had an event in this place, which has left the log. It may stand under another of the
/// aggregate's names.
pub(crate) async fn is_missing(db: &DatabaseConnection, place: &Place) -> Result<bool, StoreError> {
    let names = names(db).await?;
    Ok(autocommit::query_one(db, &Dialect::of(db)?.is_missing(place, &names)).await?.is_some())
}

/// An aggregate behind this place whose beginning has left the log, and the first sequence that is left.
pub(crate) async fn history_gap(
    db: &DatabaseConnection,
    selected: &Selected,
    after: Option<&Place>,
) -> Result<Option<(String, String, Option<i64>)>, StoreError> {
    let (dialect, names) = (Dialect::of(db)?, names(db).await?);
    let Some(row) = autocommit::query_one(db, &dialect.history_gap(selected, after, &names)).await? else {
        return Ok(None);
    };
    Ok(Some((row.try_get("", "aggregate_type")?, row.try_get("", "aggregate_id")?, row.try_get("", "first_found")?)))
}
