//! Inspection of the event log.
//!
//! ```
//! use outbox_runtime::{StoreError, admin::unstable::events::{self, EventFilter}};
//!
//! async fn print_unpublished(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
//!     let mut filter = EventFilter::default();
//!     filter.only_unpublished = true;
//!     for event in events::list(db, &filter, 20).await? {
//!         println!("{} {} {}: {:?}", event.event_id, event.event_type, event.state, event.error);
//!     }
//!     Ok(())
//! }
//! ```

use chrono::DateTime;
use sea_orm::DatabaseConnection;
use uuid::Uuid;

pub use crate::store::{
    inbox::repeats::ConsumerReplacement,
    outbox::{
        details::{EventDetails, RepairDetails},
        log::{EventFilter, EventState, LoggedEvent},
    },
};
use crate::{
    admin::migrations::installed_schemas,
    db::StoreError,
    store::{
        inbox::registry,
        migrations::Schema,
        outbox::{
            details, history,
            log::{self, MAX_SCANNED},
        },
        preview,
    },
};

/// Returns up to `limit` events that match `filter`.
///
/// Events are ordered by ID, which is creation order apart from clock skew between producers. The newest event comes
/// first, unless the filter selects only unpublished events. The history of one aggregate is ordered by its sequence. A
/// filter that has no index can read the whole log, in statements that each examine 5,000 events.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn list(
    db: &DatabaseConnection,
    filter: &EventFilter<'_>,
    limit: u32,
) -> Result<Vec<LoggedEvent>, StoreError> {
    let (events, _) = log::list(db, filter, limit, None).await?;
    Ok(events)
}

/// The result of a [`search`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventPage {
    /// The matching events. There may be none, even if a later page has some.
    pub events: Vec<LoggedEvent>,
    /// The value of [`EventFilter::after`] that continues the search, or `None` if it is complete.
    pub next: Option<Uuid>,
}

/// Like [`list`], but stops after examining 5,000 events, so that its cost does not depend on the size of the log.
///
/// The limit does not apply to a search for one aggregate outside a shared sequence, or for retrying or
/// quarantined events, because these are found by index.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn search(db: &DatabaseConnection, filter: &EventFilter<'_>, limit: u32) -> Result<EventPage, StoreError> {
    let (events, last_scanned) = log::list(db, filter, limit, Some(MAX_SCANNED)).await?;
    let last_listed = events.last().filter(|_| events.len() >= limit as usize).map(|event| event.event_id);
    Ok(EventPage { events, next: last_listed.or(last_scanned) })
}

/// Returns up to `limit` events that handlers of the event `cause` have emitted soon after it, newest first.
///
/// Examines 5,000 events, starting just before the time in the ID `cause`, or the newest ones if it has none. To find
/// all such events, [`list`] them with [`EventFilter::caused_by`].
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn caused_by(db: &DatabaseConnection, cause: Uuid, limit: u32) -> Result<Vec<LoggedEvent>, StoreError> {
    // The handler's clock may be slightly behind the producer's.
    let seconds = cause.get_timestamp().map(|time| time.to_unix().0.cast_signed() - 1);
    let from = seconds.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    let after = if let Some(from) = from { log::id_after(db, from, MAX_SCANNED).await? } else { None };
    let filter = EventFilter { caused_by: Some(cause), from, after, ..EventFilter::default() };
    Ok(search(db, &filter, limit).await?.events)
}

/// Returns `event` and up to `context` events before and after it in its aggregate or shared sequence, in order.
///
/// If an event outside this range is retrying or quarantined, the result includes that event too.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn timeline(
    db: &DatabaseConnection,
    event: &EventDetails,
    context: u32,
) -> Result<Vec<LoggedEvent>, StoreError> {
    let sequence = event.aggregate_sequence;
    let context = i64::from(context);
    let range = sequence.saturating_sub(context)..=sequence.saturating_add(context);
    log::timeline(db, &event.sequence_name, &event.sequence_id, range).await
}

/// Returns an event's state together with its payload, headers and repair, or `None` if it is not in the log.
///
/// A very large payload is [not parsed](unparsed).
///
/// # Errors
/// Returns [`StoreError`] if a query fails or the row cannot be decoded.
pub async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<(LoggedEvent, EventDetails)>, StoreError> {
    let Some(event) = log::find(db, event_id).await? else { return Ok(None) };
    // Cleanup may have deleted the event since the first query.
    let Some(stored) = details::load(db, event_id).await? else { return Ok(None) };
    Ok(Some((event, stored)))
}

/// Returns the latest replacement of an event in each consumer of this database, or none if the role cannot read them.
///
/// Omits a replacement that a projection's rebuild has forgotten. An erasure in this database's log applies to the
/// result even if the consumer has not received it yet.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn replacements(db: &DatabaseConnection, event_id: Uuid) -> Result<Vec<ConsumerReplacement>, StoreError> {
    let schemas = installed_schemas(db).await?;
    let mut replacements = Vec::new();
    if !schemas.contains(&Schema::Inbox) {
        return Ok(replacements);
    }
    let consumers = StoreError::unless_denied(registry::list(db).await)?.unwrap_or_default();
    for consumer in consumers {
        let latest = StoreError::unless_denied(ConsumerReplacement::latest(db, &consumer.name, event_id).await)?;
        let Some(mut replacement) = latest.flatten() else { continue };
        if consumer.record.is_projection() && replacement.repaired_at <= consumer.record.repairs_since() {
            continue;
        }
        if schemas.contains(&Schema::Outbox)
            && let Some(event) = &replacement.event
        {
            let context = &event.context;
            let markers = history::erasures_after(db, context.ordering_key(), context.aggregate_sequence).await?;
            replacement.erase(&markers);
        }
        replacements.push(replacement);
    }
    Ok(replacements)
}

/// Returns the JSON text of a payload that [`find`] or [`envelope`](crate::admin::repair::envelope) did not parse.
///
/// A parsed payload can take 130 times the size of its text. These functions therefore return a payload with more than
/// 200,000 values or about 10,000 objects as one string, which must not be shown unless redacted fields may be
/// revealed.
pub fn unparsed(payload: &serde_json::Value) -> Option<&str> {
    payload.as_str().filter(|text| preview::is_too_large(text))
}
