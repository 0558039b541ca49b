//! What the inbox knows about a consumer, and the transitions of that record. Performs no I/O.
//!
//! Handled types are stored, and dropping one is explicit. An instance cannot tell a removed handler from one that a
//! newer release has added, so it parks a stored type for which it has no handler.
//!
//! A consumer's first name is its identity. A rename stores only an alias, so old and new releases share one inbox and
//! group, and the same idempotency keys.

mod catch_up;
mod index;
mod progress;
mod projection;
mod verification;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

pub(crate) use self::{
    catch_up::CatchUp,
    index::Fill,
    projection::RebuildRequest,
    verification::{ExpiredEvents, Losses, add_loss},
};
pub use self::{
    progress::ConsumerProgress,
    verification::{Verdict, Verification},
};
use super::states::{FormerFeed, Input, Kind, MissingLog, Order, RebuildReason, Refusal, TableConflict, WaitReason};
use crate::{
    event::{ANY_EVENT_TYPE, Envelope, Erased, OrderingKey, Payload as _, UNREADABLE_EVENT, stands_for_erasure},
    fault::{Mutation, is_mutated},
    store::outbox::{route::Route, segments::Segment},
};

/// The start of a consumer that processes every event.
pub(crate) const BEGINNING: DateTime<Utc> = DateTime::UNIX_EPOCH;

/// Stands for every sequence name in [`Record::added_aggregates`].
pub(crate) const ANY_AGGREGATE: &str = "*";

/// Limits [`Record::expired_unhandled`], because a foreign producer can send any number of types.
const MAX_EXPIRED_TYPES: usize = 500;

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

/// The content of `consumer_registry.record`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Record {
    pub(crate) kind: Kind,
    /// See [`version`](Self::version()).
    pub(crate) version: Option<u32>,
    pub(crate) was_reset: bool,
    /// Whether a projection had caught up before one of its resets.
    pub(crate) has_caught_up: bool,
    /// The latest request.
    pub(crate) rebuild: Option<RebuildRequest>,
    /// When a rebuild last forgot the repairs.
    pub(crate) repairs_forgotten_at: Option<DateTime<Utc>>,
    pub(crate) created_at: DateTime<Utc>,
    /// Incremented when a projection is reset, is taken over, or gains an event type or an aggregate, and when an index
    /// is taken over or begins a fill.
    pub(crate) generation: i64,
    pub(crate) start: Option<DateTime<Utc>>,
    pub(crate) input: Input,
    pub(crate) stage: Stage,
    pub(crate) catch_up: CatchUp,
    pub(crate) fill: Option<Fill>,
    /// When a call of an index first failed, unless one has succeeded since. Only `doctor` reads this.
    pub(crate) failing_since: Option<DateTime<Utc>>,
    /// Each handled type, and since when it is handled.
    pub(crate) event_types: BTreeMap<String, DateTime<Utc>>,
    /// By type, the unhandled events whose inbox rows have expired, until an operator accepts their loss. The types
    /// beyond [`MAX_EXPIRED_TYPES`] share the key [`ANY_EVENT_TYPE`].
    pub(crate) expired_unhandled: BTreeMap<String, ExpiredEvents>,
    /// The types that a read model has gained, until a search of the logs or a fill has covered their earlier events.
    /// For an index, these are the types that its last active release lacks.
    pub(crate) added_types: BTreeSet<String>,
    /// The sequence names that it has read from its start, or `None` for all. It filters out the events of others.
    pub(crate) aggregates: Option<BTreeSet<String>>,
    /// The names that it has filtered out until the given time, and whose sequences it therefore joins mid-stream.
    pub(crate) added_aggregates: BTreeMap<String, DateTime<Utc>>,
    /// By `<producer ID>/<name>`, the types that a projection's broker has delivered from producers whose log it had
    /// not read. Instances cache this, so it never shrinks.
    pub(crate) unlogged_types: BTreeMap<String, BTreeSet<String>>,
    /// The keys of `unlogged_types` that the last rebuild did not need. Their sequences are joined mid-stream.
    pub(crate) unneeded: BTreeSet<String>,
    /// The tables that a projection has ever declared, and whether each needs a rebuild.
    pub(crate) tables: BTreeMap<String, bool>,
    pub(crate) accepts_partial_history: bool,
    /// Whether the first events of an aggregate may be unavailable or precede the start.
    pub(crate) joins_mid_stream: bool,
    pub(crate) policy: Policy,
    /// Whether cleanup must keep the events of its logs for a rebuild.
    pub(crate) keeps_log: bool,
    /// Why the active instance of a projection does not use default batches. Only the tools read this.
    pub(crate) unbatched_reason: Option<String>,
    // The reasons of the corresponding variants of `ConsumerProgress`.
    pub(crate) waiting: Option<WaitReason>,
    pub(crate) table_conflict: Option<TableConflict>,
    pub(crate) missing_log: Option<MissingLog>,
    pub(crate) needs_rebuild: Vec<RebuildReason>,
    /// When a projection found that its broker had dropped unread messages, until a verification is complete.
    pub(crate) lost_messages_at: Option<DateTime<Utc>>,
    pub(crate) verification: Option<Verification>,
    /// When a service last began a periodic verification.
    pub(crate) verify_claimed_at: Option<DateTime<Utc>>,
    /// By `<producer ID>/<name>`, the outbox's time up to which events need no evidence, because a verification was
    /// complete or an operator has accepted its result.
    pub(crate) settled: BTreeMap<String, DateTime<Utc>>,
    /// The unsettled losses that only the log shows, so that its cleanup cannot hide them.
    pub(crate) losses: Losses,
    /// Identifies the server from which this copy was read.
    #[serde(skip)]
    pub(crate) server: i64,
}

