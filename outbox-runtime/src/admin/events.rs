//! Inspection of the event log.
//!
//! ```
//! use outbox_runtime::{StoreError, admin::events::{self, EventFilter}};
//!
//! async fn print_unpublished(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
//!     let filter = EventFilter { only_unpublished: true, ..EventFilter::default() };
//!     for event in events::list(db, &filter, 20).await? {
//!         println!("{} {} {}: {:?}", event.event_id, event.event_type, event.state, event.error);
//!     }
//!     Ok(())
//! }
//! ```

use sea_orm::DatabaseConnection;
use uuid::Uuid;

pub use crate::store::outbox::log::{EventFilter, EventState, LoggedEvent};
use crate::{
    db::StoreError,
    store::{
        cleanup::archive::{self, ArchivedEvent},
        outbox::log,
        stats::overview,
    },
};

/// Returns up to `limit` events that match `filter`.
///
/// Events are ordered by ID, which is creation order apart from clock skew between producers. The newest event comes
/// first, unless the filter selects only unpublished events.
///
/// # Errors
/// Returns [`StoreError`] if a query fails.
pub async fn list(
    db: &DatabaseConnection,
    filter: &EventFilter<'_>,
    limit: u32,
) -> Result<Vec<LoggedEvent>, StoreError> {
    let mut events = log::list(db, filter, limit).await?;
    clear_expired_relays(db, &mut events).await?;
    Ok(events)
}

/// Returns an event's state together with its payload, headers and repair, or `None` if it is not in the log.
///
/// # Errors
/// Returns [`StoreError`] if a query fails or the row cannot be decoded.
pub async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<(LoggedEvent, ArchivedEvent)>, StoreError> {
    let Some(mut event) = log::find(db, event_id).await? else { return Ok(None) };
    let (events, error) = archive::load(db, &[event_id]).await?;
    let stored = match (events.into_iter().next(), error) {
        (Some(stored), _) => stored,
        (None, Some(found)) => return Err(StoreError::Corrupt { table: "outbox_events", found }),
        // Cleanup deleted the event between the two queries.
        (None, None) => return Ok(None),
    };
    clear_expired_relays(db, std::slice::from_mut(&mut event)).await?;
    Ok(Some((event, stored)))
}

/// Clears `relay` if its heartbeat has expired. A lane refers to a crashed relay until another relay claims it.
async fn clear_expired_relays(db: &DatabaseConnection, events: &mut [LoggedEvent]) -> Result<(), StoreError> {
    if events.iter().any(|event| event.relay.is_some()) {
        let relays = overview::heartbeats(db).await?;
        let is_live = |id: &String| relays.iter().any(|relay| relay.expires_in_ms > 0 && relay.relay == *id);
        for event in events {
            event.relay = event.relay.take().filter(is_live);
        }
    }
    Ok(())
}
