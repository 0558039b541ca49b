//! Selects the seeds of an exploration, and skips those that would change nothing.

use std::{collections::HashSet, mem};

use super::error::TestError;
use crate::{
    aggregate::races::impossible_race,
    clock::test_run::{self, TestRun},
    seed::{FIRST_RANDOM_SEED, Hazard, Plan, Strategy},
};

const DEFAULT_RANDOM_SEEDS: u64 = 2;

pub(super) struct Seeds {
    /// The plan of the next run.
    plan: Plan,
    /// The number of seeds left, if the test has set one.
    remaining: Option<u64>,
    /// The hazards that any run has reached.
    hazards: HashSet<Hazard>,
    /// The highest number of readers during any `elapse`.
    readers: usize,
}

impl Seeds {
    pub(super) fn new(plan: Plan, count: Option<u64>, only: Option<u64>) -> Self {
        Self {
            plan: Plan { seed: only.unwrap_or(0), ..plan },
            remaining: if only.is_some() { Some(1) } else { count },
            hazards: HashSet::new(),
            readers: 0,
        }
    }

    /// Starts the next run, if any, and returns it with its seed.
    pub(super) fn start_next(&self) -> Result<Option<(u64, TestRun)>, TestError> {
        let seed = self.plan.seed;
        if self.remaining.map_or(seed >= FIRST_RANDOM_SEED + DEFAULT_RANDOM_SEEDS, |count| count == 0) {
            return Ok(None);
        }
        let run = TestRun::begin()
            .ok_or_else(|| TestError::Invalid("another exploration is running on this runtime".into()))?;
        test_run::with(|plan: &mut Plan| plan.clone_from(&self.plan));
        Ok(Some((seed, run)))
    }

    /// Takes the result of the current run. Returns its error, unless the seed has to be repeated.
    pub(super) fn finish(&mut self, mut result: Result<(), TestError>) -> Result<(), TestError> {
        let Plan { encounters, readers, notes, .. } = test_run::with(mem::take::<Plan>).unwrap_or_default();
        if let Err(TestError::Seed { transcript, .. }) = &mut result {
            if impossible_race().is_some_and(|race| self.plan.spared_races.insert(race)) {
                return Ok(());
            }
            transcript.add_notes(notes);
        }
        self.hazards.extend(encounters.into_keys());
        self.readers = self.readers.max(readers);
        self.remaining = self.remaining.map(|count| count.saturating_sub(1));
        self.plan.spared_races.clear();
        self.plan.seed = self.plan.seed.saturating_add(1);
        while !self.is_useful(self.plan.seed) {
            self.plan.seed += 1;
        }
        result
    }

    fn is_useful(&self, seed: u64) -> bool {
        match Strategy::of(seed) {
            Strategy::Always(hazard) => self.hazards.contains(&hazard),
            Strategy::Alternating { .. } => self.readers > 0,
            Strategy::LateReader(index) => self.readers > index.max(1),
            _ => true,
        }
    }
}
