//! One aggregate with a long backlog: what follows its line is fetched by number, not found by walking through the lane again.
//!
//! The first event fetched must follow the last one in the line, and so on without a hole, so nothing is overtaken.

use sea_orm::DatabaseConnection;

use super::{
    engine::Engine,
    item::Item,
    operation::in_time,
    queue::{Key, Queue},
    read::Findings,
};
use crate::{
    db::StoreError,
    store::outbox::{lanes::Lease, pending, pending::PendingRow},
    transport::Publisher,
};

/// So many in a row, then a read, if one is due.
const MOST_IN_A_ROW: u32 = 4;

/// What stands in the table behind a line's last event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Behind {
    /// Nothing that was left there for want of room.
    #[default]
    Nothing,
    Some,
    /// Some, and somebody is asked to fetch it.
    Asked,
}

impl Queue {
    /// The line was cut and is short again. SignalCounters once.
    pub(super) fn asks_for_more(&mut self, key: &Key) -> bool {
        let half = self.longest_line / 2;
        let Some(line) = self.lines.get_mut(key) else { return false };
        let asks = line.behind == Behind::Some && (1..=half).contains(&line.waiting.len());
        if asks {
            line.behind = Behind::Asked;
        }
        asks
    }

    /// The last event of a line that has asked, and how many more have room behind it.
    pub(super) fn answers(&mut self, key: &Key) -> Option<(Ended, usize)> {
        let Some(line) = self.lines.get_mut(key) else {
            return self.ended.remove(key).map(|ended| (ended, self.longest_line));
        };
        let room = self.longest_line.saturating_sub(line.waiting.len());
        if line.waiting.is_empty() || room == 0 {
            // Its last is on its way, or a read has filled it meanwhile: it asks again when that is sent.
            line.behind = Behind::Some;
            return None;
        }
        line.behind = Behind::Nothing;
        line.waiting.back().filter(|last| last.head_of_hold.is_none()).map(|last| (Ended::after(last), room))
    }

    /// This event was acknowledged. If it was the last of a line that was cut, what follows it is fetched all the same: a fast
    /// broker takes a whole line while one read is under way. `true`: nobody has asked yet.
    pub(super) fn ends(&mut self, key: &Key, last: &Item) -> bool {
        let Some(line) = self.lines.get(key) else { return false };
        let has_ended = line.waiting.is_empty() && line.behind != Behind::Nothing && last.head_of_hold.is_none();
        let is_new = has_ended && line.behind == Behind::Some;
        if has_ended {
            self.ended.insert(key.clone(), Ended::after(last));
        }
        is_new
    }

    /// There may be more behind what was fetched.
    pub(super) fn is_cut(&mut self, key: &Key) {
        if let Some(line) = self.lines.get_mut(key) {
            line.behind = Behind::Some;
        }
    }
}

/// Where a line ends.
#[derive(Clone, Debug)]
pub(super) struct Ended {
    /// As the log knows its last event.
    aggregate_type: String,
    after: i64,
}

impl Ended {
    fn after(last: &Item) -> Self {
        let context = &last.envelope.context;
        Self { aggregate_type: context.aggregate_type.clone(), after: context.aggregate_sequence }
    }
}

/// What follows in a line.
#[derive(Debug)]
pub(super) struct Refill {
    key: Key,
    /// The lease under which it was planned.
    lease: Lease,
    generation: u64,
    line: Ended,
    most: usize,
}

/// Fetches what was planned.
pub(super) async fn run(db: DatabaseConnection, refill: Refill, limit: std::time::Duration) -> Findings {
    let most = i64::try_from(refill.most).unwrap_or(i64::MAX);
    let aggregate = (&*refill.line.aggregate_type, &*refill.key.aggregate_id);
    let rows = in_time(limit, pending::refill(&db, aggregate, refill.line.after, most, refill.key.lane)).await;
    Findings::Refilled(refill, rows)
}

impl<P: Publisher> Engine<P> {
    /// The line has become short: if it was cut, more of it is fetched soon. `false`: it was not.
    pub(super) fn refill_soon(&mut self, key: &Key) -> bool {
        let asks = self.queue.asks_for_more(key);
        if asks {
            self.refills.push_back(key.clone());
        }
        asks
    }

    /// The next to fetch, unless it is a read's turn.
    pub(super) fn next_refill(&mut self, read_is_due: bool) -> Option<Refill> {
        if read_is_due && self.refills_in_a_row >= MOST_IN_A_ROW {
            self.refills_in_a_row = 0;
            return None;
        }
        if self.pace.is_failing() && !read_is_due {
            return None;
        }
        while let Some(key) = self.refills.pop_front() {
            let Some(held) = self.held.get(&key.lane).filter(|held| !held.draining) else { continue };
            let lease = Lease { lane: key.lane, fence: held.fence };
            let generation = self.passes.generation(key.lane);
            let Some((line, most)) = self.queue.answers(&key) else { continue };
            self.refills_in_a_row += 1;
            return Some(Refill { key, lease, generation, line, most: most.min(self.pace.at_once()) });
        }
        None
    }

    pub(super) fn have_refilled(&mut self, refill: &Refill, rows: Result<Vec<PendingRow>, StoreError>) {
        let lane = refill.lease.lane;
        let rows = match rows {
            Ok(rows) => rows,
            Err(error) => {
                self.failed_on_database("the outbox could not be read", error);
                self.passes.want_restart(lane);
                self.pace.failed();
                self.queue.is_cut(&refill.key);
                return;
            }
        };
        let is_ours = self.held.get(&lane).is_some_and(|held| held.fence == refill.lease.fence && !held.draining);
        if self.stopping.is_some() || !is_ours || self.passes.generation(lane) != refill.generation {
            return;
        }
        let is_full = rows.len() >= refill.most;
        let follows = |(row, sequence): &(PendingRow, i64)| {
            !row.is_held && row.event.as_ref().is_ok_and(|event| event.context.aggregate_sequence == *sequence)
        };
        let rows: Vec<PendingRow> =
            rows.into_iter().zip(refill.line.after + 1..).take_while(follows).map(|(row, _)| row).collect();
        let found = rows.len();
        let admission = self.take_rows(rows, &super::pass::Blocked::new());
        if admission.taken > 0 {
            self.passes.is_overtaken(lane);
        }
        if admission.taken == found && is_full && found > 0 {
            self.queue.is_cut(&refill.key);
        } else {
            // Something stands in its way: the next pass knows more.
            self.passes.want_restart(lane);
            self.pace.now();
        }
    }
}
