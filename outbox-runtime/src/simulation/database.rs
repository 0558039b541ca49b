//! The feed, its cursors, the inbox and the heartbeats. Each method is one transaction, and checks the safety rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::once,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;
use uuid::Uuid;

use super::clock::now;
use crate::{
    consumer::{
        base::{
            arrival::{Arrival, DeliveryDecision, decide},
            config::Config,
        },
        lifecycle::{
            beginning::restart,
            step::{may_replace, may_take_tables},
        },
    },
    database_transport::buffer::Entry,
    event::Envelope,
    fault::mutation::is_mutated,
    store::{
        inbox::{
            Evidence,
            instances::LIVENESS_PROBE,
            record::{BEGINNING, RebuildRequest, Record, Stage},
            registry::ConsumerLease,
            states::Refusal,
            versions::{Fleet, LowerVersions, Member},
        },
        outbox::cursors::{Cursor, SLOTS, SubscriptionProgress},
        quiet::{Company, PROMISE, Promise},
    },
};

/// The default of both the consumer and the transport.
pub(super) const LEASE: Duration = Duration::from_secs(10);
pub(super) const PRODUCER: &str = "shop";
pub(super) const SUBSCRIPTION: i64 = 1;

/// The offsets of a source's acknowledged events.
pub(super) type Acknowledged = Arc<Mutex<BTreeSet<usize>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Its handler makes a call of this duration.
    Handled(Duration),
    Unhandled,
    Filtered,
}

pub(super) struct Event {
    pub(super) envelope: Arc<Envelope>,
    pub(super) kind: Kind,
    key: String,
    slot: usize,
    pub(super) appended_at: Instant,
    pub(super) applied_at: Option<Instant>,
    /// Whether the inbox no longer needs a delivery.
    is_finished: bool,
    /// The instance whose call is running.
    pub(super) caller: Option<i64>,
    pub(super) calls: usize,
}

/// Events are identified by their index in the feed.
#[derive(Default)]
struct Aggregate {
    events: Vec<usize>,
    position: usize,
    parked: BTreeSet<usize>,
}

pub(super) struct Heartbeat {
    pub(super) expires_at: Instant,
    pub(super) is_withdrawn: bool,
    version: u32,
    started_at: Instant,
    written_at: Instant,
    quiet_until: Option<Instant>,
    /// When a challenge ended the last promise. Only the checks use this.
    challenged_at: Option<Instant>,
}

impl Heartbeat {
    fn is_quiet(&self) -> bool {
        self.quiet_until > Some(now())
    }

    fn is_stopped(&self) -> bool {
        self.expires_at == self.written_at
    }

    fn last_beat(&self) -> Instant {
        self.quiet_until.map_or(self.written_at, |until| until.min(now()))
    }

    /// Turns the row into an ordinary one that expires after `ttl`.
    fn challenge(&mut self, ttl: Duration) {
        if self.is_quiet() {
            self.challenged_at = Some(now());
        }
        if !is_mutated("ChallengeKeepsDate") {
            self.written_at = self.last_beat();
        }
        (self.expires_at, self.quiet_until) = (now() + ttl, None);
    }
}

pub(super) struct CursorRow {
    cursor: Cursor,
    until: Instant,
    is_quiet: bool,
    /// Whether the owner's last write was a promise. Only the checks use this.
    pub(super) was_promised: bool,
}

impl CursorRow {
    fn is_quiet(&self) -> bool {
        self.is_quiet && self.until > now()
    }
}

#[derive(Default)]
pub(super) struct Database {
    pub(super) feed: Vec<Event>,
    aggregates: BTreeMap<String, Aggregate>,
    /// The cursors by instance and slots.
    subscribers: BTreeMap<(i64, i64), CursorRow>,
    pub(super) floor: i64,
    /// The first event of the subscription, once that exists.
    pub(super) feed_start: Option<usize>,
    /// The first event of the broker's queue, once that exists.
    pub(super) broker_start: Option<usize>,
    pub(super) broker: Acknowledged,
    pub(super) feed_readers: BTreeSet<i64>,
    pub(super) instances: BTreeMap<i64, Heartbeat>,
    /// The owner of the lease.
    reader: Option<i64>,
    pub(super) record: Record,
    pub(super) is_paused: bool,
    last_handled: Option<usize>,
    /// When an instance has written one of its own rows.
    pub(super) writes: Vec<Instant>,
}

pub(super) fn record() -> Record {
    let mut record = Record::default();
    record.coverage.set_filter(Some(["order".to_owned()].into()));
    record
}

pub(super) fn index_of(event: &Envelope) -> usize {
    event.context.event_id.as_u128() as usize
}

