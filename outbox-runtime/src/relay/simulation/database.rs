//! An in-memory equivalent of `store::outbox`. Each operation is atomic.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::{
    db::{Dialect, StoreError},
    event::{Envelope, EventContext, Headers},
    fault::mutation::is_mutated,
    relay::{
        config::Topology,
        types::{Confirmation, HoldWrite, Input, LeaseRenewal, Operation},
    },
    store::outbox::{
        completion::LeasedEvent,
        holds::{DueHold, Head, HoldState, ReleaseProgress, SequenceKey, WriteResult},
        lanes::{Lease, Peers, RelayReport},
        payloads::Page,
        pending::{LaneRange, PendingRow, PredecessorCheck, PrefetchQuery, ScanQuery},
    },
};

pub(super) const LEASE: Duration = Duration::from_secs(1);
/// Much smaller than in production, so that releases take several steps.
const RELEASE_BATCH: i64 = 2;

/// Where an operation fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Request,
    Reply,
}

/// An event's rows, and its history for checking invariants.
#[derive(Debug, Default)]
pub(super) struct Event {
    aggregate: usize,
    sequence: i64,
    position: i64,
    committed_at: Option<DateTime<Utc>>,
    is_pending: bool,
    is_flagged: bool,
    /// The payload. Each repair increments it.
    revision: u64,
    /// The broker rejects earlier revisions permanently.
    first_valid_revision: u64,
    /// The revision when the lane was last claimed.
    claimed_revision: u64,
    attempted_revision: Option<u64>,
    accepted_revision: Option<u64>,
}

#[derive(Debug)]
struct Hold {
    head: usize,
    state: HoldState,
    attempts: u32,
    retry_at: DateTime<Utc>,
    released_through: i64,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    owner: Option<usize>,
    expires_at: DateTime<Utc>,
    fence: i64,
}

#[derive(Debug)]
pub(super) struct Database {
    topology: Topology,
    now: DateTime<Utc>,
    /// An event's index is its ID.
    events: Vec<Event>,
    holds: BTreeMap<usize, Hold>,
    lanes: BTreeMap<i16, Lane>,
    heartbeats: BTreeMap<usize, (DateTime<Utc>, RelayReport)>,
}

fn index(id: Uuid) -> usize {
    id.as_u128() as usize
}

fn id(index: usize) -> Uuid {
    Uuid::from_u128(index as u128)
}

/// Keeps the leading `rows` until their events reach `max_bytes`.
fn page<T>(mut rows: Vec<T>, max_bytes: usize, pending: fn(&T) -> Option<&PendingRow>) -> Page<T> {
    let selected = rows.len();
    let mut bytes = 0;
    rows.retain(|row| {
        let fits = bytes < max_bytes.max(1);
        bytes += pending(row).filter(|row| !row.is_held).map_or(0, |row| row.event.as_ref().unwrap().memory_size());
        fits
    });
    Page { is_truncated: rows.len() < selected, rows }
}

impl Database {
    pub(super) fn new(topology: Topology) -> Self {
        let lanes = (0..topology.lanes as i16).map(|lane| (lane, Lane::default())).collect();
        let (holds, heartbeats) = Default::default();
        Self { topology, now: DateTime::UNIX_EPOCH, events: Vec::new(), holds, lanes, heartbeats }
    }

    pub(super) fn set_clock(&mut self, elapsed: Duration) {
        self.now = DateTime::UNIX_EPOCH + elapsed;
    }

    /// Returns how often lanes have been claimed.
    pub(super) fn claims(&self) -> i64 {
        self.lanes.values().map(|lane| lane.fence).sum()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.holds.is_empty() && self.events.iter().all(|event| event.committed_at.is_some() && !event.is_pending)
    }

    /// Returns whether an open transaction prevents another from appending to `aggregate`.
    pub(super) fn is_locked(&self, aggregate: usize) -> bool {
        let conflicts = |event: &Event| event.aggregate == aggregate || self.topology.dialect == Dialect::Sqlite;
        self.events.iter().any(|event| event.committed_at.is_none() && conflicts(event))
    }

