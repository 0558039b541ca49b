//! Configures relays, and creates and inspects pending events.

use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_runtime::{Relay, RetryPolicy, relay::RelayBuilder, transport::Publisher};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use crate::{TestDb, fixtures::order::Order};

/// Configures a relay with short leases, backoffs and poll intervals, so that retries and handovers are fast.
pub fn fast_relay<P: Publisher>(db: &DatabaseConnection, publisher: P) -> RelayBuilder {
    Relay::builder(db.clone(), publisher)
        .lease(Duration::from_millis(1_500))
        .publish_timeout(Duration::from_secs(1))
        .backoff(Duration::from_millis(10), Duration::from_millis(100))
        .retries(RetryPolicy::default().backoff(Duration::from_millis(10), Duration::from_millis(100)))
        .poll_interval(Duration::from_millis(5), Duration::from_millis(100))
}

/// Configures a relay like [`fast_relay`], but with a lease and publish timeout that do not expire on a busy machine.
pub fn long_lease_relay<P: Publisher>(db: &DatabaseConnection, publisher: P) -> RelayBuilder {
    fast_relay(db, publisher).lease(Duration::from_mins(1)).publish_timeout(Duration::from_secs(40))
}

/// Saves `count` new orders with `events` events each and returns their IDs.
pub fn save_orders(db: &TestDb, count: usize, events: i64) -> BoxFuture<'_, Vec<Uuid>> {
    Box::pin(async move {
        let mut roots: Vec<Order> = (0..count)
            .map(|_| {
                let mut order = Order::place(0);
                (1..events).for_each(|by| order.raise(by));
                order
            })
            .collect();
        outbox_runtime::aggregate::save_all(&mut roots, &db.conn).await.unwrap().iter().map(|saved| saved.id).collect()
    })
}

/// Gives each pending event that matches `filter` a hold, whose retry is due an hour after the event was recorded.
///
/// `filter` must match at most one event per aggregate.
pub async fn hold_for_an_hour(db: &TestDb, filter: &str) {
    let hour = db.by_kind("3600000000", "interval '1 hour'", "INTERVAL 1 HOUR");
    db.run(&format!(
        "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, retry_at) \
         SELECT sequence_name, sequence_id, lane, e.event_id, aggregate_sequence, 'retrying', recorded_at + {hour} \
         FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id WHERE {filter}"
    ))
    .await;
    // MariaDB 10.11 would run the subquery once per row.
    let subquery = "UPDATE outbox_pending SET held = true WHERE event_id IN (SELECT event_id FROM outbox_holds)";
    let join = "UPDATE outbox_pending JOIN (SELECT DISTINCT event_id FROM outbox_holds) h USING (event_id) \
                SET held = true";
    db.run(db.by_kind(subquery, subquery, join)).await;
}

/// Returns the lane of an aggregate's pending rows.
pub async fn lane_of(db: &TestDb, id: Uuid) -> i64 {
    db.count(&format!(
        "SELECT CAST(max(p.lane) AS bigint) FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id \
         WHERE e.aggregate_id = '{id}'"
    ))
    .await
}

pub async fn pending(db: &TestDb) -> i64 {
    db.count("SELECT count(*) FROM outbox_pending").await
}
