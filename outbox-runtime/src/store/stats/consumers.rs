//! The health of consumers, according to their heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{query::millis_since, subscriptions, verify::received_names};
use crate::{
    db::{ConnectionRef, Dialect, FromRow, StoreError, autocommit},
    store::inbox::{
        documents::Documents,
        halts,
        instances::{ConsumerState, HEARTBEAT_TIMEOUT, INCIDENT_RETENTION, LIVENESS_PROBE, last_beat},
        record::{ConsumerProgress, Stage, Verification},
        registry::{self, Entry},
        versions::{Fleet, Mismatch},
    },
};

/// A consumer or projection that has run and has not been removed.
///
/// Instances report every two seconds, and within about a second of a change of state. Ages use the database clock.
///
/// An idle instance that runs alone on the database transport reports only changes. If it crashes, it counts as stopped
/// once an event has waited for 30 seconds, or else within 13 minutes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ConsumerHealth {
    /// The name of the consumer. After a rename, this remains its first name.
    pub name: String,
    /// The latest name of a renamed consumer.
    pub alias: Option<String>,
    /// Whether it is a projection.
    pub is_projection: bool,
    /// Whether it is an index.
    pub is_index: bool,
    /// The number of an index's failing documents.
    pub failing_documents: u64,
    /// For how long all calls of an index have failed, or a failing document has waited, whichever is longer.
    pub(crate) failing_for: Option<Duration>,
    pub(crate) has_rejected_documents: bool,
    /// Whether it last subscribed to a broker instead of the database transport.
    #[doc(hidden)]
    pub uses_broker: bool,
    /// How far it has processed its events.
    pub progress: ConsumerProgress,
    /// Why a projection in the feed's order does not [batch](crate::consumer::ConsumerBuilder::batch_size) by default.
    /// A reason in its tables or handlers is found at a backlog, and is as old as the latest one.
    pub unbatched_reason: Option<String>,
    /// Whether it has an unfinished catch-up whose lease is free.
    pub(crate) lacks_reader: bool,
    pub(crate) mismatch: Option<Mismatch>,
    /// The state of its most active instance. After a pause, it becomes `Paused` once all instances have noticed it.
    pub state: ConsumerState,
    /// The instances that have not stopped, oldest first.
    pub instances: Vec<ConsumerInstance>,
    /// The time since the last heartbeat, if all instances have stopped. An instance that stops with an error within 30
    /// seconds of its start does not reset it. A quiet instance may have crashed up to twelve minutes earlier.
    pub stopped_for: Option<Duration>,
    /// The time since the consumer was paused, if it is. A stopped consumer can be paused too.
    pub paused_for: Option<Duration>,
    /// The number of [events in the broker](crate::transport::Lag::events) that the consumer has yet to process. `None`
    /// if no running instance knows it.
    pub lag: Option<u64>,
    /// The time since an instance last applied or skipped an event. Instances that stopped long ago are not included.
    pub last_progress: Option<Duration>,
    /// The age and text of the latest error, which may have been resolved since.
    pub last_error: Option<(Duration, String)>,
    /// Whether a source has found, within the last hour, that its broker dropped unread messages.
    pub has_lost_messages: bool,
    /// The stored result of the last [verification](crate::admin::verify). An unknown result never replaces a loss.
    pub verification: Option<Verification>,
    pub(crate) verification_age: Option<Duration>,
}

impl ConsumerHealth {
    /// Returns `consumer`, `projection` or `index`.
    pub fn kind(&self) -> &'static str {
        match (self.is_projection, self.is_index) {
            (true, _) => "projection",
            (false, true) => "index",
            (false, false) => "consumer",
        }
    }

    /// Describes a version that stands by while `progress` is that of the version that owns the tables.
    #[doc(hidden)]
    pub fn version_notice(&self) -> Option<String> {
        self.mismatch.as_ref().filter(|found| found.is_owner_running).map(|found| found.describe(&self.name))
    }

    /// Returns whether it has caught up on a broker, so that it needs no subscription to the feed.
    #[doc(hidden)]
    pub fn has_left_feed(&self) -> bool {
        self.uses_broker
            && !matches!(self.progress, ConsumerProgress::Waiting { .. } | ConsumerProgress::CatchingUp { .. })
    }

    /// Returns `pausing` or `resuming` while its `state` is still the one from before that request.
    #[doc(hidden)]
    pub fn transition(&self) -> Option<&'static str> {
        match (self.paused_for, self.state) {
            (Some(_), ConsumerState::Running | ConsumerState::CatchingUp | ConsumerState::Stalled) => Some("pausing"),
            (None, ConsumerState::Paused) => Some("resuming"),
            _ => None,
        }
    }

    /// Returns the number of instances that are ready.
    pub fn ready_instances(&self) -> usize {
        self.instances.iter().filter(|instance| instance.state != ConsumerState::NotReady).count()
    }
}