    /// Appends an event whose position follows those of up to `disorder` later events.
    pub(super) fn append(&mut self, aggregate: usize, first_valid_revision: u64, disorder: i64) {
        let nth = self.events.len() as i64 + 1;
        let position = (nth + fastrand::i64(0..=disorder)) * 1_000 + nth;
        let sequence = self.events.iter().filter(|event| event.aggregate == aggregate).count() as i64 + 1;
        let event = Event { aggregate, sequence, position, first_valid_revision, ..Event::default() };
        self.events.push(event);
    }

    pub(super) fn commit(&mut self, aggregate: usize) {
        for event in self.events.iter_mut().filter(|event| event.aggregate == aggregate && event.committed_at.is_none())
        {
            (event.committed_at, event.is_pending) = (Some(self.now), true);
        }
    }

    /// Replaces the payload of about half of the held events that can be repaired.
    pub(super) fn repair(&mut self) {
        for hold in self.holds.values_mut() {
            if matches!(hold.state, HoldState::Retrying | HoldState::Quarantined) && fastrand::bool() {
                (hold.state, hold.attempts, hold.retry_at) = (HoldState::Retrying, 0, self.now);
                self.events[hold.head].revision += 1;
            }
        }
    }

    /// Checks an event that a relay starts to publish, after `previous` in the same batch.
    pub(super) fn check_publish(&self, lease: Lease, envelope: &Envelope, previous: Option<&Envelope>) {
        let event = &self.events[index(envelope.context.event_id)];
        let is_in_order = previous.is_some_and(|previous| previous.context.aggregate_sequence == event.sequence - 1)
            || self.predecessor(event).is_none_or(|other| self.events[other].accepted_revision.is_some());
        assert!(is_in_order, "INV-5: published before its predecessor: {event:?}");
        assert!(self.lanes[&lease.lane].fence == lease.fence, "INV-5: published under a lost lease: {event:?}");
        assert!(event.is_pending, "INV-5: published again after its completion: {event:?}");
        assert!(envelope.payload.as_u64() >= Some(event.claimed_revision), "INV-6: outdated payload: {event:?}");
    }

    /// Records that the broker received an event, and accepted it if it is valid and `may_accept` is set.
    pub(super) fn record_attempt(&mut self, envelope: &Envelope, may_accept: bool) -> bool {
        let event = &mut self.events[index(envelope.context.event_id)];
        let revision = envelope.payload.as_u64();
        event.attempted_revision = event.attempted_revision.max(revision);
        let is_accepted = may_accept && revision >= Some(event.first_valid_revision);
        event.accepted_revision = event.accepted_revision.max(revision.filter(|_| is_accepted));
        is_accepted
    }

    pub(super) fn execute(&mut self, relay: usize, operation: Operation, loss: Option<Loss>) -> Input {
        fn run<T>(loss: Option<Loss>, operation: impl FnOnce() -> T) -> Result<T, StoreError> {
            (loss != Some(Loss::Request)).then(operation).filter(|_| loss.is_none()).ok_or(StoreError::TimedOut(LEASE))
        }
        match operation {
            Operation::Renew(leases, report) => Input::Renewed(run(loss, || self.renew(relay, &leases, report))),
            Operation::Claim { limit, except } => Input::Claimed(run(loss, || self.claim(relay, limit, &except))),
            Operation::ReleaseLanes(leases) => {
                Input::LanesReleased(leases.clone(), run(loss, || self.release_lanes(&leases)))
            }
            Operation::Scan(scan) => {
                let rows = run(loss, || page(self.scan(&scan.query), scan.query.max_bytes, |row| Some(row)));
                Input::Scanned(scan, rows)
            }
            Operation::CheckPredecessors(scan, rows, checks) => {
                Input::PredecessorsChecked(scan, rows, run(loss, || self.pending_predecessors(&checks)))
            }
            Operation::Prefetch(prefetch) => {
                let rows =
                    run(loss, || page(self.prefetch(&prefetch.query), prefetch.query.max_bytes, |row| Some(row)));
                Input::Prefetched(prefetch, rows)
            }
            Operation::Complete { events, .. } => {
                Input::Completed(events.clone(), run(loss, || self.complete(&events)))
            }
            Operation::ConfirmHeads(heads) => {
                let confirm =
                    |head: Head| (head.clone(), run(loss, || self.confirm(&head)).unwrap_or(Confirmation::Unknown));
                Input::HeadsConfirmed(heads.into_iter().map(confirm).collect(), run(loss, || ()))
            }
            Operation::WriteHolds(write) => {
                let result = run(loss, || self.write_holds(&write));
                Input::HoldsWritten(write, result)
            }
            Operation::ReleaseHold(lease, key) => {
                let result = run(loss, || self.release_hold(lease, key.id.parse().unwrap()));
                Input::HoldReleased(Some(lease), key, result)
            }
            // A sweep only repairs manual changes. Doing nothing exposes any flag that the relay leaks.
            Operation::Sweep(leases) => Input::Swept(leases, run(loss, || 0)),
            Operation::PollHolds { leases, max_bytes, after, .. } => {
                let due = run(loss, || page(self.due_holds(&leases, after), max_bytes, |hold| hold.head.as_ref()));
                Input::HoldsPolled(leases, due)
            }
        }
    }

