//! Sets of one aggregate's events, identified by sequence number.

/// A bit set of the sequence numbers 1 to 7.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Events(u8);

impl Events {
    pub(crate) fn one(sequence: u8) -> Self {
        Self(1 << sequence)
    }

    pub(crate) fn contains(self, sequence: u8) -> bool {
        self.0 & (1 << sequence) != 0
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn insert(&mut self, sequence: u8) {
        self.0 |= 1 << sequence;
    }

    /// Removes `sequence` and returns whether it was present.
    pub(crate) fn remove(&mut self, sequence: u8) -> bool {
        let was_present = self.contains(sequence);
        self.0 &= !(1 << sequence);
        was_present
    }

    pub(crate) fn union(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    pub(crate) fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }

    pub(crate) fn intersection(self, others: Self) -> Self {
        Self(self.0 & others.0)
    }

    pub(crate) fn first(self) -> Option<u8> {
        self.iter().next()
    }

    pub(crate) fn last(self) -> Option<u8> {
        self.iter().last()
    }

    /// Iterates in ascending order.
    pub(crate) fn iter(self) -> impl Iterator<Item = u8> {
        (1..8).filter(move |sequence| self.contains(*sequence))
    }
}
