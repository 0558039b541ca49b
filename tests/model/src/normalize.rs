//! Maps equivalent states to one canonical state, which keeps the state space finite and small.

use crate::{
    config::Config,
    events::Events,
    mutation::Mutation,
    pair::{Pair, Side},
    relay::{Admission, Operation, OwnedLane, Relay, Renewal},
    state::State,
    store::{HoldState, Positions},
};

impl State {
    pub(crate) fn normalize(mut self, config: Config, mutation: Option<Mutation>) -> Self {
        if !config.keeps_stale_state {
            self.drop_stale_state();
        }
        for relay in self.relays.iter_mut() {
            relay.drop_unused_state(mutation == Some(Mutation::AcceptStaleScan));
        }
        self.renumber_fences();
        for side in Side::BOTH {
            self.renumber_versions(side);
        }
        self.renumber_positions(config);
        if self.relays.1 < self.relays.0 {
            std::mem::swap(&mut self.relays.0, &mut self.relays.1);
            self.is_swapped = !self.is_swapped;
        }
        self
    }

    /// Discards state that belongs to a lost lease.
    ///
    /// The fence rejects the relay's writes, and the relay drops this state once it detects the loss. Unconfirmed heads
    /// are kept, because confirmation checks the hold's version instead of the fence.
    fn drop_stale_state(&mut self) {
        let lane = self.tables.lane;
        let is_lost =
            |owned: Option<OwnedLane>| owned.is_none_or(|owned| !owned.may_publish && !lane.is_owned(owned.fence));
        for relay in self.relays.iter_mut() {
            let has_fence = |fence: u8| relay.owned.is_some_and(|owned| owned.fence == fence);
            relay.completion.take_if(|completion| !has_fence(completion.fence));
            relay.hold_request.take_if(|hold_request| !has_fence(hold_request.fence));
            if !is_lost(relay.owned) {
                continue;
            }
            let before = std::mem::take(relay);
            relay.renewal = before.renewal.filter(|renewal| match *renewal {
                Renewal::Executed { owned, .. } => !is_lost(owned),
                Renewal::Requested { owned: None, was_publishing, .. } => !was_publishing,
                Renewal::Requested { owned: Some(owned), .. } => lane.is_owned(owned.fence),
            });
            for side in Side::BOTH {
                let hold = self.tables.rows[side].hold;
                let is_unchanged = |version| hold.is_some_and(|hold| hold.version == version);
                relay.queues[side].unconfirmed =
                    before.queues[side].unconfirmed.filter(|head| is_unchanged(head.version));
                if relay.queues[side].unconfirmed.is_some() {
                    relay.owned = before.owned;
                }
            }
        }
    }

    /// Replaces fences with their rank, since only equality and order matter.
    fn renumber_fences(&mut self) {
        let mut live = 1_u64 << self.tables.lane.fence;
        for owned in self.relays.iter().flat_map(Relay::leases) {
            live |= 1 << owned.fence;
        }
        let rank = |fence: u8| u8::try_from((live & ((2 << fence) - 1)).count_ones()).unwrap_or(u8::MAX);
        for relay in self.relays.iter_mut() {
            let [owned, requested] = [relay.owned, relay.renewal.and_then(Renewal::owned)];
            let has_fence = |fence| owned.into_iter().chain(requested).any(|owned| owned.fence == fence);
            let renumber = |fence: &mut u8| *fence = if has_fence(*fence) { rank(*fence) } else { 0 };
            let attempts = relay.queues.iter_mut().filter_map(|queue| queue.in_flight.as_mut());
            attempts.for_each(|attempt| renumber(&mut attempt.fence));
            relay.scan.iter_mut().for_each(|scan| renumber(&mut scan.fence));
            relay.completion.iter_mut().for_each(|completion| renumber(&mut completion.fence));
            relay.hold_request.iter_mut().for_each(|hold_request| renumber(&mut hold_request.fence));
            let requested = relay.renewal.as_mut().and_then(Renewal::owned_mut);
            relay.owned.as_mut().into_iter().chain(requested).for_each(|owned| owned.fence = rank(owned.fence));
        }
        self.tables.lane.fence = rank(self.tables.lane.fence);
    }

