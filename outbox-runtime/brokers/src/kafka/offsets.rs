//! Derives committable offsets from out-of-order acknowledgements.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Ascending `(offset, is_acked)` pairs by topic and partition.
///
/// Of consecutive acknowledged offsets only the last is kept. This bounds memory use when an earlier offset stays
/// unacknowledged for a long time.
type DeliveredOffsets = HashMap<(String, i32), VecDeque<(i64, bool)>>;

/// Tracks unacknowledged deliveries in the assigned partitions.
#[derive(Debug, Default)]
pub(super) struct OffsetTracker(Mutex<DeliveredOffsets>);

impl OffsetTracker {
    fn lock(&self) -> MutexGuard<'_, DeliveredOffsets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a delivery. Must be called in delivery order.
    pub(super) fn record_delivery(&self, topic: &str, partition: i32, offset: i64) {
        let mut partitions = self.lock();
        let delivered = partitions.entry((topic.to_owned(), partition)).or_default();
        if delivered.back().is_some_and(|(last, _)| *last >= offset) {
            // The partition was rewound, so the later offsets will be redelivered too.
            delivered.retain(|(tracked, _)| *tracked < offset);
        }
        delivered.push_back((offset, false));
    }

    /// Records an acknowledgement. If this extends the partition's fully acknowledged prefix, returns the last offset
    /// of that prefix.
    pub(super) fn acknowledge(&self, topic: &str, partition: i32, offset: i64) -> Option<i64> {
        let mut partitions = self.lock();
        let delivered = partitions.get_mut(&(topic.to_owned(), partition))?;
        let index = delivered.binary_search_by_key(&offset, |(tracked, _)| *tracked).ok()?;
        delivered.get_mut(index)?.1 = true;
        let is_acked = |index: usize| delivered.get(index).is_some_and(|(_, is_acked)| *is_acked);
        let (previous_acked, next_acked) = (index > 0 && is_acked(index - 1), is_acked(index + 1));
        if next_acked {
            delivered.remove(index);
        }
        if previous_acked {
            delivered.remove(index - 1);
        }
        let mut committable = None;
        while let Some((offset, true)) = delivered.front() {
            committable = Some(*offset);
            delivered.pop_front();
        }
        committable
    }

    /// Records that the client has read up to `offset`, which it may have skipped without a delivery. Returns the last
    /// offset of the acknowledged prefix if that includes `offset`.
    pub(super) fn record_read(&self, topic: &str, partition: i32, offset: i64) -> Option<i64> {
        let mut partitions = self.lock();
        let Some(delivered) = partitions.get_mut(&(topic.to_owned(), partition)) else { return Some(offset) };
        match delivered.back_mut() {
            None => return Some(offset),
            Some((last, _)) if *last >= offset => {}
            Some((last, true)) => *last = offset,
            Some(_) => delivered.push_back((offset, true)),
        }
        None
    }

    /// Discards the state of a partition that was assigned or revoked.
    pub(super) fn reset(&self, topic: &str, partition: i32) {
        self.lock().remove(&(topic.to_owned(), partition));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_stops_before_first_unacknowledged_offset() {
        let offsets = OffsetTracker::default();
        for offset in [3, 4, 7, 8] {
            offsets.record_delivery("t", 0, offset);
        }
        assert_eq!(offsets.acknowledge("t", 0, 4), None);
        assert_eq!(offsets.acknowledge("t", 0, 8), None);
        assert_eq!(offsets.acknowledge("t", 0, 3), Some(4));
        assert_eq!(offsets.acknowledge("t", 0, 3), None, "duplicate acknowledgement");
        assert_eq!(offsets.acknowledge("t", 1, 7), None, "unassigned partition");
        offsets.record_delivery("t", 0, 7);
        assert_eq!(offsets.acknowledge("t", 0, 7), Some(7), "8 was delivered before the rewind");
        offsets.record_delivery("t", 0, 8);
        offsets.reset("t", 0);
        assert_eq!(offsets.acknowledge("t", 0, 8), None);
    }

    #[test]
    fn skipped_offset_is_committed_after_earlier_deliveries() {
        let offsets = OffsetTracker::default();
        assert_eq!(offsets.record_read("t", 0, 2), Some(2), "no delivery since the assignment");
        offsets.record_delivery("t", 0, 3);
        for offset in [3, 4, 4, 6] {
            assert_eq!(offsets.record_read("t", 0, offset), None);
        }
        assert_eq!(offsets.acknowledge("t", 0, 3), Some(6));
        assert_eq!(offsets.record_read("t", 0, 7), Some(7));
    }

    #[test]
    fn consecutive_acknowledged_offsets_are_merged() {
        let offsets = OffsetTracker::default();
        (0..1_000).for_each(|offset| offsets.record_delivery("t", 0, offset));
        for offset in (1..1_000_i32).step_by(2).chain((2..1_000).step_by(2).rev()) {
            assert_eq!(offsets.acknowledge("t", 0, offset.into()), None);
        }
        assert_eq!(offsets.lock().values().map(VecDeque::len).sum::<usize>(), 2);
        assert_eq!(offsets.acknowledge("t", 0, 0), Some(999));
        assert_eq!(offsets.lock().values().map(VecDeque::len).sum::<usize>(), 0);
    }
}
