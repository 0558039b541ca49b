//! The event log and the pending rows.

use super::{Hold, Lane};
use crate::{
    events::Events,
    pair::{Pair, Side},
};

/// The durable state, which survives relay crashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Tables {
    pub(crate) lane: Lane,
    pub(crate) positions: Positions,
    pub(crate) rows: Pair<Rows>,
}

/// The rows of one aggregate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Rows {
    /// The highest committed sequence.
    pub(crate) logged: u8,
    /// Events with a row in `outbox_pending`.
    pub(crate) pending: Events,
    /// Pending events that are flagged as held, which scans skip.
    pub(crate) flagged: Events,
    pub(crate) hold: Option<Hold>,
    /// The event whose payload was replaced, until the broker acknowledges the new payload.
    pub(crate) replaced: Option<u8>,
}

/// The order in which positions were allocated, which may differ from commit order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Positions {
    /// One bit per position, set if it belongs to aggregate B.
    owners: u8,
    allocated: u8,
}

/// The rows that a scan returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ScanResult {
    pub(crate) rows: Pair<Events>,
    /// The subset of `rows` that a hold blocks.
    pub(crate) held: Pair<Events>,
    /// The last position, if the scan reached its limit.
    pub(crate) next_cursor: Option<u8>,
}

impl ScanResult {
    pub(crate) fn is_empty(self) -> bool {
        self.rows.iter().all(|rows| rows.is_empty())
    }
}

impl Positions {
    pub(crate) fn allocate(&mut self, owner: Side) {
        if owner == Side::B {
            self.owners |= 1 << self.allocated;
        }
        self.allocated += 1;
    }

    pub(crate) fn allocated_to(self, owner: Side) -> u8 {
        let of_b = u8::try_from(self.owners.count_ones()).unwrap_or(8);
        if owner == Side::B { of_b } else { self.allocated - of_b }
    }

    /// Yields the position, aggregate and sequence of each event, in position order.
    pub(crate) fn iter(self) -> impl Iterator<Item = (u8, Side, u8)> {
        let mut sequences = Pair(0, 0);
        (0..self.allocated).map(move |index| {
            let owner = if self.owners & (1 << index) == 0 { Side::A } else { Side::B };
            sequences[owner] += 1;
            (index + 1, owner, sequences[owner])
        })
    }
}

impl Tables {
    /// Commits the next event of an aggregate. Models `append::append`.
    pub(crate) fn append(&mut self, aggregate: Side) {
        let rows = &mut self.rows[aggregate];
        rows.logged += 1;
        rows.pending.insert(rows.logged);
        if self.positions.allocated_to(aggregate) < rows.logged {
            self.positions.allocate(aggregate);
        }
    }

    /// Returns the first `limit` rows after a position, excluding `known` and flagged rows. Models `pending::scan`.
    pub(crate) fn scan(&self, after: u8, known: Pair<Events>, limit: u8) -> ScanResult {
        let mut found = ScanResult::default();
        let mut count = 0;
        for (position, aggregate, event) in self.positions.iter() {
            let rows = &self.rows[aggregate];
            let is_visible = rows.pending.without(rows.flagged).without(known[aggregate]).contains(event);
            if position <= after || !is_visible || count == limit {
                continue;
            }
            count += 1;
            found.next_cursor = Some(position).filter(|_| count == limit);
            found.rows[aggregate].insert(event);
            if rows.hold.is_some_and(|hold| hold.blocks(event)) {
                found.held[aggregate].insert(event);
            }
        }
        found
    }

    /// Deletes pending rows. The caller checks the fence.
    pub(crate) fn delete(&mut self, events: Pair<Events>) {
        for side in Side::BOTH {
            let rows = &mut self.rows[side];
            rows.pending = rows.pending.without(events[side]);
            rows.flagged = rows.flagged.without(events[side]);
        }
    }
}
