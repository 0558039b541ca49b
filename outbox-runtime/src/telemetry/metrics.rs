//! What is measured, through the [`metrics`](https://docs.rs/metrics) facade: names, units, labels. Feature `metrics`.
//!
//! Names follow the conventions of Prometheus. Counters and histograms are written where things happen, by the program that does
//! them. Gauges say what stands in the tables: a [`Sampler`](crate::admin::Sampler) sets them when it is asked to, and one for
//! each database is enough. No label is an id of an aggregate or an event, so their number does not grow with the data.
//!
//! ```
//! # #[cfg(feature = "metrics")] {
//! use outbox_runtime::metrics;
//!
//! // After the recorder was installed: tells it the unit and the meaning of each.
//! metrics::describe();
//! assert_eq!(metrics::QUARANTINED, "outbox_quarantined_events_total");
//! # }
//! ```

use std::time::Duration;

/// Events acknowledged by the broker whose pending rows are deleted.
pub const PUBLISHED: &str = "outbox_published_events_total";
/// Attempts that the publisher rejected, each followed by a hold.
pub const REJECTED: &str = "outbox_rejected_attempts_total";
/// Events that went to quarantine. Label `event_type`.
pub const QUARANTINED: &str = "outbox_quarantined_events_total";
/// Answers of the publisher that the broker is unavailable, time-outs among them.
pub const UNAVAILABLE: &str = "outbox_publish_unavailable_total";
/// Lanes that a relay has taken: at its start, and from relays that have ended.
pub const CLAIMED_LANES: &str = "outbox_claimed_lanes_total";
/// Lanes lost to another relay.
pub const LOST_LANES: &str = "outbox_lost_lanes_total";
/// Published events that cleanup has deleted from the log, not those that went with their acknowledgement.
pub const CLEANED: &str = "outbox_cleaned_events_total";
/// Failures of a relay's cleanup: of the database, or of the archive.
pub const CLEANUP_FAILURES: &str = "outbox_cleanup_failures_total";
/// Rows that consumers have deleted from their inboxes.
pub const CLEANED_INBOX: &str = "outbox_cleaned_inbox_rows_total";
/// Events whose handlers ran and were committed. Label `consumer`.
pub const CONSUMER_APPLIED: &str = "outbox_consumer_applied_events_total";
/// Deliveries of an event that the consumer had had before. Label `consumer`.
pub const CONSUMER_DUPLICATES: &str = "outbox_consumer_duplicates_total";
/// Attempts of handlers that failed. Label `consumer`.
pub const CONSUMER_FAILURES: &str = "outbox_consumer_failed_attempts_total";
/// Gaps that were not filled in time. Label `consumer`.
pub const CONSUMER_GAPS: &str = "outbox_consumer_overdue_gaps_total";
/// Events at or below the mark of their aggregate that were never seen. Label `consumer`.
pub const CONSUMER_CONFLICTS: &str = "outbox_consumer_sequence_conflicts_total";
/// Events that no handler of a consumer knows, and that it has skipped. Label `consumer`.
pub const CONSUMER_IGNORED: &str = "outbox_consumer_ignored_events_total";
/// Events that a consumer has parked until a newer program runs. Label `consumer`.
pub const CONSUMER_NEWER: &str = "outbox_consumer_newer_events_total";
/// Events that a consumer has put into quarantine. Label `consumer`.
pub const CONSUMER_QUARANTINED: &str = "outbox_consumer_quarantined_events_total";
/// Tries to store an event, or what became of it, that the consumer's database refused although it takes others. Label `consumer`.
pub const CONSUMER_REFUSED: &str = "outbox_consumer_write_errors_total";
/// Calls of consumers to others that have ended ([`Effects`](crate::Effects)). Labels `consumer`, `state`: `succeeded`, `failed`, or
/// `unknown` if no answer came.
pub const CONSUMER_CALLS: &str = "outbox_consumer_calls_total";

/// Histogram, seconds: from the call of the publisher to its answer, whatever that was.
pub const PUBLISH_SECONDS: &str = "outbox_publish_seconds";
/// Histogram, seconds: from `emit` to the broker's acknowledgement, by the clocks of both programs. Of a scheduled event the time
/// until then is part of it.
pub const PUBLISH_LAG_SECONDS: &str = "outbox_publish_lag_seconds";
/// Histogram, seconds: from `emit` to the commit of the handler's transaction, by the clocks of both programs. Label `consumer`. What
/// a replay brings is left out.
pub const CONSUMER_LAG_SECONDS: &str = "outbox_consumer_lag_seconds";

