//! The work that a consumer defers for events that it receives as history (`consumer_history`).
//!
//! A row is a [`Mark`]. A processed event without one has had its live delivery. The aggregate's position lock guards
//! the rows of its events.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DbBackend, DbErr};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::scope::ConsumerScope;
use crate::{
    db::{Dialect, HistoryScope, StoreError},
    event::Headers,
    store::outbox::{
        append::{NewEvent, intern},
        timers::{Owner, TimerChange},
    },
};

/// Whether an event has had its live delivery, where `processed_events` does not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// It has, before a rebuild cleared the inbox. `withheld` is `NULL`.
    Delivered,
    /// It has only been applied as history. `withheld` has one line of JSON per [`Withheld`].
    Owed,
}

/// A consumer's recorded state of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) is_processed: bool,
    pub(crate) mark: Option<Mark>,
}

/// Something that handlers could not do because their event was history.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Withheld {
    /// Store this event.
    Event(Box<WithheldEvent>),
    /// Read the response of the effect with this step name.
    Response(String),
    /// Schedule or cancel a timer.
    Timer(Owner, TimerChange),
    /// List timers, which would omit the withheld ones.
    TimerList,
    /// Erase an aggregate.
    Erasure,
}

/// The stored form of a [`NewEvent`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WithheldEvent {
    event_id: Uuid,
    sequence_name: String,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    schema_version: u16,
    payload: serde_json::Value,
    headers: Headers,
    occurred_at: DateTime<Utc>,
}

impl From<&NewEvent> for Withheld {
    fn from(event: &NewEvent) -> Self {
        Self::Event(Box::new(WithheldEvent {
            event_id: event.event_id,
            sequence_name: event.sequence_name.to_owned(),
            aggregate_type: event.aggregate_type.to_owned(),
            aggregate_id: event.aggregate_id.clone(),
            event_type: event.event_type.to_owned(),
            schema_version: event.schema_version,
            payload: event.payload.clone(),
            headers: event.headers.clone(),
            occurred_at: event.occurred_at,
        }))
    }
}

impl From<WithheldEvent> for NewEvent {
    fn from(event: WithheldEvent) -> Self {
        Self {
            event_id: event.event_id,
            sequence_name: intern(event.sequence_name),
            aggregate_type: intern(event.aggregate_type),
            aggregate_id: event.aggregate_id,
            event_type: intern(event.event_type),
            schema_version: event.schema_version,
            payload: event.payload,
            headers: event.headers,
            occurred_at: event.occurred_at,
        }
    }
}

/// Keeps `items` for the live delivery of the event in `scope`. Discards them unless that delivery is owed.
pub(crate) async fn withhold(tx: &impl ConnectionTrait, scope: &HistoryScope, items: &[Withheld]) -> Result<(), DbErr> {
    if items.is_empty() {
        return Ok(());
    }
    let mut lines = String::new();
    for item in items {
        lines.push_str(&serde_json::to_string(item).map_err(|error| DbErr::Json(error.to_string()))?);
        lines.push('\n');
    }
    let dialect = Dialect::of(tx).map_err(|error| DbErr::Custom(error.to_string()))?;
    let extended =
        if tx.get_database_backend() == DbBackend::MySql { "CONCAT(withheld, $3)" } else { "withheld || $3" };
    let sql = format!(
        "UPDATE consumer_history SET withheld = {extended}
         WHERE consumer_name = $1 AND event_id = $2 AND withheld IS NOT NULL"
    );
    let values: [sea_orm::Value; 3] = [scope.consumer.to_string().into(), dialect.uuid(scope.event_id), lines.into()];
    tx.execute_raw(dialect.statement(sql, values)).await.map(drop)
}

/// The marks of one consumer.
#[derive(Debug)]
pub(crate) struct History {
    scope: ConsumerScope,
}

impl History {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    pub(crate) async fn standing(&self, tx: &impl ConnectionTrait, event_id: Uuid) -> Result<Standing, DbErr> {
        let marked = "SELECT 1 FROM consumer_history h WHERE h.consumer_name = $1 AND h.event_id = $2";
        let sql = format!(
            "SELECT EXISTS (SELECT 1 FROM processed_events e
                 WHERE e.consumer_name = $1 AND e.event_id = $2) AS is_processed,
               EXISTS ({marked}) AS is_marked, EXISTS ({marked} AND h.withheld IS NOT NULL) AS is_owed"
        );
        let row = tx.query_one_raw(self.scope.event_statement(sql, event_id, [])).await?;
        let row = row.ok_or_else(|| DbErr::Custom("query of `consumer_history` returned no row".into()))?;
        let mark = if row.try_get::<bool>("", "is_owed")? { Mark::Owed } else { Mark::Delivered };
        let is_marked: bool = row.try_get("", "is_marked")?;
        Ok(Standing { is_processed: row.try_get("", "is_processed")?, mark: is_marked.then_some(mark) })
    }

    /// Replaces an event's mark, and discards whatever was withheld for it.
    pub(crate) async fn set(&self, tx: &impl ConnectionTrait, event_id: Uuid, mark: Option<Mark>) -> Result<(), DbErr> {
        let sql = "DELETE FROM consumer_history WHERE consumer_name = $1 AND event_id = $2";
        tx.execute_raw(self.scope.event_statement(sql, event_id, [])).await?;
        let Some(mark) = mark else { return Ok(()) };
        let withheld = if mark == Mark::Owed { "''" } else { "NULL" };
        let sql =
            format!("INSERT INTO consumer_history (consumer_name, event_id, withheld) VALUES ($1, $2, {withheld})");
        tx.execute_raw(self.scope.event_statement(sql, event_id, [])).await.map(drop)
    }

    /// Returns what was withheld for an event, in order.
    pub(crate) async fn withheld(
        &self,
        tx: &impl ConnectionTrait,
        event_id: Uuid,
    ) -> Result<Vec<Withheld>, StoreError> {
        let sql = "SELECT withheld FROM consumer_history WHERE consumer_name = $1 AND event_id = $2";
        let Some(row) = tx.query_one_raw(self.scope.event_statement(sql, event_id, [])).await? else {
            return Ok(Vec::new());
        };
        let text = row.try_get::<Option<String>>("", "withheld")?.unwrap_or_default();
        let items: Result<Vec<Withheld>, _> = text.lines().map(serde_json::from_str).collect();
        // Serde's error could quote a payload.
        items.map_err(|_| StoreError::Corrupt { table: "consumer_history", found: "invalid JSON".into() })
    }
}
