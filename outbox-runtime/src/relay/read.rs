//! Deciding what to read next, and reading it.

use std::{collections::BTreeMap, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    lease::Held,
    operation::in_time,
    pass::{Blocked, Passes},
    queue::Queue,
    refill::Refill,
    setback::Setbacks,
};
use crate::{
    backoff::Backoff,
    db::StoreError,
    fault::{Breakage, is_broken},
    store::outbox::{
        lanes::Lease,
        pending,
        pending::{Doubt, LaneRead, PendingRow},
    },
};

/// What a read looks at.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) lanes: Vec<LaneRead>,
    /// The leases under which it was planned: rows of a lane whose fence has moved are not taken.
    pub(super) leases: Vec<Lease>,
    /// How often what was taken of each lane has been dropped from memory by then.
    pub(super) generations: Vec<u64>,
    known: Vec<Uuid>,
    pub(super) began: Instant,
    /// New rows asked of each lane.
    pub(super) per_lane: usize,
    /// Rows asked of all lanes together.
    pub(super) most: usize,
    /// The database reads all lanes in one order of positions, without a depth per lane.
    pub(super) in_one_order: bool,
    /// Little is expected: lane after lane is read from its beginning until there is enough.
    pub(super) is_short: bool,
    /// An event of an aggregate is not read without the earlier ones.
    pub(super) is_one_snapshot: bool,
}

/// What came of a plan.
#[derive(Debug)]
pub(super) enum Findings {
    Rows(Plan, Result<Vec<PendingRow>, StoreError>),
    /// Rows with their doubts settled: the events whose predecessor is pending.
    Checked(Plan, Vec<PendingRow>, Result<Blocked, StoreError>),
    /// What follows in one line.
    Refilled(Refill, Result<Vec<PendingRow>, StoreError>),
}

/// The pace of reading: at once while there is more, slower and slower while there is nothing.
#[derive(Debug)]
pub(super) struct Pace {
    min: Duration,
    max: Duration,
    idle: Backoff,
    /// When to read next.
    pub(super) due: Instant,
    /// When the last read began.
    began: Option<Instant>,
    /// Something happened that the read under way may not have seen.
    woken: bool,
    /// Lanes that had something in the last read.
    busy_lanes: usize,
    /// Rows taken since the last end of a pass.
    taken: usize,
    /// The last pass was a single read.
    is_short: bool,
    setbacks: Setbacks,
    batch: usize,
    /// Rows that a read is to bring: fewer after one that failed, since it may have taken too long.
    at_once: usize,
}

/// What a short read brings at most.
const SHORT: usize = 64;

/// Commits that follow each other closely share a read.
const DEBOUNCE: Duration = Duration::from_micros(500);

impl Pace {
    pub(super) fn new(min: Duration, max: Duration, batch: usize) -> Self {
        let never = Duration::from_hours(24);
        let (min, max) = if is_broken(Breakage::NoPolling) { (never, never) } else { (min, max) };
        Self {
            min,
            max,
            idle: Backoff::new(min, max),
            due: Instant::now(),
            began: None,
            woken: false,
            busy_lanes: usize::MAX,
            taken: 0,
            is_short: false,
            setbacks: Setbacks::default(),
            batch: batch.max(1),
            at_once: batch.max(1),
        }
    }

    /// A read begins: what happens from now on, it may not see.
    pub(super) fn begin(&mut self) {
        self.began = Some(Instant::now());
        self.woken = false;
    }

    /// Something was committed, or can be taken now: look at once, also if a read is under way.
    pub(super) fn now(&mut self) {
        self.woken = true;
        self.due = self.earliest();
    }

    fn earliest(&self) -> Instant {
        let now = Instant::now();
        self.began.map_or(now, |began| now.max(began + DEBOUNCE))
    }

    /// Something may be committed soon: start again with short waits.
    pub(super) fn soon(&mut self) {
        self.idle = Backoff::new(self.min, self.max);
        self.due = self.due.min(Instant::now() + self.min);
    }

    /// Something happened since the last read began.
    pub(super) fn is_woken(&self) -> bool {
        self.woken
    }

    /// After a read that took `taken` rows. `more`: the pass goes on; `whole`: it was all of the pass.
    pub(super) fn after(&mut self, taken: usize, more: bool, whole: bool) {
        self.setbacks.are_over();
        self.at_once = self.at_once.saturating_add(self.at_once / 8 + 1).min(self.batch);
        self.taken += taken;
        self.is_short = whole && !more;
        if more {
            self.due = Instant::now();
            return;
        }
        let took_something = std::mem::take(&mut self.taken) > 0;
        if took_something {
            self.idle = Backoff::new(self.min, self.max);
        }
        self.due = if self.woken {
            self.earliest()
        } else if took_something && !whole {
            // The end of a long pass says nothing of what was committed behind its cursor: one more look.
            Instant::now()
        } else {
            Instant::now() + self.idle.next()
        };
    }

    /// There is nothing that could be read.
    pub(super) fn later(&mut self) {
        self.due = Instant::now() + self.idle.next();
    }

    /// A read failed: the next asks for less.
    pub(super) fn failed(&mut self) {
        self.due = self.setbacks.again_at();
        self.at_once = (self.at_once / 2).max(1);
        self.is_short = false;
    }

    /// How many rows a read is to bring at most, about.
    pub(super) fn at_once(&self) -> usize {
        self.at_once
    }

