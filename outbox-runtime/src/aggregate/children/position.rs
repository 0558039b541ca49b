//! Chooses positions that store a list's order, and an order of updates that a unique index accepts.

use std::collections::HashMap;

/// The position with which a child enters the save.
#[derive(Clone, Copy, Debug)]
pub(super) enum Given {
    /// The child already had a position in this list.
    Stored(i128),
    /// Any other child. The value may be arbitrary.
    Proposed(Option<i128>),
}

/// Returns strictly ascending positions. `lowest` is the first position of the loaded list.
///
/// Stored children exchange their positions, so that a list keeps its origin and spacing.
pub(super) fn assign(list: &[Given], lowest: Option<i128>) -> Vec<i128> {
    let mut slots: Vec<_> =
        list.iter().filter_map(|given| if let Given::Stored(slot) = given { Some(*slot) } else { None }).collect();
    slots.sort_unstable();
    let mut slots = slots.into_iter().peekable();
    let mut positions: Vec<i128> = Vec::with_capacity(list.len());
    for given in list {
        let wanted = match given {
            Given::Stored(_) => slots.next(),
            Given::Proposed(value) => value.filter(|value| slots.peek().is_none_or(|next| value < next)),
        };
        let least = positions.last().map(|previous| previous + 1);
        positions.push(wanted.max(least).or(lowest).unwrap_or(0));
    }
    positions
}

/// A parent's index and a position.
pub(super) type Slot = (usize, i128);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PositionWrite {
    /// Moves the row to an unused position, which breaks a cycle. One row at a time is there.
    Vacate(usize),
    Update(usize),
}

/// Orders the updates of rows, given their old and new slots, so that each finds its new slot free.
pub(super) fn order_updates(rows: &[(Option<Slot>, Option<Slot>)]) -> Vec<PositionWrite> {
    let occupants: HashMap<_, _> = rows.iter().enumerate().filter_map(|(row, (old, _))| Some(((*old)?, row))).collect();
    let mut waiting: HashMap<_, _> = rows.iter().map(|(_, new)| *new).enumerate().collect();
    let mut steps = Vec::new();
    for first in 0..rows.len() {
        let mut chain = Vec::new();
        let mut next = Some(first);
        while let Some((row, slot)) = next.and_then(|row| waiting.remove_entry(&row)) {
            chain.push(PositionWrite::Update(row));
            next = slot.and_then(|slot| occupants.get(&slot).copied());
        }
        if chain.len() > 1 && next == Some(first) {
            steps.push(PositionWrite::Vacate(first));
        }
        steps.extend(chain.into_iter().rev());
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::{Given::*, PositionWrite::*, *};

    #[test]
    fn lists_keep_their_origin_and_spacing() {
        assert_eq!(assign(&[Stored(30), Stored(20), Stored(10)], Some(10)), [10, 20, 30]);
        assert_eq!(
            assign(&[Stored(10), Proposed(Some(0)), Stored(20), Proposed(Some(40))], Some(10)),
            [10, 11, 20, 40]
        );
        assert_eq!(assign(&[Proposed(Some(9)), Stored(2), Stored(3)], Some(1)), [1, 2, 3]);
        assert_eq!(assign(&[Proposed(Some(0)), Stored(0), Stored(5)], Some(0)), [0, 1, 5]);
        assert_eq!(assign(&[Proposed(None), Proposed(None)], None), [0, 1]);
    }

    #[test]
    fn only_a_cycle_needs_a_spare_position() {
        let steps = |moves: [(i128, i128); 3]| order_updates(&moves.map(|(old, new)| (Some((0, old)), Some((0, new)))));
        assert_eq!(steps([(0, 1), (1, 2), (2, 3)]), [Update(2), Update(1), Update(0)]);
        assert_eq!(steps([(2, 0), (1, 1), (0, 2)]), [Vacate(0), Update(2), Update(0), Update(1)]);
    }
}
