//! The timer that holds the next occurrence of a recurring event.
//!
//! Its `owner` is empty, so an aggregate's own timers, deletion and erasure cannot affect it. It has no payload,
//! because the release that fires it builds the event.

use std::collections::HashSet;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};
use serde_json::json;
use uuid::Uuid;

use super::{
    append::{NewEvent, append},
    firing::{IfLocked, is_lock_timeout, lock_sequences},
    log::header_value,
    sequence_locks::upsert_sequence_sql,
};
use crate::{
    db::{
        Decode as _, Dialect, FromRow, Insert, StoreError, Subquery, TransactionGuard, TxError, autocommit, begin,
        read_committed,
    },
    event::{EventContext, MISSED_HEADER},
};

const SELECT: &str = "SELECT timer_id, recurs_after, due_at, postponed, fire_at, last_error";

/// A schedule's argument and result. A changed schedule can move the result, but keeps the argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromRow)]
pub(crate) struct Occurrence {
    /// No scheduled time up to this one is appended any more.
    #[row("recurs_after")]
    pub(crate) after: DateTime<Utc>,
    pub(crate) due_at: DateTime<Utc>,
    #[row("postponed")]
    pub(crate) is_postponed: bool,
}

#[derive(Debug, FromRow)]
pub(crate) struct StoredOccurrence {
    pub(crate) timer_id: Uuid,
    #[row(try_with = Occurrence::from_row)]
    pub(crate) occurrence: Occurrence,
    pub(crate) fire_at: DateTime<Utc>,
    pub(crate) last_error: Option<String>,
}

impl StoredOccurrence {
    /// Returns when an operator has requested an additional occurrence.
    pub(crate) fn requested_at(&self) -> Option<DateTime<Utc>> {
        (self.last_error.is_none() && self.fire_at < self.occurrence.due_at).then_some(self.fire_at)
    }

    pub(crate) fn is_due(&self, now: DateTime<Utc>) -> bool {
        self.occurrence.due_at <= now || self.requested_at().is_some()
    }
}

/// Returns the number of the newest occurrence with `Missed::Last` that follows `event` in its schedule.
pub(crate) async fn newest_occurrence(
    db: &DatabaseConnection,
    event: &EventContext,
) -> Result<Option<i64>, StoreError> {
    let dialect = Dialect::of(db)?;
    let missed = header_value(dialect, MISSED_HEADER);
    let sql = format!(
        "SELECT o.aggregate_sequence FROM outbox_events o
         WHERE o.sequence_name = $1 AND o.sequence_id = $2 AND o.aggregate_sequence > $3 AND o.producer_id = $4
           AND o.aggregate_id = $5 AND ({missed}) IS NOT NULL
         ORDER BY o.aggregate_sequence DESC LIMIT 1"
    );
    let key = event.ordering_key();
    let values = [
        key.name.into(),
        key.id.into(),
        event.aggregate_sequence.into(),
        key.producer_id.into(),
        event.aggregate_id.as_str().into(),
    ];
    autocommit::fetch_optional(db, &dialect.statement(sql, values)).await
}

/// A transaction that has locked a timer and its sequence.
pub(crate) struct LockedTimer {
    pub(crate) tx: TransactionGuard,
    pub(crate) stored: Option<StoredOccurrence>,
    /// Read under the locks, so it is not before any occurrence that has been appended.
    pub(crate) now: DateTime<Utc>,
}

pub(crate) struct RecurringTimer {
    name: String,
    /// Provides the sequence, the aggregate and the event type.
    example: NewEvent,
}

impl RecurringTimer {
    pub(crate) fn new(name: String, example: NewEvent) -> Self {
        Self { name, example }
    }

