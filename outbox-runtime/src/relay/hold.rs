//! Holds on their way to the table, and what the relay has to do for those that stand there.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::{FutureExt as _, future::BoxFuture};
use hashbrown::{HashMap, HashSet};
use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use uuid::Uuid;

use super::{operation::in_time, poison::Quarantined, queue::Key, setback::Setbacks};
use crate::{
    db::StoreError,
    store::outbox::{
        holds,
        holds::{DueHold, Hold, HoldState, Released, TakenHead, Written},
        lanes::Lease,
    },
};

/// Holds written in one transaction, or looked at at once, at most.
const MOST_HOLDS: usize = 256;
/// Those of scheduled events, one statement for all.
const MOST_SCHEDULED: usize = 5_000;
/// Followers flagged in one statement, at most.
const MOST_FLAGGED: usize = 5_000;
/// Followers that wait to be flagged. More of them are met again by the next read.
const MOST_FOLLOWERS: usize = 20_000;
/// Writes in a row, then something else, if it is due.
const MOST_IN_A_ROW: u32 = 4;
/// Followers let go in one transaction.
const RELEASED_AT_ONCE: i64 = 1_000;
/// Times of holds kept in memory. What is due after them is found by the look that comes anyway.
const MOST_DUE: usize = 10_000;
/// How long a hold that somebody else has changed may go unnoticed.
const LOOK_AFTER: Duration = Duration::from_secs(3);

/// A hold that is to be written.
#[derive(Debug)]
pub(super) struct Holding {
    pub(super) key: Key,
    pub(super) lease: Lease,
    pub(super) hold: Hold,
    /// The events that leave memory with it: the head and what stood behind it.
    pub(super) events: Vec<Uuid>,
    pub(super) news: Option<Quarantined>,
    /// It could not be written, though there was no other with it.
    pub(super) goes_alone: bool,
}

/// What the table of holds was asked.
#[derive(Debug)]
pub(super) enum HoldOutcome {
    /// Heads, of the first of them whether nobody had repaired them, and how it ended.
    Settled(Vec<(Lease, TakenHead)>, Vec<bool>, Result<(), StoreError>),
    Written(Vec<Holding>, Vec<(Lease, Uuid)>, Result<Written, StoreError>),
    Released(Key, Lease, Result<Released, StoreError>),
    Due(Vec<Lease>, Result<Vec<DueHold>, StoreError>),
    Swept(Vec<Lease>, Result<u64, StoreError>),
}