/// A running instance of a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInstance {
    /// The ID of the instance, which changes on every start.
    pub id: Uuid,
    /// The host name and application version, such as `web-7f9c 1.4.2`, as far as they are known. The version comes
    /// from the environment variable `OUTBOX_APP_VERSION`, or else `service.version` in `OTEL_RESOURCE_ATTRIBUTES`.
    pub label: Option<String>,
    /// The state at the last heartbeat.
    pub state: ConsumerState,
    /// Why the instance is not ready.
    pub problem: Option<String>,
    /// The time since the instance started.
    pub age: Duration,
    /// The time since an idle instance that runs alone last wrote its row. It may have crashed since then. `None` while
    /// it writes regular heartbeats.
    pub quiet_for: Option<Duration>,
}

/// An instance's last heartbeat. The durations are ages.
#[derive(FromRow)]
struct HeartbeatRow {
    consumer_name: String,
    instance_id: Uuid,
    instance_label: Option<String>,
    state: ConsumerState,
    problem: Option<String>,
    last_error: Option<String>,
    lag_events: Option<u64>,
    started_ms: Option<Duration>,
    heartbeat_ms: Option<Duration>,
    progress_ms: Option<Duration>,
    error_ms: Option<Duration>,
    loss_ms: Option<Duration>,
    paused_ms: Option<Duration>,
    is_expired: bool,
    /// Set while the row is quiet.
    quiet_ms: Option<Duration>,
}

/// Reports the health of the consumers in this database, ordered by name.
///
/// A consumer appears when it first starts with a source, and stays until it is removed.
///
/// # Errors
/// Returns [`StoreError`] if the inbox tables are missing or a query fails.
#[doc(alias("consumer lag", "heartbeat"))]
pub async fn list(db: &DatabaseConnection) -> Result<Vec<ConsumerHealth>, StoreError> {
    let dialect = Dialect::of(db)?;
    let ages = ["started", "progress", "error", "loss"]
        .map(|name| format!("{} AS {name}_ms", millis_since(dialect, &format!("{name}_at"))))
        .join(", ");
    let now = dialect.now();
    let [paused, written, heartbeat] =
        ["p.paused_at", "heartbeat_at", &last_beat(dialect)].map(|time| millis_since(dialect, time));
    let sql = format!(
        "SELECT i.consumer_name, instance_id, instance_label, state, problem, last_error, lag_events,
           {ages}, {paused} AS paused_ms, {heartbeat} AS heartbeat_ms,
           (expires_at <= {now}) IS TRUE AS is_expired, CASE WHEN quiet_until > {now} THEN {written} END AS quiet_ms
         FROM outbox_consumer_instances i LEFT JOIN outbox_consumer_registry p ON p.consumer_name = i.consumer_name
         ORDER BY started_at, instance_id"
    );
    let entries = registry::list(db).await?;
    let mut consumers = BTreeMap::new();
    let mut rows: Vec<HeartbeatRow> = autocommit::fetch_all(db, &dialect.statement(sql, [])).await?;
    date_quiet_rows(db, &mut rows).await?;
    for row in rows {
        let entry = entries.iter().find(|entry| entry.name == row.consumer_name);
        let consumer = consumers.entry(row.consumer_name.clone()).or_insert_with(|| ConsumerHealth {
            name: row.consumer_name.clone(),
            alias: entry.and_then(|entry| entry.alias.clone()),
            is_projection: entry.is_some_and(|entry| entry.record.is_projection()),
            is_index: entry.is_some_and(|entry| entry.record.is_index()),
            failing_documents: 0,
            failing_for: None,
            has_rejected_documents: false,
            uses_broker: entry.is_some_and(|entry| entry.record.input().is_broker()),
            progress: entry
                .map_or(ConsumerProgress::CatchingUp { read: 0, total: 0, remaining: None }, Entry::progress),
            unbatched_reason: entry.and_then(|entry| entry.record.projection.unbatched_reason().map(str::to_owned)),
            lacks_reader: entry.is_some_and(|entry| entry.record.stage() == Stage::Reading && !entry.is_leased()),
            mismatch: None,
            state: ConsumerState::Stopped,
            instances: Vec::new(),
            stopped_for: Some(Duration::MAX),
            paused_for: None,
            lag: None,
            last_progress: None,
            last_error: None,
            has_lost_messages: false,
            verification: entry.and_then(|entry| entry.record.verification.latest().cloned()),
            verification_age: entry.and_then(|entry| {
                entry.record.verification.latest().map(|last| (entry.now - last.as_of).to_std().unwrap_or_default())
            }),
        });
        add_instance(consumer, row);
    }
    for entry in &entries {
        let Some(consumer) = consumers.get_mut(&entry.name).filter(|consumer| consumer.is_projection) else { continue };
        consumer.mismatch =
            Fleet::load(&ConnectionRef::pool(db), &entry.name).await?.mismatch(entry.record.projection.version());
        if let Some(mismatch) = consumer.mismatch.as_ref().filter(|found| !found.is_owner_running) {
            consumer.progress = ConsumerProgress::Waiting { reason: mismatch.describe(&entry.name) };
        } else if let Some(halt) = halts::find(db, entry).await? {
            consumer.progress = halt.progress();
        }
    }
    for entry in &entries {
        let Some(index) = consumers.get_mut(&entry.name).filter(|consumer| consumer.is_index) else { continue };
        let failures = Documents::of(db, &index.name)?.failures(db).await?;
        let since = failures.oldest.into_iter().chain(entry.record.index.failing_since()).min();
        index.failing_documents = failures.documents;
        index.failing_for = since.map(|since| (entry.now - since).to_std().unwrap_or_default());
        index.has_rejected_documents = failures.has_rejected;
    }
    Ok(consumers.into_values().collect())
}