impl Database {
    pub(super) fn new(config: &Config) -> Self {
        let mut record = Record::default();
        record.set_kind(config.kind());
        record.set_field("start", BEGINNING);
        Self { record, ..Self::default() }
    }

    pub(super) fn append(&mut self, aggregate: usize, kind: Kind) {
        let mut envelope = Envelope::new("changed", 1, serde_json::Value::Null);
        envelope.context.event_id = Uuid::from_u128(self.feed.len() as u128);
        envelope.context.aggregate_type = if kind == Kind::Filtered { "other" } else { "order" }.into();
        envelope.context.aggregate_id = aggregate.to_string();
        let key = envelope.context.ordering_key().to_string();
        self.aggregates.entry(key.clone()).or_default().events.push(self.feed.len());
        self.feed.push(Event {
            envelope: envelope.into(),
            kind,
            key,
            slot: aggregate % SLOTS,
            appended_at: now(),
            applied_at: None,
            is_finished: kind == Kind::Filtered,
            caller: None,
            calls: 0,
        });
    }

    pub(super) fn end(&self) -> i64 {
        self.feed.len() as i64
    }

    pub(super) fn is_drained(&self) -> bool {
        let has_read_feed = self.floor == self.end();
        let has_read_broker =
            self.broker_start.is_some_and(|start| start + self.broker.lock().unwrap().len() == self.feed.len());
        self.record.stage() == Stage::Live
            && (has_read_feed || has_read_broker)
            && self.feed.iter().all(|one| one.applied_at.is_some() != (one.kind == Kind::Filtered))
    }

    pub(super) fn entry(&self, position: i64) -> Entry {
        let Event { envelope, slot, .. } = &self.feed[position as usize];
        Entry { position, slot: *slot, event: Arc::clone(envelope), bytes: 1, read_at: now() }
    }

    pub(super) fn store_cursor(&mut self, cursor: Cursor, ttl: Duration) {
        for position in self.floor..cursor.next_position {
            let event = &self.feed[position as usize];
            assert!(event.is_finished || cursor.slots >> event.slot & 1 == 0, "cursor passed unfinished {position}");
        }
        let row = CursorRow { cursor, until: now() + ttl, is_quiet: false, was_promised: false };
        self.subscribers.insert((cursor.instance_id, cursor.slots), row);
        self.writes.push(now());
    }

    /// Loads the cursors, raises the floor and deletes obsolete rows.
    pub(super) fn progress(&mut self) -> SubscriptionProgress {
        let mut progress = SubscriptionProgress::new(self.floor);
        for row in self.subscribers.values() {
            progress.add(row.cursor, row.until - now(), row.is_quiet);
        }
        self.floor = progress.slots.into_iter().min().unwrap();
        self.subscribers.retain(|_, row| row.until > now() || row.cursor.next_position > self.floor);
        progress
    }

    pub(super) fn expire_cursors(&mut self, ttl: Duration, filter: impl Fn(&Cursor) -> bool) {
        for row in self.subscribers.values_mut().filter(|row| filter(&row.cursor) && row.until > now() + ttl) {
            (row.until, row.is_quiet) = (now() + ttl, false);
        }
    }

    pub(super) fn promise_cursor(&mut self, cursor: Cursor, promise: Promise) {
        self.writes.push(now());
        let Some(row) = self.subscribers.get_mut(&(cursor.instance_id, cursor.slots)) else { return };
        let is_allowed = match promise {
            Promise::First => row.until > now(),
            Promise::Renewal => row.is_quiet() || is_mutated("UnconditionalRenewal"),
        };
        if is_allowed {
            (row.until, row.is_quiet, row.was_promised) = (now() + PROMISE, true, true);
        }
    }

    pub(super) fn challenge_cursors(&mut self, own_id: Option<i64>) {
        for row in self.subscribers.values_mut().filter(|row| Some(row.cursor.instance_id) != own_id && row.is_quiet())
        {
            (row.until, row.is_quiet) = (now() + LEASE, false);
        }
    }

    pub(super) fn has_quiet_cursor(&self, id: i64) -> bool {
        self.subscribers.values().any(|row| row.cursor.instance_id == id && row.is_quiet())
    }

    pub(super) fn rows_with_slots(&self, id: i64) -> impl Iterator<Item = &CursorRow> {
        let live = self.subscribers.values().filter(|row| row.until > now());
        live.filter(move |row| row.cursor.instance_id == id && row.cursor.slots != 0)
    }

    /// Counts the quiet rows of instances, and those of cursors.
    pub(super) fn quiet_rows(&self) -> (usize, usize) {
        let instances = self.instances.values().filter(|row| row.is_quiet()).count();
        (instances, self.subscribers.values().filter(|row| row.is_quiet()).count())
    }

