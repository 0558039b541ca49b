//! Scans pending rows and admits them to the buffer.

use super::Admission;
use crate::{
    events::Events,
    mutation::Mutation,
    pair::{Pair, Side},
    state::State,
    store::ScanResult,
};

/// An executed scan whose response has not arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Scan {
    pub(crate) fence: u8,
    /// Whether the scan resumed from a cursor.
    is_resumed: bool,
    /// Whether the lane was reset after the scan started. Models a changed `Scanner::generation`.
    pub(crate) is_stale: bool,
    pub(crate) found: ScanResult,
    /// Rows whose payload has since been replaced.
    pub(crate) outdated: Pair<Events>,
}

impl State {
    /// Models `Scanner::start_scan` and `pending::scan`.
    pub(crate) fn scan(&mut self, me: Side, limit: u8) {
        let relay = &mut self.relays[me];
        let Some(owned) = relay.active_lane() else { return };
        for queue in relay.queues.iter_mut() {
            queue.removed_since_scan = Events::default();
            if queue.admission == Admission::Invalidated {
                queue.admission = Admission::Open;
            }
        }
        let known = Pair(relay.queues.0.known, relay.queues.1.known);
        relay.scan = Some(Scan {
            fence: owned.fence,
            is_resumed: relay.cursor > 0,
            is_stale: false,
            found: self.tables.scan(relay.cursor, known, limit),
            outdated: Pair::default(),
        });
    }

    /// Models `RelayState::{on_scanned, admit_scan, admit}`.
    ///
    /// The predecessor check needs no step of its own, because a completed predecessor never becomes pending again.
    pub(crate) fn on_scanned(&mut self, me: Side, mutation: Option<Mutation>) {
        let Some(scan) = self.relays[me].scan.take() else { return };
        let out_of_order = if scan.is_resumed && mutation != Some(Mutation::NoPredecessorCheck) {
            self.out_of_order(me, scan.found)
        } else {
            Pair::default()
        };
        let relay = &mut self.relays[me];
        let is_current = relay.active_lane().is_some_and(|owned| owned.fence == scan.fence);
        if !is_current || (scan.is_stale && mutation != Some(Mutation::AcceptStaleScan)) {
            relay.reset_scanner();
            return;
        }
        match scan.found.next_cursor {
            Some(position) => relay.cursor = position,
            None => relay.restart_pass(),
        }
        let is_in_pass = relay.cursor > 0;
        for side in Side::BOTH {
            let queue = &mut relay.queues[side];
            let mut is_deferred = queue.admission != Admission::Open && mutation != Some(Mutation::NoScanInvalidation);
            let rows = scan.found.rows[side].without(queue.known).without(queue.removed_since_scan);
            for event in rows.iter() {
                let is_held = scan.found.held[side].contains(event);
                if is_held {
                    queue.blocked.insert(event);
                }
                is_deferred |= is_held || out_of_order[side].contains(event);
                if is_deferred {
                    continue;
                }
                queue.known.insert(event);
                queue.queued.insert(event);
                if scan.outdated[side].contains(event) {
                    queue.outdated.insert(event);
                }
                if is_in_pass {
                    queue.last_admitted = event;
                }
            }
        }
    }

    /// Returns the events whose predecessor is pending and was not admitted in this pass. Models
    /// `Scanner::predecessor_checks` and `pending::pending_predecessors`.
    fn out_of_order(&self, me: Side, found: ScanResult) -> Pair<Events> {
        let mut out_of_order: Pair<Events> = Pair::default();
        for side in Side::BOTH {
            let mut previous = self.relays[me].queues[side].last_admitted;
            for event in found.rows[side].iter() {
                if event != previous + 1 && self.tables.rows[side].pending.contains(event - 1) {
                    out_of_order[side].insert(event);
                }
                previous = event;
            }
        }
        out_of_order
    }
}
