//! Decides whether an event can be applied, and what applying it means.
//!
//! An aggregate's *position* is its last applied sequence, and its *head* is its parked event with the lowest sequence.
//! Every position starts at 0. Callers must read both under the position lock.

use uuid::Uuid;

use super::types::{Continuity, Mode};
use crate::store::inbox::{
    ParkReason,
    history::{Mark, Standing},
};

/// No sequence gets this long. Joining at a corrupt number would turn every later event into a conflict.
const MAX_JOINED_SEQUENCE: i64 = 1 << 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryDecision {
    Apply,
    Duplicate,
    /// The event is the head.
    AlreadyParked,
    /// The sequence is at or below the position, so the event may have been applied although it has no inbox row.
    Stale,
    /// An unordered consumer may have applied this redelivery and deleted its inbox row since.
    MayHaveExpired,
    /// A different event has the same sequence.
    Conflict,
    /// An earlier event is parked.
    Blocked,
    /// An earlier event is missing.
    Gap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryDecision {
    Apply,
    NotDue,
    /// An earlier event is missing.
    Gap,
    /// The sequence is at or below the position.
    Conflict,
}

pub(super) fn is_next(position: i64, sequence: i64) -> bool {
    sequence == position.saturating_add(1)
}

pub(super) fn continuity(position: i64, sequence: i64, join_mid_stream: bool) -> Continuity {
    if is_next(position, sequence) {
        Continuity::Next
    } else if join_mid_stream && position == 0 && sequence <= MAX_JOINED_SEQUENCE {
        Continuity::Joined
    } else {
        Continuity::OutOfOrder
    }
}

/// Returns what a copy of an event has to do. Effects and emitted events belong to its first live copy.
pub(super) fn mode(is_history: bool, standing: Standing) -> Mode {
    match (standing.is_processed, standing.mark) {
        (true, Some(Mark::Owed)) if !is_history => Mode::Completion,
        (true, _) => Mode::Duplicate,
        (false, Some(Mark::Delivered)) => Mode::Repeat,
        (false, _) if is_history => Mode::History,
        (false, _) => Mode::Live,
    }
}

/// A delivered event and the state of its aggregate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) event_id: Uuid,
    pub(super) sequence: i64,
    pub(super) mode: Mode,
    pub(super) position: i64,
    /// The ID and sequence of the head. Without ordering, those of the event itself if it is parked.
    pub(super) head: Option<(Uuid, i64)>,
    pub(super) is_ordered: bool,
    /// Whether the event was read from the log, where it can be older than the inbox's retention.
    pub(super) is_from_log: bool,
    /// Whether a broker has redelivered an event that is older than the inbox's retention.
    pub(super) is_old_redelivery: bool,
}

/// Decides what to do with a delivery.
pub(super) fn decide(arrival: &Arrival) -> DeliveryDecision {
    let Arrival { event_id, sequence, mode, position, head, is_ordered, is_from_log, is_old_redelivery } = *arrival;
    match mode {
        _ if head.is_some_and(|(id, _)| id == event_id) => DeliveryDecision::AlreadyParked,
        Mode::Duplicate => DeliveryDecision::Duplicate,
        _ if !is_ordered && is_from_log && sequence <= position => DeliveryDecision::Stale,
        _ if !is_ordered && is_old_redelivery && sequence <= position => DeliveryDecision::MayHaveExpired,
        _ if !is_ordered => DeliveryDecision::Apply,
        Mode::Completion if head.is_some_and(|(_, parked)| parked < sequence) => DeliveryDecision::Blocked,
        Mode::Completion => DeliveryDecision::Apply,
        Mode::Live | Mode::History | Mode::Repeat => match on_delivery(position, head, event_id, sequence) {
            DeliveryDecision::Stale if !is_from_log => DeliveryDecision::Conflict,
            decision => decision,
        },
    }
}

/// Classifies an unprocessed event by its sequence.
fn on_delivery(position: i64, head: Option<(Uuid, i64)>, event_id: Uuid, sequence: i64) -> DeliveryDecision {
    if sequence <= position {
        return DeliveryDecision::Stale;
    }
    match head {
        Some((head_id, _)) if head_id == event_id => DeliveryDecision::AlreadyParked,
        Some((_, head_sequence)) if head_sequence < sequence => DeliveryDecision::Blocked,
        Some((_, head_sequence)) if head_sequence == sequence => DeliveryDecision::Conflict,
        _ if is_next(position, sequence) => DeliveryDecision::Apply,
        _ => DeliveryDecision::Gap,
    }
}

