//! Detects selected events that have been deleted from the log.

use std::collections::BTreeMap;

use sea_orm::DatabaseConnection;

use super::{config::Gaps, error::ReplayError};
use crate::store::{
    outbox::replays::{self, HistoryGap, LogPosition, ReplaySpec},
    stats::coverage,
};

/// Checks that the log `db` or one of the `others` has the event that follows `cursor`, and the first selected event of
/// every later sequence of `db`.
pub(super) async fn check_history(
    db: &DatabaseConnection,
    others: &[DatabaseConnection],
    spec: &ReplaySpec,
    policy: Gaps,
    cursor: &LogPosition,
) -> Result<(), ReplayError> {
    if policy == Gaps::Reject
        && let Some(expected) = expected_start(spec)
    {
        let (mut after, limit) = (cursor.clone(), if others.is_empty() { 1 } else { 1_000 });
        loop {
            let gaps = replays::find_history_gaps(db, spec, &after, limit).await?;
            let Some(last) = gaps.last() else { break };
            after.sequence_name.clone_from(&last.sequence_name);
            after.sequence_id.clone_from(&last.sequence_id);
            check_elsewhere(others, gaps, expected).await?;
        }
    }
    // The cursor is at `i64::MAX` if its sequence was deferred.
    if (1..i64::MAX).contains(&cursor.sequence) {
        let next = LogPosition { sequence: cursor.sequence + 1, ..cursor.clone() };
        check_not_deleted(db, others, spec, policy, &next).await?;
    }
    Ok(())
}

/// Fails unless one of the `others` has the event numbered `expected` of each gap, because its aggregate has moved.
async fn check_elsewhere(
    others: &[DatabaseConnection],
    gaps: Vec<HistoryGap>,
    expected: i64,
) -> Result<(), ReplayError> {
    let mut by_name: BTreeMap<String, Vec<HistoryGap>> = BTreeMap::new();
    for gap in gaps {
        by_name.entry(gap.sequence_name.clone()).or_default().push(gap);
    }
    for (name, mut open) in by_name {
        for other in others {
            let events: Vec<_> = open.iter().map(|gap| (gap.sequence_id.clone(), expected)).collect();
            let mut traces = coverage::traces(other, &name, &events, false).await?.into_iter();
            open.retain(|gap| {
                traces.next().is_none_or(|trace| {
                    trace.event_id.is_none() || gap.producer_id.as_ref().is_some_and(|id| *id != trace.producer_id)
                })
            });
        }
        if let Some(HistoryGap { sequence_name, sequence_id, first_found: found, .. }) = open.into_iter().next() {
            return Err(ReplayError::HistoryGap { sequence_name, sequence_id, expected, found });
        }
    }
    Ok(())
}

/// Fails if the replay needs the event at `position` and it has been deleted.
pub(super) async fn check_not_deleted(
    db: &DatabaseConnection,
    others: &[DatabaseConnection],
    spec: &ReplaySpec,
    policy: Gaps,
    position: &LogPosition,
) -> Result<(), ReplayError> {
    let is_selected = spec.last_sequence.is_none_or(|last| position.sequence <= last);
    if is_selected && must_be_contiguous(spec, policy) && replays::is_missing(db, position).await? {
        let LogPosition { sequence_name, sequence_id, sequence } = position.clone();
        let gap = HistoryGap { sequence_name, sequence_id, first_found: None, producer_id: None };
        check_elsewhere(others, vec![gap], sequence).await?;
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