    pub(crate) fn event_type(&self) -> &'static str {
        self.example.event_type
    }

    fn statement(&self, dialect: Dialect, action: &str, lock: &str) -> Statement {
        let sql = format!("{action} FROM outbox_timers WHERE owner = '' AND aggregate_key = $1 AND name = $2 {lock}");
        dialect.statement(sql, [self.example.sequence_name.into(), self.name.as_str().into()])
    }

    pub(crate) async fn read(&self, db: &DatabaseConnection) -> Result<Option<StoredOccurrence>, StoreError> {
        let select = self.statement(Dialect::of(db)?, SELECT, "");
        autocommit::fetch_optional(db, &select).await
    }

    /// Returns the time until the occurrence is due. It is zero if the timer differs from `seen`, or has an error.
    pub(crate) fn watch(&self, dialect: Dialect, seen: Option<&StoredOccurrence>) -> Subquery {
        let row = "FROM outbox_timers WHERE owner = '' AND aggregate_key = $1 AND name = $2";
        let key = [self.example.sequence_name.into(), self.name.as_str().into()];
        let Some(seen) = seen else { return Subquery::when(&format!("EXISTS (SELECT 1 {row})"), key) };
        let sql = format!(
            "COALESCE((SELECT {} {row} AND recurs_after = $3 AND due_at = $4 AND fire_at = $5
               AND last_error IS NULL), 0)",
            dialect.millis_until("due_at")
        );
        let times = [seen.occurrence.after, seen.occurrence.due_at, seen.fire_at].map(|time| dialect.timestamp(time));
        Subquery::new(sql, key.into_iter().chain(times))
    }

    /// Begins a change. Returns `None` if another transaction keeps the sequence locked.
    pub(crate) async fn lock(&self, db: &DatabaseConnection) -> Result<Option<LockedTimer>, StoreError> {
        let dialect = Dialect::of(db)?;
        let name = self.example.sequence_name.to_owned();
        let id = self.example.sequence_id().into_owned();
        let sequences = HashSet::from([(name.clone(), id.clone())]);
        let tx = begin(db, read_committed(db)).await?;
        // The first statement bounds the wait, and the second creates a missing sequence.
        let mut result = lock_sequences(&tx, dialect, &sequences, IfLocked::Wait).await.map(drop);
        if result.is_ok() {
            let upsert = dialect.statement(upsert_sequence_sql(dialect), [name.into(), id.into()]);
            result = tx.execute_raw(upsert).await.map(drop);
        }
        if let Err(error) = result {
            tx.abort().await;
            return if is_lock_timeout(db, &error) { Ok(None) } else { Err(error.into()) };
        }
        let select = self.statement(dialect, SELECT, dialect.for_update());
        let stored = tx.query_one_raw(select).await?.decode::<StoredOccurrence>()?;
        let clock = dialect.statement(format!("SELECT {} AS clock", dialect.now()), []);
        let now = tx.query_one_raw(clock).await?.decode::<DateTime<Utc>>()?.ok_or(StoreError::NotMigrated)?;
        Ok(Some(LockedTimer { tx, stored, now }))
    }

    /// Appends `event`, replaces the timer with `next` and commits.
    pub(crate) async fn commit(
        &self,
        tx: TransactionGuard,
        event: Option<NewEvent>,
        next: Option<Occurrence>,
    ) -> Result<(), StoreError> {
        let dialect = Dialect::of(&tx)?;
        append(&tx, event.as_slice()).await?;
        let change = next.map_or_else(|| self.statement(dialect, "DELETE", ""), |next| self.upsert(dialect, next));
        tx.execute_raw(change).await?;
        tx.commit().await.map_err(TxError::from_commit)?;
        Ok(())
    }

    fn upsert(&self, dialect: Dialect, next: Occurrence) -> Statement {
        let event = &self.example;
        Insert::new(dialect, "outbox_timers")
            .value("owner", "")
            .value("aggregate_key", event.sequence_name)
            .value("name", self.name.as_str())
            .value("timer_id", dialect.uuid(Uuid::now_v7()))
            .value("recurs_after", dialect.timestamp(next.after))
            .value("due_at", dialect.timestamp(next.due_at))
            .value("postponed", next.is_postponed)
            .value("fire_at", dialect.timestamp(next.due_at))
            .value("sequence_name", event.sequence_name)
            .value("sequence_id", event.sequence_id().into_owned())
            .value("aggregate_type", event.aggregate_type)
            .value("aggregate_id", event.aggregate_id.as_str())
            .value("event_type", event.event_type)
            .value("schema_version", i32::from(event.schema_version))
            .value("payload", json!({}))
            .value("headers", json!({}))
            .expr("last_error", "NULL")
            .upsert(&["owner", "aggregate_key", "name"])
    }
}
