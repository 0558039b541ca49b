//! The results of a consumer's verifications, and the evidence that the next one needs.
//!
//! Suppose that a consumer never received the last event of an aggregate. Only the log shows this, and cleanup will
//! delete that row. A verification therefore copies the loss into the consumer's record, where later verifications
//! still find it.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::coverage::Coverage;
use crate::event::ANY_EVENT_TYPE;

/// Limits [`VerificationState::expired_unhandled`], because a foreign producer can send any number of types.
const MAX_EXPIRED_TYPES: usize = 500;

/// The events of one type that had no handler when cleanup deleted their inbox rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExpiredEvents {
    pub(crate) count: u64,
    /// When the last of them was processed.
    pub(crate) until: DateTime<Utc>,
    /// The event ID and row ID that order the rows of that time, so that a repeated pass counts no row twice.
    tiebreaker: (Uuid, i64),
}

/// By `<producer ID>/<name>` and event type, when the oldest lost event was recorded.
pub(crate) type Losses = BTreeMap<String, BTreeMap<String, DateTime<Utc>>>;

pub(crate) fn add_loss(losses: &mut Losses, prefix: &str, event_type: &str, recorded_at: DateTime<Utc>) {
    let oldest = losses.entry(prefix.to_owned()).or_default().entry(event_type.to_owned()).or_insert(recorded_at);
    *oldest = recorded_at.min(*oldest);
}

/// The summary of a [verification](crate::admin::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The consumer has processed every event that it needs and that was committed before the verification began.
    ///
    /// This excludes the [unchecked](crate::admin::verify::Report::unchecked) events.
    Complete,
    /// The consumer lacks events that will not arrive by themselves, or is a projection that needs a rebuild.
    Lost,
    /// No loss was found, but events are pending or evidence is missing.
    Unknown,
}

/// The stored result of a consumer's [verification](crate::admin::verify::Verify::run).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// The summary.
    pub verdict: Verdict,
    /// When the verification began, by the clock of the consumer's database.
    pub as_of: DateTime<Utc>,
    /// The number of lost events. It is 0 for a projection that needs a rebuild, whose events are not counted.
    pub lost: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VerificationState {
    #[serde(rename = "verification")]
    latest: Option<Verification>,
    /// When a service last began a periodic verification.
    #[serde(rename = "verify_claimed_at")]
    claimed_at: Option<DateTime<Utc>>,
    /// By `<producer ID>/<name>`, the outbox's time up to which events need no evidence, because a verification was
    /// complete or an operator has accepted its result.
    settled: BTreeMap<String, DateTime<Utc>>,
    /// The unsettled losses that only the log shows, so that its cleanup cannot hide them.
    losses: Losses,
    /// By type, the unhandled events whose inbox rows have expired, until an operator accepts their loss. The types
    /// beyond [`MAX_EXPIRED_TYPES`] share the key [`ANY_EVENT_TYPE`].
    expired_unhandled: BTreeMap<String, ExpiredEvents>,
    /// When a projection found that its broker had dropped unread messages, until a verification is complete.
    lost_messages_at: Option<DateTime<Utc>>,
}

impl VerificationState {
    pub(crate) fn latest(&self) -> Option<&Verification> {
        self.latest.as_ref()
    }

    /// Stores a result, unless it is older than the stored one or would hide a loss without disproving it.
    pub(crate) fn set_latest(&mut self, new: Verification) {
        self.lost_messages_at.take_if(|time| new.verdict == Verdict::Complete && *time < new.as_of);
        let is_kept = self.latest.as_ref().is_some_and(|old| {
            old.as_of > new.as_of || (old.verdict, new.verdict) == (Verdict::Lost, Verdict::Unknown)
        });
        if !is_kept {
            self.latest = Some(new);
        }
    }

    pub(crate) fn claimed_at(&self) -> Option<DateTime<Utc>> {
        self.claimed_at
    }

    pub(crate) fn claim(&mut self, now: DateTime<Utc>) {
        self.claimed_at = Some(now);
    }

    pub(crate) fn settled(&self) -> &BTreeMap<String, DateTime<Utc>> {
        &self.settled
    }

    pub(crate) fn settle(&mut self, clocks: &BTreeMap<String, DateTime<Utc>>) {
        for (name, &clock) in clocks {
            let settled = self.settled.entry(name.clone()).or_default();
            *settled = clock.max(*settled);
            if let Some(types) = self.losses.get_mut(name) {
                types.retain(|_, recorded_at| *recorded_at > clock);
            }
        }
    }

    pub(crate) fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(crate) fn add_losses(&mut self, found: &Losses) {
        for (prefix, types) in found {
            for (event_type, recorded_at) in types {
                add_loss(&mut self.losses, prefix, event_type, *recorded_at);
            }
        }
    }

    pub(crate) fn has_lost_messages(&self) -> bool {
        self.lost_messages_at.is_some()
    }

    pub(super) fn set_lost_messages(&mut self, now: DateTime<Utc>) {
        self.lost_messages_at = Some(now);
    }

    /// Counts the inbox row of an unhandled event as expired, unless its type has a handler. Call this in cleanup's
    /// order.
    pub(crate) fn expire_unhandled(
        &mut self,
        coverage: &Coverage,
        event_type: &str,
        processed_at: DateTime<Utc>,
        tiebreaker: (Uuid, i64),
    ) {
        if coverage.handles(event_type) {
            return;
        }
        let types = &mut self.expired_unhandled;
        let key =
            if types.len() < MAX_EXPIRED_TYPES || types.contains_key(event_type) { event_type } else { ANY_EVENT_TYPE };
        let events = types.entry(key.to_owned()).or_default();
        if (processed_at, tiebreaker) > (events.until, events.tiebreaker) {
            *events = ExpiredEvents { count: events.count.saturating_add(1), until: processed_at, tiebreaker };
        }
    }

    pub(crate) fn has_expired_unhandled(&self, event_type: &str) -> bool {
        self.expired_unhandled.contains_key(event_type)
    }

    /// Returns the entries of [`expired_unhandled`](Self::expired_unhandled) that may have a handler now.
    pub(crate) fn expired_with_handler<'a>(
        &'a self,
        coverage: &'a Coverage,
    ) -> impl Iterator<Item = (&'a String, &'a ExpiredEvents)> {
        let last_added = coverage.event_types().values().max().copied();
        self.expired_unhandled.iter().filter(move |(name, events)| {
            coverage.handles(name) || (name.as_str() == ANY_EVENT_TYPE && last_added > Some(events.until))
        })
    }

    /// Forgets the expired events whose loss an operator has accepted, unless more of their type have expired since.
    pub(crate) fn accept_expired(&mut self, accepted: &BTreeMap<String, ExpiredEvents>) {
        self.expired_unhandled.retain(|event_type, events| accepted.get(event_type) != Some(&*events));
    }

    /// Forgets the findings that a rebuild makes obsolete.
    pub(super) fn reset(&mut self) {
        *self = Self { claimed_at: self.claimed_at, settled: std::mem::take(&mut self.settled), ..Self::default() };
    }

    #[cfg(feature = "testing")]
    pub(super) fn times_mut(&mut self) -> impl Iterator<Item = &mut DateTime<Utc>> {
        self.losses.values_mut().flat_map(BTreeMap::values_mut).chain(self.settled.values_mut())
    }
}
