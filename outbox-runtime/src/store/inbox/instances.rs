//! The heartbeats of consumer instances (`consumer_instances`).

use std::{env, sync::LazyLock, time::Duration};

use chrono::{DateTime, Utc};
use sea_orm::{ColIdx, DatabaseConnection, QueryResult, TryGetError, Value};
use uuid::Uuid;

use super::scope::ConsumerScope;
use crate::db::{Column, FromRow, Insert, StoreError, autocommit, dialect::millis};

/// An instance counts as stopped once its heartbeat is this old.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a new instance has for its first heartbeat after registering, which is due after a second.
pub(crate) const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// The first half of this process's instance IDs. An instance that was dropped here has not crashed the process.
static PROCESS: LazyLock<u64> = LazyLock::new(|| Uuid::now_v7().as_u64_pair().1);

/// The host and application version of this process.
pub(super) static LABEL: LazyLock<Option<String>> =
    LazyLock::new(|| label(whoami::hostname().ok(), |name| env::var(name).ok()));

fn label(host: Option<String>, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let version = variable("OUTBOX_APP_VERSION").filter(|version| !version.is_empty()).or_else(|| {
        let attributes = variable("OTEL_RESOURCE_ATTRIBUTES")?;
        attributes.split(',').find_map(|pair| pair.trim().strip_prefix("service.version=")).map(str::to_owned)
    });
    let parts: Vec<_> = host.into_iter().chain(version).collect();
    (!parts.is_empty()).then(|| parts.join(" ").chars().take(255).collect())
}

/// How long the row of a stopped instance outlives it at least, and how long dropped messages are reported.
pub(crate) const INCIDENT_RETENTION: Duration = Duration::from_hours(1);

/// The state of a consumer or of one of its instances, ordered from most to least active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum ConsumerState {
    /// It is processing events or has none to process.
    Running,
    /// It is reading earlier events from its logs.
    #[strum(serialize = "catching up")]
    CatchingUp,
    /// Its broker has reported unread events for five minutes, during which it has made no progress.
    Stalled,
    /// It needs a start, a table or events that its logs lack, or its projection has stopped at an event. See
    /// [`ConsumerProgress`](crate::admin::ConsumerProgress).
    Waiting,
    /// It is starting, or cannot use its database or source. See
    /// [`ConsumerStatus::health`](crate::consumer::ConsumerStatus::health).
    #[strum(serialize = "not ready")]
    NotReady,
    /// Another instance, or a rebuild, holds the lease.
    Standby,
    /// An operator has [paused](crate::admin::pause_consumer) it.
    Paused,
    /// It has shut down, or has sent no heartbeat for 30 seconds.
    Stopped,
}

/// A state that a newer version has stored counts as not ready.
impl Column for ConsumerState {
    fn read(row: &QueryResult, index: impl ColIdx) -> Result<Self, TryGetError> {
        Ok(String::read(row, index)?.parse().unwrap_or(Self::NotReady))
    }
}

/// The contents of a heartbeat. It has ages instead of local times, so that the row uses only the database clock.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) state: ConsumerState,
    pub(crate) problem: Option<String>,
    pub(crate) last_error: Option<String>,
    pub(crate) lag: Option<u64>,
    pub(crate) progress_age: Option<Duration>,
    pub(crate) error_age: Option<Duration>,
    pub(crate) loss_age: Option<Duration>,
    /// See [`drained_at`]. This is a time, because a slow statement would move an age forward.
    pub(crate) drained_at: Option<DateTime<Utc>>,
}

/// Returns a time on the database clock such that the broker will deliver no message that it stored earlier. This is
/// the Unix epoch while the consumer works through its first backlog.
///
/// Returns `None` if no instance is running, or if the source of one reports no partitions.
pub(crate) async fn drained_at(db: &DatabaseConnection, consumer: &str) -> Result<Option<DateTime<Utc>>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let cutoff = scope.dialect().ago("$2");
    let sql = format!(
        "SELECT drained_at FROM consumer_instances
         WHERE consumer_name = $1 AND state IN ('running', 'stalled') AND heartbeat_at > {cutoff}"
    );
    let statement = scope.statement(sql, [millis(HEARTBEAT_TIMEOUT).into()]);
    let times: Vec<Option<DateTime<Utc>>> = autocommit::fetch_all(db, &statement).await?;
    // `None` is less than any time.
    Ok(times.into_iter().min().flatten())
}

/// An instance in another process that has not recorded a shutdown.
#[derive(Debug, FromRow)]
pub(crate) struct Peer {
    pub(crate) instance_id: Uuid,
    /// The time since its last heartbeat.
    pub(crate) silence: Duration,
    /// Its age at that heartbeat.
    pub(crate) lifetime: Duration,
    pub(crate) isolated_event: Option<Uuid>,
}

impl Peer {
    /// Returns whether its heartbeat is overdue. A young instance sends them more often.
    pub(crate) fn has_crashed(&self) -> bool {
        self.silence >= HEARTBEAT_TIMEOUT.min(FIRST_HEARTBEAT_TIMEOUT + 3 * self.lifetime)
    }

