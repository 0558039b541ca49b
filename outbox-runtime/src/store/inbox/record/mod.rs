//! A consumer's record in the inbox, and the transitions of that record. Performs no I/O.
//!
//! [`Record`] has the state through which every reader begins and changes its input. Each other topic is a *part* with
//! private fields in its own file. A transition that concerns one part is a method of that part, and one that concerns
//! several is a method of `Record`. The flattened parts share one JSON object, so a field can move between them without
//! affecting another release.
//!
//! A consumer's first name is its identity. A rename stores only an alias, so old and new releases share one inbox and
//! group, and the same idempotency keys.
//!
//! During a rollout, two releases read and write the same record, and the older one does not know the newer one's
//! fields. Only this module changes a record, and `Record::encode` keeps unknown fields for as long as the JSON object
//! that contains them exists. An older release neither obeys nor resets such a field. A change that it must not ignore
//! therefore needs a new kind or input, at which it stands by (`store/inbox/states.rs`).

mod catch_up;
mod coverage;
mod index;
mod personal_data;
mod progress;
mod projection;
mod unlinked;
mod verification;

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::{
    catch_up::CatchUp,
    coverage::{BEGINNING, covers_type},
    index::Fill,
    personal_data::PersonalData,
    projection::RebuildRequest,
    unlinked::{MAX_WAIT, Wait},
    verification::{ExpiredEvents, Losses, add_loss},
};
use self::{
    coverage::Coverage, index::IndexState, projection::ProjectionState, unlinked::UnlinkedTypes,
    verification::VerificationState,
};
pub use self::{
    progress::ConsumerProgress,
    verification::{Verdict, Verification},
};
use super::states::{FormerFeed, Input, Kind, MissingLog, Order, RebuildReason, WaitReason};
use crate::{
    event::{Envelope, UNREADABLE_EVENT},
    store::outbox::{route::Route, segments::Segment},
};

/// The time that a new consumer gets to subscribe, including any difference between the databases' clocks.
const START_MARGIN: TimeDelta = TimeDelta::minutes(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// It has not subscribed, or has no start.
    #[default]
    New,
    Reading,

    Live,
}

/// The weakest guarantees that a consumer has run with, which decide what its positions and inbox prove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    pub(crate) is_unordered: bool,
    pub(crate) accepts_foreign_events: bool,
    /// Events before this time may have been passed by joining mid-stream.
    pub(crate) joined_at: Option<DateTime<Utc>>,
}

/// The settings of the release that resets a projection.
pub(crate) struct Release<'a> {
    pub(crate) kind: Kind,
    pub(crate) version: u32,
    pub(crate) event_types: &'a BTreeSet<&'a str>,
    /// `None` stands for all.
    pub(crate) aggregates: Option<&'a BTreeSet<String>>,
    pub(crate) tables: BTreeSet<String>,
    pub(crate) keeps_log: bool,
}

/// The content of `outbox_consumer_registry.record`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    kind: Kind,
    created_at: DateTime<Utc>,
    /// Incremented when a projection is reset, is taken over, or gains an event type or an aggregate, and when an index
    /// is taken over or begins a fill.
    generation: i64,
    start: Option<DateTime<Utc>>,
    input: Input,
    stage: Stage,
    accepts_partial_history: bool,
    /// Whether the first events of an aggregate may be unavailable or precede the start.
    joins_mid_stream: bool,
    policy: Policy,
    waiting: Option<WaitReason>,
    /// Identifies the server from which this copy was read.
    #[serde(skip)]
    server: i64,
    pub(crate) catch_up: CatchUp,
    #[serde(skip_serializing_if = "PersonalData::is_empty")]
    pub(crate) personal_data: PersonalData,
    #[serde(skip_serializing_if = "UnlinkedTypes::is_unused")]
    pub(crate) unlinked: UnlinkedTypes,
    #[serde(flatten)]
    pub(crate) coverage: Coverage,
    #[serde(flatten)]
    pub(crate) verification: VerificationState,
    #[serde(flatten)]
    pub(crate) projection: ProjectionState,
    #[serde(flatten)]
    pub(crate) index: IndexState,
}

