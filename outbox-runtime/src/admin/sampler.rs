//! Gauges that are computed from the tables.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use metrics::{Label, gauge};
use sea_orm::DatabaseConnection;

use super::{
    doctor::check_status,
    status::{self, Status},
};
use crate::{
    db::StoreError,
    store::{
        inbox::{
            instances::ConsumerState,
            record::{ConsumerProgress, Verdict},
        },
        migrations::Schema,
        parked_event::Reason,
        stats::{consumers::ConsumerHealth, database, overview, slots::SlotState},
    },
    telemetry::{metrics as names, without_logging},
};

/// Updates the [gauges](crate::metrics) for findings, the backlog, consumers, sagas, slots and table sizes.
///
/// Call [`sample`](Self::sample) before each scrape or on a timer; there is no background task. One sampler per
/// database is enough. Tables that are missing or that the role cannot read are omitted.
///
/// A sample runs about ten bounded queries and takes no locks.
///
/// ```
/// use outbox_runtime::admin::Sampler;
///
/// /// Handles `GET /metrics`, using the `render` function of your recorder.
/// async fn scrape(sampler: &Sampler, render: impl Fn() -> String) -> Result<String, outbox_runtime::StoreError> {
///     sampler.sample().await?;
///     Ok(render())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Sampler {
    db: DatabaseConnection,
    /// The value of the `database` label, from the first sample that finds the tables.
    label: Arc<OnceLock<Arc<str>>>,
    /// The gauges set by the previous sample, which must be reset if the next sample omits them.
    previous: Arc<Mutex<BTreeSet<GaugeKey>>>,
    /// The label under which a failure was reported while `label` was unknown.
    provisional_label: Arc<Mutex<Option<String>>>,
}

/// A metric name and its labels.
type GaugeKey = (&'static str, Vec<(&'static str, String)>);

impl Sampler {
    /// Creates a sampler for the tables in `db`.
    pub fn new(db: DatabaseConnection) -> Self {
        Self { db, label: Arc::default(), previous: Arc::default(), provisional_label: Arc::default() }
    }

    /// Queries the tables and updates the gauges.
    ///
    /// A sample that fails or is cancelled sets `outbox_sample_failed` and changes no other gauge. With several
    /// databases, sample them concurrently with a timeout, and serve the metrics even if some samples fail.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the database has neither outbox nor inbox tables, or a query fails.
    pub async fn sample(&self) -> Result<(), StoreError> {
        let mut outcome = Outcome { sampler: self, has_failed: true };
        let result = without_logging(self.sample_tables()).await;
        outcome.has_failed = result.is_err();
        drop(outcome);
        result
    }

    fn report_outcome(&self, has_failed: bool) {
        let key: GaugeKey = (names::SAMPLE_FAILED, Vec::new());
        let mut provisional = self.provisional_label.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(label) = self.label.get() else {
            set_gauge(provisional.get_or_insert_with(|| database::database_name(&self.db)), &key, 1.0);
            return;
        };
        if let Some(provisional) = provisional.take() {
            set_gauge(&provisional, &key, 0.0);
        }
        set_gauge(label, &key, f64::from(u8::from(has_failed)));
    }

    async fn sample_tables(&self) -> Result<(), StoreError> {
        let tables = overview::tables(&self.db).await?;
        if tables.is_empty() {
            return Err(StoreError::NotMigrated);
        }
        let label = if let Some(label) = self.label.get() {
            label
        } else {
            let label = database::label(&self.db).await?;
            self.label.get_or_init(|| label)
        };
        let mut values = Vec::new();
        // A producer's role can insert into the outbox without being allowed to read it, so each side can be denied.
        for side in Schema::ALL {
            let has_table = |name: &str| side.tables().contains(&name) && tables.iter().any(|table| table.name == name);
            if let Some(status) = StoreError::unless_denied(status::read(&self.db, has_table).await)? {
                values.extend(status_gauges(&status));
                values.extend(finding_gauges(&status));
            }
        }
        for table in tables {
            let Some(bytes) = table.bytes else { continue };
            values.push(((names::TABLE_BYTES, vec![("table", table.name)]), to_f64(u64::try_from(bytes).unwrap_or(0))));
        }
        self.update(label, values);
        Ok(())
    }