impl HoldOutcome {
    pub(super) fn is_ok(&self) -> bool {
        match self {
            Self::Settled(_, _, outcome) => outcome.is_ok(),
            Self::Written(_, _, outcome) => outcome.is_ok(),
            Self::Released(_, _, outcome) => outcome.is_ok(),
            Self::Due(_, outcome) => outcome.is_ok(),
            Self::Swept(_, outcome) => outcome.is_ok(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Holds {
    waiting: VecDeque<Holding>,
    followers: BTreeSet<(Lease, Uuid)>,
    /// Heads that the broker has taken and that a repair may have changed meanwhile.
    taken: Vec<(Lease, TakenHead)>,
    /// Aggregates of which a read that began before their hold was written must not be believed. `true`: written.
    closed: HashMap<Key, bool>,
    /// Heads in memory, whose holds end when they are marked.
    heads: HashMap<Uuid, Key>,
    /// Heads marked since the last look at the table began, which may not know it.
    marked: HashSet<Uuid>,
    release: VecDeque<(Key, Lease)>,
    writes_in_a_row: u32,
    /// Holds in one transaction: fewer after one that failed, since it may have taken too long.
    written_at_once: usize,
    unswept: BTreeSet<Lease>,
    /// Lanes in one sweep, which locks them: all, unless that took too long.
    swept_at_once: usize,
    /// The last look came before the last sweep.
    has_swept: bool,
    /// When holds that were written here are due, the next ones.
    due: BTreeSet<Instant>,
    next_look: Instant,
    /// Where the last look ended, if there is more behind it.
    behind: Option<(DateTime<Utc>, Uuid)>,
    not_before: Option<Instant>,
    setbacks: Setbacks,
}

impl Holds {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            followers: BTreeSet::new(),
            taken: Vec::new(),
            closed: HashMap::new(),
            heads: HashMap::new(),
            marked: HashSet::new(),
            release: VecDeque::new(),
            writes_in_a_row: 0,
            written_at_once: MOST_HOLDS,
            unswept: BTreeSet::new(),
            swept_at_once: usize::MAX,
            has_swept: false,
            due: BTreeSet::new(),
            next_look: Instant::now(),
            behind: None,
            not_before: None,
            setbacks: Setbacks::default(),
        }
    }

    /// The aggregate is held from now on; the table will say so soon.
    pub(super) fn hold(&mut self, holding: Holding) {
        self.closed.insert(holding.key.clone(), false);
        for event_id in &holding.events {
            self.heads.remove(event_id);
        }
        self.waiting.push_back(holding);
    }

    /// A row that a read has met behind a held head.
    pub(super) fn follows(&mut self, lease: Lease, event_id: Uuid) {
        if self.followers.len() < MOST_FOLLOWERS {
            self.followers.insert((lease, event_id));
        }
    }

    /// Rows of this aggregate are left to a later read.
    pub(super) fn is_closed(&self, key: &Key) -> bool {
        self.closed.contains_key(key)
    }

    /// What the table says of this hold is about to change, or has just changed.
    pub(super) fn is_outdated(&self, key: &Key, head: Uuid) -> bool {
        self.closed.get(key) == Some(&false) || self.marked.contains(&head)
    }

    /// What a read brings that has begun already is not to be believed.
    pub(super) fn leave_to_the_next_read(&mut self, key: Key) {
        self.closed.entry(key).or_insert(true);
    }

    /// A read begins: it sees every hold that was written by now.
    pub(super) fn read_begins(&mut self) {
        self.closed.retain(|_, written| !*written);
    }

    /// A hold stands in the table since a moment.
    pub(super) fn written(&mut self, key: &Key, retry_after: Option<Duration>) {
        if let Some(written) = self.closed.get_mut(key) {
            *written = true;
        }
        if let Some(delay) = retry_after {
            self.due.insert(Instant::now() + delay);
            if self.due.len() > MOST_DUE {
                self.due.pop_last();
            }
        }
    }

    /// The head of a hold is in memory.
    pub(super) fn has_head(&mut self, event_id: Uuid, key: Key) {
        self.heads.insert(event_id, key);
    }

    /// Heads of which this is not true have left memory.
    pub(super) fn keep_heads(&mut self, is_known: impl Fn(&Uuid) -> bool) {
        self.heads.retain(|event_id, _| is_known(event_id));
    }

    /// The broker has taken a head that may have been repaired since it was read.
    pub(super) fn takes(&mut self, lease: Lease, head: TakenHead) {
        self.taken.push((lease, head));
    }

    /// A head's pending row is deleted: what waits behind it can go.
    pub(super) fn marked(&mut self, event_id: Uuid, lease: Lease) {
        if let Some(key) = self.heads.remove(&event_id) {
            self.marked.insert(event_id);
            self.release(key, lease);
        }
    }

    pub(super) fn release(&mut self, key: Key, lease: Lease) {
        if !self.release.iter().any(|(waiting, _)| *waiting == key) {
            self.release.push_back((key, lease));
        }
    }

    pub(super) fn gained(&mut self, lease: Lease) {
        self.unswept.insert(lease);
        self.look_now();
    }

    /// A sweep has failed: again with fewer lanes.
    pub(super) fn unswept(&mut self, leases: Vec<Lease>) {
        self.swept_at_once = (leases.len() / 8).max(1);
        self.unswept.extend(leases);
    }

    /// Somebody may have changed a hold.
    pub(super) fn look_now(&mut self) {
        self.next_look = Instant::now();
    }

    /// A statement failed: not at once again.
    pub(super) fn later(&mut self) {
        self.not_before = Some(self.setbacks.again_at());
    }

    /// The last statement has failed, a moment ago.
    pub(super) fn are_failing(&self, limit: Duration) -> bool {
        self.setbacks.are_going_on(limit)
    }

    /// A statement succeeded.
    pub(super) fn goes_well(&mut self) {
        self.written_at_once = (self.written_at_once + self.written_at_once / 8 + 1).min(MOST_HOLDS);
        self.setbacks.are_over();
    }

    /// What was not written is to be written after all. One that fails by itself lets the others go first: of its aggregate there is
    /// no other.
    pub(super) fn put_back(&mut self, mut holds: Vec<Holding>, followers: Vec<(Lease, Uuid)>) {
        self.followers.extend(followers);
        if let [only] = &mut *holds {
            only.goes_alone = true;
            self.waiting.extend(holds);
            return;
        }
        self.written_at_once = (self.written_at_once / 2).max(1);
        for holding in holds.into_iter().rev() {
            self.waiting.push_front(holding);
        }
    }

    /// The next to be written together.
    fn next_writes(&mut self) -> (Vec<Holding>, Vec<(Lease, Uuid)>) {
        if self.followers.is_empty() && self.waiting.front().is_some_and(|first| first.goes_alone) {
            return (self.waiting.pop_front().into_iter().collect(), Vec::new());
        }
        let (most, mut others) = (self.written_at_once, 0);
        let scheduled = if most > 1 { MOST_SCHEDULED * most / MOST_HOLDS } else { 1 };
        let fits = |holding: &&Holding| {
            others += usize::from(holding.hold.state != HoldState::Scheduled);
            others <= most && !holding.goes_alone
        };
        let some = self.waiting.iter().take(scheduled).take_while(fits).count();
        let followers = (0..MOST_FLAGGED).map_while(|_| self.followers.pop_first()).collect();
        (self.waiting.drain(..some).collect(), followers)
    }

    pub(super) fn drop_lane(&mut self, lane: i16) {
        self.waiting.retain(|holding| holding.key.lane != lane);
        self.followers.retain(|(lease, _)| lease.lane != lane);
        self.closed.retain(|key, _| key.lane != lane);
        self.heads.retain(|_, key| key.lane != lane);
        self.taken.retain(|(lease, _)| lease.lane != lane);
        self.release.retain(|(key, _)| key.lane != lane);
        self.unswept.retain(|lease| lease.lane != lane);
    }

    /// Nothing is left to be written, and no hold of a published head is left to be ended.
    pub(super) fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.taken.is_empty() && self.release.is_empty()
    }

    /// When the next operation is due. `may_look`: heads may be sent.
    pub(super) fn next(&self, may_look: bool, now: Instant) -> Option<Instant> {
        let due = if !self.is_settled() || !self.followers.is_empty() {
            now
        } else if !may_look {
            return None;
        } else if !self.unswept.is_empty() {
            now
        } else {
            self.due.first().map_or(self.next_look, |due| self.next_look.min(*due))
        };
        Some(self.not_before.map_or(due, |not_before| due.max(not_before)))
    }

    /// The next operation. `leases`: lanes whose events may be sent; none where [`next`](Self::next) was told so.
    pub(super) fn begin(
        &mut self,
        db: &DatabaseConnection,
        relay: &str,
        leases: Vec<Lease>,
        limit: Duration,
    ) -> Option<BoxFuture<'static, HoldOutcome>> {
        self.not_before = None;
        let (db, relay) = (db.clone(), relay.to_owned());
        if !self.taken.is_empty() {
            let taken = self.taken.drain(..self.taken.len().min(MOST_HOLDS)).collect();
            return Some(settle(db, taken, limit).boxed());
        }
        let now = Instant::now();
        let is_due = self.next_look <= now || self.due.first().is_some_and(|due| *due <= now);
        let is_written = |(key, _): &(Key, Lease)| self.closed.get(key) != Some(&false);
        let others_wait = self.release.iter().any(is_written) || (is_due && !leases.is_empty());
        let has_to_write = !self.waiting.is_empty() || !self.followers.is_empty();
        if has_to_write && (self.writes_in_a_row < MOST_IN_A_ROW || !others_wait) {
            self.writes_in_a_row += 1;
            let (holds, followers) = self.next_writes();
            return Some(write(db, relay, holds, followers, limit).boxed());
        }
        self.writes_in_a_row = 0;
        let next = self.release.iter().position(|(key, _)| !has_to_write || self.closed.get(key) != Some(&false));
        if let Some((key, lease)) = next.and_then(|next| self.release.remove(next)) {
            let release = async move {
                let (name, id) = (&*key.name, &*key.aggregate_id);
                let released = in_time(limit, holds::release(&db, &relay, lease, (name, id), RELEASED_AT_ONCE)).await;
                HoldOutcome::Released(key, lease, released)
            };
            return Some(release.boxed());
        }
        if leases.is_empty() {
            return None;
        }
        if !(self.unswept.is_empty() || self.has_swept && is_due) {
            self.has_swept = true;
            let swept: Vec<Lease> = (0..self.swept_at_once).map_while(|_| self.unswept.pop_first()).collect();
            let sweep = async move {
                let freed = in_time(limit, holds::sweep(&db, &relay, &swept)).await;
                HoldOutcome::Swept(swept, freed)
            };
            return Some(sweep.boxed());
        }
        self.has_swept = false;
        self.due = self.due.split_off(&now);
        self.next_look = now + LOOK_AFTER;
        self.marked.clear();
        let behind = self.behind.take();
        let look = async move {
            let lanes: Vec<i16> = leases.iter().map(|lease| lease.lane).collect();
            let due = in_time(limit, holds::due(&db, &lanes, MOST_HOLDS, behind)).await;
            HoldOutcome::Due(leases, due)
        };
        Some(look.boxed())
    }