    pub(super) fn deregister(&mut self, relay: usize, leases: &[Lease]) {
        self.release_lanes(leases);
        self.heartbeats.remove(&relay);
    }

    fn owned(&self, leases: impl IntoIterator<Item = Lease>) -> Vec<i16> {
        let is_valid =
            |lease: &Lease| self.lanes[&lease.lane].owner.is_some() && self.lanes[&lease.lane].fence == lease.fence;
        leases.into_iter().filter(is_valid).map(|lease| lease.lane).collect()
    }

    fn renew(&mut self, relay: usize, leases: &[Lease], report: RelayReport) -> LeaseRenewal {
        self.heartbeats.insert(relay, (self.now + LEASE, report));
        let owned = self.owned(leases.iter().copied());
        for lane in &owned {
            self.lanes.get_mut(lane).unwrap().expires_at = self.now + LEASE;
        }
        let live = self.heartbeats.iter().filter(|(other, (until, _))| **other != relay && *until > self.now);
        let active: Vec<_> = live.clone().map(|(_, (_, report))| report).filter(|report| !report.is_standby).collect();
        let healthy = active.iter().filter(|report| !report.is_broker_unavailable).count() as i64;
        let peers = Peers { live: live.count() as i64, active: active.len() as i64, healthy };
        LeaseRenewal { peers, owned }
    }

    fn claim(&mut self, relay: usize, limit: usize, except: &[i16]) -> Vec<Lease> {
        let mut leases = Vec::new();
        for (&lane, row) in &mut self.lanes {
            let is_free = row.owner.is_none_or(|owner| owner == relay) || row.expires_at < self.now;
            if is_free && leases.len() < limit && !except.contains(&lane) {
                *row = Lane { owner: Some(relay), expires_at: self.now + LEASE, fence: row.fence + 1 };
                leases.push(Lease { lane, fence: row.fence });
            }
        }
        for event in 0..self.events.len() {
            if leases.iter().any(|lease| lease.lane == self.lane(event)) {
                self.events[event].claimed_revision = self.events[event].revision;
            }
        }
        leases
    }

    fn release_lanes(&mut self, leases: &[Lease]) {
        for lane in self.owned(leases.iter().copied()) {
            self.lanes.get_mut(&lane).unwrap().owner = None;
        }
    }

    fn lane(&self, event: usize) -> i16 {
        self.events[event].aggregate as i16 % self.topology.lanes as i16
    }

    fn key(&self, event: usize) -> SequenceKey {
        let aggregate = self.events[event].aggregate;
        SequenceKey::new(self.lane(event), ["order", "order", "cart"][aggregate % 3], &aggregate.to_string())
    }

    fn predecessor(&self, event: &Event) -> Option<usize> {
        self.events.iter().position(|other| other.aggregate == event.aggregate && other.sequence == event.sequence - 1)
    }

    fn is_blocked(&self, event: &Event) -> bool {
        self.holds.get(&event.aggregate).is_some_and(|hold| {
            let is_released = hold.state == HoldState::Releasing && event.sequence <= hold.released_through;
            event.sequence >= self.events[hold.head].sequence && !is_released
        })
    }

