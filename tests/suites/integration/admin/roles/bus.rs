//! The additional privileges of the database transport.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{self, Consumption},
    transport::{DatabaseBus, StartFrom},
};

use super::{grants, on_both_databases};
use crate::{
    fixtures::order::{Order, OrderEvent},
    relay::{cancelled::save_scheduled, fast_relay},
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
        let relay = fast_relay(&relay, DatabaseBus::new(relay.clone())).start().await.unwrap();
        // The first event becomes history. The others stay pending, so that subscribing revokes a lease.
        let _ = save_scheduled(db, Utc::now() + Duration::from_hours(1)).await;
        db.until("SELECT count(*) FROM outbox_pending", 2).await;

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
