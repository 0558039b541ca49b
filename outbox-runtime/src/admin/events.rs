//! The log, as somebody looks at it who wants to know what became of an event.
//!
//! ```
//! use outbox_runtime::{StoreError, admin::events::{self, Find}};
//!
//! async fn what_waits(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
//!     let unpublished = Find { only_unpublished: true, ..Find::default() };
//!     for event in events::list(db, &unpublished, 20).await? {
//!         println!("{} {} {:?}: {:?}", event.event_id, event.event_type, event.state, event.error);
//!     }
//!     Ok(())
//! }
//! ```

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use crate::{
    db::StoreError,
    store::{
        cleanup::archive::{self, ArchivedEvent},
        outbox::{
            log,
            log::{StatusFilter, StatusRow},
        },
        stats::overview,
    },
};

/// Where an event stands.
///
/// ```
/// use outbox_runtime::admin::events::EventState;
///
/// assert_eq!(EventState::Quarantined.to_string(), "quarantined");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventState {
    /// A relay will take it.
    Pending,
    /// Behind an earlier event of its aggregate that is held.
    Waiting,
    /// Was rejected, and waits for the next attempt.
    Retrying,
    /// Is not to be published before its time.
    Scheduled,
    /// Waits for a repair: see [`quarantine`](super::quarantine).
    Quarantined,
    /// The broker has acknowledged it.
    Published,
    /// A later version of this library knows what it means.
    Other(String),
}

impl std::fmt::Display for EventState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Pending => "pending",
            Self::Waiting => "waiting",
            Self::Retrying => "retrying",
            Self::Scheduled => "scheduled",
            Self::Quarantined => "quarantined",
            Self::Published => "published",
            Self::Other(state) => state,
        })
    }
}

/// One event of the log, without its payload.
///
/// ```
/// fn line(event: &outbox_runtime::admin::events::LoggedEvent) -> String {
///     format!("{} {} of {}: {}", event.event_type, event.aggregate_sequence, event.aggregate_id, event.state)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoggedEvent {
    /// The same at every delivery.
    pub event_id: Uuid,
    /// The aggregate's name when it was emitted.
    pub aggregate_type: String,
    /// The aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate, from 1.
    pub aggregate_sequence: i64,
    /// Its wire name.
    pub event_type: String,
    /// The version of its payload.
    pub schema_version: u16,
    /// When it was stored, by the database's clock.
    pub recorded_at: DateTime<Utc>,
    /// Where it stands.
    pub state: EventState,
    /// How often it was tried since its aggregate is held.
    pub attempts: u32,
    /// What the publisher said last.
    pub error: Option<String>,
    /// The relay that has its lane, while it is not published. `None`: none that is alive.
    pub relay: Option<String>,
}

/// Which events are wanted: all by default.
///
/// ```
/// use outbox_runtime::admin::events::Find;
///
/// let of_one_order = Find { aggregate_type: Some("order"), aggregate_id: Some("42"), ..Find::default() };
/// # let _ = of_one_order;
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Find<'f> {
    /// Of aggregates with this name.
    pub aggregate_type: Option<&'f str>,
    /// Of the aggregate with this id.
    pub aggregate_id: Option<&'f str>,
    /// Of this wire name.
    pub event_type: Option<&'f str>,
    /// Only those that are not published, the oldest first. Else the newest comes first.
    pub only_unpublished: bool,
    /// Only those that stand there. One that is not published is looked for as if `only_unpublished` were set.
    pub state: Option<&'f EventState>,
    /// Only those that follow this one in the list.
    pub behind: Option<Uuid>,
}

/// At most `most` events, ordered by id, which is the order of their making up to the differences between clocks.
///
/// # Errors
/// [`StoreError`] if the database cannot be asked.
pub async fn list(db: &DatabaseConnection, find: &Find<'_>, most: u32) -> Result<Vec<LoggedEvent>, StoreError> {
    let filter = StatusFilter {
        aggregate_type: find.aggregate_type,
        aggregate_id: find.aggregate_id,
        event_type: find.event_type,
        only_unpublished: find.only_unpublished || find.state.is_some_and(|state| *state != EventState::Published),
        state: find.state.map(ToString::to_string),
        after: find.behind,
        limit: most,
    };
    let mut events: Vec<LoggedEvent> = log::list(db, &filter).await?.into_iter().map(LoggedEvent::from).collect();
    forget_the_dead(db, &mut events).await?;
    Ok(events)
}

/// A lane keeps the name of a relay that was killed until another claims it.
async fn forget_the_dead(db: &DatabaseConnection, events: &mut [LoggedEvent]) -> Result<(), StoreError> {
    if events.iter().any(|event| event.relay.is_some()) {
        let relays = overview::heartbeats(db).await?;
        let is_alive = |name: &String| relays.iter().any(|relay| relay.expires_in_ms > 0 && relay.relay == *name);
        for event in events {
            event.relay = event.relay.take().filter(is_alive);
        }
    }
    Ok(())
}

/// One event, where it stands, and all that the tables hold of it: payload, headers, its repair. `None`: the log does not have
/// it.
///
/// # Errors
/// [`StoreError`] if the database cannot be asked, or the event cannot be read.
///
/// ```
/// use outbox_runtime::{StoreError, admin::events};
///
/// async fn headers(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<Option<String>, StoreError> {
///     Ok(events::find(db, event_id).await?.map(|(_, stored)| stored.headers.to_string()))
/// }
/// ```
pub async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<(LoggedEvent, ArchivedEvent)>, StoreError> {
    let Some(row) = log::find(db, event_id).await? else { return Ok(None) };
    let (events, error) = archive::load(db, &[event_id]).await?;
    let stored = match (events.into_iter().next(), error) {
        (Some(stored), _) => stored,
        (None, Some(found)) => return Err(StoreError::Corrupt { table: "outbox_events", found }),
        // Cleanup deleted the event between the two queries.
        (None, None) => return Ok(None),
    };
    let mut event = LoggedEvent::from(row);
    forget_the_dead(db, std::slice::from_mut(&mut event)).await?;
    Ok(Some((event, stored)))
}

impl From<StatusRow> for LoggedEvent {
    fn from(row: StatusRow) -> Self {
        Self {
            event_id: row.event_id,
            aggregate_type: row.aggregate_type,
            aggregate_id: row.aggregate_id,
            aggregate_sequence: row.aggregate_sequence,
            event_type: row.event_type,
            schema_version: u16::try_from(row.schema_version).unwrap_or(0),
            recorded_at: row.recorded_at,
            state: match row.state.as_str() {
                "pending" => EventState::Pending,
                "waiting" => EventState::Waiting,
                "retrying" => EventState::Retrying,
                "scheduled" => EventState::Scheduled,
                "quarantined" => EventState::Quarantined,
                "published" => EventState::Published,
                _ => EventState::Other(row.state),
            },
            attempts: u32::try_from(row.attempts).unwrap_or(0),
            error: row.last_error,
            relay: row.relay,
        }
    }
}
