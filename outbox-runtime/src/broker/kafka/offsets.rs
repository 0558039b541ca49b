//! How far a partition with one cursor is done: up to the lowest offset that is not.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Of each partition the offsets that were delivered, and whether they are done. Of those that are done one after another only
/// the last is kept: one that is not may stand before them for days.
type Taken = HashMap<(String, i32), VecDeque<(i64, bool)>>;

/// Offsets of the partitions that are ours.
#[derive(Debug, Default)]
pub(super) struct Offsets(Mutex<Taken>);

impl Offsets {
    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// It was delivered, after those before it.
    pub(super) fn taken(&self, topic: &str, partition: i32, offset: i64) {
        let mut all = self.lock();
        let taken = all.entry((topic.to_owned(), partition)).or_default();
        if taken.back().is_some_and(|(last, _)| *last >= offset) {
            // The broker has gone back.
            taken.retain(|(known, _)| *known < offset);
        }
        taken.push_back((offset, false));
    }

    /// It is done. `Some`: so is everything up to this offset, which was not before.
    pub(super) fn done(&self, topic: &str, partition: i32, offset: i64) -> Option<i64> {
        let mut all = self.lock();
        let taken = all.get_mut(&(topic.to_owned(), partition))?;
        let at = taken.binary_search_by_key(&offset, |(known, _)| *known).ok()?;
        taken.get_mut(at)?.1 = true;
        let is_done = |at: usize| taken.get(at).is_some_and(|(_, is_done)| *is_done);
        let (follows, is_followed) = (at > 0 && is_done(at - 1), is_done(at + 1));
        if is_followed {
            taken.remove(at);
        }
        if follows {
            taken.remove(at - 1);
        }
        let mut reached = None;
        while let Some((offset, true)) = taken.front() {
            reached = Some(*offset);
            taken.pop_front();
        }
        reached
    }

    /// The partition is somebody else's, or begins anew.
    pub(super) fn forget(&self, topic: &str, partition: i32) {
        self.lock().remove(&(topic.to_owned(), partition));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cursor_stops_before_the_lowest_that_is_not_done() {
        let offsets = Offsets::default();
        for offset in [3, 4, 7, 8] {
            offsets.taken("t", 0, offset);
        }
        assert_eq!(offsets.done("t", 0, 4), None);
        assert_eq!(offsets.done("t", 0, 8), None);
        assert_eq!(offsets.done("t", 0, 3), Some(4));
        assert_eq!(offsets.done("t", 0, 3), None, "told twice");
        assert_eq!(offsets.done("t", 1, 7), None, "not ours");
        offsets.taken("t", 0, 7);
        assert_eq!(offsets.done("t", 0, 7), Some(7), "8 was delivered before the broker went back");
        offsets.taken("t", 0, 8);
        offsets.forget("t", 0);
        assert_eq!(offsets.done("t", 0, 8), None);
    }

    #[test]
    fn one_that_is_not_done_keeps_little_in_memory() {
        let offsets = Offsets::default();
        (0..1_000).for_each(|offset| offsets.taken("t", 0, offset));
        for offset in (1..1_000_i32).step_by(2).chain((2..1_000).step_by(2).rev()) {
            assert_eq!(offsets.done("t", 0, offset.into()), None);
        }
        assert_eq!(offsets.lock().values().map(VecDeque::len).sum::<usize>(), 2);
        assert_eq!(offsets.done("t", 0, 0), Some(999));
        assert_eq!(offsets.lock().values().map(VecDeque::len).sum::<usize>(), 0);
    }
}
