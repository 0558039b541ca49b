//! An in-memory reference model of the pipeline, for the state machine test.

use proptest::prelude::*;
use proptest_state_machine::ReferenceStateMachine;

pub const ORDERS: usize = 3;

/// How a writer's transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxOutcome {
    Commit,
    /// The transaction fails after the save.
    Rollback,
    /// The future is dropped after the save.
    Cancel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Emits events in one transaction. An order's first event places it, and later events raise its total.
    Change {
        order: usize,
        events: i64,
        outcome: TxOutcome,
    },
    /// Sets whether the broker rejects this order's events.
    SetRejecting {
        order: usize,
        rejects: bool,
    },
    /// Runs a relay until it has caught up.
    Relay,
    /// Runs a relay until it detects that the broker is unavailable.
    Outage,
    Retry {
        order: usize,
    },
    Replace {
        order: usize,
    },
    Skip {
        order: usize,
    },
    Cleanup,
    Replay,
}

/// The payload that the broker receives for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    Cents(i64),
    /// Replaces a skipped event.
    SkipMarker,
}

#[derive(Clone, Debug, Default)]
pub struct OrderState {
    /// The committed events.
    pub events: Vec<Payload>,
    pub published: usize,
    /// The number of leading events that cleanup has deleted.
    pub cleaned: usize,
    pub rejects: bool,
    /// Whether the next event awaits a repair.
    pub is_quarantined: bool,
}

impl OrderState {
    pub fn total(&self) -> i64 {
        i64::try_from(self.events.len()).unwrap()
    }

    /// Returns whether a relay would try to publish an event of this order.
    pub fn is_ready(&self) -> bool {
        !self.is_quarantined && self.published < self.events.len()
    }

    fn publish(&mut self) {
        while self.is_ready() {
            // The test broker never rejects skip markers.
            if self.rejects && self.events[self.published] != Payload::SkipMarker {
                self.is_quarantined = true;
            } else {
                self.published += 1;
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Reference {
    pub orders: [OrderState; ORDERS],
    /// The number of events delivered again by replays.
    pub duplicates: usize,
    /// The number of events that the last step published.
    pub sent: usize,
    /// The number of events that the last step quarantined.
    pub quarantined: usize,
}

impl Reference {
    fn published(&self) -> usize {
        self.orders.iter().map(|expected| expected.published).sum()
    }

    fn held(&self) -> usize {
        self.orders.iter().filter(|expected| expected.is_quarantined).count()
    }
}

/// The amount in a replaced payload.
pub const REPLACED_CENTS: i64 = 1_000;

impl ReferenceStateMachine for Reference {
    type State = Self;
    type Transition = Step;

    fn init_state() -> BoxedStrategy<Self> {
        Just(Self::default()).boxed()
    }

    fn transitions(_: &Self) -> BoxedStrategy<Step> {
        let order = 0..ORDERS;
        let outcome =
            prop_oneof![4 => Just(TxOutcome::Commit), 1 => Just(TxOutcome::Rollback), 1 => Just(TxOutcome::Cancel)];
        prop_oneof![
            8 => (order.clone(), 1..4_i64, outcome)
                .prop_map(|(order, events, outcome)| Step::Change { order, events, outcome }),
            2 => (order.clone(), any::<bool>()).prop_map(|(order, rejects)| Step::SetRejecting { order, rejects }),
            6 => Just(Step::Relay),
            1 => Just(Step::Outage),
            2 => order.clone().prop_map(|order| Step::Retry { order }),
            2 => order.clone().prop_map(|order| Step::Replace { order }),
            2 => order.prop_map(|order| Step::Skip { order }),
            1 => Just(Step::Cleanup),
            1 => Just(Step::Replay),
        ]
        .boxed()
    }

    fn preconditions(state: &Self, step: &Step) -> bool {
        match *step {
            Step::Retry { order } | Step::Replace { order } | Step::Skip { order } => {
                state.orders[order].is_quarantined
            }
            Step::Outage => state.orders.iter().any(OrderState::is_ready),
            // The replay would wait for a relay to publish the pending events.
            Step::Replay => !state.orders.iter().any(OrderState::is_ready),
            Step::Change { .. } | Step::SetRejecting { .. } | Step::Relay | Step::Cleanup => true,
        }
    }

    fn apply(mut state: Self, step: &Step) -> Self {
        let (published, held) = (state.published(), state.held());
        match *step {
            Step::Change { order, events, outcome: TxOutcome::Commit } => {
                let expected = &mut state.orders[order];
                expected.events.extend((0..events).map(|_| Payload::Cents(1)));
            }
            Step::Change { .. } | Step::Outage => {}
            Step::SetRejecting { order, rejects } => state.orders[order].rejects = rejects,
            Step::Relay => state.orders.iter_mut().for_each(OrderState::publish),
            Step::Retry { order } => state.orders[order].is_quarantined = false,
            Step::Replace { order } => state.repair(order, Payload::Cents(REPLACED_CENTS)),
            Step::Skip { order } => state.repair(order, Payload::SkipMarker),
            Step::Cleanup => state.orders.iter_mut().for_each(|expected| expected.cleaned = expected.published),
            Step::Replay => {
                state.duplicates +=
                    state.orders.iter().map(|expected| expected.published - expected.cleaned).sum::<usize>();
            }
        }
        state.sent = state.published() - published;
        state.quarantined = state.held().saturating_sub(held);
        state
    }
}

impl Reference {
    fn repair(&mut self, order: usize, payload: Payload) {
        let expected = &mut self.orders[order];
        expected.events[expected.published] = payload;
        expected.is_quarantined = false;
    }
}
