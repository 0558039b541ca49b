//! Repairs of events that a relay could not publish or a consumer could not apply.
//!
//! A stuck event blocks only the later events of its own aggregate, which follow in order once it is repaired. A repair
//! keeps the event's ID and sequence. It is stored in the database and does not wait for a relay or consumer.
//!
//! - [`Target::Outbox`]: a relay picks up the repair immediately if it runs in the same process, and otherwise within
//!   three seconds. The log keeps the original. If an attempt is in flight during the repair, the broker may receive
//!   the original followed by the repaired event.
//! - [`Target::Consumer`]: the consumer picks up the repair within a second. Other consumers are not affected.
//!   `consumer_repairs` keeps the original, and a rebuild of the consumer applies the same repairs again.
//!
//! ```
//! use outbox_runtime::admin::repair::{self, Audit, RepairError, RepairFilter, Target};
//!
//! async fn retry_billing(db: &sea_orm::DatabaseConnection) -> Result<u64, RepairError> {
//!     let target = Target::Consumer("billing");
//!     for event in repair::list(db, target, None, 100).await? {
//!         println!("{} ({}): {:?}", event.event_id, event.reason, event.error);
//!     }
//!     let audit = Audit { actor: "ada", reason: "the handler is fixed" };
//!     repair::retry_all(db, target, &RepairFilter::default(), audit).await
//! }
//! ```
//!
//! # Common errors
//!
//! Any repair of a single event can fail with:
//!
//! - [`RepairError::NotHeld`] or [`RepairError::NotParked`] if the event is not stuck,
//! - [`RepairError::BeingRebuilt`] during a rebuild of the consumer,
//! - [`RepairError::InvalidAudit`] if the [`Audit`] is invalid,
//! - [`RepairError::Store`] if a database operation fails.

mod error;
mod inbox;
mod outbox;
mod types;

use sea_orm::DatabaseConnection;
use serde_json::Value;
use uuid::Uuid;

use self::types::Request;
pub use self::{
    error::RepairError,
    types::{Action, Audit, Change, Reason, RepairFilter, Replacement, StuckEvent, Target},
};
use crate::{
    event::{self, DecodeError, DomainEvent, EventDescriptor, RawEvent, to_payload, to_validated_json},
    store::{self, stats::backlog},
};

const COUNT_PAGE_SIZE: u32 = 1_000;

/// Returns up to `limit` stuck events with IDs greater than `after`, ordered by ID.
///
/// These are the quarantined events of the outbox or the parked events of a consumer. Events that are only blocked by
/// an earlier event are omitted.
///
/// # Errors
/// Returns [`RepairError::Store`] if the query fails.
pub async fn list(
    db: &DatabaseConnection,
    target: Target<'_>,
    after: Option<Uuid>,
    limit: u32,
) -> Result<Vec<StuckEvent>, RepairError> {
    match target {
        Target::Outbox => outbox::list(db, after, limit).await,
        Target::Consumer(consumer) => inbox::list(db, consumer, after, limit).await,
    }
}

/// Returns the event if it is stuck.
///
/// Unlike [`list`], this includes outbox events that are still being retried, because they can be repaired too.
///
/// # Errors
/// Returns [`RepairError::Store`] if the query fails.
pub async fn find(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
) -> Result<Option<StuckEvent>, RepairError> {
    match target {
        Target::Outbox => outbox::find(db, event_id).await,
        Target::Consumer(consumer) => inbox::find(db, consumer, event_id).await,
    }
}

/// Resets the event's attempt count and makes it due immediately.
///
/// # Errors
/// Returns [`RepairError::SequenceConflict`] if the consumer can no longer apply the event, or one of the
/// [common errors](self#common-errors).
#[doc(alias("redrive", "requeue"))]
pub async fn retry(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    run(db, target, Request::new(event_id, audit)?, Change::Retry).await
}

/// Makes `change` only if the event still has the [`revision`](StuckEvent::revision) that the caller has seen.
///
/// Use this in interactive tools, so that a repeated request or an outdated page cannot overwrite another repair.
///
/// # Errors
/// Returns [`RepairError::Changed`] if the revision differs, or an error of the function that `change` refers to.
pub async fn apply(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    revision: i64,
    change: Change,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    run(db, target, Request { revision: Some(revision), ..Request::new(event_id, audit)? }, change).await
}