    fn row(&self, index: usize) -> PendingRow {
        let event = &self.events[index];
        let key = self.key(index);
        // Carts are renamed during a rolling deployment, so both names alternate.
        let is_renamed = &*key.name == "cart" && event.sequence % 5 > 2;
        let context = EventContext {
            event_id: id(index),
            aggregate_type: if is_renamed { "basket" } else { &key.name }.to_owned(),
            aggregate_id: key.id.to_string(),
            producer_id: "shop".into(),
            sequence_name: is_renamed.then(|| key.name.to_string()),
            sequence_id: None,
            aggregate_sequence: event.sequence,
            occurred_at: DateTime::UNIX_EPOCH,
            headers: if index % 7 == 3 { [("padding".into(), " ".repeat(1_000))].into() } else { Headers::new() },
        };
        PendingRow {
            lane: key.lane,
            position: event.position,
            event_id: id(index),
            event: Ok(Envelope {
                context,
                event_type: "changed".into(),
                schema_version: 1,
                payload: event.revision.into(),
            }),
            is_held: self.is_blocked(event),
            omitted_bytes: None,
        }
    }

    /// Returns the rows that a read sees. A MariaDB snapshot can miss a transaction that has just committed.
    fn snapshot(&self) -> Vec<usize> {
        let recent = Some(self.now - Duration::from_millis(3));
        let is_missed =
            |event: &Event| self.topology.dialect == Dialect::MySql && event.committed_at > recent && fastrand::bool();
        let events = self.events.iter().enumerate();
        events
            .filter(|(_, event)| event.is_pending && !event.is_flagged && !is_missed(event))
            .map(|(index, _)| index)
            .collect()
    }

    fn scan(&self, query: &ScanQuery) -> Vec<PendingRow> {
        let position = |event: &usize| self.events[*event].position;
        let mut snapshot = self.snapshot();
        snapshot.sort_unstable_by_key(position);
        let mut found = Vec::new();
        for &LaneRange { lane, mut after, mut depth } in &query.lanes {
            if self.topology.dialect == Dialect::Sqlite {
                (after, depth) = (query.lanes.iter().map(|range| range.after).min().unwrap(), i64::MAX);
            } else if query.is_short {
                (after, depth) = (0, (query.limit + query.exclude.len() - found.len()) as i64);
            }
            let in_range = |event: &usize| self.lane(*event) == lane && position(event) > after;
            found.extend(snapshot.iter().copied().filter(in_range).take(depth as usize));
        }
        found.retain(|event| !query.exclude.contains(&id(*event)));
        found.sort_unstable_by_key(position);
        found.into_iter().take(query.limit).map(|event| self.row(event)).collect()
    }

    fn prefetch(&self, query: &PrefetchQuery) -> Vec<PendingRow> {
        let aggregate: usize = query.sequence_id.parse().unwrap();
        let mut events = self.snapshot();
        events.retain(|event| self.events[*event].aggregate == aggregate && self.events[*event].sequence > query.after);
        events.into_iter().map(|event| self.row(event)).take(query.limit).collect()
    }

    fn pending_predecessors(&self, checks: &[PredecessorCheck]) -> Vec<(Uuid, Uuid)> {
        let pair = |check: &PredecessorCheck| {
            let predecessor = self.predecessor(&self.events[index(check.event_id)])?;
            self.events[predecessor].is_pending.then(|| (check.event_id, id(predecessor)))
        };
        if is_mutated("NoPredecessorCheck") { Vec::new() } else { checks.iter().filter_map(pair).collect() }
    }

    fn complete(&mut self, events: &[LeasedEvent]) -> Vec<i16> {
        let owned = self.owned(events.iter().map(|event| event.lease));
        for completed in events.iter().filter(|event| owned.contains(&event.lease.lane)) {
            let event = &mut self.events[index(completed.event_id)];
            assert!(event.accepted_revision.is_some(), "INV-3: completed without an acknowledgement: {event:?}");
            assert!(event.accepted_revision == Some(event.revision), "INV-6: repair was never published: {event:?}");
            (event.is_pending, event.is_flagged) = (false, false);
        }
        owned
    }

