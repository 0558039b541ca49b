//! How far reading has come in each lane.
//!
//! A pass goes through a lane from its lowest position to its end, so that rows already in memory, and the dead
//! ones before them, are not met at every read. A transaction may commit rows below the cursor meanwhile. An
//! event behind the cursor whose predecessor was not taken in this pass is therefore in doubt, and is taken only
//! after a look at the table has shown that its predecessor is not pending. What a pass leaves is found by the
//! next.
//!
//! What waits for a broker that is away is left again by each pass. After a long one that met such rows the cursor stays at the
//! end for a while, so that each new commit does not cost a walk through all of them.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;
use uuid::Uuid;

use super::{read::Plan, trail::Trail};
use crate::{
    event::EventContext,
    store::outbox::pending::{Doubt, PendingRow},
};

/// How many times as long as its reads took the cursor stays at the end of a pass that met rows for a closed route.
const STAYS: u32 = 4;

/// But no longer than this: what was committed behind it, for a route that is open, waits for the next pass.
const STAYS_AT_MOST: Duration = Duration::from_mins(1);

/// Reads that a pass has before a wish to start anew is heard; twice as many each time it is heard.
const PATIENCE: u32 = 8;

#[derive(Debug)]
struct Pass {
    /// The highest position read.
    cursor: i64,
    /// Events behind the cursor are in memory.
    is_ahead: bool,
    /// No other pass has had it.
    number: u64,
    wants_restart: bool,
    reads: u32,
    patience: u32,
    /// Its reads together.
    took: Duration,
    /// It met rows for a route that is closed.
    meets_closed: bool,
    stays_until: Option<Instant>,
}

impl Default for Pass {
    fn default() -> Self {
        Self {
            cursor: 0,
            is_ahead: false,
            number: 0,
            wants_restart: false,
            reads: 0,
            patience: PATIENCE,
            took: Duration::ZERO,
            meets_closed: false,
            stays_until: None,
        }
    }
}

impl Pass {
    fn restart(&mut self, number: u64) {
        self.number = number;
        self.cursor = 0;
        self.is_ahead = false;
        self.wants_restart = false;
        self.reads = 0;
        self.took = Duration::ZERO;
        self.meets_closed = false;
        self.stays_until = None;
    }

    /// At its end.
    fn stays(&mut self) -> bool {
        if self.wants_restart || !self.meets_closed || self.cursor == 0 {
            return false;
        }
        let now = Instant::now();
        now < *self.stays_until.get_or_insert_with(|| now + (self.took * STAYS).min(STAYS_AT_MOST))
    }
}

/// The passes of all lanes.
#[derive(Debug, Default)]
pub(super) struct Passes {
    lanes: HashMap<i16, Pass>,
    generations: HashMap<i16, u64>,
    /// Of each aggregate the last event taken in the lane's pass. Those of passes that have ended match nothing any more.
    taken: Trail,
    /// The last number that a pass was given.
    numbered: u64,
}

impl Passes {
    /// Where the next read of the lane starts: above this position. 0: a new pass.
    pub(super) fn cursor(&self, lane: i16) -> i64 {
        self.lanes.get(&lane).map_or(0, |pass| pass.cursor)
    }

    /// What is in memory may stand where the next read begins.
    pub(super) fn meets_known(&self, lane: i16) -> bool {
        self.lanes.get(&lane).is_none_or(|pass| pass.cursor == 0 || pass.is_ahead)
    }

    /// Events were fetched that the pass has not come to.
    pub(super) fn is_overtaken(&mut self, lane: i16) {
        if let Some(pass) = self.lanes.get_mut(&lane) {
            pass.is_ahead = true;
        }
    }

    /// Rows behind the cursor whose predecessor was not taken in this pass; everywhere, where a read is no snapshot.
    pub(super) fn doubts(&self, plan: &Plan, rows: &[PendingRow]) -> Vec<Doubt> {
        let doubted = |after: i64| after > 0 || !plan.is_one_snapshot;
        let behind: HashSet<i16> =
            plan.lanes.iter().filter(|lane| doubted(lane.after)).map(|lane| lane.number).collect();
        if behind.is_empty() {
            // One snapshot from the lowest position on: predecessors are in it, or known, or published.
            return Vec::new();
        }
        let mut met: HashMap<(&str, &str), i64> = HashMap::new();
        let was_taken = |lane: i16, ty: &str, id: &str, sequence: i64| {
            self.lanes.get(&lane).is_some_and(|pass| self.taken.holds(pass.number, ty, id, sequence))
        };
        let mut doubts = Vec::new();
        for row in rows {
            let Ok(envelope) = &row.event else { continue };
            let context = &envelope.context;
            let (ty, id, sequence) = (&*context.aggregate_type, &*context.aggregate_id, context.aggregate_sequence);
            let before = met.insert((ty, id), sequence);
            if !behind.contains(&row.lane) || sequence <= 1 {
                continue;
            }
            let follows = match before {
                Some(before) => before == sequence - 1,
                None => was_taken(row.lane, ty, id, sequence - 1),
            };
            if !follows {
                doubts.push(Doubt {
                    event_id: row.event_id,
                    lane: row.lane,
                    name: row.sequence_name.as_deref().unwrap_or(ty).to_owned(),
                    aggregate_id: id.to_owned(),
                    predecessor: sequence - 1,
                });
            }
        }
        doubts
    }

