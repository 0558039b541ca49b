//! Runs the model checker.

use stateright::{Checker as _, Model as _};

use crate::{config::Config, invariant::Invariant, mutation::Mutation, protocol::Protocol, trace::describe};

/// The result of a check.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The number of distinct states visited.
    pub states: usize,
    /// The maximum search depth, in steps.
    pub depth: usize,
    /// The first violation found. With a mutation, it is also the shortest.
    pub counterexample: Option<Counterexample>,
}

/// A sequence of steps that violates an invariant.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The violated invariant.
    pub invariant: Invariant,
    /// A description of each step.
    pub steps: Vec<String>,
}

/// Explores the reachable states. With a mutation, stops at the first violation.
pub fn check(config: Config, mutation: Option<Mutation>) -> Outcome {
    let threads = if mutation.is_some() { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) };
    let protocol = Protocol { config, mutation };
    let checker = protocol.checker().threads(threads).spawn_bfs().join();
    let counterexample = checker.discoveries().into_values().next().map(|path| {
        let invariant = path.last_state().violation.unwrap_or(Invariant::Progress);
        let states = path.clone().into_states();
        let steps = path.into_actions().into_iter().zip(states.windows(2));
        let descriptions = steps.filter_map(|(step, states)| Some(describe(states.first()?, step, states.last()?)));
        Counterexample { invariant, steps: descriptions.collect() }
    });
    Outcome { states: checker.unique_state_count(), depth: checker.max_depth(), counterexample }
}
