//! A relay reads an event before the setting changes, and gets its acknowledgement afterwards.

use std::time::Duration;

use outbox_runtime::{
    Relay, admin,
    aggregate::{Append as _, NotCancelSafe},
    relay::RelayError,
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    database_transport::{connect, enable_fanout, new_transport, publish_all, receive, subscribe, within},
    projection::{Joined, User, join},
    publisher::Gated,
    relay::{long_lease_relay, pending},
    retention::age,
};
use sea_orm::ConnectionTrait as _;

use super::fixture::*;

/// A relay that is publishing an event of user 1, and has no reason to renew its leases.
struct StaleRelay {
    relay: Relay,
    gated: Gated,
    fence: i64,
}

impl StaleRelay {
    async fn start(db: &TestDb) -> Self {
        let gated = Gated::new();
        let relay = long_lease_relay(&db.conn, gated.clone()).lease(Duration::from_hours(1));
        let relay = within(relay.start()).await.unwrap();
        // Claiming the lanes would publish an earlier event to the feed.
        within(relay.status().wait_for(|status| status.caught_up)).await.map(drop).unwrap();
        join(db, 1..=1).await;
        within(gated.wait_for_arrivals(1)).await;
        Self { relay, gated, fence: db.count("SELECT min(fence) FROM outbox_lanes").await }
    }

    /// Acknowledges the event and stops the relay, which first tries to complete it.
    async fn finish(self, db: &TestDb) -> Result<(), RelayError> {
        let leases = format!("outbox_lanes WHERE claimed_by = '{}' AND fence = {}", self.relay.id(), self.fence);
        assert_eq!(db.rows(&leases).await, 0, "a lease has survived");
        self.gated.let_through(100);
        within(self.gated.recorder.wait_for(1)).await;
        within(self.relay.stop()).await
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn stale_relay_takes_nothing_from_an_added_feed(db: TestDb) {
    let stale = StaleRelay::start(&db).await;
    enable_fanout(&db).await;
    stale.finish(&db).await.unwrap();
    publish_all(&db, Broker::new(State::Up)).await;
    assert_eq!(feed_length(&db).await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retired_relay_takes_nothing_from_the_feed(db: TestDb) {
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    let stale = StaleRelay::start(&db).await;
    within(async {
        while admin::unstable::retire_relay(&db.conn, true, AUDIT).await.is_err() {
            age(&db, "outbox_relays", "heartbeat_until", 2, "1 = 1").await;
        }
    })
    .await;
    join(&db, 1..=1).await;
    let result = stale.finish(&db).await;
    assert!(matches!(result, Ok(()) | Err(RelayError::OtherTransport(_))), "{result:?}");

    assert_eq!(receive(&mut connect(&new_transport(&db), "billing").await, 2).await, [1, 2]);
    assert_eq!((pending(&db).await, feed_length(&db).await, db.rows("outbox_fanout").await), (0, 2, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stale_relay_publishes_nothing_to_a_retired_feed(db: TestDb) {
    enable_fanout(&db).await;
    let stale = StaleRelay::start(&db).await;
    admin::unstable::retire_feed(&db.conn, AUDIT).await.unwrap();
    let length = feed_length(&db).await;
    // The flag hides this event from the relay. Without the setting, a feed writer would delete it.
    let tx = db.begin().await;
    let id = User::append(&NotCancelSafe(&tx), 2_i64, Joined { user: 2 }).await.unwrap().event_id;
    tx.execute_unprepared(&format!("UPDATE outbox_pending SET held = true WHERE event_id = '{id}'")).await.unwrap();
    tx.commit().await.unwrap();
    let published = stale.gated.recorder.clone();
    stale.finish(&db).await.unwrap();

    db.run("UPDATE outbox_pending SET held = false").await;
    publish_all(&db, published.clone()).await;
    assert!(published.ids().contains(&id));
    assert_eq!(feed_length(&db).await, length);
}
