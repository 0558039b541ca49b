//! What a line should have done after any program of commands, without a database, a relay or a broker.

use proptest::prelude::*;
use proptest_state_machine::ReferenceStateMachine;

pub const ORDERS: usize = 3;

/// How a change ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Commit,
    /// Its transaction fails after the save.
    Undo,
    /// Its future is dropped after the save.
    Cut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Events of one order, from one transaction: the first of all places it, the others raise it.
    Change {
        order: usize,
        events: i64,
        end: End,
    },
    /// The broker takes, or does not take, events of this order from now on.
    Mood {
        order: usize,
        refuses: bool,
    },
    /// A relay runs until it has nothing to do.
    Relay,
    /// A relay runs until it finds that the broker is away.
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

/// What the broker is told of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    Cents(i64),
    /// It was skipped.
    Marker,
}

#[derive(Clone, Debug, Default)]
pub struct Line {
    /// Of committed events.
    pub events: Vec<Told>,
    pub published: usize,
    /// The first ones that the log does not have any more.
    pub cleaned: usize,
    pub refuses: bool,
    /// The next waits for a repair.
    pub is_quarantined: bool,
}

impl Line {
    pub fn total(&self) -> i64 {
        i64::try_from(self.events.len()).unwrap()
    }

    /// A relay would send something of it.
    pub fn is_ready(&self) -> bool {
        !self.is_quarantined && self.published < self.events.len()
    }

    fn send(&mut self) {
        while self.is_ready() {
            // A marker is taken by every broker here.
            if self.refuses && self.events[self.published] != Told::Marker {
                self.is_quarantined = true;
            } else {
                self.published += 1;
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Reference {
    pub orders: [Line; ORDERS],
    /// Events that were sent once more.
    pub copies: usize,
    /// The step changes these by so much.
    pub sent: usize,
    pub quarantined: usize,
}

impl Reference {
    fn published(&self) -> usize {
        self.orders.iter().map(|line| line.published).sum()
    }

    fn held(&self) -> usize {
        self.orders.iter().filter(|line| line.is_quarantined).count()
    }
}

/// What a replaced payload says.
pub const REPLACED: i64 = 1_000;

impl ReferenceStateMachine for Reference {
    type State = Self;
    type Transition = Step;

    fn init_state() -> BoxedStrategy<Self> {
        Just(Self::default()).boxed()
    }

    fn transitions(_: &Self) -> BoxedStrategy<Step> {
        let order = 0..ORDERS;
        let end = prop_oneof![4 => Just(End::Commit), 1 => Just(End::Undo), 1 => Just(End::Cut)];
        prop_oneof![
            8 => (order.clone(), 1..4_i64, end).prop_map(|(order, events, end)| Step::Change { order, events, end }),
            2 => (order.clone(), any::<bool>()).prop_map(|(order, refuses)| Step::Mood { order, refuses }),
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
            Step::Outage => state.orders.iter().any(Line::is_ready),
            // It would wait for the relay.
            Step::Replay => !state.orders.iter().any(Line::is_ready),
            Step::Change { .. } | Step::Mood { .. } | Step::Relay | Step::Cleanup => true,
        }
    }

    fn apply(mut state: Self, step: &Step) -> Self {
        let (published, held) = (state.published(), state.held());
        match *step {
            Step::Change { order, events, end: End::Commit } => {
                let line = &mut state.orders[order];
                line.events.extend((0..events).map(|_| Told::Cents(1)));
            }
            Step::Change { .. } | Step::Outage => {}
            Step::Mood { order, refuses } => state.orders[order].refuses = refuses,
            Step::Relay => state.orders.iter_mut().for_each(Line::send),
            Step::Retry { order } => state.orders[order].is_quarantined = false,
            Step::Replace { order } => state.repaired(order, Told::Cents(REPLACED)),
            Step::Skip { order } => state.repaired(order, Told::Marker),
            Step::Cleanup => state.orders.iter_mut().for_each(|line| line.cleaned = line.published),
            Step::Replay => {
                state.copies += state.orders.iter().map(|line| line.published - line.cleaned).sum::<usize>();
            }
        }
        state.sent = state.published() - published;
        state.quarantined = state.held().saturating_sub(held);
        state
    }
}

impl Reference {
    fn repaired(&mut self, order: usize, told: Told) {
        let line = &mut self.orders[order];
        line.events[line.published] = told;
        line.is_quarantined = false;
    }
}