impl Record {
    /// Returns the JSON text that replaces `stored`, with the fields of `stored` that this release does not know.
    pub(super) fn encode(&self, stored: &str) -> serde_json::Result<String> {
        let known = serde_json::to_value(serde_json::from_str::<Self>(stored)?)?;
        let mut new = serde_json::to_value(self)?;
        copy_unknown_fields(serde_json::from_str(stored)?, &known, &mut new);
        Ok(new.to_string())
    }

    /// Overwrites a stored field, so that a test can begin in any state.
    #[cfg(test)]
    #[allow(clippy::unwrap_used, reason = "only tests call this")]
    pub(crate) fn set_field(&mut self, name: &str, value: impl Serialize) {
        let mut stored = serde_json::to_value(&*self).unwrap();
        *stored.get_mut(name).unwrap() = serde_json::to_value(value).unwrap();
        *self = serde_json::from_value(stored).unwrap();
    }

    pub(crate) fn kind(&self) -> &Kind {
        &self.kind
    }

    pub(crate) fn created_at(&self) -> DateTime<Utc> {
        self.created_at
    }

    pub(crate) fn generation(&self) -> i64 {
        self.generation
    }

    pub(crate) fn start(&self) -> Option<DateTime<Utc>> {
        self.start
    }

    pub(crate) fn input(&self) -> &Input {
        &self.input
    }

