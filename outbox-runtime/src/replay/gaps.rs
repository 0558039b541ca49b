//! Detects selected events that have been deleted from the log.

use sea_orm::DatabaseConnection;

use super::{config::Gaps, error::ReplayError};
use crate::store::outbox::replays::{self, HistoryGap, LogPosition, ReplaySpec};

/// Checks that the log has the event that follows `cursor`, and the first selected event of every later sequence.
pub(super) async fn check_history(
    db: &DatabaseConnection,
    spec: &ReplaySpec,
    policy: Gaps,
    cursor: &LogPosition,
) -> Result<(), ReplayError> {
    if policy == Gaps::Reject
        && let Some(expected) = expected_start(spec)
        && let Some(gap) = replays::find_history_gap(db, spec, cursor).await?
    {
        let HistoryGap { sequence_name, sequence_id, first_found: found } = gap;
        return Err(ReplayError::HistoryGap { sequence_name, sequence_id, expected, found });
    }
    // The cursor is at `i64::MAX` if its sequence was deferred.
    if (1..i64::MAX).contains(&cursor.sequence) {
        let next = LogPosition { sequence: cursor.sequence + 1, ..cursor.clone() };
        check_not_deleted(db, spec, policy, &next).await?;
    }
    Ok(())
}

/// Fails if the replay needs the event at `position` and it has been deleted.
pub(super) async fn check_not_deleted(
    db: &DatabaseConnection,
    spec: &ReplaySpec,
    policy: Gaps,
    position: &LogPosition,
) -> Result<(), ReplayError> {
    let is_selected = spec.last_sequence.is_none_or(|last| position.sequence <= last);
    if is_selected && must_be_contiguous(spec, policy) && replays::is_missing(db, position).await? {
        return Err(ReplayError::history_gap(position.clone(), None));
    }
    Ok(())
}

/// Returns the first selected number of every sequence, or `None` if it depends on a start time.
pub(super) fn expected_start(spec: &ReplaySpec) -> Option<i64> {
    spec.recorded_from.or(spec.published_from).is_none().then_some(spec.first_sequence.unwrap_or(1))
}

/// Returns whether a skipped sequence number is an error. A filter by event type skips numbers by design.
fn must_be_contiguous(spec: &ReplaySpec, policy: Gaps) -> bool {
    policy == Gaps::Reject && spec.event_type.is_none()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceCheck {
    Proceed,
    /// An event appears to be missing. Read the page again to confirm.
    Reread,
}

/// Detects gaps between the rows of a scan.
///
/// A read on MariaDB can return an event without its concurrently committed predecessor, so a gap is an error only if
/// a second read confirms it.
#[derive(Debug)]
pub(super) struct GapDetector {
    is_enabled: bool,
    suspected: Option<LogPosition>,
}

impl GapDetector {
    pub(super) fn new(spec: &ReplaySpec, policy: Gaps) -> Self {
        Self { is_enabled: must_be_contiguous(spec, policy), suspected: None }
    }

    pub(super) fn check(&mut self, expected: i64, found: &LogPosition) -> Result<SequenceCheck, ReplayError> {
        if !self.is_enabled || found.sequence == expected {
            return Ok(SequenceCheck::Proceed);
        }
        let missing = LogPosition { sequence: expected, ..found.clone() };
        if self.suspected.as_ref() == Some(&missing) {
            return Err(ReplayError::history_gap(missing, Some(found.sequence)));
        }
        self.suspected = Some(missing);
        Ok(SequenceCheck::Reread)
    }
}