/// Classifies a head that is not a duplicate.
pub(super) fn on_retry(position: i64, sequence: i64, reason: Option<ParkReason>, is_due: bool) -> RetryDecision {
    // An event that only waited for its predecessors has no backoff to respect.
    let awaited_predecessor = matches!(reason, Some(ParkReason::Gap | ParkReason::BehindParked));
    if is_next(position, sequence) && (is_due || awaited_predecessor) {
        RetryDecision::Apply
    } else if !is_due {
        RetryDecision::NotDue
    } else if sequence > position {
        RetryDecision::Gap
    } else {
        RetryDecision::Conflict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);

    #[test]
    fn only_the_first_live_copy_has_effects() {
        let modes = |is_processed, mark| [false, true].map(|history| mode(history, Standing { is_processed, mark }));
        assert_eq!(modes(false, None), [Mode::Live, Mode::History]);
        assert_eq!(modes(false, Some(Mark::Owed)), [Mode::Live, Mode::History]);
        assert_eq!(modes(false, Some(Mark::Delivered)), [Mode::Repeat; 2]);
        assert_eq!(modes(true, Some(Mark::Owed)), [Mode::Completion, Mode::Duplicate]);
        assert_eq!(modes(true, Some(Mark::Delivered)), [Mode::Duplicate; 2]);
        assert_eq!(modes(true, None), [Mode::Duplicate; 2]);
    }

    #[test]
    fn passed_event_is_applied_only_to_complete_it() {
        let passed = Arrival {
            event_id: EVENT,
            sequence: 3,
            mode: Mode::Completion,
            position: 4,
            head: None,
            is_ordered: true,
            is_from_log: false,
            is_old_redelivery: false,
        };
        assert_eq!(decide(&passed), DeliveryDecision::Apply);
        assert_eq!(decide(&Arrival { head: Some((OTHER, 2)), ..passed }), DeliveryDecision::Blocked);
        assert_eq!(decide(&Arrival { mode: Mode::Live, ..passed }), DeliveryDecision::Conflict);
        assert_eq!(decide(&Arrival { mode: Mode::Live, is_from_log: true, ..passed }), DeliveryDecision::Stale);
    }

    #[test]
    fn only_next_sequence_is_applied() {
        assert_eq!(on_delivery(4, None, EVENT, 3), DeliveryDecision::Stale);
        assert_eq!(on_delivery(4, None, EVENT, 4), DeliveryDecision::Stale);
        assert_eq!(on_delivery(4, None, EVENT, 5), DeliveryDecision::Apply);
        assert_eq!(on_delivery(4, None, EVENT, 6), DeliveryDecision::Gap);
    }

    #[test]
    fn earlier_parked_event_blocks_delivery() {
        assert_eq!(on_delivery(4, Some((OTHER, 5)), EVENT, 6), DeliveryDecision::Blocked);
        // An unresolved conflict blocks even the next event.
        assert_eq!(on_delivery(4, Some((OTHER, 2)), EVENT, 5), DeliveryDecision::Blocked);
    }

    #[test]
    fn later_parked_event_does_not_block_delivery() {
        assert_eq!(on_delivery(4, Some((OTHER, 7)), EVENT, 5), DeliveryDecision::Apply);
        assert_eq!(on_delivery(4, Some((OTHER, 7)), EVENT, 6), DeliveryDecision::Gap);
    }

    #[test]
    fn event_id_distinguishes_duplicate_of_head_from_conflict() {
        assert_eq!(on_delivery(4, Some((EVENT, 5)), EVENT, 5), DeliveryDecision::AlreadyParked);
        assert_eq!(on_delivery(4, Some((OTHER, 5)), EVENT, 5), DeliveryDecision::Conflict);
    }

    #[test]
    fn stale_delivery_is_not_blocked_by_head() {
        assert_eq!(on_delivery(4, Some((OTHER, 2)), EVENT, 3), DeliveryDecision::Stale);
    }

    #[test]
    fn joining_is_explicit_and_only_covers_the_start() {
        assert_eq!(continuity(0, 7, false), Continuity::OutOfOrder);
        assert_eq!(continuity(0, 7, true), Continuity::Joined);
        assert_eq!(continuity(0, 1, true), Continuity::Next);
        assert_eq!(continuity(1, 7, true), Continuity::OutOfOrder);
    }

    #[test]
    fn failed_event_is_retried_only_when_due() {
        for reason in [Some(ParkReason::Failing), Some(ParkReason::Quarantined), Some(ParkReason::NewerVersion), None] {
            assert_eq!(on_retry(4, 5, reason, false), RetryDecision::NotDue);
            assert_eq!(on_retry(4, 5, reason, true), RetryDecision::Apply);
        }
    }

    #[test]
    fn blocked_event_is_applied_as_soon_as_it_is_next() {
        for reason in [Some(ParkReason::Gap), Some(ParkReason::BehindParked)] {
            assert_eq!(on_retry(4, 5, reason, false), RetryDecision::Apply);
            assert_eq!(on_retry(4, 6, reason, false), RetryDecision::NotDue);
        }
    }

    #[test]
    fn due_event_out_of_sequence_is_not_applied() {
        assert_eq!(on_retry(4, 6, Some(ParkReason::BehindParked), true), RetryDecision::Gap);
        assert_eq!(on_retry(4, 4, Some(ParkReason::BehindParked), true), RetryDecision::Conflict);
    }
}
