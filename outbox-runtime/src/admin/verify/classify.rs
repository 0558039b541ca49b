//! Decides what the absence of an event from the inbox means, without I/O.
//!
//! Suppose that a consumer joined an aggregate at event 7, and the log has since deleted the first six. The consumer
//! may never have needed them, and nothing is left to check that. They count towards `Report::unchecked`, and do not
//! affect the verdict.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use super::sides::Prefix;
use crate::{
    event::{ANY_EVENT_TYPE, Erased, Payload as _},
    store::{
        inbox::record::{BEGINNING, Record},
        stats::verify::Logged,
    },
};

/// The records of an event that is neither parked nor in the inbox.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence<'a> {
    pub(super) sequence: i64,
    pub(super) position: i64,
    /// The number at which the consumer has joined the sequence, or 1.
    pub(super) first: i64,
    pub(super) logged: Option<&'a Logged>,
    /// Whether the consumer has passed a barrier that followed the event's publication.
    pub(super) is_drained: bool,
    /// Inbox rows from before this time may have been deleted.
    pub(super) inbox_cutoff: Option<DateTime<Utc>>,
    /// See [`Reader::log_cutoff`].
    pub(super) log_cutoff: Option<DateTime<Utc>>,
    /// See [`Reader::has_expired_loss`].
    pub(super) has_expired_loss: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Classification {
    /// The event may still arrive.
    Undecided,
    /// The consumer needs the event, which can no longer arrive.
    Lost,
    /// The consumer has filtered out the event, or has joined after it.
    Unhandled,
    /// The evidence has been deleted.
    Expired,
    /// The log has deleted the event, which the consumer is assumed to have joined after.
    Unchecked,
}

