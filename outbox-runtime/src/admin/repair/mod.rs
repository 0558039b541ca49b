//! Repairs of events that a relay could not publish or a consumer could not apply.
//!
//! A quarantined event blocks only the later events of its own aggregate, which follow in order once it is repaired. A
//! repair keeps the event's ID and sequence. It is stored in the database and does not wait for a relay or consumer.
//!
//! - [`Target::Outbox`]: a relay picks up the repair immediately if it runs in the same process, and otherwise within
//!   three seconds. The log keeps the original. If an attempt is in flight during the repair, the broker may receive
//!   the original followed by the repaired event.
//! - [`Target::Consumer`]: the consumer picks up the repair within a second. Other consumers are not affected.
//!   `consumer_repairs` keeps the original, and a rebuild of the consumer applies the same repairs again.
//!
//! ```
//! use outbox_runtime::admin::{AdminError, repair::{self, Audit, RepairFilter, Target}};
//!
//! async fn retry_billing(db: &sea_orm::DatabaseConnection) -> Result<u64, AdminError> {
//!     let target = Target::Consumer("billing");
//!     for event in repair::list(db, target, None, 100).await? {
//!         println!("{} ({}): {:?}", event.event_id, event.reason, event.error);
//!     }
//!     let audit = Audit::new("ada", "the handler is fixed");
//!     repair::retry_all(db, target, &RepairFilter::default(), audit).await
//! }
//! ```

mod inbox;
mod outbox;
mod types;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use self::types::Request;
pub use self::types::{Audit, Change, QuarantinedEvent, Reason, RepairFilter, Replacement, Target};
use super::error::AdminError;
use crate::store::{self, stats::backlog};

const COUNT_PAGE_SIZE: u32 = 1_000;

/// Returns up to `limit` quarantined events with IDs greater than `after`, ordered by ID.
///
/// These are the quarantined events of the outbox or the parked events of a consumer. Events that are only blocked by
/// an earlier event are omitted.
///
/// # Errors
/// Returns [`AdminError::Store`] if the query fails.
pub async fn list(
    db: &DatabaseConnection,
    target: Target<'_>,
    after: Option<Uuid>,
    limit: u32,
) -> Result<Vec<QuarantinedEvent>, AdminError> {
    match target {
        Target::Outbox => outbox::list(db, after, limit).await,
        Target::Consumer(consumer) => inbox::list(db, consumer, after, limit).await,
    }
}

/// Returns the event if it is quarantined.
///
/// Unlike [`list`], this includes outbox events that are still being retried, because they can be repaired too, and
/// pending events whose log row is corrupt, which can be skipped.
///
/// # Errors
/// Returns [`AdminError::Store`] if the query fails.
pub async fn find(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
) -> Result<Option<QuarantinedEvent>, AdminError> {
    match target {
        Target::Outbox => outbox::find(db, event_id).await,
        Target::Consumer(consumer) => inbox::find(db, consumer, event_id).await,
    }
}

/// Repairs one event and records `audit`.
///
/// Pass the [`revision`](QuarantinedEvent::revision) that you have read, so that a repeated request or an outdated page
/// cannot overwrite another repair. `None` repairs any revision.
///
/// # Errors
/// In addition to the errors listed for each [`Change`], returns:
///
/// - [`AdminError::NotHeld`] or [`AdminError::NotParked`] if the change needs a quarantined event,
/// - [`AdminError::Changed`] if the revision differs,
/// - [`AdminError::BeingRebuilt`] during a rebuild of the consumer,
/// - [`AdminError::InvalidAudit`] if the [`Audit`] is invalid,
/// - [`AdminError::Store`] if a database operation fails.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {}
/// use order::OrderPlaced;
/// use outbox_runtime::admin::{AdminError, repair::{self, Audit, Change, Replacement, QuarantinedEvent, Target}};
///
/// async fn fix_total(db: &sea_orm::DatabaseConnection, event: &QuarantinedEvent) -> Result<(), AdminError> {
///     let change = Change::Replace(Replacement::from_event(&OrderPlaced { total_cents: 0 })?);
///     let audit = Audit::new("ada", "the total was negative");
///     repair::apply(db, Target::Outbox, event.event_id, Some(event.revision), change, audit).await
/// }
/// ```
#[doc(alias("retry", "redrive", "requeue", "replace", "skip", "discard", "cancel", "release"))]
pub async fn apply(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    revision: Option<i64>,
    change: Change,
    audit: Audit<'_>,
) -> Result<(), AdminError> {
    audit.validate()?;
    let request = Request { event_id, audit, revision };
    match target {
        Target::Outbox => outbox::apply(db, request, &change).await,
        Target::Consumer(consumer) => inbox::apply(db, consumer, request, &change).await,
    }
}

/// Checks that the event's current state allows `change`, without changing the event.
///
/// For a dry run, combine this with [`Audit::validate`]. Checking a consumer's event briefly takes the same locks as
/// the repair.
///
/// # Errors
/// Returns the error with which [`apply`] would reject the repair.
pub async fn check(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    change: &Change,
) -> Result<(), AdminError> {
    match target {
        Target::Outbox => outbox::check(db, event_id, change).await,
        Target::Consumer(consumer) => inbox::check(db, consumer, event_id, change).await,
    }
}

/// Returns the sequence number and ID of up to `limit` events that `consumer` has parked behind a quarantined event.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
pub async fn blocked_by(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    limit: u32,
) -> Result<Vec<(i64, Uuid)>, AdminError> {
    Ok(store::inbox::repair::blocked_by(db, consumer, event_id, limit).await?)
}

/// Retries all quarantined events that match `filter` and returns their number. Records one audit entry for all.
///
/// # Errors
/// Returns [`AdminError::UnsupportedFilter`], [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn retry_all(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    audit: Audit<'_>,
) -> Result<u64, AdminError> {
    filter.validate(target)?;
    audit.validate()?;
    match target {
        Target::Outbox => outbox::retry_all(db, filter, audit).await,
        Target::Consumer(consumer) => inbox::retry_all(db, consumer, filter, audit).await,
    }
}

/// Counts the events that [`retry_all`] would retry. This may read every quarantined event of `target`.
///
/// # Errors
/// Returns [`AdminError::UnsupportedFilter`] or [`AdminError::Store`].
pub async fn count_quarantined(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
) -> Result<u64, AdminError> {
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
