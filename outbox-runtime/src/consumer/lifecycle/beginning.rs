//! Decides where a new subscription or a rebuilt projection begins. Performs no I/O.
//!
//! A new consumer may find years of events in the log. A consumer that sends mail must not process them, whereas one
//! that keeps accounts must, so no default is safe. A consumer without a start therefore waits if older events exist
//! that it would handle. If there are none, a start would make no difference, and it reads from the beginning.
//!
//! A consumer processes an event completely or not at all. Only projections apply an event a second time, in a rebuild.
//! They cannot emit events or run effects, so old events need no delivery mode of their own.

use chrono::{DateTime, Utc};

use crate::{
    consumer::{base::config::Config, instance::startup::OlderEvents},
    store::inbox::{
        record::{RebuildRequest, Record, Release, Stage},
        states::WaitReason,
    },
};

/// The facts about a source that has connected.
#[derive(Default)]
pub(crate) struct Beginning {
    /// The producer ID and the subscription, or `None` on a broker.
    pub(crate) feed: Option<(String, i64)>,
    /// Whether the subscription has every event of its log.
    pub(crate) is_complete: bool,
    /// The producer IDs of the logs.
    pub(crate) logs: Vec<String>,
    /// Whether a log or the broker has events from before the consumer, which then needs a start.
    pub(crate) has_older_events: bool,
    pub(crate) service_events: OlderEvents,
}

/// Returns whether the consumer has yet to begin with this subscription, which is `None` on a broker.
pub(super) fn is_new(record: &Record, subscription: Option<i64>) -> bool {
    record.stage() == Stage::New || (subscription.is_some() && subscription != record.input().subscription())
}

impl Beginning {
    /// Records the input, the start and any catch-up, unless another instance has done so.
    pub(crate) fn apply(&self, config: &Config, record: &mut Record) {
        if !is_new(record, self.feed.as_ref().map(|(_, id)| *id))
            || !record.is_supported()
            || !config.has_version_of(record)
        {
            return;
        }
        let is_first = record.stage() == Stage::New;
        let is_complete = self.is_complete && self.logs.len() == 1;
        // A source that connected while the consumer needed a start has not looked for a backlog on its broker.
        let may_have_backlog = record.input().is_broker() && matches!(record.waiting(), Some(WaitReason::Unknown(_)));
        record.subscribe(self.feed.clone());
        if record.start().is_none() && (self.has_older_events || may_have_backlog) {
            record.set_waiting(Some(WaitReason::NeedsStart));
            return;
        }
        if is_first && (self.feed.is_some() || self.service_events == OlderEvents::OfOtherAggregates) {
            record.coverage.set_filter(config.aggregates.clone());
        }
        // The subscription has every change that the fill does not read.
        if record.is_index() {
            record.begin_fill();
        }
        if self.logs.is_empty() || (is_first && (record.is_index() || (is_complete && !record.is_projection()))) {
            record.begin_live();
        } else {
            record.begin_reading(self.logs.iter().cloned(), is_complete);
        }
    }
}

/// Makes the record that of a new projection with the same subscription, which reads the logs of these producers.
///
/// Without a `request`, the cause is another version.
pub(crate) fn restart(
    config: &Config,
    request: Option<&RebuildRequest>,
    logs: impl Iterator<Item = String>,
    record: &mut Record,
    now: DateTime<Utc>,
) {
    let release = Release {
        kind: config.kind(),
        version: config.version(),
        event_types: &config.event_types,
        aggregates: config.aggregates.as_ref(),
        tables: config.tables().iter().map(ToString::to_string).collect(),
        keeps_log: config.keeps_log(),
    };
    record.reset(release, request, now);
    record.begin_catch_up(logs);
}