/// The weakest guarantees that a consumer has run with, for the sequences of one producer and name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a> {
    record: &'a Record,
    /// Whether it has received any of these events, or handles every type. Otherwise it needs only handled ones.
    needs_all_types: bool,
    /// It has filtered out these sequences until this time.
    added_at: Option<DateTime<Utc>>,
    settled: Option<DateTime<Utc>>,
    losses: Option<&'a BTreeMap<String, DateTime<Utc>>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(record: &'a Record, (producer_id, name): &Prefix, is_received: bool) -> Self {
        // Only the erasures of a filtered sequence are verified. They have been read since they have had a handler.
        let since = record.coverage.reads_since(name).or_else(|| record.coverage.handles_since(Erased::TYPE));
        let added_at = since.filter(|_| !record.coverage.has_always_read(name));
        let prefix = format!("{producer_id}/{name}");
        let settled = record.verification.settled().get(&prefix).copied();
        let losses = record.verification.losses().get(&prefix);
        let needs_all_types = is_received || record.coverage.handles(ANY_EVENT_TYPE);
        Self { record, needs_all_types, added_at, settled, losses }
    }

    /// Returns whether a position accounts for all earlier events of its sequence.
    pub(super) fn has_exact_positions(&self) -> bool {
        !self.record.policy().is_unordered && !self.may_join()
    }

    fn may_join(&self) -> bool {
        self.record.policy().joined_at.is_some() || self.added_at.is_some()
    }

    /// Returns whether the position shows that the event is absent and needed, even after the log has deleted it.
    pub(super) fn is_gap(&self, evidence: &Evidence<'_>) -> bool {
        // An ordered consumer needs every event after its first one of the aggregate, of any age or type.
        !self.record.policy().is_unordered
            && evidence.sequence > evidence.position
            && (evidence.position > 0 || (self.needs_all_types && !self.may_join()))
    }

    /// Returns whether a log may have deleted an event that an earlier verification has found to be lost.
    pub(super) fn has_expired_loss(&self, expired: &BTreeMap<String, DateTime<Utc>>) -> bool {
        let mut losses = self.losses.into_iter().flatten();
        losses.any(|(name, recorded_at)| self.record.coverage.handles(name) && expired.get(name) >= Some(recorded_at))
    }

    /// Returns the time up to which a log may have deleted handled events, or `None` if it has recorded no deletion.
    pub(super) fn log_cutoff(&self, expired: &BTreeMap<String, DateTime<Utc>>) -> Option<DateTime<Utc>> {
        // A type that was handled while these sequences were filtered out belonged to other aggregates.
        let is_relevant = |name: &str, until: DateTime<Utc>| {
            let since = self.record.coverage.handles_since(name);
            since.is_some_and(|since| self.added_at.is_none_or(|added_at| since >= added_at || until > added_at))
        };
        expired.iter().map(|(name, until)| if is_relevant(name, *until) { *until } else { BEGINNING }).max()
    }

    /// Returns `None` if the event was applied or is not needed.
    pub(super) fn classify(&self, evidence: &Evidence<'_>) -> Option<Classification> {
        let Evidence { sequence, position, first, logged, is_drained, inbox_cutoff, log_cutoff, .. } = *evidence;
        let is_ordered = !self.record.policy().is_unordered;
        let is_passed = sequence <= position;
        let after_barrier = |finding| Some(if is_drained { finding } else { Classification::Undecided });
        // The inbox row has expired, or an operator has accepted the gap.
        if is_ordered && is_passed && (sequence >= first || !self.may_join()) {
            return None;
        }
        // Even if the consumer starts again, it cannot receive the secret.
        let lacks_secret = |event: &Logged| {
            event.has_lost_secret
                && self.record.receives_secrets(&event.event_type)
                && self.record.start().is_none_or(|start| start <= event.occurred_at)
        };
        if !is_passed && logged.is_some_and(lacks_secret) {
            return Some(Classification::Lost);
        }
        if self.is_gap(evidence) {
            return after_barrier(Classification::Lost);
        }
        let start = self.record.start().max(self.record.partial_history_start()).unwrap_or(BEGINNING);
        let excused_until = start.max(self.settled.unwrap_or(BEGINNING));
        let Some(event) = logged else {
            // The consumer has joined the sequence after this event, or has yet to join it.
            let precedes_join = is_ordered && self.may_join() && (sequence < first || first == 1);
            let is_history = precedes_join && !self.record.verification.has_lost_messages();
            let is_excused = log_cutoff.map_or(self.settled.is_some(), |cutoff| is_history || cutoff <= excused_until);
            return if is_excused && !evidence.has_expired_loss {
                (precedes_join && log_cutoff > Some(start)).then_some(Classification::Unchecked)
            } else if is_passed {
                Some(Classification::Expired)
            } else {
                after_barrier(Classification::Expired)
            };
        };
        let is_early = self.record.start().is_some_and(|start| event.occurred_at < start)
            || (!event.is_pending && self.record.precedes_partial_history(event.published_at));
        let is_filtered = self.added_at.is_some_and(|at| event.recorded_at <= at);
        let fills_gap = is_ordered && self.needs_all_types && !is_passed && !is_filtered;
        let may_have_expired = !event.is_pending && inbox_cutoff.is_some_and(|cutoff| event.recorded_at < cutoff);
        if is_early || !(fills_gap || self.record.coverage.handles(&event.event_type)) {
            None
        } else if may_have_expired && (is_passed || is_filtered) {
            (event.recorded_at > excused_until).then_some(Classification::Expired)
        } else if is_ordered && is_passed {
            Some(Classification::Unhandled)
        } else {
            after_barrier(if is_filtered { Classification::Unhandled } else { Classification::Lost })
        }
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;
    use crate::store::inbox::record::{Losses, Policy, add_loss};

    fn day(number: i64) -> DateTime<Utc> {
        BEGINNING + TimeDelta::days(number)
    }

    fn billing() -> Record {
        let mut record = Record::default();
        record.add_event_type("paid", BEGINNING);
        record
    }

    fn reader(record: &Record) -> Reader<'_> {
        Reader::new(record, &("shop".to_owned(), "order".to_owned()), true)
    }

    fn logged(event_type: &str) -> Logged {
        Logged { event_type: event_type.to_owned(), recorded_at: day(1), ..Logged::default() }
    }

    fn absent(event: &Logged) -> Evidence<'_> {
        Evidence { sequence: 2, first: 1, logged: Some(event), is_drained: true, ..Evidence::default() }
    }

    #[test]
    fn absence_is_a_loss_only_after_a_barrier() {
        let record = billing();
        let paid = logged("paid");
        let direct = reader(&record);
        let evidence = absent(&paid);
        assert_eq!(direct.classify(&evidence), Some(Classification::Lost));
        assert_eq!(direct.classify(&Evidence { is_drained: false, ..evidence }), Some(Classification::Undecided));
    }

    #[test]
    fn filtered_events_are_owed_only_if_handled_and_certainly_not_applied() {
        let record = billing();
        let paid = logged("paid");
        let added = Reader { added_at: Some(day(2)), ..reader(&record) };
        assert_eq!(added.classify(&absent(&paid)), Some(Classification::Unhandled));
        assert_eq!(added.classify(&absent(&logged("placed"))), None);
        assert_eq!(
            added.classify(&Evidence { inbox_cutoff: Some(day(2)), ..absent(&paid) }),
            Some(Classification::Expired)
        );
    }

    #[test]
    fn loss_affects_only_its_own_sequences_once_it_has_expired() {
        let mut record = billing();
        let expired = |event_type: &str, number| BTreeMap::from([(event_type.to_owned(), day(number))]);
        let mut losses = Losses::new();
        add_loss(&mut losses, "shop/customer", "paid", day(1));
        for number in [3, 4] {
            add_loss(&mut losses, "shop/order", "paid", day(number));
        }
        record.verification.add_losses(&losses);
        assert!(!reader(&record).has_expired_loss(&expired("paid", 2)));
        assert!(!reader(&record).has_expired_loss(&expired("placed", 3)));
        for (number, remains) in [(2, true), (4, false)] {
            record.verification.settle(&[("shop/order".to_owned(), day(number))].into());
            assert_eq!(reader(&record).has_expired_loss(&expired("paid", 3)), remains);
        }
    }

    #[test]
    fn added_aggregate_is_not_affected_by_the_earlier_expiry_of_others() {
        let mut record = billing();
        record.add_event_type("erased", day(2));
        let added = Reader { added_at: Some(day(2)), ..reader(&record) };
        let cutoff = |event_type: &str, number| added.log_cutoff(&[(event_type.to_owned(), day(number))].into());
        assert_eq!(cutoff("paid", 1), Some(BEGINNING));
        assert_eq!(cutoff("paid", 3), Some(day(3)));
        assert_eq!(cutoff("erased", 1), Some(day(1)));
    }

    #[test]
    fn settling_excuses_only_earlier_evidence() {
        let mut record = billing();
        let paid = logged("paid");
        record.weaken_policy(Policy { is_unordered: true, ..Policy::default() });
        let rowless = Evidence { position: 3, inbox_cutoff: Some(day(2)), ..absent(&paid) };
        assert_eq!(reader(&record).classify(&rowless), Some(Classification::Expired));
        record.verification.settle(&[("shop/order".to_owned(), day(2))].into());
        assert_eq!(reader(&record).classify(&rowless), None);
        let unlogged = |number| Evidence { logged: None, log_cutoff: Some(day(number)), ..rowless };
        assert_eq!(reader(&record).classify(&unlogged(2)), None);
        assert_eq!(reader(&record).classify(&unlogged(3)), Some(Classification::Expired));
    }
}