    /// There may be more behind these.
    pub(super) fn has_seen(&mut self, due: &[DueHold]) {
        if let Some(last) = due.last().filter(|_| due.len() >= MOST_HOLDS) {
            self.behind = Some((last.retry_at, last.event_id));
            self.look_now();
        }
    }
}

async fn settle(db: DatabaseConnection, taken: Vec<(Lease, TakenHead)>, limit: Duration) -> HoldOutcome {
    let mut settled = Vec::with_capacity(taken.len());
    let each = async {
        for (_, head) in &taken {
            settled.push(holds::settle(&db, head).await?);
        }
        Ok(())
    };
    let outcome = in_time(limit, each).await;
    HoldOutcome::Settled(taken, settled, outcome)
}

async fn write(
    db: DatabaseConnection,
    relay: String,
    holds: Vec<Holding>,
    followers: Vec<(Lease, Uuid)>,
    limit: Duration,
) -> HoldOutcome {
    let leases: HashSet<Lease> =
        holds.iter().map(|holding| holding.lease).chain(followers.iter().map(|f| f.0)).collect();
    let leases: Vec<Lease> = leases.into_iter().collect();
    let rows: Vec<Hold> = holds.iter().map(|holding| holding.hold.clone()).collect();
    let behind = holds.iter().flat_map(|holding| holding.events.iter().map(|id| (holding.key.lane, *id)));
    let flagged: Vec<(i16, Uuid)> = behind.chain(followers.iter().map(|(lease, id)| (lease.lane, *id))).collect();
    let held = in_time(limit, holds::write(&db, &relay, &leases, &rows, &flagged)).await;
    HoldOutcome::Written(holds, followers, held)
}