/// Gauge: committed and not published, whatever they wait for.
pub const PENDING: &str = "outbox_pending_events";
/// Gauge: 1 if the number of pending events is the database's estimate, else 0. See [`Backlog`](crate::admin::Backlog).
pub const PENDING_IS_ESTIMATED: &str = "outbox_pending_events_estimated";
/// Gauge, seconds: how long the oldest event waits that could be published. Label `aggregate_type`. NaN, which alerts take for
/// nothing, while others stand before all events of a type that was there: see
/// [`Backlog::oldest_by_type`](crate::admin::Backlog::oldest_by_type).
pub const OLDEST_PENDING_SECONDS: &str = "outbox_oldest_pending_seconds";
/// Gauge, seconds: how long the oldest event waits that nothing holds, neither a rejection nor an event before it. A relay that runs and a
/// broker that answers leave milliseconds. NaN as above.
pub const OLDEST_FREE_SECONDS: &str = "outbox_oldest_ready_age_seconds";
/// Gauge: aggregates whose head waits by itself. Label `state`: `retrying`, `scheduled`, `quarantined`.
pub const HELD: &str = "outbox_held_aggregates";
/// Gauge: relays whose heartbeat is fresh.
pub const LIVE_RELAYS: &str = "outbox_live_relays";
/// Gauge: lanes that no live relay holds. Nothing of them is published.
pub const FREE_LANES: &str = "outbox_unclaimed_lanes";
/// Gauge: events that consumers have parked. Labels `consumer`, `reason`. It ends at 20,000 for all together, and at as many for
/// those that only wait behind one of them (`behind_parked`).
pub const PARKED: &str = "outbox_consumer_parked_events";
/// Gauge, seconds: how long the oldest of them waits. Labels `consumer`, `reason`.
pub const OLDEST_PARKED_SECONDS: &str = "outbox_consumer_oldest_parked_seconds";
/// Gauge, bytes: the size of a table without its indexes. Label `table`. Not on `SQLite`; estimated on `MariaDB`.
pub const TABLE_BYTES: &str = "outbox_table_bytes";
/// Gauge, bytes: the size of a table's indexes. As above.
pub const INDEX_BYTES: &str = "outbox_index_bytes";
/// Gauge: rows that VACUUM has not removed yet. Label `table`. `PostgreSQL` only.
pub const DEAD_ROWS: &str = "outbox_dead_rows";
/// Gauge, from 0 to 1: how full the server's queue of notifications is. When it is full, commits that notify fail. `PostgreSQL` only.
pub const NOTIFY_QUEUE_USAGE: &str = "outbox_notify_queue_usage_ratio";

/// Upper bounds in seconds for the buckets of the three histograms, from a millisecond to ten minutes.
///
/// ```
/// # #[cfg(feature = "metrics")] {
/// let buckets = outbox_runtime::metrics::SECONDS;
/// assert_eq!((buckets[0], buckets[14]), (0.001, 600.0));
/// # }
/// ```
pub const SECONDS: [f64; 15] =
    [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0];

/// How a metric behaves.
///
/// ```
/// # #[cfg(feature = "metrics")] {
/// use outbox_runtime::metrics::{ALL, Kind, PENDING};
///
/// assert!(ALL.iter().any(|metric| metric.name == PENDING && metric.kind == Kind::Gauge));
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Grows from the start of the program on.
    Counter,
    /// What is so now.
    Gauge,
    /// A distribution.
    Histogram,
}

/// One metric of this library.
///
/// ```
/// # #[cfg(feature = "metrics")]
/// for metric in outbox_runtime::metrics::ALL {
///     println!("{}: {} {:?}", metric.name, metric.meaning, metric.labels);
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metric {
    /// Under which it is recorded. Its end says the unit: `_seconds`, `_bytes`, `_ratio`, or a number of things.
    pub name: &'static str,
    /// How it behaves.
    pub kind: Kind,
    /// By what it is divided.
    pub labels: &'static [&'static str],
    /// What it says.
    pub meaning: &'static str,
}