    /// Moves the cursors after a read; `true` if there is more behind any of them.
    /// Lanes that are not in `ours` start anew.
    pub(super) fn advance(&mut self, plan: &Plan, rows: &[PendingRow], ours: &[i16]) -> bool {
        let is_cut = rows.len() >= plan.most;
        let mut last: HashMap<i16, (usize, i64)> = HashMap::new();
        for row in rows {
            let (count, position) = last.entry(row.lane).or_default();
            *count += 1;
            *position = row.position.max(*position);
        }
        let took = plan.began.elapsed();
        for lane in &plan.lanes {
            if let Some(pass) = self.lanes.get_mut(&lane.number) {
                pass.took += took;
            }
        }
        let highest = rows.iter().map(|row| row.position).max();
        // In one order all lanes are read from the lowest cursor.
        let all_stay = plan.in_one_order.then(|| {
            let is_wanted = self.lanes.values().any(|pass| pass.wants_restart);
            // Each is asked, so that all begin to stay at once.
            !is_wanted && self.lanes.values_mut().filter_map(|pass| pass.stays().then_some(())).count() > 0
        });
        let mut more = false;
        for lane in plan.lanes.iter().filter(|lane| ours.binary_search(&lane.number).is_ok()) {
            self.numbered += 1;
            let fresh = self.numbered;
            let pass = self.lanes.entry(lane.number).or_insert_with(|| Pass { number: fresh, took, ..Pass::default() });
            pass.reads += 1;
            let (count, position) = last.get(&lane.number).copied().unwrap_or_default();
            let goes_on = if plan.in_one_order { is_cut } else { is_cut || count >= plan.per_lane };
            let reached = pass.cursor.max(if plan.in_one_order { highest.unwrap_or(position) } else { position });
            if !goes_on {
                // What was left behind the cursor is looked for at once.
                more |= pass.wants_restart && lane.after > 0;
                if all_stay.unwrap_or_else(|| pass.stays()) {
                    pass.cursor = reached;
                } else {
                    pass.restart(fresh);
                }
                pass.patience = PATIENCE;
                continue;
            }
            more = true;
            pass.cursor = reached;
            if pass.wants_restart && pass.reads >= pass.patience {
                pass.restart(fresh);
                pass.patience = pass.patience.saturating_mul(2);
            }
        }
        more
    }

    /// An event was taken into memory.
    pub(super) fn took(&mut self, lane: i16, ty: &str, id: &str, sequence: i64) {
        // A pass that starts anew remembers nothing.
        let Some(pass) = self.lanes.get(&lane).filter(|pass| pass.cursor > 0) else { return };
        self.taken.reach(pass.number, ty, id, sequence);
    }

    /// The last of what was taken of this aggregate is in memory no more: its next event is doubted.
    pub(super) fn untake(&mut self, lane: i16, last: &EventContext) {
        if let Some(pass) = self.lanes.get(&lane) {
            self.taken.lose(pass.number, &last.aggregate_type, &last.aggregate_id, last.aggregate_sequence);
        }
    }

    /// Something that was left in the table can be taken now: start anew when the pass is done, or has gone on
    /// for long.
    pub(super) fn want_restart(&mut self, lane: i16) {
        if let Some(pass) = self.lanes.get_mut(&lane) {
            pass.wants_restart = true;
        }
    }

    /// A row was left that waits for a closed route.
    pub(super) fn met_closed(&mut self, lane: i16) {
        if let Some(pass) = self.lanes.get_mut(&lane) {
            pass.meets_closed = true;
        }
    }

    /// A route is open again, for which rows may have been left in any lane.
    pub(super) fn want_restarts(&mut self) {
        for pass in self.lanes.values_mut() {
            pass.wants_restart = true;
        }
    }

    /// What was taken has been dropped from memory: start anew. A read that is under way has left out what was in
    /// memory when it was planned, so its rows of this lane must not be taken.
    pub(super) fn forget(&mut self, lane: i16) {
        self.lanes.remove(&lane);
        *self.generations.entry(lane).or_default() += 1;
    }

    /// How often the lane was forgotten.
    pub(super) fn generation(&self, lane: i16) -> u64 {
        self.generations.get(&lane).copied().unwrap_or_default()
    }
}

/// Events whose predecessor is still pending, and that predecessor.
pub(super) type Blocked = HashMap<Uuid, Uuid>;
