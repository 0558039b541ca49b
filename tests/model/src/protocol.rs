//! The [`Model`] implementation: enabled steps, transitions and properties.

use stateright::{Model, Property};

use crate::{
    config::Config,
    invariant::Invariant,
    mutation::Mutation,
    pair::Side,
    relay::{Relay, Renewal},
    state::State,
    step::{Action, Response, Statement, Step},
};

/// The relay protocol in one configuration, optionally with a mutation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Protocol {
    pub(crate) config: Config,
    pub(crate) mutation: Option<Mutation>,
}

impl Protocol {
    /// Passes each enabled action of a relay to `add`.
    fn relay_actions(&self, state: &State, me: Side, mut add: impl FnMut(Action)) {
        let relay = &state.relays[me];
        if *relay != Relay::default() {
            add(Action::Crash);
            add(Action::Stop);
        }
        let responses = [
            relay.renewal.filter(|renewal| matches!(renewal, Renewal::Executed { .. })).map(|_| Response::Renewal),
            relay.scan.map(|_| Response::Scan),
            relay.completion.map(|_| Response::Complete),
            relay.hold_request.map(|_| Response::Holds),
        ];
        for response in responses.into_iter().flatten() {
            add(Action::Receive(response));
            if self.config.has_lost_responses {
                add(Action::Lose(response));
            }
        }
        if matches!(relay.renewal, Some(Renewal::Requested { .. })) {
            add(Action::ExecuteRenewal);
        }
        if relay.renewal.is_none() && relay.owned.is_some_and(|owned| owned.is_draining) && relay.is_drained() {
            add(Action::ReleaseLane);
        }
        let in_flight = state.relays.iter().map(Relay::statements_in_flight).sum::<usize>();
        let may_delay = in_flight < self.config.max_overlapping;
        for statement in self.statements(relay) {
            // `Begin` covers every behaviour of `Run`, but `Run` gives mutations shorter counterexamples.
            if !may_delay || self.mutation.is_some() {
                add(Action::Run(statement));
            }
            if may_delay {
                add(Action::Begin(statement));
            }
        }
        for aggregate in Side::BOTH {
            if state.can_publish(me, aggregate, self.mutation) {
                add(Action::Publish(aggregate));
            }
            if relay.queues[aggregate].in_flight.is_some() {
                add(Action::Acknowledged(aggregate));
                add(Action::Unavailable(aggregate));
                if self.config.has_rejections {
                    add(Action::Rejected { aggregate, is_permanent: false });
                    add(Action::Rejected { aggregate, is_permanent: true });
                }
            }
        }
    }

    /// Returns the statements that the relay may start.
    fn statements(&self, relay: &Relay) -> impl Iterator<Item = Statement> {
        let may_renew = relay.renewal.is_none();
        let may_have_surplus = may_renew && self.config.has_rebalancing && relay.owned.is_some();
        let statements = [
            may_renew.then_some(Statement::Renewal { is_surplus: false }),
            may_have_surplus.then_some(Statement::Renewal { is_surplus: true }),
            (relay.scan.is_none() && relay.active_lane().is_some()).then_some(Statement::Scan),
            relay.can_complete().then_some(Statement::Complete),
            relay.next_operation().map(Statement::Holds),
        ];
        statements.into_iter().flatten()
    }

    pub(crate) fn apply(&self, state: &State, step: Step) -> State {
        let mut next = *state;
        match step {
            Step::Commit(aggregate) => next.tables.append(aggregate),
            Step::ExpireLeases => next.expire_leases(),
            Step::Repair(aggregate) => next.repair(aggregate),
            Step::Relay(me, action) => self.apply_action(&mut next, me, action),
        }
        next.normalize(self.config, self.mutation)
    }

