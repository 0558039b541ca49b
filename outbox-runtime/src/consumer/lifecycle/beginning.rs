//! Decides where a new subscription or a rebuilt projection begins. Performs no I/O.

use chrono::{DateTime, Utc};

use crate::{
    consumer::{base::config::Config, instance::startup::OlderEvents},
    fault::{Mutation, is_mutated},
    store::inbox::{
        record::{BEGINNING, RebuildRequest, Record, Stage},
        states::{Input, MissingLog, WaitReason},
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
    record.stage == Stage::New || (subscription.is_some() && subscription != record.input.subscription())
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
        let is_first = record.stage == Stage::New;
        let is_complete = self.is_complete && self.logs.len() == 1;
        // A source that connected while the consumer needed a start has not looked for a backlog on its broker.
        let may_have_backlog = record.input.is_broker() && matches!(record.waiting, Some(WaitReason::Unknown(_)));
        match self.feed.clone() {
            Some((producer_id, subscription)) => record.input = Input::Feed { producer_id, subscription },
            None => record.input.switch_to_broker(None),
        }
        if record.start.is_none() && (self.has_older_events || may_have_backlog) {
            record.waiting = Some(WaitReason::NeedsStart);
            return;
        }
        if is_first && (self.feed.is_some() || self.service_events == OlderEvents::OfOtherAggregates) {
            record.aggregates.clone_from(&config.aggregates);
        }
        let start = *record.start.get_or_insert(BEGINNING);
        // The subscription has every change that the fill does not read.
        if record.is_index() {
            record.begin_fill();
        }
        if self.logs.is_empty() || (is_first && (record.is_index() || (is_complete && !record.is_projection()))) {
            (record.stage, record.waiting) = (Stage::Live, None);
            if record.is_projection() {
                record.missing_log = Some(MissingLog::All);
                record.join_mid_stream();
            }
        } else {
            record.begin_catch_up(self.logs.iter().cloned());
            record.catch_up.is_repeated = !is_first;
            record.catch_up.is_covered = is_first && (is_complete || start >= record.created_at);
        }
    }
}

/// Makes the record that of a new projection with the same subscription, which reads the logs of these producers.
///
/// Without a `request`, the cause is a higher version.
pub(crate) fn restart(
    config: &Config,
    request: Option<&RebuildRequest>,
    logs: impl Iterator<Item = String>,
    record: &mut Record,
    now: DateTime<Utc>,
) {
    let old = std::mem::take(record);
    let former = old.tables.keys().map(|name| (name.clone(), true));
    *record = Record {
        version: Some(config.version()),
        was_reset: true,
        rebuild: request.map(|request| RebuildRequest { is_pending: false, ..request.clone() }),
        event_types: config.event_types.iter().map(|name| ((*name).to_owned(), now)).collect(),
        accepts_partial_history: request.is_some_and(|request| request.accepts_partial_history),
        joins_mid_stream: false,
        tables: former.chain(config.tables().iter().map(|table| (table.to_string(), false))).collect(),
        kind: config.kind(),
        repairs_forgotten_at: request
            .is_some_and(|request| request.forgets_repairs)
            .then_some(now)
            .or(old.repairs_forgotten_at),
        missing_log: None,
        table_conflict: None,
        lost_messages_at: None,
        keeps_log: config.keeps_log(),
        verification: None,
        ..old
    };
    record.add_aggregates(config.aggregates.as_ref(), now);
    record.merge_aggregates();
    record.added_types.clear();
    record.expired_unhandled.clear();
    record.losses.clear();
    record.needs_rebuild.clear();
    record.policy.joined_at = None;
    if record.accepts_partial_history {
        record.join_mid_stream();
    }
    if !is_mutated(Mutation::ResetStaysLive) {
        record.begin_catch_up(logs);
    }
}