    /// Reduces hold versions to current (1) or outdated (0), since they are only compared with the current version.
    fn renumber_versions(&mut self, aggregate: Side) {
        let rows = &mut self.tables.rows[aggregate];
        let current = rows.hold.map(|hold| hold.version);
        let renumber = |version: &mut u8| *version = u8::from(Some(*version) == current);
        let replaced = rows.replaced.map_or(Events::default(), Events::one);
        for relay in self.relays.iter_mut() {
            let queue = &mut relay.queues[aggregate];
            let entry = relay.hold_request.as_mut().map(|hold_request| &mut hold_request.entries[aggregate]);
            let (entry_head, entry_hold) =
                entry.map_or((None, None), |entry| (entry.head.as_mut(), entry.pending_hold.as_mut()));
            let heads = [queue.head.as_mut(), queue.unconfirmed.as_mut(), entry_head];
            heads.into_iter().flatten().for_each(|head| renumber(&mut head.version));
            let pending_holds = [queue.pending_hold.as_mut(), entry_hold];
            pending_holds
                .into_iter()
                .flatten()
                .filter_map(|pending_hold| pending_hold.version.as_mut())
                .for_each(renumber);
            if let Some(attempt) = &mut queue.in_flight {
                attempt.version.iter_mut().for_each(renumber);
                attempt.is_outdated &= replaced.contains(attempt.event);
            }
            queue.outdated = queue.outdated.intersection(replaced);
            if let Some(scan) = &mut relay.scan {
                scan.outdated[aggregate] = scan.outdated[aggregate].intersection(replaced);
            }
        }
        if let Some(hold) = &mut rows.hold {
            hold.version = 1;
            hold.is_untried &= !matches!(hold.state, HoldState::Releasing(_));
        }
    }

    /// Moves completed rows to the front, since no scan returns them. If one scan covers all rows, their order is
    /// irrelevant and they are sorted by aggregate.
    fn renumber_positions(&mut self, config: Config) {
        let rows = self.tables.rows;
        let before = self.tables.positions;
        let order_matters = config.has_partial_scans();
        let is_published =
            |aggregate: Side, event| event <= rows[aggregate].logged && !rows[aggregate].pending.contains(event);
        let is_first = |aggregate: Side, event| !order_matters || is_published(aggregate, event);
        let mut positions = Positions::default();
        for side in Side::BOTH {
            before
                .iter()
                .filter(|(_, aggregate, event)| *aggregate == side && is_first(*aggregate, *event))
                .for_each(|_| positions.allocate(side));
        }
        before
            .iter()
            .filter(|(_, aggregate, event)| !is_first(*aggregate, *event))
            .for_each(|(_, aggregate, _)| positions.allocate(aggregate));
        self.tables.positions = positions;
        let published = before.iter().filter(|(_, aggregate, event)| is_published(*aggregate, *event)).count();
        let renumber = |cursor: &mut u8| {
            let left = before
                .iter()
                .filter(|(at, aggregate, event)| at <= cursor && !is_published(*aggregate, *event))
                .count();
            *cursor = if *cursor == 0 { 0 } else { u8::try_from(published + left).unwrap_or(u8::MAX) };
        };
        for relay in self.relays.iter_mut().filter(|_| order_matters) {
            renumber(&mut relay.cursor);
            relay.scan.iter_mut().filter_map(|scan| scan.found.next_cursor.as_mut()).for_each(renumber);
        }
    }
}

impl Relay {
    fn leases(&self) -> impl Iterator<Item = OwnedLane> {
        self.owned.into_iter().chain(self.renewal.and_then(Renewal::owned))
    }

    fn drop_unused_state(&mut self, accepts_stale_scan: bool) {
        // Its result would be discarded on arrival.
        self.scan.take_if(|scan| scan.is_stale && !accepts_stale_scan);
        let is_polling = self.hold_request.is_some_and(|hold_request| hold_request.operation == Operation::Poll);
        let rows = self.scan.map_or(Pair::default(), |scan| scan.found.rows);
        for side in Side::BOTH {
            let queue = &mut self.queues[side];
            // These fields only affect a running scan or poll. The next one resets them.
            queue.removed_since_scan = queue.removed_since_scan.intersection(rows[side]);
            if queue.admission == Admission::Invalidated && rows[side].is_empty() {
                queue.admission = Admission::Open;
            }
            if !is_polling {
                queue.completed_since_poll = Events::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use stateright::Model as _;

    use super::*;
    use crate::protocol::Protocol;

    fn reachable(config: Config) -> HashSet<State> {
        let protocol = Protocol { config, mutation: None };
        let mut states: HashSet<State> = protocol.init_states().into_iter().collect();
        let mut frontier: Vec<State> = states.iter().copied().collect();
        while let Some(state) = frontier.pop() {
            frontier.extend(protocol.next_states(&state).into_iter().filter(|next| states.insert(*next)));
        }
        states
    }

    /// Checks that discarding stale state hides no reachable state.
    #[test]
    fn dropping_stale_state_preserves_reachability() {
        let delayed_responses = Config { has_rejections: true, max_overlapping: 1, ..Config::one_aggregate(1) };
        let two_events = Config { has_rejections: true, ..Config::one_aggregate(2) };
        for config in [delayed_responses, two_events] {
            let reduced = reachable(config);
            let full = reachable(Config { keeps_stale_state: true, ..config });
            assert!(full.len() > 10 * reduced.len());
            assert!(full.into_iter().all(|state| reduced.contains(&state.normalize(config, None))));
        }
    }
}