/// Counts a quiet instance as silent since an event that it has not received in time, because that event would have made
/// it resume its heartbeats. A report must not write, so it cannot challenge the row.
async fn date_quiet_rows(db: &DatabaseConnection, rows: &mut [HeartbeatRow]) -> Result<(), StoreError> {
    let is_reading =
        |row: &HeartbeatRow| row.quiet_ms.is_some() && row.state == ConsumerState::Running && row.paused_ms.is_none();
    if !rows.iter().any(is_reading) {
        return Ok(());
    }
    // Only an instance with the feed in this database becomes quiet.
    let all = StoreError::unless_denied(subscriptions::list(db).await)?.unwrap_or_default();
    for row in rows.iter_mut().filter(|row| is_reading(row)) {
        let waited = all.iter().find(|one| one.consumer == row.consumer_name).and_then(|one| one.oldest);
        row.heartbeat_ms = waited.filter(|waited| *waited >= HEARTBEAT_TIMEOUT).or(row.heartbeat_ms);
    }
    Ok(())
}

/// Where a consumer's events come from, as far as its inbox shows.
pub(crate) struct Inputs {
    pub(crate) consumer: String,
    uses_broker: bool,
    pub(crate) producers: BTreeSet<String>,
}

impl Inputs {
    pub(crate) fn needs_relay_of(&self, producer_id: &str) -> bool {
        self.uses_broker && self.producers.contains(producer_id)
    }
}

pub(crate) async fn inputs(db: &DatabaseConnection) -> Result<Vec<Inputs>, StoreError> {
    let mut all = Vec::new();
    if autocommit::query_one(db, &Dialect::of(db)?.table_exists("outbox_consumer_registry")).await?.is_none() {
        return Ok(all);
    }
    for Entry { name, record, .. } in registry::list(db).await? {
        let received = received_names(db, &name).await?.into_iter().map(|(producer_id, _)| producer_id);
        let producers =
            received.chain(record.input().feed_producer().cloned()).chain(record.catch_up.log_ids().cloned()).collect();
        all.push(Inputs { consumer: name, uses_broker: record.input().is_broker(), producers });
    }
    Ok(all)
}

fn add_instance(consumer: &mut ConsumerHealth, row: HeartbeatRow) {
    let HeartbeatRow { instance_id: id, instance_label: label, state, problem, .. } = row;
    let error = row.error_ms.zip(row.last_error);
    consumer.last_error = consumer.last_error.take().into_iter().chain(error).min();
    consumer.last_progress = consumer.last_progress.into_iter().chain(row.progress_ms).min();
    consumer.paused_for = row.paused_ms;
    consumer.has_lost_messages |= row.loss_ms.is_some_and(|loss| loss < INCIDENT_RETENTION);

    let silence = row.heartbeat_ms.unwrap_or_default();
    let since_start = row.started_ms.unwrap_or_default();
    if state == ConsumerState::Stopped || silence >= HEARTBEAT_TIMEOUT {
        // A supervisor that keeps restarting a failing consumer must not hide that it has stopped.
        let is_failed_start = problem.is_some() && since_start.saturating_sub(silence) < HEARTBEAT_TIMEOUT;
        if !is_failed_start || consumer.stopped_for == Some(Duration::MAX) {
            consumer.stopped_for = consumer.stopped_for.map(|other| other.min(silence));
        }
        return;
    }
    let (state, problem) = if row.is_expired && silence >= LIVENESS_PROBE {
        (ConsumerState::NotReady, Some("its heartbeat has expired".to_owned()))
    } else {
        (state, problem)
    };
    consumer.stopped_for = None;
    consumer.state = consumer.state.min(state);
    consumer.lag = consumer.lag.max(row.lag_events);
    consumer.instances.push(ConsumerInstance { id, label, state, problem, age: since_start, quiet_for: row.quiet_ms });
}
