//! The heartbeats of consumer instances (`consumer_instances`), and the pauses of consumers (`consumer_pauses`).

use std::{collections::BTreeSet, fmt, time::Duration};

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult, Statement, Value};
use uuid::Uuid;

use super::scope::ConsumerScope;
use crate::{
    db::{Dialect, StoreError, autocommit, dialect::millis},
    event::ANY_EVENT_TYPE,
};

/// An instance counts as stopped once its heartbeat is this old.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an instance must be silent while another one writes heartbeats, before its handlers count as removed.
///
/// An outage shorter than [`HEARTBEAT_TIMEOUT`] goes unnoticed, so this must cover one and the heartbeats around it.
const SILENCE_LIMIT: Duration = Duration::from_mins(1);

/// How long the row of a stopped instance outlives it at least, and how long dropped messages are reported.
pub(crate) const INCIDENT_RETENTION: Duration = Duration::from_hours(1);

/// The state of a consumer or of one of its instances, ordered from most to least active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ConsumerState {
    /// It is processing events or has none to process.
    Running,
    /// It attempts few events, because a dependency is [unavailable](crate::consumer::unavailable).
    BackingOff,
    /// Its broker has reported unread events for five minutes, during which it has made no progress.
    Stalled,
    /// It is starting, or cannot use its database or source. See
    /// [`ConsumerStatus::health`](crate::consumer::ConsumerStatus::health).
    NotReady,
    /// An operator has [paused](crate::admin::pause_consumer) it.
    Paused,
    /// It has shut down, or has sent no heartbeat for 30 seconds.
    Stopped,
}

impl ConsumerState {
    fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::BackingOff => "backing off",
            Self::Stalled => "stalled",
            Self::NotReady => "not ready",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }

    /// Parses a stored state. One that a newer version has stored counts as not ready.
    pub(crate) fn parse(text: &str) -> Self {
        let states = [Self::Running, Self::BackingOff, Self::Stalled, Self::Paused, Self::Stopped];
        states.into_iter().find(|state| state.as_str() == text).unwrap_or(Self::NotReady)
    }
}

impl fmt::Display for ConsumerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The contents of a heartbeat. It has ages instead of times, so that the row uses only the database clock.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) state: ConsumerState,
    pub(crate) problem: Option<String>,
    pub(crate) last_error: Option<String>,
    pub(crate) lag: Option<u64>,
    pub(crate) progress_age: Option<Duration>,
    pub(crate) error_age: Option<Duration>,
    pub(crate) loss_age: Option<Duration>,
}

/// The event types that one or more instances handle.
#[derive(Debug, Default)]
pub(crate) struct EventTypes(BTreeSet<String>);

impl EventTypes {
    pub(crate) fn contains(&self, event_type: &str) -> bool {
        self.0.contains(event_type) || self.0.contains(ANY_EVENT_TYPE)
    }

    /// Returns a type that only one of the sets has.
    pub(crate) fn difference(&self, other: &Self) -> Option<String> {
        self.0.symmetric_difference(&other.0).next().cloned()
    }

    pub(super) fn from_rows(rows: &[QueryResult]) -> Result<Self, DbErr> {
        let mut types = Self::default();
        for row in rows {
            let column: String = row.try_get("", "event_types")?;
            types.0.extend(column.lines().map(str::to_owned));
        }
        Ok(types)
    }

    /// Returns the stored form, which has one type per line. Equal sets have the same text.
    pub(super) fn to_column(&self) -> String {
        self.0.iter().map(String::as_str).collect::<Vec<_>>().join("\n")
    }
}

/// The row of one instance.
#[derive(Debug)]
pub(crate) struct InstanceRow {
    scope: ConsumerScope,
    id: Uuid,
    event_types: EventTypes,
}

impl InstanceRow {
    pub(super) fn new(scope: ConsumerScope, event_types: &[&str]) -> Self {
        let event_types = EventTypes(event_types.iter().copied().map(str::to_owned).collect());
        Self { scope, id: Uuid::now_v7(), event_types }
    }

    pub(crate) fn event_types(&self) -> &EventTypes {
        &self.event_types
    }

    /// Returns the types of the live instances that list other types than this one, as during a deployment.
    pub(crate) async fn event_types_of_others(&self, tx: &impl ConnectionTrait) -> Result<EventTypes, DbErr> {
        EventTypes::from_rows(&tx.query_all_raw(self.select_others()).await?)
    }