    /// Returns whether it has registered, and its first heartbeat is still expected.
    pub(crate) fn is_starting(&self) -> bool {
        self.lifetime < Duration::from_millis(500) && !self.has_crashed()
    }
}

/// The row of one instance.
#[derive(Debug)]
pub(crate) struct InstanceRow {
    scope: ConsumerScope,
    id: Uuid,
}

impl InstanceRow {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope, id: Uuid::from_u64_pair(*PROCESS, Uuid::now_v7().as_u64_pair().1) }
    }

    pub(super) fn id(&self) -> Uuid {
        self.id
    }

    /// Creates or updates the row.
    pub(crate) async fn write(&self, db: &DatabaseConnection, report: &Report) -> Result<(), StoreError> {
        const UPDATED: [&str; 8] =
            ["state", "problem", "last_error", "lag_events", "progress_at", "error_at", "loss_at", "drained_at"];

        let dialect = self.scope.dialect();
        let (now, upsert) = (dialect.now(), dialect.upsert("consumer_name, instance_id", &UPDATED));
        let drained_at = dialect.timestamp(report.drained_at.unwrap_or_default());
        let insert = Insert::new(dialect, "consumer_instances")
            .value("consumer_name", self.scope.consumer())
            .value("instance_id", dialect.uuid(self.id))
            .value("state", report.state.to_string())
            .value("problem", report.problem.clone())
            .value("last_error", report.last_error.clone())
            .value("lag_events", report.lag.map(|lag| i64::try_from(lag).unwrap_or(i64::MAX)))
            .sql("progress_at", |params| dialect.ago(&params.bind(report.progress_age.map(millis))))
            .sql("error_at", |params| dialect.ago(&params.bind(report.error_age.map(millis))))
            .sql("loss_at", |params| dialect.ago(&params.bind(report.loss_age.map(millis))))
            .value("drained_at", if report.drained_at.is_some() { drained_at } else { drained_at.as_null() })
            .value("instance_label", LABEL.clone())
            .expr("heartbeat_at", now)
            .expr("started_at", now)
            .build(&format!("{upsert}, heartbeat_at = {now}"));
        autocommit::execute(db, &insert).await.map(drop)
    }

    /// Returns the peers with a heartbeat within [`INCIDENT_RETENTION`].
    pub(crate) async fn peers(&self, db: &DatabaseConnection) -> Result<Vec<Peer>, StoreError> {
        let dialect = self.scope.dialect();
        let (heartbeat, started) = (dialect.millis_until("heartbeat_at"), dialect.millis_until("started_at"));
        let sql = format!(
            "SELECT instance_id, isolated_event, -{heartbeat} AS silence, {heartbeat} - {started} AS lifetime
             FROM consumer_instances WHERE consumer_name = $1 AND state <> 'stopped'"
        );
        let mut peers: Vec<Peer> = autocommit::fetch_all(db, &self.scope.statement(sql, [])).await?;
        peers.retain(|peer| peer.silence < INCIDENT_RETENTION && peer.instance_id.as_u64_pair().0 != *PROCESS);
        Ok(peers)
    }

    /// Records that the process is about to run only this event.
    pub(crate) async fn begin_isolation(&self, db: &DatabaseConnection, event_id: Uuid) -> Result<(), StoreError> {
        let sql = "UPDATE consumer_instances SET isolated_event = $2 WHERE consumer_name = $1 AND instance_id = $3";
        let statement = self.scope.event_statement(sql, event_id, [self.scope.dialect().uuid(self.id)]);
        autocommit::execute(db, &statement).await.map(drop)
    }

    /// Removes the event from this row. With `resets_crashes`, also removes it from the rows of other instances.
    pub(crate) async fn end_isolation(
        &self,
        db: &DatabaseConnection,
        event_id: Uuid,
        resets_crashes: bool,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE consumer_instances SET isolated_event = NULL
                   WHERE consumer_name = $1 AND isolated_event = $2 AND (instance_id = $3 OR $4)";
        let values: [Value; 2] = [self.scope.dialect().uuid(self.id), resets_crashes.into()];
        autocommit::execute(db, &self.scope.event_statement(sql, event_id, values)).await.map(drop)
    }

    /// Deletes the consumer's old rows. Call this after [`write`](Self::write), so that one row remains.
    pub(crate) async fn delete_old(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let cutoff = self.scope.dialect().ago("$2");
        let sql = format!("DELETE FROM consumer_instances WHERE consumer_name = $1 AND heartbeat_at < {cutoff}");
        let statement = self.scope.statement(sql, [millis(INCIDENT_RETENTION).into()]);
        autocommit::execute(db, &statement).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::label;

    #[test]
    fn label_has_the_host_and_the_first_configured_version() {
        let attributes = "service.name=shop, service.version=2.0";
        for (own, otel, expected) in [("1.4", attributes, "web 1.4"), ("", attributes, "web 2.0"), ("", "", "web")] {
            let variable = |name: &str| Some(String::from(if name == "OUTBOX_APP_VERSION" { own } else { otel }));
            assert_eq!(label(Some("web".into()), variable).as_deref(), Some(expected));
        }
        assert_eq!(label(None, |_| None), None);
        assert_eq!(label(Some("é".repeat(300)), |_| None), Some("é".repeat(255)));
    }
}