    /// Creates the subscription or the broker's queue, which receives only later events.
    pub(super) fn subscribe(&mut self, reads_feed: bool) {
        if !reads_feed {
            self.broker_start.get_or_insert(self.feed.len());
        } else if self.feed_start.is_none() {
            self.feed_start = Some(self.feed.len());
            self.floor = self.end();
        }
    }

    pub(super) fn has_feed_reader(&self) -> bool {
        !is_mutated("SwitchIgnoresFeedReaders")
            && self.feed_readers.iter().any(|id| self.instances[id].expires_at > now())
    }

    pub(super) fn lease(&self, id: i64) -> ConsumerLease {
        match self.reader.map(|owner| &self.instances[&owner]) {
            _ if self.reader == Some(id) => ConsumerLease::Own,
            Some(owner) if owner.expires_at > now() && !owner.is_withdrawn => {
                ConsumerLease::Taken(owner.expires_at - now())
            }
            _ => ConsumerLease::Free,
        }
    }

    /// A `ttl` of zero records a clean stop.
    pub(super) fn write_heartbeat(&mut self, id: i64, version: u32, ttl: Duration, is_withdrawn: bool) {
        let started_at = self.instances.get(&id).map_or_else(now, |row| row.started_at);
        let row = Heartbeat {
            expires_at: now() + ttl,
            is_withdrawn,
            version,
            started_at,
            written_at: now(),
            quiet_until: None,
            challenged_at: None,
        };
        self.instances.insert(id, row);
        self.writes.push(now());
    }

    /// Returns whether the row has become quiet.
    pub(super) fn promise_instance(&mut self, id: i64, promise: Promise) -> bool {
        self.writes.push(now());
        let row = self.instances.get_mut(&id).unwrap();
        let is_allowed = match promise {
            Promise::First => !row.is_stopped(),
            Promise::Renewal => row.is_quiet() || is_mutated("UnconditionalRenewal"),
        };
        if is_allowed {
            (row.written_at, row.quiet_until, row.expires_at) = (now(), Some(now() + PROMISE), now() + PROMISE + LEASE);
        }
        is_allowed
    }

    pub(super) fn challenge_instances(&mut self, own_id: Option<i64>) {
        for (_, row) in self.instances.iter_mut().filter(|(id, row)| Some(**id) != own_id && row.is_quiet()) {
            row.challenge(LEASE);
        }
    }

    pub(super) fn probe_liveness(&mut self, own_id: i64) {
        let deadline = now() + LIVENESS_PROBE;
        for (_, row) in self.instances.iter_mut().filter(|(id, row)| **id != own_id && row.expires_at > deadline) {
            row.challenge(LIVENESS_PROBE);
        }
    }

    pub(super) fn company(&self, own_id: i64) -> Company {
        let live = self.instances.iter().filter(|(_, row)| row.expires_at > now());
        live.map(|(id, row)| Company::of_row(*id == own_id, row.is_quiet())).max().unwrap_or_default()
    }

    fn fleet(&self) -> Fleet {
        let members = self.instances.iter().map(|(id, row)| Member {
            instance_id: Uuid::from_u128(*id as u128),
            version: row.version,
            is_running: row.expires_at > now(),
            has_stopped_cleanly: row.is_stopped(),
            started_at: BEGINNING - (now() - row.started_at),
            heartbeat_at: BEGINNING - (now() - row.written_at),
            silence: now() - row.last_beat(),
            refusal: None,
        });
        Fleet(members.collect())
    }

    pub(super) fn lower_versions(&self, id: i64) -> LowerVersions {
        let (version, window) = (self.instances[&id].version, LEASE * 3);
        let stored = self.record.projection.version();
        let verdict = self.fleet().lower_versions(Uuid::from_u128(id as u128), version, stored, window);
        let awaited = self.instances.values().filter(|row| row.version < version || row.version == stored);
        let challenges = awaited.filter_map(|row| row.challenged_at);
        assert!(
            verdict != LowerVersions::Silent || challenges.max().is_none_or(|at| now() - at > window),
            "silence: a row counts as silent for a time in which it was quiet"
        );
        if verdict == LowerVersions::Present && is_mutated("ResetIgnoresLowerVersions") {
            return LowerVersions::Stopped;
        }
        verdict
    }

    pub(super) fn claim(&mut self, id: i64) {
        if self.lease(id) == ConsumerLease::Free
            && (self.record.projection.is_claimable_by(self.instances[&id].version)
                || is_mutated("ClaimIgnoresVersion"))
        {
            self.take_over(id);
        }
    }