async fn run(
    db: &DatabaseConnection,
    target: Target<'_>,
    request: Request<'_>,
    change: Change,
) -> Result<(), RepairError> {
    match (change, target) {
        (Change::Retry, Target::Outbox) => outbox::retry(db, request).await,
        (Change::Retry, Target::Consumer(consumer)) => inbox::retry(db, consumer, request).await,
        (Change::Replace(replacement), _) => {
            replace_with(db, target, request, |stored| replacement.into_payload(request.event_id, stored)).await
        }
        (Change::Skip, Target::Outbox) => outbox::skip(db, request).await,
        (Change::Skip, Target::Consumer(consumer)) => inbox::skip(db, consumer, request).await,
        (Change::AcceptGap, Target::Outbox) => Err(RepairError::NoGap(request.event_id)),
        (Change::AcceptGap, Target::Consumer(consumer)) => inbox::accept_gap(db, consumer, request).await,
    }
}

/// Returns the sequence number and ID of up to `limit` events that `consumer` has parked behind a stuck event.
///
/// # Errors
/// Returns [`RepairError::Store`] if a query fails.
pub async fn blocked_by(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    limit: u32,
) -> Result<Vec<(i64, Uuid)>, RepairError> {
    Ok(store::inbox::repair::blocked_by(db, consumer, event_id, limit).await?)
}

/// Retries all quarantined events that match `filter` and returns their number. Records one audit entry for all.
///
/// # Errors
/// Returns [`RepairError::UnsupportedFilter`], [`RepairError::InvalidAudit`] or [`RepairError::Store`].
pub async fn retry_all(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    audit: Audit<'_>,
) -> Result<u64, RepairError> {
    filter.validate(target)?;
    audit.validate()?;
    match target {
        Target::Outbox => outbox::retry_all(db, filter, audit).await,
        Target::Consumer(consumer) => inbox::retry_all(db, consumer, filter, audit).await,
    }
}

/// Counts the events that [`retry_all`] would retry. This may read every stuck event of `target`.
///
/// # Errors
/// Returns [`RepairError::UnsupportedFilter`] or [`RepairError::Store`].
pub async fn count_quarantined(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
) -> Result<u64, RepairError> {
    filter.validate(target)?;
    if target == Target::Outbox && filter.aggregate_type.is_none() && filter.event_type.is_none() {
        return Ok(backlog::measure(db).await?.quarantined);
    }
    let name = if target == Target::Outbox { outbox::sequence_name(db, filter).await? } else { None };
    let filter = RepairFilter { aggregate_type: name.as_deref().or(filter.aggregate_type), ..*filter };
    let (mut after, mut count) = (None, 0);
    loop {
        let page = list(db, target, after, COUNT_PAGE_SIZE).await?;
        count += page.iter().filter(|event| filter.matches(event)).count() as u64;
        if page.len() < COUNT_PAGE_SIZE as usize {
            return Ok(count);
        }
        after = page.last().map(|event| event.event_id);
    }
}

/// Replaces the event's payload with `event` and retries it.
///
/// # Errors
/// In addition to the errors of [`retry`], returns:
///
/// - [`RepairError::TypeMismatch`] if `E` is not the type of the original,
/// - [`RepairError::NotInLog`] or [`RepairError::Corrupt`] if that type cannot be determined,
/// - [`RepairError::Payload`] if `event` cannot be stored.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {}
/// use order::OrderPlaced;
/// use outbox_runtime::admin::repair::{self, Audit, RepairError, Target};
///
/// async fn fix_total(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<(), RepairError> {
///     let audit = Audit { actor: "ada", reason: "the total was negative" };
///     repair::replace(db, Target::Outbox, event_id, &OrderPlaced { total_cents: 0 }, audit).await
/// }
/// ```
pub async fn replace<E: DomainEvent>(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    event: &E,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    let payload = to_payload(event).map_err(RepairError::Payload)?;
    replace_with(db, target, Request::new(event_id, audit)?, |stored| {
        if stored == E::TYPE || E::FORMERLY.contains(&stored) {
            Ok((payload, E::VERSION))
        } else {
            Err(RepairError::TypeMismatch { event_id, stored: stored.to_owned(), given: E::TYPE.to_owned() })
        }
    })
    .await
}

