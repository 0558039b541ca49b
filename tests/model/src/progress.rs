//! Liveness: from every state, all pending events are published once faults stop.
//!
//! `Property::eventually` cannot express this, because it does not handle cycles and relays poll in a cycle. Instead, a
//! fault-free schedule runs from each state. The state is a counterexample if that run stalls or loops while events are
//! pending.

use crate::{
    pair::Side,
    protocol::Protocol,
    relay::{Operation, Renewal},
    state::State,
    step::{Action, Response, Statement, Step},
    store::{Claim, HoldState},
};

/// Far more steps than a successful run needs.
const MAX_STEPS: usize = 500;

impl Protocol {
    /// Returns whether the outbox drains with either relay alone and with both together.
    pub(crate) fn makes_progress(&self, state: &State) -> bool {
        [Some(Side::A), Some(Side::B), None].into_iter().all(|survivor| self.drains(*state, survivor))
    }

    /// Runs the fault-free schedule. If `survivor` is set, the other relay crashes and never restarts.
    fn drains(&self, mut state: State, survivor: Option<Side>) -> bool {
        if let Some(name) = survivor {
            state = self.apply(&state, Step::Relay(state.name_of(name.other()), Action::Crash));
        }
        for _ in 0..MAX_STEPS {
            if state.tables.rows.iter().all(|rows| rows.pending.is_empty()) {
                return true;
            }
            let Some(next) = self.next_fault_free(&state, survivor) else { return false };
            state = next;
        }
        false
    }

    /// Takes one fault-free step. Returns `None` if the relays are stuck on an event that is not quarantined.
    fn next_fault_free(&self, state: &State, survivor: Option<Side>) -> Option<State> {
        let relays = || Side::BOTH.into_iter().filter(|me| survivor.is_none_or(|name| state.name_of(*me) == name));
        let mut steps = relays().flat_map(|me| {
            self.fault_free_actions(state, me, survivor.is_none()).map(move |action| Step::Relay(me, action))
        });
        if let Some(next) = steps.find_map(|step| Some(self.apply(state, step)).filter(|next| next != state)) {
            return Some(next);
        }
        let lane = state.tables.lane;
        let serves = |me: Side| {
            state.relays[me].active_lane().is_some_and(|owned| owned.may_publish && lane.is_owned(owned.fence))
        };
        if lane.claim == Claim::Active && !relays().any(serves) {
            return Some(self.apply(state, Step::ExpireLeases));
        }
        let remaining = || Side::BOTH.into_iter().filter(|side| !state.tables.rows[*side].pending.is_empty());
        let is_quarantined = |side: Side| {
            let rows = &state.tables.rows[side];
            rows.hold.is_some_and(|hold| hold.state == HoldState::Quarantined && rows.pending.contains(hold.head))
        };
        let repaired = remaining().next().filter(|_| remaining().all(is_quarantined))?;
        Some(self.apply(state, Step::Repair(repaired)))
    }

    /// Returns a relay's possible actions in priority order. If `is_shared`, the other relay is alive, so a draining
    /// lane keeps draining.
    fn fault_free_actions(&self, state: &State, me: Side, is_shared: bool) -> impl Iterator<Item = Action> {
        let relay = &state.relays[me];
        let is_surplus = is_shared && relay.owned.is_some_and(|owned| owned.is_draining);
        let may_release = is_surplus && relay.renewal.is_none() && relay.is_drained();
        let responses = [
            relay.renewal.map(|renewal| match renewal {
                Renewal::Requested { .. } => Action::ExecuteRenewal,
                Renewal::Executed { .. } => Action::Receive(Response::Renewal),
            }),
            relay.completion.map(|_| Action::Receive(Response::Complete)),
            relay.scan.map(|_| Action::Receive(Response::Scan)),
            relay.hold_request.map(|_| Action::Receive(Response::Holds)),
        ];
        let acknowledgements = Side::BOTH.map(|side| relay.queues[side].in_flight.map(|_| Action::Acknowledged(side)));
        let publishes =
            Side::BOTH.map(|side| state.can_publish(me, side, self.mutation).then_some(Action::Publish(side)));
        let operation = relay.next_operation();
        let holds = |operation| Action::Run(Statement::Holds(operation));
        let is_served = relay.active_lane().is_some_and(|owned| owned.may_publish);
        let can_be_served = relay.renewal.is_none() && (relay.owned.is_some() || state.tables.lane.can_be_claimed());
        let rest = [
            operation.filter(|operation| *operation != Operation::Poll).map(holds),
            relay.can_complete().then_some(Action::Run(Statement::Complete)),
            may_release.then_some(Action::ReleaseLane),
            (!is_served && can_be_served).then_some(Action::Run(Statement::Renewal { is_surplus })),
            operation.map(holds),
            (relay.scan.is_none() && relay.active_lane().is_some()).then_some(Action::Run(Statement::Scan)),
        ];
        responses.into_iter().chain(acknowledgements).chain(publishes).chain(rest).flatten()
    }
}