    fn update(&self, label: &str, values: Vec<(GaugeKey, f64)>) {
        let mut current = self.previous.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = std::mem::take(&mut *current);
        for (gauge, value) in values {
            set_gauge(label, &gauge, value);
            current.insert(gauge);
        }
        for stale in previous.difference(&current) {
            set_gauge(label, stale, 0.0);
        }
    }
}

/// Reports the outcome of a sample on drop, so that a timeout counts as a failure.
struct Outcome<'a> {
    sampler: &'a Sampler,
    has_failed: bool,
}

impl Drop for Outcome<'_> {
    fn drop(&mut self) {
        self.sampler.report_outcome(self.has_failed);
    }
}

fn finding_gauges(status: &Status) -> Vec<(GaugeKey, f64)> {
    let mut values = Vec::new();
    for (alert, name) in check_status(status, &[]).into_iter().flat_map(|finding| finding.alerts) {
        let labels = vec![
            ("finding", alert.name.to_owned()),
            ("name", name),
            ("severity", alert.severity.to_owned()),
            ("delay", alert.delay.to_owned()),
        ];
        values.push(((names::FINDING, labels), 1.0));
    }
    values
}

fn status_gauges(status: &Status) -> Vec<(GaugeKey, f64)> {
    let mut values = if status.producer_id.is_some() { outbox_gauges(status) } else { Vec::new() };
    for parked in &status.parked {
        let reason = parked.reason.as_ref().map_or("behind_parked", Reason::as_str);
        let labels = vec![("consumer", parked.consumer.clone()), ("reason", reason.to_owned())];
        values.push(((names::PARKED, labels.clone()), to_f64(parked.events)));
        values.push(((names::OLDEST_PARKED_SECONDS, labels), parked.oldest.as_secs_f64()));
    }
    values.extend(status.consumers.iter().flat_map(consumer_gauges));
    let read_models = status.consumers.iter().filter(|consumer| consumer.is_projection || consumer.is_index);
    values.extend(read_models.flat_map(read_model_gauges));
    for saga in &status.sagas {
        let labels = vec![("saga", saga.name.clone())];
        values.push(((names::STUCK_SAGAS, labels.clone()), to_f64(saga.stuck)));
        values.push(((names::OVERDUE_SAGAS, labels), to_f64(saga.overdue)));
    }
    values
}

fn outbox_gauges(status: &Status) -> Vec<(GaugeKey, f64)> {
    let backlog = &status.backlog;
    let live = status.relays.iter().filter(|relay| relay.is_live).count();
    // The feed alone never needs a relay. Debezium and an outbox that is not in use need one only for pending events.
    let expects_relay = status.debezium_slot.is_none() && !status.only_consumes && !status.lacks_transport;
    let needs_relay = !status.uses_only_feed() && (expects_relay || backlog.pending > 0);
    let free = status.lanes.iter().filter(|lane| needs_relay && lane.relay.is_none()).count();
    // Ages are sampled at the front of each lane, so a missing age only means zero if the backlog is empty.
    let missing_age = if backlog.pending == 0 { 0.0 } else { f64::NAN };
    let mut values = vec![
        ((names::PENDING, Vec::new()), to_f64(backlog.pending)),
        (
            (names::OLDEST_READY_AGE_SECONDS, Vec::new()),
            backlog.oldest_ready.map_or(missing_age, |age| age.as_secs_f64()),
        ),
        ((names::OVERDUE_TIMERS, Vec::new()), to_f64(backlog.overdue_timers)),
        ((names::LIVE_RELAYS, Vec::new()), to_f64(live as u64)),
        ((names::UNCLAIMED_LANES, Vec::new()), to_f64(free as u64)),
    ];
    for (state, parked) in [("retrying", backlog.retrying()), ("quarantined", backlog.quarantined)] {
        values.push(((names::PARKED_AGGREGATES, vec![("state", state.to_owned())]), to_f64(parked)));
    }
    if let Some(slot) = &status.debezium_slot {
        let gauges = [
            (names::SLOT_LAG_BYTES, to_f64(slot.lag_bytes)),
            (names::SLOT_RETENTION_USAGE, slot.retention_usage()),
            (names::SLOT_INACTIVE, f64::from(u8::from(slot.state == SlotState::Inactive))),
            (names::SLOT_LOST, f64::from(u8::from(matches!(slot.state, SlotState::Lost | SlotState::Missing)))),
        ];
        values.extend(gauges.map(|(name, value)| ((name, vec![("slot", slot.name.clone())]), value)));
    }
    values
}

