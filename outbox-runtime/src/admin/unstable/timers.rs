//! Listing, cancelling and firing the timers of all aggregates.

use sea_orm::DatabaseConnection;
use uuid::Uuid;

pub use crate::store::outbox::timers::{find, list};
use crate::{
    admin::{error::AdminError, repair::Audit},
    notify::signal,
    store::outbox::timers::{self, Intervention},
};

/// Deletes a timer and adds an audit entry, atomically. Its event is never appended.
///
/// For a [recurring](timers::Timer::is_recurring) timer, this discards the missed occurrences. A service that still
/// declares the schedule restarts it from the current time, which can store the same occurrence again.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn cancel(db: &DatabaseConnection, timer_id: Uuid, audit: Audit<'_>) -> Result<(), AdminError> {
    intervene(db, timer_id, Intervention::Cancel, audit).await
}

/// Makes a timer due now and adds an audit entry, atomically. A running relay appends its event within a few seconds.
///
/// A [recurring](timers::Timer::is_recurring) timer keeps its due time. Unless it is already due or failing, its
/// service appends an additional occurrence with the current time. Nothing is appended while no running service
/// declares it.
///
/// # Errors
/// Fails like [`cancel`].
pub async fn fire(db: &DatabaseConnection, timer_id: Uuid, audit: Audit<'_>) -> Result<(), AdminError> {
    intervene(db, timer_id, Intervention::MakeDue, audit).await.inspect(|()| signal::repaired())
}

async fn intervene(
    db: &DatabaseConnection,
    timer_id: Uuid,
    intervention: Intervention,
    audit: Audit<'_>,
) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let is_changed = timers::intervene(db, timer_id, intervention, audit.actor, audit.reason).await?;
    is_changed.then_some(()).ok_or_else(|| AdminError::no_timer(timer_id))
}