    fn confirm(&mut self, head: &Head) -> Confirmation {
        let event = &self.events[index(head.event_id)];
        match self.holds.get_mut(&event.aggregate) {
            Some(hold @ Hold { state: HoldState::Retrying | HoldState::Releasing, .. })
                if id(hold.head) == head.event_id && Some(hold.retry_at) == head.version =>
            {
                (hold.state, hold.released_through, hold.retry_at) = (HoldState::Releasing, event.sequence, self.now);
                Confirmation::Confirmed
            }
            _ => Confirmation::Outdated,
        }
    }

    fn write_holds(&mut self, write: &HoldWrite) -> WriteResult {
        let holds = || write.holds.iter().map(|pending| &pending.hold);
        let owned =
            self.owned(holds().map(|hold| hold.head.lease).chain(write.blocked.iter().map(|event| event.lease)));
        let mut repaired = Vec::new();
        for new in holds().filter(|hold| owned.contains(&hold.head.lease.lane)) {
            let head = index(new.head.event_id);
            let event = &self.events[head];
            if let Some(stored) = self.holds.get(&event.aggregate)
                && stored.head == head
                && Some(stored.retry_at) != new.head.version
            {
                repaired.extend((!new.matches_earlier_write(stored.state)).then_some(new.head.event_id));
            } else if event.is_pending {
                let gives_up = new.state == HoldState::Quarantined;
                let was_tried = event.attempted_revision == Some(event.revision);
                assert!(was_tried || !gives_up, "INV-6: repair was never attempted: {event:?}");
                let retry_at = self.now + new.retry_after.unwrap_or_default();
                let hold = Hold { head, state: new.state, attempts: new.attempts, retry_at, released_through: 0 };
                self.holds.insert(event.aggregate, hold);
            }
        }
        for event_id in holds().flat_map(|hold| &hold.events).chain(write.blocked.iter().map(|event| &event.event_id)) {
            let event = index(*event_id);
            if owned.contains(&self.lane(event)) && self.is_blocked(&self.events[event]) {
                self.events[event].is_flagged = self.events[event].is_pending;
            }
        }
        WriteResult { owned, repaired }
    }

    fn release_hold(&mut self, lease: Lease, aggregate: usize) -> ReleaseProgress {
        if self.owned([lease]).is_empty() {
            return ReleaseProgress::LeaseLost;
        }
        let is_releasable =
            |hold: &&mut Hold| !self.events[hold.head].is_pending && hold.state != HoldState::Quarantined;
        let Some(hold) = self.holds.get_mut(&aggregate).filter(is_releasable) else { return ReleaseProgress::Done };
        if hold.state != HoldState::Releasing {
            (hold.state, hold.retry_at) = (HoldState::Releasing, self.now);
            hold.released_through = self.events[hold.head].sequence;
        }
        let mut has_more = false;
        for event in &mut self.events {
            if event.aggregate == aggregate && event.sequence > hold.released_through {
                event.is_flagged &= event.sequence > hold.released_through + RELEASE_BATCH;
                has_more |= event.is_flagged;
            }
        }
        hold.released_through += RELEASE_BATCH;
        if has_more {
            return ReleaseProgress::Partial;
        }
        self.holds.remove(&aggregate);
        ReleaseProgress::Done
    }

    fn due_holds(&self, leases: &[Lease], after: Option<(DateTime<Utc>, Uuid)>) -> Vec<DueHold> {
        let mut due: Vec<_> = self
            .holds
            .values()
            .filter(|hold| hold.state != HoldState::Quarantined && hold.retry_at <= self.now)
            .collect();
        due.retain(|hold| leases.iter().any(|lease| lease.lane == self.lane(hold.head)));
        due.retain(|hold| Some((hold.retry_at, id(hold.head))) > after);
        due.sort_by_key(|hold| (hold.retry_at, hold.head));
        let to_row = |&Hold { head, attempts, retry_at, .. }| {
            let row = self.events[head].is_pending.then(|| self.row(head));
            DueHold { key: self.key(head), event_id: id(head), attempts, retry_at, head: row }
        };
        due.into_iter().map(to_row).collect()
    }
}