impl Record {
    /// Returns the JSON text that replaces `stored`, with the fields of `stored` that this release does not know.
    pub(super) fn encode(&self, stored: &str) -> serde_json::Result<String> {
        let known = serde_json::to_value(serde_json::from_str::<Self>(stored)?)?;
        let mut new = serde_json::to_value(self)?;
        copy_unknown_fields(serde_json::from_str(stored)?, &known, &mut new);
        Ok(new.to_string())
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
            .or_else(|| self.table_conflict.as_ref().filter(|_| includes_tables).map(ToString::to_string))
            .or_else(|| self.waiting.as_ref().map(ToString::to_string))
    }

    pub(crate) fn is_projection(&self) -> bool {
        self.kind.order().is_some()
    }

    /// Returns the version that owns a projection's tables. Other readers have version 1.
    pub(crate) fn version(&self) -> u32 {
        self.version.unwrap_or(1)
    }

    /// Returns whether an instance of this version may claim the lease.
    pub(crate) fn is_claimable_by(&self, version: u32) -> bool {
        self.version() == version || is_mutated(Mutation::ClaimIgnoresVersion)
    }

    /// Returns the request that the instances of this version have yet to serve.
    pub(crate) fn pending_request(&self, version: u32) -> Option<&RebuildRequest> {
        self.rebuild.as_ref().filter(|request| request.is_pending && request.version == version)
    }

    /// Ends the request with this ID, unless it has been served or replaced.
    pub(crate) fn refuse_request(&mut self, id: Uuid, refusal: &Refusal) {
        if let Some(request) = self.rebuild.as_mut().filter(|request| request.is_pending && request.id == id) {
            (request.is_pending, request.refusal) = (false, Some(refusal.clone()));
        }
    }

    /// Gives a projection that has not begun to a higher version. Any rows in its tables are not its own, and remain.
    pub(crate) fn raise_unused_version(&mut self, version: u32) {
        if self.is_supported() && self.stage == Stage::New && self.version() < version {
            self.version = Some(version);
            self.event_types.clear();
            self.tables.clear();
        }
    }

