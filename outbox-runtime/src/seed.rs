//! The meaning of an exploration's seeds, and the faults that they inject into the application's own calls.
//!
//! A developer repeats a failing seed without the seeds that ran before it, so its number alone determines its meaning.
//! Saves and fakes have no reference to the test, and find the state of the run through their runtime
//! (`clock/test_run.rs`).
//!
//! The order of deliveries is chosen in `testing/service/schedule.rs`.

use std::{
    collections::{HashMap, HashSet},
    mem,
};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::clock::test_run;

const FIRST_READER_SEED: u64 = 9;
pub(crate) const FIRST_RANDOM_SEED: u64 = 100;

/// A point at which a seed can inject a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Hazard {
    /// A step fails before its call.
    Step,
    /// A timer fires just before it is cancelled or replaced.
    Timer,
    /// `should_fail` returns `true`.
    Fake,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    OldestFirst,
    /// Also reverses the consumers, runs the projections last, and makes every reader late.
    NewestFirst,
    /// Also rolls back each `transact` once, and runs the projections first, so that they see every intermediate state.
    AllFaults,
    /// Loses responses without rollbacks, which would repeat a call whose error a closure has ignored. Also makes
    /// every reader late.
    NewestSequenceFirst,
    Always(Hazard),
    /// Every reader is late in every second `elapse`. If they were always late, the stock for a test's orders might
    /// never arrive, and its rules would hold because all orders are refused.
    Alternating {
        starts_late: bool,
    },
    /// The reader with this index is always late.
    LateReader(usize),
    Random,
}

impl Strategy {
    pub(crate) fn of(seed: u64) -> Self {
        match seed {
            0 => Self::OldestFirst,
            1 => Self::NewestFirst,
            2 => Self::AllFaults,
            3 => Self::NewestSequenceFirst,
            4 => Self::Always(Hazard::Step),
            5 => Self::Always(Hazard::Timer),
            6 => Self::Always(Hazard::Fake),
            7 | 8 => Self::Alternating { starts_late: seed == 7 },
            FIRST_READER_SEED..FIRST_RANDOM_SEED => {
                usize::try_from(seed - FIRST_READER_SEED).map_or(Self::Random, Self::LateReader)
            }
            _ => Self::Random,
        }
    }
}

/// The names that a test has exempted from faults.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exemptions(Vec<String>);

impl Exemptions {
    pub(crate) fn add(&mut self, pattern: &str) {
        self.0.push(pattern.to_owned());
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start)))
    }
}

/// The faults of one run, and the features that the test has used in it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) best_effort: Exemptions,
    pub(crate) harmless_timers: Exemptions,
    /// The numbers of the timer races that must not be lost.
    pub(crate) spared_races: HashSet<u64>,
    /// Set from the start of the first service until the test's closure returns.
    pub(crate) is_active: bool,
    /// How often the run has reached each hazard.
    pub(crate) encounters: HashMap<Hazard, u64>,
    /// The highest number of readers during an `elapse`, or when a handler has erased an aggregate.
    pub(crate) readers: usize,
    /// The faults that are not in the trace yet.
    pub(crate) notes: Vec<String>,
}

impl Plan {
    /// Counts an encounter with `hazard`. Returns its number if the seed injects the fault.
    pub(crate) fn inject(&mut self, hazard: Hazard) -> Option<u64> {
        let number = *self.encounters.entry(hazard).and_modify(|count| *count += 1).or_insert(1);
        let is_injected = match Strategy::of(self.seed) {
            // Each pair of seeds makes opposite choices, so that both outcomes of a first call are tested.
            Strategy::Random => {
                xxh3_64_with_seed(format!("{hazard:?} {number}").as_bytes(), self.seed / 2) % 2 == self.seed % 2
            }
            strategy => strategy == Strategy::Always(hazard),
        };
        is_injected.then_some(number)
    }
}

/// Calls `access` with the plan, if an exploration is injecting faults. It must not call [`test_run::with`].
pub(crate) fn with_plan<R>(access: impl FnOnce(&mut Plan) -> R) -> Option<R> {
    test_run::with(|plan: &mut Plan| plan.is_active.then(|| access(plan))).flatten()
}

pub(crate) fn set_active(is_active: bool) {
    test_run::with(|plan: &mut Plan| plan.is_active = is_active);
}

pub(crate) fn inject(hazard: Hazard) -> bool {
    with_plan(|plan| plan.inject(hazard)).flatten().is_some()
}

/// Returns whether each `transact` must be rolled back once.
pub(crate) fn rolls_back_transactions() -> bool {
    with_plan(|plan| Strategy::of(plan.seed) == Strategy::AllFaults).unwrap_or(false)
}

pub(crate) fn is_best_effort(name: &str) -> bool {
    with_plan(|plan| plan.best_effort.contains(name)).unwrap_or(false)
}

/// Adds a fault to the trace.
pub(crate) fn note(fault: &str) {
    with_plan(|plan| plan.notes.push(format!("  fault: {fault}")));
}

pub(crate) fn take_notes() -> Vec<String> {
    test_run::with(|plan: &mut Plan| mem::take(&mut plan.notes)).unwrap_or_default()
}
