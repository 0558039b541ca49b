//! The choices of a seed: the next delivery, its faults, its batch and the late readers. Performs no I/O.
//!
//! A failing seed must repeat its choices, but IDs can differ between runs. The choices therefore depend on the order
//! in which events appeared, and never on an ID or its hash.

use std::{cmp::Reverse, collections::HashMap};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{consumer::base::probe::Faults, seed::Strategy};

/// A delivery that production could run next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) worker: usize,
    pub(super) is_projection: bool,
    /// The place in the worker's queue.
    pub(super) index: usize,
    pub(super) key: &'a str,
    /// The event's number.
    pub(super) number: usize,
    /// The number of the last queued event that has to wait for this one, or else its own.
    pub(super) last_number: usize,
}

#[derive(Debug)]
pub(super) struct Schedule {
    seed: u64,
    draws: u64,
    /// The number of calls of `elapse`.
    gaps: u64,
    strategy: Strategy,
    is_rebuild: bool,
    /// By worker and ordering key. Independent choices would rarely delay one aggregate for long.
    priorities: HashMap<(usize, String), u64>,
}

impl Schedule {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, draws: 0, gaps: 0, strategy: Strategy::of(seed), is_rebuild: false, priorities: HashMap::new() }
    }

    /// Returns the schedule of a checked rebuild, which has full batches and no faults.
    pub(super) fn for_rebuild() -> Self {
        Self { is_rebuild: true, ..Self::new(0) }
    }

    pub(super) fn is_rebuild(&self) -> bool {
        self.is_rebuild
    }

    pub(super) fn reorders(&self) -> bool {
        matches!(self.strategy, Strategy::NewestFirst | Strategy::NewestSequenceFirst | Strategy::Random)
    }

    /// Returns whether an erasure precedes the publication of the events that are queued on the broker. A broker keeps
    /// the original of an event that it has already received, so an exploration needs both cases.
    pub(super) fn is_relay_late(&self) -> bool {
        match self.strategy {
            Strategy::Alternating { .. } => false,
            Strategy::Random => self.seed.is_multiple_of(2),
            _ => true,
        }
    }

    /// Returns the worker and index of the chosen candidate.
    pub(super) fn choose(&mut self, candidates: &[Candidate<'_>]) -> Option<(usize, usize)> {
        let all = candidates.iter();
        let chosen = match self.strategy {
            Strategy::OldestFirst | Strategy::Always(_) | Strategy::Alternating { .. } => {
                all.min_by_key(|next| (next.number, !next.is_projection))
            }
            Strategy::NewestFirst => all.max_by_key(|next| (!next.is_projection, next.number, next.worker)),
            Strategy::AllFaults => all.min_by_key(|next| (!next.is_projection, next.number)),
            Strategy::NewestSequenceFirst => all.min_by_key(|next| Reverse(next.last_number)),
            Strategy::LateReader(late) => all.min_by_key(|next| (next.worker == late, next.number)),
            Strategy::Random => all.max_by_key(|next| self.priority(next)),
        }?;
        if self.one_in(3) {
            self.priorities.remove(&(chosen.worker, chosen.key.to_owned()));
        }
        Some((chosen.worker, chosen.index))
    }

    /// Returns the indexes of the workers that do nothing during the next `elapse`.
    pub(super) fn late_workers(&mut self, count: usize) -> Vec<usize> {
        self.gaps += 1;
        match self.strategy {
            Strategy::NewestFirst | Strategy::NewestSequenceFirst => (0..count).collect(),
            Strategy::Alternating { starts_late } if starts_late != self.gaps.is_multiple_of(2) => (0..count).collect(),
            Strategy::LateReader(index) => vec![index],
            Strategy::Random => match self.draw() % 3 {
                0 => Vec::new(),
                1 => (0..count).collect(),
                _ => (0..count).max_by_key(|_| self.draw()).into_iter().collect(),
            },
            _ => Vec::new(),
        }
    }

    pub(super) fn faults(&mut self) -> Faults {
        Faults {
            rolls_back: self.strategy == Strategy::AllFaults || self.one_in(4),
            loses_responses: matches!(self.strategy, Strategy::AllFaults | Strategy::NewestSequenceFirst)
                || self.one_in(3),
            discards_failure: false,
        }
    }

    pub(super) fn duplicates(&mut self) -> bool {
        self.strategy == Strategy::AllFaults || self.one_in(8)
    }

    pub(super) fn batch_size(&mut self, limit: usize) -> usize {
        if self.strategy == Strategy::NewestFirst || self.one_in(3) {
            1
        } else if self.one_in(2) {
            limit.min(2)
        } else {
            limit
        }
    }

    fn priority(&mut self, candidate: &Candidate<'_>) -> u64 {
        let new = self.draw();
        *self.priorities.entry((candidate.worker, candidate.key.to_owned())).or_insert(new)
    }

    /// Always returns `false` for a systematic seed.
    fn one_in(&mut self, count: u64) -> bool {
        self.strategy == Strategy::Random && self.draw().is_multiple_of(count)
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed)
    }
}
