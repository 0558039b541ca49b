//! Errors from administrative changes.

use uuid::Uuid;

use crate::{
    aggregate::SaveError,
    db::StoreError,
    event::{DecodeError, PayloadError, excerpt},
    telemetry,
};

/// An error from a repair, a verification or another administrative operation. A rejected request changes nothing,
/// except that it may ask idle instances for a heartbeat.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The consumer, subscription, parked event, timer or aggregate type does not exist. Only an aggregate's first
    /// parked event can be repaired, and a timer gets a new ID when it is rescheduled or erased.
    #[error("{0}")]
    NotFound(String),
    /// A consumer, relay or saga is still running. Repeat the request once it has stopped.
    #[error("{0}")]
    InUse(String),
    /// The subject has changed since it was read. Read it again, and then decide whether to repeat the request.
    #[error("{0}")]
    Changed(String),
    /// An argument is missing or malformed, such as a blank actor or a replacement of another event type.
    #[error("{0}")]
    Invalid(String),
    /// The current state does not allow the request. The message gives the reason and the remedy.
    #[error("{0}")]
    Refused(String),
    /// The replacement does not deserialize as its version of the event type. Supply a valid payload of the same type.
    #[error("replacement does not match the current version of its event type: {}", telemetry::chain(.0))]
    Undecodable(#[source] DecodeError),
    /// The replacement cannot be stored as JSON.
    #[error("failed to serialize the replacement payload")]
    Payload(#[source] PayloadError),
    /// An erasure has failed and was rolled back.
    #[doc(hidden)]
    #[error("failed to erase the aggregate")]
    Erase(#[source] Box<SaveError>),
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

// The refusals that several operations share. The command line and the dashboard return the public ones from their own
// checks, such as those of a dry run.
impl AdminError {
    #[doc(hidden)]
    pub fn no_timer(timer_id: Uuid) -> Self {
        Self::NotFound(format!("timer {timer_id} does not exist: it has fired, was cancelled or was scheduled again"))
    }

    #[doc(hidden)]
    pub fn changed(event_id: Uuid) -> Self {
        Self::Changed(format!("cannot repair event {event_id}: another repair has changed it; inspect it again"))
    }

    #[doc(hidden)]
    pub fn not_in_log(event_id: Uuid) -> Self {
        Self::Refused(format!("cannot replace event {event_id}: it is missing from the log; skip it instead"))
    }

    #[doc(hidden)]
    pub fn corrupt(event_id: Uuid) -> Self {
        Self::Refused(format!("cannot replace event {event_id}: its stored envelope is corrupt; skip it instead"))
    }

    #[doc(hidden)]
    pub fn unknown_consumer(name: &str) -> Self {
        Self::NotFound(format!(
            "unknown consumer `{name}`: it has not run on this database, or it was removed",
            name = excerpt(name)
        ))
    }

    #[doc(hidden)]
    pub fn consumer_running(name: &str) -> Self {
        Self::InUse(format!(
            "cannot remove consumer `{name}`: it is running; stop it first, and after a crash repeat this in 30 seconds"
        ))
    }

    #[doc(hidden)]
    pub fn not_for_projection(name: &str) -> Self {
        Self::Refused(format!(
            "cannot set the start or positions of projection `{name}`; if its logs lack events, rebuild it with \
             `outbox consumers rebuild NAME --accept-partial-history --reason TEXT`, which permanently deletes the \
             data that came from all lost or expired events"
        ))
    }

    #[doc(hidden)]
    pub fn not_an_index(name: &str) -> Self {
        Self::Refused(format!("`{name}` is not an index; see `outbox consumers list`", name = excerpt(name)))
    }

    #[doc(hidden)]
    pub fn not_subscribed(name: &str) -> Self {
        Self::NotFound(format!("consumer `{name}` has no subscription", name = excerpt(name)))
    }

    #[doc(hidden)]
    pub fn subscription_in_use(name: &str) -> Self {
        Self::InUse(format!(
            "cannot remove the subscription of consumer `{name}`: it is running; stop all of its instances first, \
             and after a crash repeat this in 30 seconds"
        ))
    }

    pub(crate) fn not_held(event_id: Uuid) -> Self {
        Self::NotFound(format!(
            "cannot repair event {event_id}: it is not quarantined or being retried; it may already be published"
        ))
    }

    pub(crate) fn not_parked(consumer: &str, event_id: Uuid) -> Self {
        Self::NotFound(format!(
            "cannot repair event {event_id}: consumer `{consumer}` has not parked it, or it is behind another event"
        ))
    }

    pub(crate) fn blocked_by_gap(event_id: Uuid, missing: i64) -> Self {
        Self::Refused(format!(
            "cannot remove event {event_id}: sequence {missing} of its aggregate is missing; replay that event, accept \
             the gap, or discard this event if its sequence is wrong and it is not an erasure"
        ))
    }

    pub(crate) fn no_gap(event_id: Uuid) -> Self {
        Self::Refused(format!("cannot accept a gap: no event is missing before event {event_id}"))
    }

    pub(crate) fn not_retired(reason: &str) -> Self {
        Self::Refused(format!("cannot retire it: {reason}"))
    }

    pub(crate) fn no_outbox() -> Self {
        Self::Invalid("cannot verify a consumer without an outbox; add one with `Verify::outbox`".into())
    }
}