    pub(crate) fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) fn accepts_partial_history(&self) -> bool {
        self.accepts_partial_history
    }

    pub(crate) fn joins_mid_stream(&self) -> bool {
        self.joins_mid_stream
    }

    pub(crate) fn policy(&self) -> Policy {
        self.policy
    }

    pub(crate) fn waiting(&self) -> Option<&WaitReason> {
        self.waiting.as_ref()
    }

    pub(crate) fn server(&self) -> i64 {
        self.server
    }

    pub(super) fn read_from(self, server: i64) -> Self {
        Self { server, ..self }
    }

    /// Records the first registration.
    pub(crate) fn create(&mut self, version: u32, now: DateTime<Utc>) {
        self.created_at = now;
        self.projection.set_version(version);
    }

    /// Ends the work of earlier turns. A projection's row in `outbox_consumer_generations` must get the same number.
    pub(crate) fn next_generation(&mut self) {
        self.generation += 1;
    }

    pub(crate) fn set_waiting(&mut self, reason: Option<WaitReason>) {
        self.waiting = reason;
    }

    pub(crate) fn accept_partial_history(&mut self) {
        self.accepts_partial_history = true;
    }

    /// Adds the guarantees that a release gives up.
    pub(crate) fn weaken_policy(&mut self, release: Policy) {
        self.policy.is_unordered |= release.is_unordered;
        self.policy.accepts_foreign_events |= release.accepts_foreign_events;
        self.policy.joined_at = self.policy.joined_at.or(release.joined_at);
    }

    /// Returns the times that are compared with `recorded_at`, or with the clock.
    #[cfg(feature = "testing")]
    pub(crate) fn times_mut(&mut self) -> impl Iterator<Item = &mut DateTime<Utc>> {
        let parts = self.coverage.times_mut().chain(self.verification.times_mut()).chain(self.index.times_mut());
        parts.chain(self.unlinked.times_mut()).chain(&mut self.policy.joined_at)
    }

    /// Returns whether this release knows the kind and the input. Otherwise its instances must stand by.
    pub(crate) fn is_supported(&self) -> bool {
        self.upgrade_reason().is_none()
    }

    /// Describes an unknown kind or input, with the remedy.
    pub(crate) fn upgrade_reason(&self) -> Option<String> {
        let (field, value) = match (&self.kind, &self.input) {
            (Kind::Unknown(value), _) => ("kind", value),
            (_, Input::Unknown(value)) => ("input", value),
            _ => return None,
        };
        Some(format!("a newer release has stored the {field} {value}, which this one does not support; upgrade it"))
    }

    /// Describes why it waits, with the remedy. A table conflict counts only with `includes_tables`.
    pub(crate) fn wait_reason(&self, includes_tables: bool) -> Option<String> {
        self.upgrade_reason()
            .or_else(|| self.projection.table_conflict().filter(|_| includes_tables).map(ToString::to_string))
            .or_else(|| self.waiting.as_ref().map(ToString::to_string))
    }

    pub(crate) fn is_projection(&self) -> bool {
        self.kind.order().is_some()
    }

    /// Gives a projection that has not begun to a higher version. Any rows in its tables are not its own, and remain.
    pub(crate) fn raise_unused_version(&mut self, version: u32) {
        if self.is_supported() && self.stage == Stage::New && self.projection.version() < version {
            self.projection.set_version(version);
            self.projection.clear_tables();
            self.coverage.clear_event_types();
        }
    }

    /// Forgets what a projection has applied, and adopts the settings of `release`. The subscription remains.
    pub(crate) fn reset(&mut self, release: Release<'_>, request: Option<&RebuildRequest>, now: DateTime<Utc>) {
        self.kind = release.kind;
        for name in self.coverage.event_types().keys().filter(|name| !release.event_types.contains(name.as_str())) {
            self.unlinked.ignore(name);
        }
        self.coverage = self.coverage_for_rebuild();
        self.unlinked.aggregates.clear();
        self.coverage.reset(release.event_types, release.aggregates, now);
        self.verification.reset();
        self.projection.reset(release.version, release.tables, request, now);
        self.projection.set_keeps_log(release.keeps_log);
        self.accepts_partial_history = request.is_some_and(|request| request.accepts_partial_history);
        (self.joins_mid_stream, self.policy.joined_at) = (false, None);
        if self.accepts_partial_history {
            self.join_mid_stream();
        }
    }

    /// Returns whether the unfinished catch-up follows a reset, so that only a request can accept a partial history.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.stage != Stage::Live && self.projection.was_reset() && !self.catch_up.is_repeated()
    }

    fn has_begun(&self) -> bool {
        self.stage != Stage::New && !self.is_waiting_to_begin()
    }

    /// Records the tables of a release.
    pub(crate) fn set_tables(&mut self, declared: &BTreeSet<String>) {
        let has_begun = self.has_begun();
        self.projection.set_tables(declared, has_begun);
    }

    /// Records that a declared table was dropped and created again.
    pub(crate) fn set_recreated(&mut self, table: String) {
        if self.has_begun() {
            self.projection.invalidate_table(table.clone());
            self.projection.require_rebuild(RebuildReason::AddedTable { table });
        }
    }

    pub(crate) fn is_index(&self) -> bool {
        self.kind == Kind::Index
    }

    /// Returns whether it is a projection or an index. These emit no events, and store their progress.
    pub(crate) fn is_read_model(&self) -> bool {
        self.is_projection() || self.is_index()
    }

    /// Returns whether the handlers get the secret fields of `event_type`. A handler of every type does not.
    pub(crate) fn receives_secrets(&self, event_type: &str) -> bool {
        !self.is_read_model() && self.coverage.event_types().contains_key(event_type)
    }

    /// Makes an index send all of its documents, starting with the first even if a fill is unfinished.
    pub(crate) fn begin_fill(&mut self) {
        self.index.set_fill(Some(Fill::default()));
        self.next_generation();
    }

    /// Begins a fill if the release that takes an index over has another revision or handles other types than the last
    /// one, as after a rollback. Its documents have other content, and the last one ignored the types that it lacked.
    pub(crate) fn fill_for_changed_release(&mut self, revision: u32, handled: &BTreeSet<&str>) {
        if self.coverage.mark_lacking_types(handled) || self.index.revision() != revision {
            self.index.set_revision(revision);
            self.begin_fill();
        }
    }

    /// Returns whether an event of this type must wait for a release that handles it. In an index, the fill of that
    /// release covers the event instead, unless it has already begun.
    pub(crate) fn needs_handler(&self, event_type: &str) -> bool {
        let awaits_fill = |name: &str| self.is_index() && self.coverage.added_types().contains(name);
        let stored = self.coverage.event_types();
        coverage::covering_types(event_type).any(|name| stored.contains_key(name) && !awaits_fill(name))
    }

    /// Records the types that a release ignores. Call this after adding the ones that it handles.
    ///
    /// An index never waits at an unlinked type, because it is filled again when it gains one.
    pub(crate) fn register_ignored_types(&mut self, dropped: &BTreeSet<String>, now: DateTime<Utc>) {
        if !self.is_index() {
            self.unlinked.register(&self.coverage, dropped, now);
        }
    }

    /// Returns whether the event waits for a release that links its type.
    ///
    /// On a broker, an aggregate that is filtered out never waits, because its earlier events could look like a gap.
    pub(crate) fn wait_at(&self, event: &Envelope) -> Wait {
        let can_park = self.route() == Route::Feed || self.coverage.reads(event.context.ordering_key().name);
        if can_park && !self.coverage.handles(&event.event_type) { self.unlinked.wait_at(event) } else { Wait::Never }
    }

    /// Begins to read an aggregate, so that an event of it can be parked for a newer release.
    pub(crate) fn add_awaited_aggregate(&mut self, sequence_name: &str, now: DateTime<Utc>) {
        if !self.coverage.reads(sequence_name) {
            self.coverage.add_aggregate(sequence_name, now);
            self.unlinked.aggregates.insert(sequence_name.to_owned());
        }
    }

    /// Returns the coverage without the aggregates that only a wait has added.
    pub(crate) fn coverage_for_rebuild(&self) -> Coverage {
        self.coverage.without_added(&self.unlinked.aggregates)
    }

    /// Returns whether the reader may keep the values that an erasure has cleared in the events of this type.
    pub(crate) fn keeps_erased_values(&self, event_type: &str) -> bool {
        self.coverage.erasure_handler_since().is_none() && self.personal_data.may_store(&self.coverage, event_type)
    }

    pub(crate) fn set_lost_messages(&mut self, now: DateTime<Utc>) {
        self.verification.set_lost_messages(now);
        if self.is_index() {
            self.begin_fill();
        }
    }

    pub(crate) fn keeps_feed_order(&self) -> bool {
        self.kind.order() == Some(Order::Feed)
    }

    /// Records the kind of a release. Only a rebuild restores the feed's order.
    pub(crate) fn set_kind(&mut self, kind: Kind) {
        if kind.order() == Some(Order::Aggregate) {
            self.projection.withdraw_rebuild(&RebuildReason::LostOrder);
        } else if self.kind.order() == Some(Order::Aggregate) && self.stage != Stage::New {
            self.projection.require_rebuild(RebuildReason::LostOrder);
        }
        self.kind = kind;
    }

    /// Returns the cutoff for the repairs that a catch-up or rebuild repeats.
    ///
    /// Older repairs were dropped by `forget_repairs`, or belong to a removed projection that had the same name.
    pub(crate) fn repairs_since(&self) -> DateTime<Utc> {
        // A test's clock stands still, so a repair can have the time of the creation.
        self.projection.repairs_forgotten_at().unwrap_or(self.created_at - Duration::from_micros(1))
    }

    /// Returns whether the event's type must be added to [`unlogged_types`](ProjectionState::unlogged_types).
    pub(crate) fn lacks_unlogged_type(&self, event: &Envelope) -> bool {
        self.is_projection()
            && self.input.is_broker()
            && !self.catch_up.has_log(event.context.ordering_key().producer_id)
            && !event.context.is_foreign()
            && event.event_type != UNREADABLE_EVENT
            && !self.projection.has_unlogged_type(event)
    }

    pub(crate) fn add_event_type(&mut self, event_type: &str, now: DateTime<Utc>) {
        let needs_history = self.is_read_model() && self.has_begun();
        self.coverage.add_event_type(event_type, needs_history, now);
    }

    /// Returns whether the type was stored.
    pub(crate) fn drop_event_type(&mut self, event_type: &str) -> bool {
        self.projection.withdraw_rebuild(&RebuildReason::AddedType { event_type: event_type.to_owned() });
        let is_stored = self.coverage.drop_event_type(event_type) || self.unlinked.has_deadline(event_type);
        if is_stored {
            self.unlinked.ignore(event_type);
        }
        is_stored
    }

    /// Returns whether it has no start, and no instance has found older events.
    pub(crate) fn is_undecided(&self) -> bool {
        self.start.is_none() && self.waiting != Some(WaitReason::NeedsStart)
    }

    /// Clears a reason to wait that this release does not know, because an instance has found none.
    pub(crate) fn clear_unknown_wait(&mut self) {
        self.waiting.take_if(|reason| matches!(reason, WaitReason::Unknown(_)));
    }

    /// Returns whether a new generation or a return to the feed can end a live turn.
    pub(crate) fn can_be_superseded(&self) -> bool {
        self.is_read_model() || self.input.former_subscription().is_some()
    }

    /// Returns whether work that began under `earlier` may continue.
    pub(crate) fn is_same_turn(&self, earlier: &Self) -> bool {
        self.generation == earlier.generation
            && self.server == earlier.server
            && self.projection.version() == earlier.projection.version()
            && self.projection.pending_request(self.projection.version()).is_none()
            && self.input.is_same_source(&earlier.input)
            && self.is_supported()
    }

    fn is_waiting_to_begin(&self) -> bool {
        self.stage != Stage::Live
            && self.waiting.is_some()
            && !self.catch_up.is_repeated()
            && !self.catch_up.has_measured_any()
    }

    /// Sets the start. Returns `false` and changes nothing if the consumer has begun at another one.
    pub(crate) fn set_start(&mut self, start: DateTime<Utc>) -> bool {
        let start = start.max(BEGINNING);
        if self.start.is_none() || (self.is_waiting_to_begin() && self.start != Some(start)) {
            (self.start, self.waiting) = (Some(start), None);
            if start >= self.created_at {
                self.catch_up.set_covered();
            }
            if start > BEGINNING {
                self.join_mid_stream();
            }
        }
        self.start == Some(start)
    }

    /// Returns the time before which it needs no published events, even if they follow its start.
    pub(crate) fn partial_history_start(&self) -> Option<DateTime<Utc>> {
        let is_partial = self.accepts_partial_history || (self.is_projection() && !self.catch_up.has_logs());
        // A join that a catch-up has caused is dated at the start.
        let joined_at = self.policy.joined_at.filter(|_| is_partial)?;
        Some(if Some(joined_at) == self.start { joined_at.max(self.created_at) } else { joined_at })
    }

    /// Returns whether it has a partial history, and may not have subscribed by this time.
    pub(crate) fn precedes_partial_history(&self, published_at: DateTime<Utc>) -> bool {
        self.partial_history_start().is_some_and(|start| published_at - start < START_MARGIN)
    }

    pub(crate) fn join_mid_stream(&mut self) {
        self.joins_mid_stream = true;
        self.policy.joined_at = self.policy.joined_at.max(self.start);
    }

    /// Records the producer ID and subscription of a source that has connected, or `None` for a broker.
    pub(crate) fn subscribe(&mut self, feed: Option<(String, i64)>) {
        match feed {
            Some((producer_id, subscription)) => self.input = Input::Feed { producer_id, subscription },
            None => self.input.switch_to_broker(None),
        }
    }

    /// Begins with a new subscription, without a catch-up. The start defaults to the beginning.
    pub(crate) fn begin_live(&mut self) {
        self.start.get_or_insert(BEGINNING);
        (self.stage, self.waiting) = (Stage::Live, None);
        if self.is_projection() {
            self.projection.set_missing_log(MissingLog::All);
            self.join_mid_stream();
        }
    }

    /// Begins with a new subscription and a catch-up. The start defaults to the beginning.
    ///
    /// `is_complete` tells whether the subscription has every event of the logs.
    pub(crate) fn begin_reading(&mut self, logs: impl Iterator<Item = String>, is_complete: bool) {
        let is_first = self.stage == Stage::New;
        let start = *self.start.get_or_insert(BEGINNING);
        self.begin_catch_up(logs);
        if !is_first {
            self.catch_up.set_repeated();
        } else if is_complete || start >= self.created_at {
            self.catch_up.set_covered();
        }
    }

    /// Stops live deliveries until the logs with these producer IDs have been read.
    pub(crate) fn begin_catch_up(&mut self, logs: impl Iterator<Item = String>) {
        self.catch_up = CatchUp::new(logs);
        (self.stage, self.waiting) = (Stage::Reading, None);
    }

    pub(crate) fn finish_catch_up(&mut self, now: DateTime<Utc>) {
        self.catch_up.finish(now);
        self.stage = Stage::Live;
    }

    /// Returns how live events reach the consumer.
    pub(crate) fn route(&self) -> Route {
        if self.input.subscription().is_some() { Route::Feed } else { Route::Relay }
    }

    /// Returns whether an instance on a broker must [leave the feed](Self::leave_feed) before it takes events.
    pub(crate) fn is_on_feed(&self) -> bool {
        self.route() == Route::Feed && self.stage != Stage::New
    }

    /// Returns whether it has switched to a broker, and needs this subscription only for a return.
    pub(crate) fn has_left(&self, subscription: i64) -> bool {
        self.input.former_subscription() == Some(subscription) && self.stage == Stage::Live
    }

    /// Switches to a broker, and adds the `unread` events of the subscription to a catch-up. If they are unknown, it
    /// reads the whole log again.
    pub(crate) fn leave_feed(
        &mut self,
        logs: impl Iterator<Item = String>,
        unread: Option<Vec<Segment>>,
        measured_at: DateTime<Utc>,
    ) {
        let producer_id = self.input.feed_producer().cloned().unwrap_or_default();
        if self.stage == Stage::Live {
            self.catch_up.begin_switch(logs, &producer_id, measured_at);
            self.stage = Stage::Reading;
        }
        self.catch_up.append(producer_id, unread);
        self.input.switch_to_broker(self.input.subscription());
        self.waiting = None;
    }

    /// Undoes a switch if `subscription` is the former one. Any other needs a catch-up.
    pub(crate) fn join_feed(&mut self, producer_id: &str, subscription: i64, now: DateTime<Utc>) {
        if self.stage == Stage::Live {
            self.waiting = None;
        }
        if self.has_left(subscription) {
            // The feed repeats the events that the broker has delivered, and their inbox rows may have expired.
            self.catch_up.set_repeated();
            self.catch_up.finish(now);
        }
        let producer_id = producer_id.to_owned();
        self.input = match self.input {
            Input::Feed { subscription: stored, .. } => Input::Feed { producer_id, subscription: stored },
            Input::Broker { .. } if self.input.former_subscription() == Some(subscription) => {
                Input::Feed { producer_id, subscription }
            }
            Input::Broker { .. } => Input::Broker { former_feed: Some(FormerFeed { producer_id, subscription: None }) },
            Input::Unsubscribed | Input::Unknown(_) => return,
        };
    }

    /// `is_leased` tells whether an instance is reading the logs. `lag` is that of a projection, if it is known.
    pub(crate) fn progress(&self, is_leased: bool, lag: Option<Duration>) -> ConsumerProgress {
        // The release that waits for a table may have been withdrawn, while another one keeps running.
        if let Some(reason) = self.wait_reason(lag.is_none_or(|lag| lag > Duration::from_secs(15))) {
            ConsumerProgress::Waiting { reason }
        } else if self.stage != Stage::Live {
            self.catch_up.progress(is_leased)
        } else if let Some(Fill { documents, error, .. }) = self.index.fill().cloned() {
            ConsumerProgress::Filling { documents, error }
        } else if let Some(reason) = self.projection.rebuild_reasons().first().map(ToString::to_string) {
            ConsumerProgress::NeedsRebuild { reason }
        } else if let Some(reason) = self.projection.missing_log().map(ToString::to_string) {
            ConsumerProgress::Unknown { reason }
        } else if self.verification.has_lost_messages() {
            let remedy = if self.is_index() { "verify it" } else { "verify or rebuild it" };
            ConsumerProgress::Unknown { reason: format!("its broker has dropped unread messages; {remedy}") }
        } else if let Some(name) = self.coverage.added_types().first().filter(|_| self.is_projection()) {
            ConsumerProgress::Unknown { reason: format!("it has yet to search its logs for earlier `{name}` events") }
        } else if self.is_read_model() && lag.is_none() {
            ConsumerProgress::CatchingUp { read: self.catch_up.events_read(), total: 0, remaining: None }
        } else {
            ConsumerProgress::Live { lag }
        }
    }
}