/// Replaces the event's payload with JSON and retries it.
///
/// The event type must be linked into this program, and `payload` must match its current version.
///
/// # Errors
/// Returns the errors of [`validate_payload`] and [`replace`].
pub async fn replace_json(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    payload: Value,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    let payload = to_validated_json(&payload).map_err(RepairError::Payload)?;
    replace_with(db, target, Request::new(event_id, audit)?, |event_type| {
        let version = validate_payload(event_type, &payload)?;
        Ok((payload, version))
    })
    .await
}

/// Replaces the event's payload without checking that it deserializes, and retries the event.
///
/// This is for tools that do not link the event type and validate the payload themselves, for example against a locked
/// schema. Otherwise use [`replace`] or [`replace_json`].
///
/// # Errors
/// Returns the errors of [`replace`].
pub async fn replace_unchecked(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    replacement: Replacement,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    run(db, target, Request::new(event_id, audit)?, Change::Replace(replacement)).await
}

/// Locks the event and stores the payload and schema version that `make_payload` returns for its event type.
async fn replace_with(
    db: &DatabaseConnection,
    target: Target<'_>,
    request: Request<'_>,
    make_payload: impl FnOnce(&str) -> Result<(Value, u16), RepairError>,
) -> Result<(), RepairError> {
    match target {
        Target::Outbox => outbox::replace(db, request, make_payload).await,
        Target::Consumer(consumer) => inbox::replace(db, consumer, request, make_payload).await,
    }
}

/// Replaces the event with a [`SKIPPED_EVENT`](crate::SKIPPED_EVENT) marker that contains its type and the reason.
///
/// Consumers advance past the marker without calling a handler. A parked event is removed instead if the consumer is
/// already past its sequence, or if another parked event has the same sequence. Retry or skip that event next.
///
/// # Errors
/// Returns [`RepairError::BlockedByGap`] if the consumer is waiting for an earlier event, or one of the
/// [common errors](self#common-errors).
#[doc(alias = "discard")]
pub async fn skip(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    run(db, target, Request::new(event_id, audit)?, Change::Skip).await
}

/// Makes `consumer` apply the event without waiting for the missing events before it. The outbox has no equivalent.
///
/// If the missing events arrive later, they are parked as [`Reason::SequenceConflict`].
///
/// # Errors
/// Returns [`RepairError::NoGap`] if no event is missing, [`RepairError::NotParked`] if an earlier event of the
/// aggregate is parked, or one of the [common errors](self#common-errors).
pub async fn accept_gap(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    audit: Audit<'_>,
) -> Result<(), RepairError> {
    inbox::accept_gap(db, consumer, Request::new(event_id, audit)?).await
}

/// Checks that the event's current state allows `action`, without changing the event.
///
/// For a dry run, combine this with [`Audit::validate`] and [`validate_payload`]. Checking a consumer's event briefly
/// takes the same locks as the repair.
///
/// # Errors
/// Returns the error with which the repair would be rejected.
pub async fn check(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    action: Action,
) -> Result<(), RepairError> {
    match target {
        Target::Outbox => outbox::check(db, event_id, action).await,
        Target::Consumer(consumer) => inbox::check(db, consumer, event_id, action).await,
    }
}

/// Checks that `payload` deserializes as the current version of `event_type`, and returns that version.
///
/// # Errors
/// Returns [`RepairError::UnknownType`], [`RepairError::Redacted`] or [`RepairError::Undecodable`].
pub fn validate_payload(event_type: &str, payload: &Value) -> Result<u16, RepairError> {
    let descriptor =
        EventDescriptor::find(event_type).ok_or_else(|| RepairError::UnknownType(event_type.to_owned()))?;
    let version = descriptor.latest_version;
    validate_version(event_type, version, payload).map(|()| version)
}

/// Checks that `payload` deserializes as `version` of `event_type` and upcasts to the current version.
///
/// Call this before passing an older version to [`replace_unchecked`]. It uses the linked `#[upcaster]` functions with
/// a default context, but not the closures of a consumer.
///
/// # Errors
/// Returns the errors of [`validate_payload`].
pub fn validate_version(event_type: &str, version: u16, payload: &Value) -> Result<(), RepairError> {
    if let Some(field) = event::find_redaction_placeholder(event_type, version, payload) {
        return Err(RepairError::Redacted(field));
    }
    event::check_decodable(&RawEvent::new(event_type, version, payload.clone())).map_err(|error| match error {
        DecodeError::UnknownType { event_type } => RepairError::UnknownType(event_type),
        error => RepairError::Undecodable(error),
    })
}