    /// Returns a type that a live instance lists and this one does not.
    pub(crate) async fn missing_event_type(&self, db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
        let statement = self.select_others();
        let rows = autocommit::query_all(db, || statement.clone()).await?;
        Ok(EventTypes::from_rows(&rows)?.0.into_iter().find(|event_type| !self.event_types.contains(event_type)))
    }

    /// An outage of the database silences every instance, so the age of a heartbeat does not show a crash. Only the
    /// uninterrupted heartbeats of another instance do.
    fn select_others(&self) -> Statement {
        let limit = self.scope.dialect().interval("$2");
        let sql = format!(
            "SELECT event_types FROM consumer_instances
             WHERE consumer_name = $1 AND state <> 'stopped' AND event_types <> $3
               AND heartbeat_at >= COALESCE((SELECT max(w.heartbeat_at) - {limit} FROM consumer_instances w
                 WHERE w.consumer_name = $1 AND w.steady_since <= w.heartbeat_at - {limit}), heartbeat_at)"
        );
        let values: [Value; 2] = [millis(SILENCE_LIMIT).into(), self.event_types.to_column().into()];
        self.scope.statement(sql, values)
    }

    /// Creates or updates the row.
    pub(crate) async fn write(&self, db: &DatabaseConnection, report: &Report) -> Result<(), StoreError> {
        const UPDATED: [&str; 7] =
            ["state", "problem", "last_error", "lag_events", "progress_at", "error_at", "loss_at"];

        let dialect = self.scope.dialect();
        let (now, columns) = (dialect.now(), UPDATED.join(", "));
        let ages = ["$7", "$8", "$9"].map(|age| format!("{now} - {}", dialect.interval(age))).join(", ");
        let upsert = dialect.upsert("consumer_name, instance_id", &UPDATED);
        let timeout = dialect.interval("$11");
        // `heartbeat_at` comes last, because MySQL's assignments see the results of earlier ones.
        let sql = format!(
            "INSERT INTO consumer_instances (consumer_name, instance_id, {columns}, heartbeat_at, steady_since,
               started_at, event_types)
             VALUES ($1, $2, $3, $4, $5, $6, {ages}, {now}, {now}, {now}, $10) {upsert},
               steady_since = CASE WHEN consumer_instances.heartbeat_at > {now} - {timeout}
                 THEN consumer_instances.steady_since ELSE {now} END,
               heartbeat_at = {now}"
        );
        let values: [Value; 10] = [
            dialect.uuid(self.id),
            report.state.as_str().into(),
            report.problem.clone().into(),
            report.last_error.clone().into(),
            report.lag.map(|lag| i64::try_from(lag).unwrap_or(i64::MAX)).into(),
            report.progress_age.map(millis).into(),
            report.error_age.map(millis).into(),
            report.loss_age.map(millis).into(),
            self.event_types.to_column().into(),
            millis(HEARTBEAT_TIMEOUT).into(),
        ];
        autocommit::execute(db, &self.scope.statement(sql, values)).await.map(drop)
    }

    /// Deletes the consumer's old rows. Call this after [`write`](Self::write), so that one row remains.
    pub(crate) async fn delete_old(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        // After a long outage, an old row can belong to a live instance.
        if self.missing_event_type(db).await?.is_some() {
            return Ok(());
        }
        let dialect = self.scope.dialect();
        let (now, retention) = (dialect.now(), dialect.interval("$2"));
        let sql =
            format!("DELETE FROM consumer_instances WHERE consumer_name = $1 AND heartbeat_at < {now} - {retention}");
        let statement = self.scope.statement(sql, [millis(INCIDENT_RETENTION).into()]);
        autocommit::execute(db, &statement).await.map(drop)
    }
}

/// Returns the statement that deletes all rows of a consumer.
pub(crate) fn retire(dialect: Dialect, consumer: &str) -> Statement {
    dialect.statement("DELETE FROM consumer_instances WHERE consumer_name = $1", [consumer.into()])
}

/// Returns the statement that pauses a consumer. It changes no row if the consumer is already paused.
pub(crate) fn pause(dialect: Dialect, consumer: &str) -> Statement {
    let row = format!("INTO consumer_pauses (consumer_name, since) VALUES ($1, {})", dialect.now());
    let sql = match dialect {
        Dialect::MySql => format!("INSERT IGNORE {row}"),
        Dialect::Postgres | Dialect::Sqlite => format!("INSERT {row} ON CONFLICT DO NOTHING"),
    };
    dialect.statement(sql, [consumer.into()])
}

pub(crate) fn resume(dialect: Dialect, consumer: &str) -> Statement {
    dialect.statement("DELETE FROM consumer_pauses WHERE consumer_name = $1", [consumer.into()])
}