    fn take_over(&mut self, id: i64) {
        let version = self.instances[&id].version;
        assert!(version == self.record.projection.version(), "version: {version} has taken the lease of another");
        self.write_heartbeat(id, version, LEASE, false);
        self.reader = Some(id);
        if self.record.is_projection() {
            self.record.next_generation();
        }
    }

    pub(super) fn release(&mut self, id: i64) {
        self.reader.take_if(|owner| *owner == id);
    }

    pub(super) fn request_rebuild(&mut self) {
        if let [version] = *self.fleet().versions().as_slice()
            && self.record.stage() != Stage::New
            && !self.is_paused
        {
            let request = RebuildRequest { version, is_pending: true, ..RebuildRequest::default() };
            self.record.projection.request_rebuild(request);
        }
    }

    /// Resets the projection if a request or the instance's version still calls for it.
    pub(super) fn reset(&mut self, id: i64, config: &Config, is_steady: bool) {
        if self.record.stage() == Stage::New {
            return self.record.raise_unused_version(config.version());
        }
        let request = self.record.projection.pending_request(config.version()).cloned();
        let running = self.fleet().versions();
        match &request {
            Some(request) if self.is_paused => {
                return self.record.projection.refuse_request(request.id, &Refusal::Paused);
            }
            Some(request) if running.len() > 1 => {
                return self.record.projection.refuse_request(request.id, &Refusal::SeveralVersions(running));
            }
            Some(_) => {}
            None if self.is_paused
                || !may_take_tables(config, &self.record)
                || !may_replace(self.lower_versions(id), is_steady) =>
            {
                return;
            }
            None => assert!(
                running.iter().all(|other| *other >= config.version() && *other != self.record.projection.version()),
                "version: a lower one or the owner is running"
            ),
        }
        for aggregate in self.aggregates.values_mut() {
            aggregate.position = 0;
            aggregate.parked.clear();
        }
        for event in &mut self.feed {
            event.applied_at = None;
        }
        self.last_handled = None;
        restart(config, request.as_ref(), once(PRODUCER.into()), &mut self.record, BEGINNING);
        self.take_over(id);
    }

    /// Ends the calls of aborted jobs, as their timeouts would.
    pub(super) fn expire_calls(&mut self, id: i64) {
        for event in &mut self.feed {
            event.caller.take_if(|caller| *caller == id);
        }
    }

    /// Starts an idempotent call, unless a live peer is making it.
    pub(super) fn try_call(&mut self, index: usize, id: i64) -> bool {
        let event = &mut self.feed[index];
        let peer = event.caller.filter(|caller| *caller != id).and_then(|caller| self.instances.get(&caller));
        let is_free = peer.is_none_or(|peer| peer.expires_at <= now());
        if is_free {
            event.caller = Some(id);
            event.calls += 1;
        }
        is_free
    }

    pub(super) fn decide(&self, index: usize) -> DeliveryDecision {
        let event = &self.feed[index];
        let Aggregate { events, position, parked } = &self.aggregates[&event.key];
        let sequence = |index: usize| events.binary_search(&index).unwrap() as i64 + 1;
        let decision = decide(&Arrival {
            event_id: event.envelope.context.event_id,
            sequence: sequence(index),
            position: *position as i64,
            head: parked.first().map(|head| (self.feed[*head].envelope.context.event_id, sequence(*head))),
            is_ordered: true,
            evidence: Evidence { is_processed: event.applied_at.is_some(), ..Evidence::default() },
            ..Arrival::default()
        });
        assert!(sequence(index) as usize <= position + parked.len() + 1, "order: {index} follows a gap");
        decision
    }

    pub(super) fn apply(&mut self, index: usize) {
        let event = &mut self.feed[index];
        let aggregate = self.aggregates.get_mut(&event.key).unwrap();
        assert!(aggregate.events.get(aggregate.position) == Some(&index), "order: {index} is repeated or early");
        if self.record.keeps_feed_order() && event.kind != Kind::Unhandled {
            assert!(self.last_handled.replace(index) < Some(index), "order: {index} was overtaken in the feed");
        }
        aggregate.position += 1;
        aggregate.parked.remove(&index);
        event.applied_at = Some(now());
        event.is_finished = true;
    }

    pub(super) fn park(&mut self, index: usize) {
        self.feed[index].is_finished = true;
        self.aggregates.get_mut(&self.feed[index].key).unwrap().parked.insert(index);
    }

    pub(super) fn head(&self, key: &str) -> Option<usize> {
        self.aggregates.get(key)?.parked.first().copied()
    }

    pub(super) fn due(&self) -> Vec<String> {
        let due = self.aggregates.iter().filter(|(_, aggregate)| !self.is_paused && !aggregate.parked.is_empty());
        due.map(|(key, _)| key.clone()).collect()
    }
}