/// Copies the fields that `stored` has and `known` lacks, unless `new` no longer has the object that contained them.
fn copy_unknown_fields(stored: Value, known: &Value, new: &mut Value) {
    // The items of a list have no names, so they can only be matched while the list is unchanged.
    if known.is_array() && known == new {
        *new = stored;
        return;
    }
    let (Value::Object(stored), Value::Object(new)) = (stored, new) else { return };
    for (name, value) in stored {
        match (known.get(&name), new.get_mut(&name)) {
            (Some(known), Some(new)) => copy_unknown_fields(value, known, new),
            (None, None) => drop(new.insert(name, value)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use uuid::Uuid;

    use super::*;
    use crate::store::inbox::states::Refusal;

    fn rewrite(stored: &Value, change: impl FnOnce(&mut Record)) -> serde_json::Result<Value> {
        let mut record = serde_json::from_str(&stored.to_string())?;
        change(&mut record);
        record.encode(&stored.to_string())?.parse()
    }

    #[test]
    fn unknown_fields_last_as_long_as_their_object() -> serde_json::Result<()> {
        let stored = json!({
            "new": 1,
            "kind": { "projection": { "order": "feed", "new": 2 } },
            "catch_up": { "new": 3 },
            "input": { "feed": { "producer_id": "shop", "subscription": 7, "new": 4 } },
            "event_types": { "paid": BEGINNING },
        });
        let written = rewrite(&stored, |record| {
            assert!(record.is_supported() && record.drop_event_type("paid"));
            record.set_kind(Kind::Projection { order: Order::Aggregate });
            record.input.switch_to_broker(Some(7));
        })?;
        for (path, expected) in [
            ("/new", json!(1)),
            ("/kind", json!({ "projection": { "order": "aggregate", "new": 2 } })),
            ("/catch_up/new", json!(3)),
            ("/input", json!({ "broker": { "former_feed": { "producer_id": "shop", "subscription": 7 } } })),
            ("/event_types", json!({})),
        ] {
            assert_eq!(written.pointer(path), Some(&expected));
        }
        Ok(())
    }

    #[test]
    fn unknown_fields_within_each_part_survive_its_changes() -> serde_json::Result<()> {
        let stored = json!({
            "new": { "nested": [1] },
            "catch_up": { "logs": { "shop": null }, "new": 2 },
            "fill": { "documents": 1, "new": 3 },
            "rebuild": { "version": 1, "is_pending": true, "new": 4 },
            "needs_rebuild": [{ "added_log": { "producer_id": "shop", "new": 5 } }],
            "verification": { "verdict": "unknown", "as_of": BEGINNING, "lost": 0, "new": 6 },
            "expired_unhandled": { "paid": { "count": 1, "new": 7 } },
        });
        let written = rewrite(&stored, |record| {
            record.catch_up.count_read(8);
            record.coverage.set_filter(Some(BTreeSet::new()));
            record.index.set_fill(record.index.fill().map(|fill| fill.advance("1", 8)));
            record.projection.refuse_request(Uuid::nil(), &Refusal::Paused);
            record.verification.set_latest(Verification { verdict: Verdict::Lost, as_of: BEGINNING, lost: 8 });
            record.verification.expire_unhandled(&record.coverage, "paid", BEGINNING, (Uuid::nil(), 1));
        })?;
        for (path, expected) in [
            ("/new/nested/0", json!(1)),
            ("/catch_up/new", json!(2)),
            ("/catch_up/read", json!(8)),
            ("/aggregates", json!([])),
            ("/fill/new", json!(3)),
            ("/fill/documents", json!(9)),
            ("/rebuild/new", json!(4)),
            ("/rebuild/refusal", json!("paused")),
            ("/needs_rebuild/0/added_log/new", json!(5)),
            ("/verification/new", json!(6)),
            ("/verification/lost", json!(8)),
            ("/expired_unhandled/paid/new", json!(7)),
            ("/expired_unhandled/paid/count", json!(2)),
        ] {
            assert_eq!(written.pointer(path), Some(&expected), "{path}");
        }
        Ok(())
    }

    /// Serde would give such a field to the first part, and the other would lose its value.
    #[test]
    fn parts_share_no_field_name() -> serde_json::Result<()> {
        let text = serde_json::to_string(&Record::default())?;
        assert_eq!(text.parse::<Value>()?.to_string().len(), text.len());
        Ok(())
    }

    #[test]
    fn unknown_variants_are_kept_and_reported() -> serde_json::Result<()> {
        for (field, is_supported) in [("kind", false), ("input", false), ("waiting", true), ("table_conflict", true)] {
            for value in
                [json!("novel"), json!({ "novel": { "id": 1 } }), json!({ "projection": { "order": "novel" } })]
            {
                let written = rewrite(&json!({ field: value }), |record| {
                    assert_eq!(record.is_supported(), is_supported);
                    assert_eq!(record.is_same_turn(&Record::default()), is_supported);
                    assert!(record.is_undecided());
                    let progress = record.progress(false, None);
                    assert!(matches!(progress, ConsumerProgress::Waiting { reason } if reason.contains("novel")));
                })?;
                assert_eq!(written.get(field), Some(&value));
            }
        }
        Ok(())
    }

    #[test]
    fn exemption_covers_only_its_types_and_can_be_withdrawn() -> serde_json::Result<()> {
        let stored = json!({
            "event_types": { "paid": BEGINNING, "moved": BEGINNING },
            "personal_data": { "exempt_types": ["paid"] },
        });
        let written = rewrite(&stored, |record| {
            assert_eq!(["paid", "moved", "other"].map(|name| record.keeps_erased_values(name)), [false, true, false]);
            record.personal_data = PersonalData::default();
        })?;
        assert!(serde_json::from_value::<Record>(written)?.keeps_erased_values("paid"));
        Ok(())
    }

    #[test]
    fn repeated_cleanup_counts_each_unhandled_event_once() {
        let mut record = Record::default();
        for rowid in [1, 2, 1, 2, 3] {
            record.verification.expire_unhandled(&record.coverage, "paid", BEGINNING, (Uuid::nil(), rowid));
        }
        assert_eq!(record.verification.expired_with_handler(&record.coverage).count(), 0);
        record.add_event_type("paid", BEGINNING);
        record.verification.expire_unhandled(&record.coverage, "paid", BEGINNING, (Uuid::nil(), 4));
        assert_eq!(
            record.verification.expired_with_handler(&record.coverage).map(|(_, events)| events.count).sum::<u64>(),
            3
        );
    }

    #[test]
    fn only_a_later_complete_verification_clears_a_loss() {
        let mut record = Record::default();
        for (verdict, second, expected) in [
            (Verdict::Lost, 2, Verdict::Lost),
            (Verdict::Unknown, 3, Verdict::Lost),
            (Verdict::Complete, 1, Verdict::Lost),
            (Verdict::Complete, 4, Verdict::Complete),
            (Verdict::Unknown, 5, Verdict::Unknown),
        ] {
            record.verification.set_latest(Verification {
                verdict,
                as_of: BEGINNING + Duration::from_secs(second),
                lost: 0,
            });
            assert_eq!(record.verification.latest().map(|stored| stored.verdict), Some(expected));
        }
    }

    #[test]
    fn switch_continues_an_unfinished_catch_up() {
        let segments = [1, 5].map(|next| Segment::Feed { next, end: next + 4 });
        let input = Input::Feed { producer_id: "shop".into(), subscription: 7 };
        let mut record = Record { input, stage: Stage::Reading, ..Record::default() };
        record.join_feed("shop", 7, BEGINNING);
        record.catch_up.set_unread("shop", vec![segments[0]]);
        record.leave_feed(std::iter::once("shop".into()), Some(vec![segments[1]]), BEGINNING);
        assert_eq!((record.route(), record.has_left(7)), (Route::Relay, false));
        record.join_feed("shop", 7, BEGINNING);
        assert_eq!((record.input.subscription(), record.stage), (Some(7), Stage::Reading));
        assert_eq!(record.catch_up.unread("shop"), Some(segments.as_slice()));
    }

    #[test]
    fn waiver_covers_one_reason_and_survives_a_rollback() {
        let tables = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let mut record = Record { stage: Stage::Live, ..Record::default() };
        record.set_tables(&tables);
        record.projection.waive_rebuild(&RebuildReason::AddedTable { table: "a".into() });
        record.set_tables(&BTreeSet::new());
        record.set_tables(&tables);
        assert_eq!(record.projection.rebuild_reasons(), [RebuildReason::AddedTable { table: "b".into() }]);
    }

    #[test]
    fn dropping_a_type_withdraws_only_its_own_need_for_a_rebuild() {
        let mut record = Record { stage: Stage::Live, ..Record::default() };
        for name in ["a", "b"] {
            record.projection.require_rebuild(RebuildReason::AddedType { event_type: name.into() });
        }
        record.drop_event_type("a");
        let reason = "`b` has events from before its handler was added".into();
        assert_eq!(record.progress(false, None), ConsumerProgress::NeedsRebuild { reason });
        record.drop_event_type("b");
        assert_eq!(record.progress(false, None), ConsumerProgress::Live { lag: None });
    }
}
