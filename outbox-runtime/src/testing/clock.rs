//! Tests that do not wait for the time.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use crate::{db::StoreError, store::passing};

/// Makes everything in the tables older by so much: retries and scheduled events are due earlier, events and inbox rows come nearer to
/// their horizon.
///
/// Only the database's clock decides about these, and nobody can move that. Leases are left alone, since whoever holds one lives.
/// Relays of this process look at their holds at once; a consumer looks within a second.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use std::time::Duration;
/// use order::OrderRaised;
/// use outbox_runtime::testing::advance_clock;
///
/// /// `publisher` belongs to a relay that runs.
/// async fn a_reminder_comes_after_a_week(
///     db: &sea_orm::DatabaseConnection,
///     publisher: &outbox_runtime::testing::RecordingPublisher,
/// ) -> Result<(), outbox_runtime::BoxError> {
///     let week = Duration::from_secs(7 * 24 * 3_600);
///     let mut order = Order::place(4_200);
///     order.emit_at(chrono::Utc::now() + week, OrderRaised { by_cents: 0 });
///     order.save(db).await?;
///     publisher.wait_for(1).await;
///     advance_clock(db, week).await?;
///     publisher.wait_for(2).await;
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # Errors
/// [`StoreError`] if the database refuses.
pub async fn advance_clock(db: &DatabaseConnection, by: Duration) -> Result<(), StoreError> {
    passing::pass(db, by).await
}