    /// Returns whether the unfinished catch-up follows a reset, so that only a request can accept a partial history.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.stage != Stage::Live && self.was_reset && !self.catch_up.is_repeated
    }

    fn has_begun(&self) -> bool {
        self.stage != Stage::New && !self.is_waiting_to_begin()
    }

    /// Records that a declared table was dropped and created again.
    pub(crate) fn set_recreated(&mut self, table: String) {
        if self.has_begun() {
            self.tables.insert(table.clone(), true);
            self.require_rebuild(RebuildReason::AddedTable { table });
        }
    }

    pub(crate) fn is_index(&self) -> bool {
        self.kind == Kind::Index
    }

    /// Returns whether it is a projection or an index. These emit no events, and store their progress.
    pub(crate) fn is_read_model(&self) -> bool {
        self.is_projection() || self.is_index()
    }

    /// Makes an index send all of its documents, starting with the first even if a fill is unfinished.
    pub(crate) fn begin_fill(&mut self) {
        self.fill = Some(Fill::default());
        self.generation += 1;
    }

    /// Begins a fill if the release that takes an index over handles other types than the last one, as after a rollback.
    /// Its documents have other content, and the events of the types that the last one lacked were ignored.
    pub(crate) fn fill_for_changed_types(&mut self, handled: &BTreeSet<&str>) {
        let lacking = self.event_types.keys().filter(|name| !handled.contains(name.as_str())).cloned().collect();
        if std::mem::replace(&mut self.added_types, lacking) != self.added_types {
            self.begin_fill();
        }
    }

    /// Returns whether an event of this type must wait for a release that handles it. In an index, the fill of that
    /// release covers the event instead, unless it has already begun.
    pub(crate) fn needs_handler(&self, event_type: &str) -> bool {
        let awaits_fill = |name: &str| self.is_index() && self.added_types.contains(name);
        [event_type, ANY_EVENT_TYPE].into_iter().any(|name| self.event_types.contains_key(name) && !awaits_fill(name))
    }

    pub(crate) fn set_lost_messages(&mut self, now: DateTime<Utc>) {
        self.lost_messages_at = Some(now);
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
            self.withdraw_rebuild(&RebuildReason::LostOrder);
        } else if self.kind.order() == Some(Order::Aggregate) && self.stage != Stage::New {
            self.require_rebuild(RebuildReason::LostOrder);
        }
        self.kind = kind;
    }

    /// Records the tables of a release. One that is added later needs a rebuild for as long as it is declared.
    pub(crate) fn set_tables(&mut self, declared: &BTreeSet<String>) {
        let has_begun = self.has_begun();
        for name in declared {
            self.tables.entry(name.clone()).or_insert(has_begun);
        }
        for (table, is_wrong) in self.tables.clone() {
            if is_wrong && declared.contains(&table) {
                self.require_rebuild(RebuildReason::AddedTable { table });
            } else {
                self.withdraw_rebuild(&RebuildReason::AddedTable { table });
            }
        }
    }

    pub(crate) fn require_rebuild(&mut self, reason: RebuildReason) {
        if !self.needs_rebuild.contains(&reason) {
            self.needs_rebuild.push(reason);
        }
    }

    fn withdraw_rebuild(&mut self, reason: &RebuildReason) {
        self.needs_rebuild.retain(|stored| stored != reason);
    }

    /// Withdraws a reason for a rebuild, because an operator has chosen to keep the tables.
    pub(crate) fn waive_rebuild(&mut self, reason: &RebuildReason) {
        if let RebuildReason::AddedTable { table } = reason
            && self.needs_rebuild.contains(reason)
        {
            self.tables.insert(table.clone(), false);
        }
        self.withdraw_rebuild(reason);
    }

    /// Returns the cutoff for the repairs that a catch-up or rebuild repeats.
    ///
    /// Older repairs were dropped by `forget_repairs`, or belong to a removed projection that had the same name.
    pub(crate) fn repairs_since(&self) -> DateTime<Utc> {
        // A test's clock stands still, so a repair can have the time of the creation.
        self.repairs_forgotten_at.unwrap_or(self.created_at - Duration::from_micros(1))
    }

    /// Returns the sequence names that it reads, or `None` for all.
    pub(crate) fn sequence_names(&self) -> Option<BTreeSet<String>> {
        let names = self.aggregates.as_ref().filter(|_| !self.added_aggregates.contains_key(ANY_AGGREGATE))?;
        Some(names.iter().chain(self.added_aggregates.keys()).cloned().collect())
    }

    pub(crate) fn handles(&self, event_type: &str) -> bool {
        self.event_types.contains_key(event_type) || self.event_types.contains_key(ANY_EVENT_TYPE)
    }

    pub(crate) fn handles_since(&self, event_type: &str) -> Option<DateTime<Utc>> {
        [event_type, ANY_EVENT_TYPE].into_iter().filter_map(|name| self.event_types.get(name)).min().copied()
    }

    /// Counts the inbox row of an unhandled event as expired, unless its type has a handler. Call this in cleanup's
    /// order.
    pub(crate) fn expire_unhandled(&mut self, event_type: &str, processed_at: DateTime<Utc>, tiebreaker: (Uuid, i64)) {
        if self.handles(event_type) {
            return;
        }
        let types = &mut self.expired_unhandled;
        let key =
            if types.len() < MAX_EXPIRED_TYPES || types.contains_key(event_type) { event_type } else { ANY_EVENT_TYPE };
        let events = types.entry(key.to_owned()).or_default();
        if (processed_at, tiebreaker) > (events.until, events.tiebreaker) {
            *events = ExpiredEvents { count: events.count.saturating_add(1), until: processed_at, tiebreaker };
        }
    }

    /// Returns the entries of [`expired_unhandled`](Self::expired_unhandled) that may have a handler now.
    pub(crate) fn expired_with_handler(&self) -> impl Iterator<Item = (&String, &ExpiredEvents)> {
        let last_added = self.event_types.values().max().copied();
        self.expired_unhandled.iter().filter(move |(name, events)| {
            self.handles(name) || (name.as_str() == ANY_EVENT_TYPE && last_added > Some(events.until))
        })
    }

    pub(crate) fn has_always_read(&self, sequence_name: &str) -> bool {
        self.aggregates.as_ref().is_none_or(|names| names.contains(sequence_name))
    }

    /// Returns since when it reads the sequences with this name, or `None` if it filters them out.
    pub(crate) fn reads_since(&self, sequence_name: &str) -> Option<DateTime<Utc>> {
        let added = || [sequence_name, ANY_AGGREGATE].into_iter().find_map(|name| self.added_aggregates.get(name));
        if self.has_always_read(sequence_name) { Some(BEGINNING) } else { added().copied() }
    }

    pub(crate) fn reads(&self, sequence_name: &str) -> bool {
        self.reads_since(sequence_name).is_some()
    }

    /// Returns whether it receives the erasure markers of the sequences with this name.
    pub(crate) fn reads_erasures(&self, sequence_name: &str) -> bool {
        self.reads(sequence_name) || self.handles(Erased::TYPE)
    }

    /// Returns whether the event is an erasure marker that it needs even if it filters out the sequence.
    pub(crate) fn is_handled_erasure(&self, event: &Envelope) -> bool {
        stands_for_erasure(event) && self.handles(Erased::TYPE)
    }

    pub(crate) fn add_aggregate(&mut self, sequence_name: &str, now: DateTime<Utc>) {
        if !self.reads(sequence_name) {
            self.added_aggregates.insert(sequence_name.to_owned(), now);
        }
    }

    /// Reads the aggregates of a release from now on. `None` stands for all.
    pub(crate) fn add_aggregates(&mut self, names: Option<&BTreeSet<String>>, now: DateTime<Utc>) {
        match names {
            Some(names) => names.iter().for_each(|name| self.add_aggregate(name, now)),
            None => self.add_aggregate(ANY_AGGREGATE, now),
        }
    }

    /// Makes the added aggregates count as read from the start, for a rebuild.
    pub(crate) fn merge_aggregates(&mut self) {
        self.aggregates = self.sequence_names();
        self.added_aggregates.clear();
    }

    /// Returns whether the event's type must be added to [`unlogged_types`](Self::unlogged_types).
    pub(crate) fn lacks_unlogged_type(&self, event: &Envelope) -> bool {
        let key = event.context.ordering_key();
        self.is_projection()
            && self.input.is_broker()
            && !self.catch_up.logs.contains_key(key.producer_id)
            && !event.context.is_foreign()
            && event.event_type != UNREADABLE_EVENT
            && self.unlogged_types.get(&prefix_of(key)).is_none_or(|types| !types.contains(&event.event_type))
    }

    pub(crate) fn add_unlogged_type(&mut self, event: &Envelope) {
        let types = self.unlogged_types.entry(prefix_of(event.context.ordering_key())).or_default();
        types.insert(event.event_type.clone());
    }

    pub(crate) fn is_unneeded(&self, key: OrderingKey<'_>) -> bool {
        !self.unneeded.is_empty() && self.unneeded.contains(&prefix_of(key))
    }

    pub(crate) fn add_event_type(&mut self, event_type: &str, now: DateTime<Utc>) {
        if self.is_read_model() && self.has_begun() && !self.handles(event_type) {
            self.added_types.insert(event_type.to_owned());
        }
        self.event_types.entry(event_type.to_owned()).or_insert(now);
    }

    /// Returns whether the type was stored.
    pub(crate) fn drop_event_type(&mut self, event_type: &str) -> bool {
        self.added_types.remove(event_type);
        self.withdraw_rebuild(&RebuildReason::AddedType { event_type: event_type.to_owned() });
        self.event_types.remove(event_type).is_some()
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
        (self.generation == earlier.generation || is_mutated(Mutation::TurnIgnoresGeneration))
            && self.server == earlier.server
            && self.version() == earlier.version()
            && self.pending_request(self.version()).is_none()
            && self.input.is_same_source(&earlier.input)
            && self.is_supported()
    }

    fn is_waiting_to_begin(&self) -> bool {
        self.stage != Stage::Live
            && self.waiting.is_some()
            && !self.catch_up.is_repeated
            && self.catch_up.logs.values().all(Option::is_none)
    }

    /// Sets the start. Returns `false` and changes nothing if the consumer has begun at another one.
    pub(crate) fn set_start(&mut self, start: DateTime<Utc>) -> bool {
        let start = start.max(BEGINNING);
        if self.start.is_none() || (self.is_waiting_to_begin() && self.start != Some(start)) {
            (self.start, self.waiting) = (Some(start), None);
            self.catch_up.is_covered |= start >= self.created_at;
            if start > BEGINNING {
                self.join_mid_stream();
            }
        }
        self.start == Some(start)
    }

    pub(crate) fn join_mid_stream(&mut self) {
        self.joins_mid_stream = true;
        self.policy.joined_at = self.policy.joined_at.max(self.start);
    }

    /// Stops live deliveries until the logs with these producer IDs have been read.
    pub(crate) fn begin_catch_up(&mut self, logs: impl Iterator<Item = String>) {
        self.catch_up = CatchUp { logs: logs.map(|id| (id, None)).collect(), ..CatchUp::default() };
        (self.stage, self.waiting) = (Stage::Reading, None);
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
            let read = std::mem::take(&mut self.catch_up.logs);
            self.begin_catch_up(logs);
            self.catch_up.is_repeated = true;
            self.catch_up.measured_at = Some(measured_at);
            for (id, rest) in &mut self.catch_up.logs {
                *rest = (*id == producer_id || read.contains_key(id)).then(Vec::new);
            }
        }
        let unread = if is_mutated(Mutation::SwitchDropsUnread) { Some(Vec::new()) } else { unread };
        self.catch_up.is_covered &= unread.is_some();
        self.catch_up.total = 0;
        let rest = self.catch_up.logs.entry(producer_id).or_default();
        *rest = rest.take().zip(unread).map(|(earlier, later)| earlier.into_iter().chain(later).collect());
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
            self.catch_up.is_repeated = true;
            self.catch_up.finished_at = Some(now);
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

    /// Stores a result, unless it is older than the stored one or would hide a loss without disproving it.
    pub(crate) fn set_verification(&mut self, new: Verification) {
        self.lost_messages_at.take_if(|time| new.verdict == Verdict::Complete && *time < new.as_of);
        let is_kept = self.verification.as_ref().is_some_and(|old| {
            old.as_of > new.as_of || (old.verdict, new.verdict) == (Verdict::Lost, Verdict::Unknown)
        });
        if !is_kept {
            self.verification = Some(new);
        }
    }

    pub(crate) fn add_losses(&mut self, found: &Losses) {
        for (prefix, types) in found {
            for (event_type, recorded_at) in types {
                add_loss(&mut self.losses, prefix, event_type, *recorded_at);
            }
        }
    }

    pub(crate) fn settle(&mut self, clocks: &BTreeMap<String, DateTime<Utc>>) {
        for (name, &clock) in clocks {
            let settled = self.settled.entry(name.clone()).or_default();
            *settled = clock.max(*settled);
            if let Some(types) = self.losses.get_mut(name) {
                types.retain(|_, recorded_at| *recorded_at > clock);
            }
        }
    }

    /// `is_leased` tells whether an instance is reading the logs. `lag` is that of a projection, if it is known.
    pub(crate) fn progress(&self, is_leased: bool, lag: Option<Duration>) -> ConsumerProgress {
        let CatchUp { read, total, micros_per_event, .. } = self.catch_up;
        // The release that waits for a table may have been withdrawn, while another one keeps running.
        if let Some(reason) = self.wait_reason(lag.is_none_or(|lag| lag > Duration::from_secs(15))) {
            ConsumerProgress::Waiting { reason }
        } else if self.stage != Stage::Live {
            let seconds = |micros| total.saturating_sub(read).saturating_mul(micros).div_ceil(1_000_000);
            let remaining = micros_per_event.filter(|_| is_leased && total > 0).map(seconds).map(Duration::from_secs);
            ConsumerProgress::CatchingUp { read, total, remaining }
        } else if let Some(Fill { documents, error, .. }) = self.fill.clone() {
            ConsumerProgress::Filling { documents, error }
        } else if let Some(reason) = self.needs_rebuild.first().map(ToString::to_string) {
            ConsumerProgress::NeedsRebuild { reason }
        } else if let Some(reason) = self.missing_log.as_ref().map(ToString::to_string) {
            ConsumerProgress::Unknown { reason }
        } else if self.lost_messages_at.is_some() {
            let remedy = if self.is_index() { "verify it" } else { "verify or rebuild it" };
            ConsumerProgress::Unknown { reason: format!("its broker has dropped unread messages; {remedy}") }
        } else if let Some(name) = self.added_types.first().filter(|_| self.is_projection()) {
            ConsumerProgress::Unknown { reason: format!("it has yet to search its logs for earlier `{name}` events") }
        } else if self.is_read_model() && lag.is_none() {
            ConsumerProgress::CatchingUp { read, total: 0, remaining: None }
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

fn prefix_of(key: OrderingKey<'_>) -> String {
    format!("{}/{}", key.producer_id, key.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
    fn repeated_cleanup_counts_each_unhandled_event_once() {
        let mut record = Record::default();
        for rowid in [1, 2, 1, 2, 3] {
            record.expire_unhandled("paid", BEGINNING, (Uuid::nil(), rowid));
        }
        assert_eq!(record.expired_with_handler().count(), 0);
        record.add_event_type("paid", BEGINNING);
        record.expire_unhandled("paid", BEGINNING, (Uuid::nil(), 4));
        assert_eq!(record.expired_with_handler().map(|(_, events)| events.count).sum::<u64>(), 3);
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
            record.set_verification(Verification { verdict, as_of: BEGINNING + Duration::from_secs(second), lost: 0 });
            assert_eq!(record.verification.as_ref().map(|stored| stored.verdict), Some(expected));
        }
    }

    #[test]
    fn switch_continues_an_unfinished_catch_up() {
        let segments = [1, 5].map(|next| Segment::Feed { next, end: next + 4 });
        let input = Input::Feed { producer_id: "shop".into(), subscription: 7 };
        let mut record = Record { input, stage: Stage::Reading, ..Record::default() };
        record.join_feed("shop", 7, BEGINNING);
        record.catch_up.logs.insert("shop".into(), Some(vec![segments[0]]));
        record.leave_feed(std::iter::once("shop".into()), Some(vec![segments[1]]), BEGINNING);
        assert_eq!((record.route(), record.has_left(7)), (Route::Relay, false));
        record.join_feed("shop", 7, BEGINNING);
        assert_eq!((record.input.subscription(), record.stage), (Some(7), Stage::Reading));
        assert_eq!(record.catch_up.logs.get("shop"), Some(&Some(segments.to_vec())));
    }

    #[test]
    fn waiver_covers_one_reason_and_survives_a_rollback() {
        let tables = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let mut record = Record { stage: Stage::Live, ..Record::default() };
        record.set_tables(&tables);
        record.waive_rebuild(&RebuildReason::AddedTable { table: "a".into() });
        record.set_tables(&BTreeSet::new());
        record.set_tables(&tables);
        assert_eq!(record.needs_rebuild, [RebuildReason::AddedTable { table: "b".into() }]);
    }

    #[test]
    fn dropping_a_type_withdraws_only_its_own_need_for_a_rebuild() {
        let needs_rebuild = ["a", "b"].map(|name| RebuildReason::AddedType { event_type: name.into() }).into();
        let mut record = Record { stage: Stage::Live, needs_rebuild, ..Record::default() };
        record.drop_event_type("a");
        let reason = "`b` has events from before its handler was added".into();
        assert_eq!(record.progress(false, None), ConsumerProgress::NeedsRebuild { reason });
        record.drop_event_type("b");
        assert_eq!(record.progress(false, None), ConsumerProgress::Live { lag: None });
    }
}
