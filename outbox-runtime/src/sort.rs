//! Sorting that is compiled once.
//!
//! The standard library compiles its whole algorithm for each closure that is passed to `sort_by_key`, and for each
//! iterator that is collected into a `BTreeMap`.

use std::cmp::Ordering;

/// Like `slice::sort_by_cached_key`. The sort is stable.
pub(crate) fn by_key<T, K: Ord>(items: &mut [T], mut key: impl FnMut(&T) -> K) {
    if items.len() < 2 {
        return;
    }
    let mut keys = Vec::with_capacity(items.len());
    for item in &*items {
        keys.push(key(item));
    }
    for (index, other) in swaps(keys.len(), &|left, right| keys.get(left).cmp(&keys.get(right))) {
        items.swap(index, other);
    }
}

/// Returns the swaps that sort `len` items. `compare` receives their original indices.
fn swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> impl Iterator<Item = (usize, usize)> + use<> {
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|&left, &right| compare(left, right));
    let mut swaps = Vec::with_capacity(len);
    for mut source in sources {
        // If its place has been filled, the item was moved by that swap.
        while let Some(&moved_to) = swaps.get(source) {
            source = moved_to;
        }
        swaps.push(source);
    }
    swaps.into_iter().enumerate()
}

pub(crate) trait CollectMap: Iterator + Sized {
    /// Like `collect`, but inserts the entries one at a time, which needs no sort.
    fn collect_map<M: Default + Extend<Self::Item>>(self) -> M {
        let mut map = M::default();
        map.extend(self);
        map
    }
}

impl<I: Iterator> CollectMap for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_like_the_stable_sort() {
        let mut random = fastrand::Rng::with_seed(1);
        for len in 0..100 {
            let mut items: Vec<(u8, usize)> = (0..len).map(|index| (random.u8(..10), index)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);
            by_key(&mut items, |item| item.0);
            assert_eq!(items, expected);
        }
    }
}