    /// The last read failed: until the next is due, nothing is asked of the table.
    pub(super) fn is_failing(&self) -> bool {
        self.setbacks.is_failing()
    }

    /// The last read has failed, a moment ago.
    pub(super) fn fails_now(&self, limit: Duration) -> bool {
        self.setbacks.are_going_on(limit)
    }

    pub(super) fn saw_busy_lanes(&mut self, busy: usize) {
        self.busy_lanes = busy.max(1);
    }

    /// How many new rows to ask of each of `lanes` lanes so that a read brings as many as it should.
    fn per_lane(&self, lanes: usize) -> usize {
        // More than one each, so that lanes with a single event are known to have no more; but what all bring together is not to be
        // cut by half.
        let fewest = (self.at_once.saturating_mul(8) / self.batch).min(self.at_once * 2 / lanes.max(1) + 1).max(1);
        self.at_once.div_ceil(self.busy_lanes.min(lanes).max(1)).max(fewest)
    }
}

/// Plans a read over the lanes that may be read. `None`: there is none.
pub(super) fn plan(
    db: &DatabaseConnection,
    held: &BTreeMap<i16, Held>,
    queue: &Queue,
    passes: &Passes,
    pace: &Pace,
) -> Option<Plan> {
    let leases: Vec<Lease> = held
        .iter()
        .filter(|(_, held)| !held.draining)
        .map(|(lane, held)| Lease { lane: *lane, fence: held.fence })
        .collect();
    if leases.is_empty() {
        return None;
    }
    let per_lane = pace.per_lane(leases.len());
    let lane_read = |lease: &Lease| {
        let after = passes.cursor(lease.lane);
        // Behind the cursor little is known yet; a new pass meets what is in memory first.
        let deep = if passes.meets_known(lease.lane) { queue.known_in(lease.lane) + per_lane } else { per_lane };
        LaneRead { number: lease.lane, after, take: i64::try_from(deep).unwrap_or(i64::MAX) }
    };
    let lanes: Vec<LaneRead> = leases.iter().map(lane_read).collect();
    let in_one_order = pending::reads_in_one_order(db);
    let is_short = !in_one_order && pace.is_short && lanes.iter().all(|lane| lane.after == 0);
    let known = queue.known_ids(|lane| in_one_order || passes.meets_known(lane));
    let generations = leases.iter().map(|lease| passes.generation(lease.lane)).collect();
    let is_one_snapshot = pending::reads_one_snapshot(db);
    let (began, most) = (Instant::now(), pace.at_once * 2);
    let most = if is_short { most.min(SHORT) } else { most };
    Some(Plan { lanes, leases, generations, known, began, per_lane, most, in_one_order, is_short, is_one_snapshot })
}

/// Reads what was planned.
pub(super) async fn run(db: DatabaseConnection, plan: Plan, limit: Duration) -> Findings {
    let most = i64::try_from(plan.most).unwrap_or(i64::MAX);
    let rows = in_time(limit, pending::read(&db, &plan.lanes, &plan.known, most, plan.is_short)).await;
    Findings::Rows(plan, rows)
}

/// Settles doubts by a look at the table, which is later than the read: a predecessor that is not pending now was
/// published.
pub(super) async fn check(
    db: DatabaseConnection,
    plan: Plan,
    rows: Vec<PendingRow>,
    doubts: Vec<Doubt>,
    limit: Duration,
) -> Findings {
    let blocked = in_time(limit, pending::blocked(&db, &doubts)).await.map(|blocked| blocked.into_iter().collect());
    Findings::Checked(plan, rows, blocked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Envelope, EventContext};

    fn plan(after: i64, is_one_snapshot: bool) -> Plan {
        let lanes = vec![LaneRead { number: 3, after, take: 8 }];
        let (leases, generations, known) = (Vec::new(), Vec::new(), Vec::new());
        let began = Instant::now();
        let (per_lane, most, in_one_order, is_short) = (8, 8, false, false);
        Plan { lanes, leases, generations, known, began, per_lane, most, in_one_order, is_short, is_one_snapshot }
    }

    fn row(sequence: i64) -> PendingRow {
        let event_id = Uuid::from_u128(u128::from(sequence.unsigned_abs()));
        let context = EventContext {
            event_id,
            aggregate_type: "order".into(),
            aggregate_id: "7".into(),
            aggregate_sequence: sequence,
            occurred_at: chrono::DateTime::UNIX_EPOCH,
            headers: std::collections::BTreeMap::default(),
        };
        let event =
            Envelope { context, event_type: "paid".into(), schema_version: 1, payload: serde_json::Value::Null };
        let (sequence_name, is_held, wait) = (None, false, None);
        PendingRow { lane: 3, position: sequence, event_id, event: Ok(event), sequence_name, is_held, wait }
    }

    #[test]
    fn a_hole_is_doubted_where_a_read_is_no_snapshot() {
        let rows = [row(1), row(2), row(4)];
        let doubts = |plan| Passes::default().doubts(&plan, &rows);
        assert_eq!(doubts(plan(0, true)).len(), 0);
        for plan in [plan(0, false), plan(9, false), plan(9, true)] {
            let doubts = doubts(plan);
            assert_eq!(doubts.iter().map(|doubt| doubt.predecessor).collect::<Vec<_>>(), [3]);
        }
    }
}
