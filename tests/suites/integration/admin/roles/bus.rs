//! The additional privileges of the database transport.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{self, Consumption},
    transport::{DatabaseBus, StartFrom},
};

use super::{grants, on_both_databases};
use crate::{
    fixtures::order::{Order, OrderEvent},
    relay::fast_relay,
    support::RETRY,
};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn handle(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn database_transport_privileges_are_sufficient() {
    on_both_databases(false, async |fixture| {
        let db = &fixture.db;
        for statement in grants::statements("\n## Database transport\n", true) {
            db.run(&fixture.prefix_roles(&statement)).await;
        }
        let relay = fixture.login_as(&["outbox_relay"]).await.db;
        let consumer = fixture.login_as(&["outbox_consumer"]).await.db;
        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        let bus = DatabaseBus::new(consumer.clone());
        bus.subscribe("obsolete", StartFrom::Now).await.unwrap();
        let builder = || fast_relay(&relay, DatabaseBus::new(relay.clone()));
        // The first event becomes history. The second stays pending, so that subscribing revokes a lease.
        Order::place(1).save(&db.conn).await.unwrap();
        let first = builder().start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        first.stop().await.unwrap();
        Order::place(2).save(&db.conn).await.unwrap();
        db.run("UPDATE outbox_pending SET held = true").await;
        db.run(
            "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state) \
             SELECT sequence_name, sequence_id, lane, event_id, 1, 'quarantined' \
             FROM outbox_pending JOIN outbox_events USING (event_id)",
        )
        .await;
        let relay = builder().start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NULL", 0).await;

        let billing = Consumer::builder(consumer, "billing").on(handle).start(bus.source()).await.unwrap();
        db.until("SELECT count(*) FROM processed_events", 1).await;
        let event_id = Order::place(1).save(&db.conn).await.unwrap().events[0].event_id;
        let consumption = admin::wait_for_consumer(&operator, "billing", event_id, TIMEOUT).await.unwrap();
        assert_eq!(consumption, Consumption::Applied);
        relay.stop().await.unwrap();
        billing.stop().await.unwrap();
        db.until("SELECT count(*) FROM outbox_subscribers", 0).await;

        assert_eq!(admin::subscriptions(&operator).await.unwrap().len(), 2);
        assert!(admin::unsubscribe(&operator, "obsolete", RETRY).await.unwrap() >= 2);
    })
    .await;
}
