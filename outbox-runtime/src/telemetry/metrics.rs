//! The metrics that this library records through the [`metrics`](https://docs.rs/metrics) facade.
//!
//! Counters and histograms are recorded by the process that runs the relay or consumer. Gauges describe the database
//! and are updated by a [`Sampler`](crate::admin::Sampler); one sampler per database is enough. Call [`describe`] after
//! installing a recorder to register units and descriptions.
//!
//! Every metric has the label `database`, so that shards and tenants have separate series. Its value is the
//! address, followed on PostgreSQL by the tables' schema unless that is `public`.
//!
//! Names follow Prometheus conventions. Labels never contain aggregate IDs, and only
//! [`PROJECTION_HALTED_SECONDS`] has an event ID.

use std::{sync::Arc, time::Duration};

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum Kind {
    /// A total since the process started.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution of values.
    Histogram,
}

/// The definition of a metric. See [`ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Metric {
    /// The name of the metric. A `_seconds`, `_bytes` or `_ratio` suffix gives the unit; other metrics are counts.
    pub name: &'static str,
    /// The type of the metric.
    pub kind: Kind,
    /// The label keys.
    pub labels: &'static [&'static str],
    /// The help text.
    pub description: &'static str,
}

/// Defines a name constant and an entry in `ALL` for each metric. Doc comments are appended to the description in
/// rustdoc only.
macro_rules! define_metrics {
    ($($(#[$doc:meta])* $constant:ident: $kind:ident($name:literal, [$($label:literal),*]), $help:literal;)*) => {
        $(
            #[doc = concat!(stringify!($kind), " `", $name, "`: ", $help $(, " Label: `", $label, "`.")*)]
            ///
            $(#[$doc])*
            pub const $constant: &str = $name;
        )*

        /// Every metric that this library records.
        #[doc(hidden)]
        pub const ALL: &[Metric] = &[
            $(Metric { name: $constant, kind: Kind::$kind, labels: &[$($label),*], description: $help },)*
        ];
    };
}

define_metrics! {
    PUBLISHED: Counter("outbox_published_events_total", ["database"]),
        "Events that were acknowledged by the broker and are no longer pending.";

    /// Each rejection parks the event.
    REJECTED: Counter("outbox_rejected_attempts_total", ["database"]),
        "Publish attempts that were rejected.";

    QUARANTINED: Counter("outbox_quarantined_events_total", ["database", "event_type"]),
        "Events quarantined by the relay.";

    UNAVAILABLE: Counter("outbox_publish_unavailable_total", ["database"]),
        "Publish attempts that timed out or found the broker unavailable.";

    CLAIMED_LANES: Counter("outbox_claimed_lanes_total", ["database"]),
        "Lanes claimed by the relay.";

    EXPIRED_LEASES: Counter("outbox_expired_leases_total", ["database"]),
        "Expired lane leases that the relay took over, for example after a crash.";

    LOST_LANES: Counter("outbox_lost_lanes_total", ["database"]),
        "Lanes lost to another relay.";

    CLEANED: Counter("outbox_cleaned_events_total", ["database"]),
        "Published events deleted from the log by cleanup.";

    CLEANUP_FAILURES: Counter("outbox_cleanup_failures_total", ["database"]),
        "Errors during outbox cleanup.";

    CLEANED_INBOX: Counter("outbox_cleaned_inbox_rows_total", ["database"]),
        "Inbox rows deleted by cleanup.";

    CONSUMER_APPLIED: Counter("outbox_consumer_applied_events_total", ["database", "consumer"]),
        "Events that were handled and committed.";

    CONSUMER_DUPLICATES: Counter("outbox_consumer_duplicates_total", ["database", "consumer"]),
        "Duplicate deliveries.";

    CONSUMER_FAILURES: Counter("outbox_consumer_failed_attempts_total", ["database", "consumer"]),
        "Failed handler attempts.";

    CONSUMER_JOINED: Counter("outbox_consumer_mid_stream_joins_total", ["database", "consumer"]),
        "Aggregates that the consumer joined after their first event.";

    CONSUMER_BEFORE_START: Counter("outbox_consumer_before_start_events_total", ["database", "consumer"]),
        "Deliveries dropped because they precede a start or join, or repeat an event that the consumer has passed.";

    CONSUMER_CONFLICTS: Counter("outbox_consumer_sequence_conflicts_total", ["database", "consumer"]),
        "Events at or below the consumer's position that are not in its inbox.";

    CONSUMER_UNHANDLED: Counter("outbox_consumer_unhandled_events_total", ["database", "consumer"]),
        "Events skipped because no handler accepts their type or version, or a saga does not need them.";

    CONSUMER_SUPERSEDED: Counter("outbox_consumer_superseded_events_total", ["database", "consumer"]),
        "Occurrences of recurring events that were not applied, because their schedule had a newer one.";

    CONSUMER_GIVEN_UP: Counter("outbox_consumer_given_up_events_total", ["database", "consumer"]),
        "Events for which `on_give_up` has run in place of a quarantine.";

    CONSUMER_NEWER_VERSION: Counter("outbox_consumer_newer_version_events_total", ["database", "consumer"]),
        "Events parked until the consumer is upgraded.";

    CONSUMER_QUARANTINED: Counter("outbox_consumer_quarantined_events_total", ["database", "consumer"]),
        "Events quarantined by the consumer.";

    CONSUMER_WRITE_ERRORS: Counter("outbox_consumer_write_errors_total", ["database", "consumer"]),
        "Database writes that failed for a specific event, excluding outages.";

    /// `state` is `succeeded`, `failed`, or `unknown` if there was no response. See
    /// [`Effects`](crate::consumer::effects::Effects).
    CONSUMER_EFFECTS: Counter("outbox_consumer_effects_total", ["database", "consumer", "state"]),
        "Completed attempts of external effects, by result.";

    /// `reason` is `already_started`, `unknown_key`, `unrelated_reply` or `late_reply`, and for an outside event
    /// `already_received` or `unused`. An event whose transaction is retried can be counted more than once.
    SAGA_UNHANDLED: Counter("outbox_saga_unhandled_events_total", ["database", "saga", "reason"]),
        "Events that a saga left unhandled on arrival.";

    PUBLISH_SECONDS: Histogram("outbox_publish_seconds", ["database"]),
        "Duration of publish attempts, including failed ones.";

    /// Includes any clock skew between producer and relay.
    PUBLISH_LAG_SECONDS: Histogram("outbox_publish_lag_seconds", ["database"]),
        "Time from emitting an event to the broker's acknowledgement.";

    /// Includes any clock skew between producer and consumer. Replayed events are excluded.
    CONSUMER_LAG_SECONDS: Histogram("outbox_consumer_lag_seconds", ["database", "consumer"]),
        "Time from emitting an event to committing its handler's transaction.";

    /// `event_type` is `(other)` for a type that the consumer does not declare, and `(batch)` for a call of a batch
    /// handler. It covers middleware and sagas, but not the commit. Unhandled and undecodable events are excluded.
    HANDLER_DURATION_SECONDS: Histogram("outbox_handler_duration_seconds", ["database", "consumer", "event_type"]),
        "Duration of handler calls, including failed ones and excluding external effects.";

    /// The database's other gauges then keep their last values.
    SAMPLE_FAILED: Gauge("outbox_sample_failed", ["database"]),
        "1 if the last sample of the database failed or was cancelled, otherwise 0.";

    /// `finding` is the heading of a runbook, such as `OutboxNoRelay`. `name` is the consumer, saga or slot, and is
    /// otherwise empty. An alert of `severity`, which is `critical` or `warning`, is due once the finding has lasted
    /// for `delay`, such as `5m`. A series appears when a sample first makes its finding.
    FINDING: Gauge("outbox_finding", ["database", "finding", "name", "severity", "delay"]),
        "1 while `outbox doctor` finds a condition that needs an operator if it lasts, otherwise 0.";

    /// Includes parked events. More than 20,000 events are estimated, except on SQLite. With both a relay and the feed,
    /// this is the relay's backlog.
    PENDING: Gauge("outbox_pending_events", ["database"]),
        "Events that are committed but not yet published.";

    /// Typically milliseconds while the relay and broker are healthy. NaN if the age is unknown.
    OLDEST_READY_AGE_SECONDS: Gauge("outbox_oldest_ready_age_seconds", ["database"]),
        "Age of the oldest pending event that is not parked.";

    /// `state` is `retrying` or `quarantined`.
    PARKED_AGGREGATES: Gauge("outbox_parked_aggregates", ["database", "state"]),
        "Aggregates whose next event the relay has parked.";

    OVERDUE_TIMERS: Gauge("outbox_overdue_timers", ["database"]),
        "Timers that have failed to fire or are more than a minute overdue.";

    LIVE_RELAYS: Gauge("outbox_live_relays", ["database"]),
        "Relays with an unexpired heartbeat.";

    /// Events in these lanes are not being published.
    UNCLAIMED_LANES: Gauge("outbox_unclaimed_lanes", ["database"]),
        "Lanes that no live relay owns.";

    /// This includes quiet instances, which are idle and rarely renew their heartbeat.
    CONSUMER_INSTANCES: Gauge("outbox_consumer_instances", ["database", "consumer"]),
        "Instances with a current heartbeat.";

    CONSUMER_READY_INSTANCES: Gauge("outbox_consumer_ready_instances", ["database", "consumer"]),
        "Instances that are ready.";

    /// For a quiet instance, the time counts from when it was due to report. The value is 0 while the consumer is
    /// running, and after it is removed.
    CONSUMER_STOPPED_SECONDS: Gauge("outbox_consumer_stopped_seconds", ["database", "consumer"]),
        "Time since the last heartbeat of a stopped consumer.";

    CONSUMER_PAUSED: Gauge("outbox_consumer_paused", ["database", "consumer"]),
        "1 if an operator has paused the consumer, otherwise 0.";

    CONSUMER_NEEDS_ATTENTION: Gauge("outbox_consumer_needs_attention", ["database", "consumer"]),
        "1 if the consumer waits for a start, its tables or expired events, or needs a rebuild, otherwise 0.";

    CONSUMER_STALLED: Gauge("outbox_consumer_stalled", ["database", "consumer"]),
        "1 if the consumer has had unread events for five minutes without progress, otherwise 0.";

    /// NaN if no running instance knows the lag.
    CONSUMER_LAG_EVENTS: Gauge("outbox_consumer_lag_events", ["database", "consumer"]),
        "Events in the broker that the consumer has yet to process.";

    CONSUMER_LOST_MESSAGES: Gauge("outbox_consumer_lost_messages", ["database", "consumer"]),
        "1 for an hour after the broker is found to have dropped unread messages, otherwise 0.";

    /// Each halt that a sample finds adds a series, which is 0 once the projection has continued.
    PROJECTION_HALTED_SECONDS: Gauge("outbox_projection_halted_seconds", ["database", "consumer", "event_id"]),
        "Time since the event at which a projection is halted was parked.";

    /// Typically a few seconds, even without events. NaN unless the projection is
    /// [live](crate::admin::ConsumerProgress::Live).
    PROJECTION_LAG_SECONDS: Gauge("outbox_projection_lag_seconds", ["database", "consumer"]),
        "Age of the time until which a projection or index has applied every committed event.";

    /// An outage of the index also raises it, by one every few seconds.
    INDEX_FAILING_DOCUMENTS: Gauge("outbox_index_failing_documents", ["database", "consumer"]),
        "Documents that an index has failed to load or send, and is retrying.";

    /// Capped at 20,000 across all consumers. Events with the reason `behind_parked` have their own cap of that size.
    PARKED: Gauge("outbox_consumer_parked_events", ["database", "consumer", "reason"]),
        "Parked events.";

    OLDEST_PARKED_SECONDS: Gauge("outbox_consumer_oldest_parked_seconds", ["database", "consumer", "reason"]),
        "Time since the oldest parked event was parked.";

    /// NaN if the consumer has no verification result.
    VERIFY_RESULT: Gauge("outbox_verify_result", ["database", "consumer"]),
        "Result of the last verification: 0 if complete, 1 if unknown, 2 if events are lost.";

    /// NaN if the consumer has no verification result.
    VERIFY_AGE_SECONDS: Gauge("outbox_verify_age_seconds", ["database", "consumer"]),
        "Time since the start of the last verification whose result was stored.";

    STUCK_SAGAS: Gauge("outbox_stuck_sagas", ["database", "saga"]),
        "Saga instances that cannot continue on their own.";

    OVERDUE_SAGAS: Gauge("outbox_overdue_sagas", ["database", "saga"]),
        "Saga instances and buffered events that are more than a minute past their deadline.";

    /// Estimated on MariaDB and unavailable on SQLite.
    TABLE_BYTES: Gauge("outbox_table_bytes", ["database", "table"]),
        "Size of a table and its indexes.";

    /// This and the other slot metrics describe Debezium's replication slot.
    SLOT_LAG_BYTES: Gauge("outbox_slot_lag_bytes", ["database", "slot"]),
        "Write-ahead log that the slot's reader has not confirmed.";

    /// The slot is lost at the first checkpoint after this reaches 1. It is 0 if the limit is not set.
    SLOT_RETENTION_USAGE: Gauge("outbox_slot_retention_usage_ratio", ["database", "slot"]),
        "Fraction of max_slot_wal_keep_size that the slot uses.";

    SLOT_INACTIVE: Gauge("outbox_slot_inactive", ["database", "slot"]),
        "1 if no reader is connected to the slot, otherwise 0.";

    SLOT_LOST: Gauge("outbox_slot_lost", ["database", "slot"]),
        "1 if the slot is invalid or does not exist, otherwise 0.";
}

/// Suggested bucket bounds for the histograms, in seconds, from one millisecond to ten minutes.
pub const LATENCY_BUCKETS: [f64; 15] =
    [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0];

/// Registers the unit and description of every metric. Call it after installing the recorder.
#[cfg(feature = "metrics")]
pub fn describe() {
    use ::metrics::Unit;
    for Metric { name, kind, description, .. } in ALL {
        let unit = match name.rsplit('_').next() {
            Some("seconds") => Unit::Seconds,
            Some("bytes") => Unit::Bytes,
            _ => Unit::Count,
        };
        match kind {
            Kind::Counter => ::metrics::describe_counter!(*name, unit, *description),
            Kind::Gauge => ::metrics::describe_gauge!(*name, unit, *description),
            Kind::Histogram => ::metrics::describe_histogram!(*name, unit, *description),
        }
    }
}

/// The keys and values of a metric's labels other than `database`.
type Labels<'a> = &'a [(&'static str, &'a str)];

pub(crate) fn count(database: &Arc<str>, name: &'static str, labels: Labels<'_>, amount: u64) {
    #[cfg(feature = "metrics")]
    ::metrics::counter!(name, with_database(database, labels)).increment(amount);
    #[cfg(not(feature = "metrics"))]
    let _ = (database, name, labels, amount);
}

pub(crate) fn record(database: &Arc<str>, name: &'static str, labels: Labels<'_>, duration: Duration) {
    #[cfg(feature = "metrics")]
    ::metrics::histogram!(name, with_database(database, labels)).record(duration);
    #[cfg(not(feature = "metrics"))]
    let _ = (database, name, labels, duration);
}

#[cfg(feature = "metrics")]
fn with_database(database: &Arc<str>, labels: Labels<'_>) -> Vec<::metrics::Label> {
    let others = labels.iter().map(|&(key, value)| ::metrics::Label::new(key, value.to_owned()));
    std::iter::once(::metrics::Label::new("database", Arc::clone(database))).chain(others).collect()
}

/// Returns the time elapsed since `timestamp`, or zero if it is in the future because of clock skew.
pub(crate) fn elapsed_since(timestamp: chrono::DateTime<chrono::Utc>) -> Duration {
    (chrono::Utc::now() - timestamp).to_std().unwrap_or_default()
}