fn consumer_gauges(consumer: &ConsumerHealth) -> Vec<(GaugeKey, f64)> {
    let needs_attention = matches!(
        consumer.progress,
        ConsumerProgress::Waiting { .. }
            | ConsumerProgress::NeedsRebuild { .. }
            | ConsumerProgress::Filling { error: Some(_), .. }
    );
    let verify_result = consumer.verification.as_ref().map_or(f64::NAN, |last| match last.verdict {
        Verdict::Complete => 0.0,
        Verdict::Unknown => 1.0,
        Verdict::Lost => 2.0,
    });
    let gauges = [
        (names::CONSUMER_NEEDS_ATTENTION, f64::from(u8::from(needs_attention))),
        (names::CONSUMER_INSTANCES, to_f64(consumer.instances.len() as u64)),
        (names::CONSUMER_READY_INSTANCES, to_f64(consumer.ready_instances() as u64)),
        (names::CONSUMER_STOPPED_SECONDS, consumer.stopped_for.unwrap_or_default().as_secs_f64()),
        (names::CONSUMER_PAUSED, f64::from(u8::from(consumer.paused_for.is_some()))),
        (names::CONSUMER_STALLED, f64::from(u8::from(consumer.state == ConsumerState::Stalled))),
        (names::CONSUMER_LAG_EVENTS, consumer.lag.map_or(f64::NAN, to_f64)),
        (names::CONSUMER_LOST_MESSAGES, f64::from(u8::from(consumer.has_lost_messages))),
        (names::VERIFY_RESULT, verify_result),
        (names::VERIFY_AGE_SECONDS, consumer.verification_age.map_or(f64::NAN, |age| age.as_secs_f64())),
    ];
    gauges.into_iter().map(|(name, value)| ((name, vec![("consumer", consumer.name.clone())]), value)).collect()
}

fn read_model_gauges(reader: &ConsumerHealth) -> Vec<(GaugeKey, f64)> {
    let consumer = ("consumer", reader.name.clone());
    let lag = match reader.progress {
        ConsumerProgress::Live { lag: Some(lag), .. } => lag.as_secs_f64(),
        _ => f64::NAN,
    };
    let mut values = vec![((names::PROJECTION_LAG_SECONDS, vec![consumer.clone()]), lag)];
    if reader.is_index {
        values.push(((names::INDEX_FAILING_DOCUMENTS, vec![consumer]), to_f64(reader.failing_documents)));
    } else if let ConsumerProgress::Halted { event_id, age, .. } = &reader.progress {
        let labels = vec![consumer, ("event_id", event_id.to_string())];
        values.push(((names::PROJECTION_HALTED_SECONDS, labels), age.as_secs_f64()));
    }
    values
}

fn set_gauge(database: &str, (name, labels): &GaugeKey, value: f64) {
    let mut all = vec![Label::new("database", database.to_owned())];
    all.extend(labels.iter().map(|(key, value)| Label::new(*key, value.clone())));
    gauge!(*name, all).set(value);
}

#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point values")]
fn to_f64(number: u64) -> f64 {
    number as f64
}
