//! Checks that each aggregate's events are applied in the order 1, 2, 3 and so on.

use std::collections::HashMap;

use anyhow::{Result, ensure};

/// The last applied sequence number of each aggregate.
#[derive(Debug, Default)]
pub(super) struct Positions(HashMap<String, i64>);

impl Positions {
    /// Records an applied event. Fails unless it directly follows the previous one of its aggregate.
    pub(super) fn advance(&mut self, aggregate: &str, sequence: i64) -> Result<()> {
        let expected = self.0.insert(aggregate.to_owned(), sequence).unwrap_or(0) + 1;
        ensure!(sequence == expected, "event {sequence} of aggregate {aggregate} was applied, expected {expected}");
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    fn check(events: &[(&str, i64)]) -> Result<()> {
        let mut positions = Positions::default();
        events.iter().try_for_each(|&(aggregate, sequence)| positions.advance(aggregate, sequence))
    }

    #[test]
    fn aggregates_may_interleave() {
        check(&[("a", 1), ("a", 2), ("b", 1), ("a", 3), ("b", 2)]).unwrap();
    }

    #[test]
    fn swapped_events_fail_although_their_count_and_sum_are_right() {
        let error = check(&[("a", 1), ("a", 3), ("a", 2)]).unwrap_err();
        assert_eq!(error.to_string(), "event 3 of aggregate a was applied, expected 2");
    }

    #[test]
    fn duplicate_and_missing_first_event_fail() {
        check(&[("a", 1), ("a", 1)]).unwrap_err();
        check(&[("a", 1), ("b", 2)]).unwrap_err();
    }
}
