//! Waits until an event is published.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    backoff::Backoff,
    db::StoreError,
    notify::signal::PublishWaiter,
    store::outbox::log::{PublicationState, publication_state},
};

/// What is known of an event's publication.
///
/// ```
/// use outbox_runtime::admin::Publication;
///
/// fn answer(publication: Publication) -> &'static str {
///     match publication {
///         Publication::Published => "the broker has it",
///         Publication::NotYet => "it is stored and will be published",
///         _ => "the log does not have it",
///     }
/// }
/// # assert!(answer(Publication::NotYet).contains("will be"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Publication {
    /// The broker has acknowledged it, or the marker that was published in its place after a skip.
    Published,
    /// It is committed and not acknowledged yet. It has not failed: a relay publishes it when it can, or it waits
    /// for a repair ([`quarantine::list`](super::quarantine::list)).
    NotYet,
    /// Neither log nor queue has it: its transaction has not committed, or it was published and has left the log since.
    Unknown,
}

/// Waits until the event is published, at most for `timeout` (zero: looks once).
///
/// A time-out is [`Publication::NotYet`], never a failure: what was committed is published sooner or later, whoever waits.
/// [`Publication::Unknown`] is answered at once. Ask after the commit, with an id that the save returned.
///
/// A relay of the same process ends the wait at once. Publications by others are found by polling: two statements by
/// primary key, after 5 ms at first and every 500 ms at last. Dropping the future has no effect on the event.
///
/// # Errors
/// [`StoreError`] if the database cannot be asked. It says nothing about the event.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{StoreError, admin::{self, Publication}};
///
/// async fn is_out(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<bool, StoreError> {
///     Ok(admin::published(db, event_id, Duration::from_secs(2)).await? == Publication::Published)
/// }
/// ```
pub async fn published(db: &DatabaseConnection, event_id: Uuid, timeout: Duration) -> Result<Publication, StoreError> {
    // A deadline past the end of time is none.
    let deadline = Instant::now().checked_add(timeout);
    // Before the first look, so that nothing falls between look and wait.
    let waiter = PublishWaiter::new(event_id);
    let mut waits = Backoff::new(FIRST_LOOK, LAST_LOOK);
    let mut was_pending = false;
    loop {
        match publication_state(db, event_id).await? {
            PublicationState::Published => return Ok(Publication::Published),
            // Only its acknowledgement takes an event that was pending out of the queue.
            PublicationState::Absent if was_pending => return Ok(Publication::Published),
            PublicationState::Absent => return Ok(Publication::Unknown),
            PublicationState::Pending => was_pending = true,
        }
        let left = deadline.map_or(LAST_LOOK, |deadline| deadline.saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return Ok(Publication::NotYet);
        }
        let _ = tokio::time::timeout(waits.next().min(left), waiter.wait()).await;
    }
}

/// Looks while no relay of this process says anything.
const FIRST_LOOK: Duration = Duration::from_millis(5);
const LAST_LOOK: Duration = Duration::from_millis(500);