    fn apply_action(&self, next: &mut State, me: Side, action: Action) {
        match action {
            Action::Run(statement) => {
                self.begin(next, me, statement);
                match statement {
                    Statement::Renewal { .. } => {
                        next.execute_renewal(me, self.mutation);
                        next.on_renewed(me, self.mutation);
                    }
                    Statement::Scan => next.on_scanned(me, self.mutation),
                    Statement::Complete => next.on_completed(me, self.mutation),
                    Statement::Holds(_) => next.on_hold_response(me, self.mutation),
                }
            }
            Action::Begin(statement) => {
                self.begin(next, me, statement);
                // Deliver empty results immediately, to reduce the number of states.
                if next.relays[me].scan.is_some_and(|scan| scan.found.is_empty()) {
                    next.on_scanned(me, self.mutation);
                }
                if next.relays[me].hold_request.is_some_and(|hold_request| hold_request.is_noop()) {
                    next.on_hold_response(me, self.mutation);
                }
            }
            Action::ExecuteRenewal => next.execute_renewal(me, self.mutation),
            Action::Receive(Response::Renewal) => next.on_renewed(me, self.mutation),
            Action::Receive(Response::Scan) => next.on_scanned(me, self.mutation),
            Action::Receive(Response::Complete) => next.on_completed(me, self.mutation),
            Action::Receive(Response::Holds) => next.on_hold_response(me, self.mutation),
            Action::Lose(Response::Renewal) => next.relays[me].renewal = None,
            Action::Lose(Response::Scan) => next.relays[me].scan = None,
            Action::Lose(Response::Complete) => next.on_completion_lost(me),
            Action::Lose(Response::Holds) => next.on_hold_response_lost(me),
            Action::ReleaseLane => next.release_lane(me),
            Action::Publish(aggregate) => next.publish(me, aggregate, self.mutation),
            Action::Acknowledged(aggregate) => next.on_acknowledged(me, aggregate),
            Action::Unavailable(aggregate) => next.on_unavailable(me, aggregate),
            Action::Rejected { aggregate, is_permanent } => next.on_rejected(me, aggregate, is_permanent),
            Action::Stop => {
                next.release_lane(me);
                next.relays[me] = Relay::default();
            }
            Action::Crash => next.relays[me] = Relay::default(),
        }
    }

    fn begin(&self, next: &mut State, me: Side, statement: Statement) {
        match statement {
            Statement::Renewal { is_surplus } => next.request_renewal(me, is_surplus),
            Statement::Scan => next.scan(me, self.config.scan_limit),
            Statement::Complete => next.complete(me, self.mutation),
            Statement::Holds(operation) => next.execute_hold_operation(me, operation, self.mutation),
        }
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        if self.config.has_late_commit {
            state.tables.positions.allocate(Side::A);
        }
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.violation.is_some() {
            return;
        }
        for side in Side::BOTH {
            if state.tables.rows[side].logged < self.config.events[side] {
                steps.push(Step::Commit(side));
            }
            if self.config.has_rejections && state.tables.rows[side].hold.is_some() {
                steps.push(Step::Repair(side));
            }
        }
        steps.push(Step::ExpireLeases);
        for me in Side::BOTH {
            self.relay_actions(state, me, |action| steps.push(Step::Relay(me, action)));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        Some(self.apply(state, step)).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn always(invariant: Invariant, condition: fn(&Protocol, &State) -> bool) -> Property<Protocol> {
            Property::always(invariant.description(), condition)
        }
        let progress = always(Invariant::Progress, Protocol::makes_progress);
        match self.mutation {
            // With a single property, the checker stops at the first counterexample, which is the shortest.
            Some(mutation) if mutation.stops_progress() => vec![progress],
            Some(_) => vec![Property::always("any", |_, state: &State| state.violation.is_none())],
            None => vec![
                always(Invariant::Order, |_, state| state.violation != Some(Invariant::Order)),
                always(Invariant::Lease, |_, state| state.violation != Some(Invariant::Lease)),
                always(Invariant::Delivery, |_, state| state.violation != Some(Invariant::Delivery)),
                always(Invariant::Repair, |_, state| state.violation != Some(Invariant::Repair)),
                progress,
            ],
        }
    }
}