const fn of(kind: Kind, name: &'static str, labels: &'static [&'static str], meaning: &'static str) -> Metric {
    Metric { name, kind, labels, meaning }
}

/// All of them.
pub const ALL: &[Metric] = &[
    of(Kind::Counter, PUBLISHED, &[], "events acknowledged by the broker whose pending rows are deleted"),
    of(Kind::Counter, REJECTED, &[], "attempts that the publisher rejected"),
    of(Kind::Counter, QUARANTINED, &["event_type"], "events that went to quarantine"),
    of(Kind::Counter, UNAVAILABLE, &[], "answers that the broker is unavailable"),
    of(Kind::Counter, CLAIMED_LANES, &[], "lanes that a relay has taken"),
    of(Kind::Counter, LOST_LANES, &[], "lanes lost to another relay"),
    of(Kind::Counter, CLEANED, &[], "published events that cleanup has deleted from the log"),
    of(Kind::Counter, CLEANUP_FAILURES, &[], "failures of cleanup: of the database, or of the archive"),
    of(Kind::Counter, CLEANED_INBOX, &[], "rows that consumers have deleted from their inboxes"),
    of(Kind::Counter, CONSUMER_APPLIED, &["consumer"], "events whose handlers ran and were committed"),
    of(Kind::Counter, CONSUMER_DUPLICATES, &["consumer"], "deliveries of an event that was there before"),
    of(Kind::Counter, CONSUMER_FAILURES, &["consumer"], "attempts of handlers that failed"),
    of(Kind::Counter, CONSUMER_GAPS, &["consumer"], "gaps that were not filled in time"),
    of(Kind::Counter, CONSUMER_CONFLICTS, &["consumer"], "events with a number that was passed, but never seen"),
    of(Kind::Counter, CONSUMER_IGNORED, &["consumer"], "events skipped since no handler knows their type"),
    of(Kind::Counter, CONSUMER_NEWER, &["consumer"], "events parked until a newer program runs"),
    of(Kind::Counter, CONSUMER_QUARANTINED, &["consumer"], "events that a consumer put into quarantine"),
    of(Kind::Counter, CONSUMER_REFUSED, &["consumer"], "tries to store an event that the consumer's database refused"),
    of(Kind::Counter, CONSUMER_CALLS, &["consumer", "state"], "calls of consumers to others, by how they ended"),
    of(Kind::Histogram, PUBLISH_SECONDS, &[], "from the call of the publisher to its answer"),
    of(Kind::Histogram, PUBLISH_LAG_SECONDS, &[], "from emit to the broker's acknowledgement"),
    of(Kind::Histogram, CONSUMER_LAG_SECONDS, &["consumer"], "from emit to the commit of the handler's transaction"),
    of(Kind::Gauge, PENDING, &[], "events that are committed and not published"),
    of(Kind::Gauge, PENDING_IS_ESTIMATED, &[], "1 if the number of pending events is an estimate"),
    of(Kind::Gauge, OLDEST_PENDING_SECONDS, &["aggregate_type"], "how long the oldest publishable event waits"),
    of(Kind::Gauge, OLDEST_FREE_SECONDS, &[], "how long the oldest event waits that nothing holds"),
    of(Kind::Gauge, HELD, &["state"], "aggregates whose head waits by itself"),
    of(Kind::Gauge, LIVE_RELAYS, &[], "relays whose heartbeat is fresh"),
    of(Kind::Gauge, FREE_LANES, &[], "lanes that no live relay holds"),
    of(Kind::Gauge, PARKED, &["consumer", "reason"], "events that consumers have parked"),
    of(Kind::Gauge, OLDEST_PARKED_SECONDS, &["consumer", "reason"], "how long the oldest parked event waits"),
    of(Kind::Gauge, TABLE_BYTES, &["table"], "size of a table without its indexes"),
    of(Kind::Gauge, INDEX_BYTES, &["table"], "size of a table's indexes"),
    of(Kind::Gauge, DEAD_ROWS, &["table"], "rows that VACUUM has not removed yet"),
    of(Kind::Gauge, NOTIFY_QUEUE_USAGE, &[], "how full the server's queue of notifications is"),
];

/// Tells the installed recorder the unit and the meaning of each.
#[cfg(feature = "metrics")]
pub fn describe() {
    use ::metrics::Unit;
    for Metric { name, kind, meaning, .. } in ALL {
        let unit = match name.rsplit('_').next() {
            Some("seconds") => Unit::Seconds,
            Some("bytes") => Unit::Bytes,
            _ => Unit::Count,
        };
        match kind {
            Kind::Counter => ::metrics::describe_counter!(*name, unit, *meaning),
            Kind::Gauge => ::metrics::describe_gauge!(*name, unit, *meaning),
            Kind::Histogram => ::metrics::describe_histogram!(*name, unit, *meaning),
        }
    }
}

pub(crate) fn count(name: &'static str, by: u64) {
    #[cfg(feature = "metrics")]
    ::metrics::counter!(name).increment(by);
    #[cfg(not(feature = "metrics"))]
    let _ = (name, by);
}

pub(crate) fn count_of(name: &'static str, label: &'static str, value: &str) {
    #[cfg(feature = "metrics")]
    ::metrics::counter!(name, label => value.to_owned()).increment(1);
    #[cfg(not(feature = "metrics"))]
    let _ = (name, label, value);
}

pub(crate) fn count_call(consumer: &str, state: &'static str) {
    #[cfg(feature = "metrics")]
    ::metrics::counter!(CONSUMER_CALLS, "consumer" => consumer.to_owned(), "state" => state).increment(1);
    #[cfg(not(feature = "metrics"))]
    let _ = (consumer, state);
}

pub(crate) fn took(name: &'static str, time: Duration) {
    #[cfg(feature = "metrics")]
    ::metrics::histogram!(name).record(time);
    #[cfg(not(feature = "metrics"))]
    let _ = (name, time);
}

pub(crate) fn took_of(name: &'static str, time: Duration, label: &'static str, value: &str) {
    #[cfg(feature = "metrics")]
    ::metrics::histogram!(name, label => value.to_owned()).record(time);
    #[cfg(not(feature = "metrics"))]
    let _ = (name, time, label, value);
}

/// Since an instant of some clock; none if that one is ahead.
pub(crate) fn since(instant: chrono::DateTime<chrono::Utc>) -> Duration {
    (chrono::Utc::now() - instant).to_std().unwrap_or_default()
}
