//! A compact record of the last event that a pass admitted for each aggregate.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;

use crate::event::EventContext;

/// The number of aggregates at which the cache is cleared. Takes 2.4 MB. A miss only costs a predecessor check.
const CAPACITY: usize = 220_000;
const SEQUENCE_MASK: u64 = 0xff_ffff;

/// Stores eight bytes per aggregate: 40 bits of a keyed hash of the pass and aggregate, and 24 bits of the sequence.
///
/// An entry's position in the table adds about 18 bits of the hash. A false positive only matters if the predecessor
/// also committed late, and affects about one in 10^12 late commits. The table is allocated once and never resized.
#[derive(Debug, Default)]
pub(super) struct LastSequenceCache {
    entries: HashTable<u64>,
    hasher: RandomState,
}

impl LastSequenceCache {
    /// Returns whether the aggregate's last event in `pass` immediately precedes `event`.
    pub(super) fn has_predecessor(&self, pass: u64, event: &EventContext) -> bool {
        let hash = self.hash(pass, event);
        self.entries.find(hash, |entry| *entry == pack(hash, event.aggregate_sequence - 1)).is_some()
    }

    pub(super) fn insert(&mut self, pass: u64, event: &EventContext) {
        let hash = self.hash(pass, event);
        let packed = pack(hash, event.aggregate_sequence);
        if let Some(entry) = self.entries.find_mut(hash, |entry| (*entry ^ hash) & !SEQUENCE_MASK == 0) {
            *entry = packed;
            return;
        }
        if self.entries.len() >= CAPACITY {
            self.entries.clear();
        }
        if self.entries.capacity() < CAPACITY {
            self.entries = HashTable::with_capacity(CAPACITY);
        }
        // The table has space, so it never calls the rehash function.
        self.entries.insert_unique(hash, packed, |entry| *entry);
    }

    /// Invalidates the aggregate's entry if it is `event`. The slot stays occupied because tombstones cause resizing.
    pub(super) fn remove(&mut self, pass: u64, event: &EventContext) {
        let hash = self.hash(pass, event);
        if let Some(entry) = self.entries.find_mut(hash, |entry| *entry == pack(hash, event.aggregate_sequence)) {
            *entry = 0;
        }
    }

    fn hash(&self, pass: u64, event: &EventContext) -> u64 {
        let key = event.ordering_key();
        self.hasher.hash_one((pass, key.name, key.id))
    }
}

fn pack(hash: u64, sequence: i64) -> u64 {
    (hash & !SEQUENCE_MASK) | (sequence.cast_unsigned() & SEQUENCE_MASK)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::relay) fn order(id: usize, aggregate_sequence: i64) -> EventContext {
        EventContext {
            event_id: uuid::Uuid::from_u64_pair(id as u64, aggregate_sequence.cast_unsigned()),
            aggregate_type: "order".into(),
            aggregate_id: id.to_string(),
            aggregate_sequence,
            ..EventContext::default()
        }
    }

    #[test]
    fn only_the_last_sequence_of_each_aggregate_matches() {
        let mut cache = LastSequenceCache::default();
        for sequence in 1..=3 {
            (0..1_000).for_each(|id| cache.insert(7, &order(id, sequence)));
        }
        for sequence in 2..=5 {
            assert!((0..1_000).all(|id| cache.has_predecessor(7, &order(id, sequence)) == (sequence == 4)));
        }
        assert!(!cache.has_predecessor(8, &order(1, 4)));
        assert!(!cache.has_predecessor(7, &EventContext { aggregate_type: "cart".into(), ..order(1, 4) }));
        cache.remove(7, &order(1, 2));
        assert!(cache.has_predecessor(7, &order(1, 4)));
        cache.remove(7, &order(1, 3));
        assert!(!cache.has_predecessor(7, &order(1, 4)) && cache.has_predecessor(7, &order(2, 4)));
    }

    #[test]
    fn full_cache_is_cleared_instead_of_resized() {
        let mut cache = LastSequenceCache::default();
        cache.insert(1, &order(usize::MAX, 1));
        let capacity = cache.entries.capacity();
        for id in 0..CAPACITY + 10 {
            cache.insert(1, &order(id, 1));
            cache.remove(1, &order(id / 2, 1));
        }
        assert_eq!(cache.entries.capacity(), capacity);
        assert!(!cache.has_predecessor(1, &order(usize::MAX, 2)));
        assert!(cache.has_predecessor(1, &order(CAPACITY + 9, 2)) && cache.entries.len() < 100);
    }
}
