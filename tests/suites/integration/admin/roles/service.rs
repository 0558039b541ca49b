//! The privileges of timers, recurring events and external indexes.

use std::time::Duration;

use anyhow::Result;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin,
    consumer::{ExternalIndex, Index, IndexWrite},
    prelude::*,
};
use outbox_test_support::{
    consumer::AUDIT,
    fixtures::{
        chore::{Chore, due, interval},
        order::{Order, OrderEvent, OrderRaised},
    },
    test_service::HOUR,
};
use sea_orm::DatabaseConnection;

use super::{grants, on_both_databases};

pub struct EmptyIndex;

impl ExternalIndex for EmptyIndex {
    type Event = OrderEvent;
    type Id = i64;
    type Document = String;

    async fn affected(&self, _: OrderEvent, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(vec![1])
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn ids(&self, _: Option<i64>, _: u64, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn load(&self, _: &[i64], _: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        Ok(Vec::new())
    }

    async fn send(&self, _: Vec<IndexWrite<i64, String>>) -> Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn consumer_privileges_are_sufficient_for_an_index() {
    on_both_databases(true, async |fixture| {
        let db = &fixture.db;
        for heading in ["\n## Reading a log\n", "\n## Database transport\n"] {
            for statement in grants::statements(heading, false) {
                db.run(&fixture.prefix_roles(&statement)).await;
            }
        }
        let client = fixture.login_as(&["outbox_consumer"]).await.db;
        let index = Index::builder(client.clone(), "search", EmptyIndex);
        let instance = index.start(DatabaseTransport::new(client).source()).await.unwrap();
        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        admin::wait_until_caught_up(&operator, "search", Duration::from_mins(1)).await.unwrap();
        Order::place(1).save(&db.conn).await.unwrap();
        admin::fill_index(&operator, "search", AUDIT).await.unwrap();
        admin::wait_until_caught_up(&operator, "search", Duration::from_mins(1)).await.unwrap();
        // The fill begins a new turn, whose first documents may wait for a second call.
        let unsent = db.rows("outbox_consumer_documents WHERE stale_since IS NOT NULL OR attempt_count > 0").await;
        assert_eq!((db.rows("outbox_consumer_processed").await, unsent), (1, 0));
        assert_eq!(admin::unstable::failing_documents(&operator, "search", 1).await.unwrap(), []);
        instance.stop().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn writer_and_relay_privileges_are_sufficient_for_recurring_events() {
    on_both_databases(false, async |fixture| {
        let client = fixture.login_as(&["outbox_writer", "outbox_relay"]).await.db;
        for appended in [0, 1] {
            let service = Service::builder(client.clone()).recurring(Recurring {
                aggregate: Chore,
                name: "sweep",
                schedule: interval(1),
                missed: Missed::All,
                event: due,
            });
            let service = service.start().await.unwrap();
            fixture.db.until("SELECT count(*) FROM outbox_events", appended).await;
            service.stop().await.unwrap();
            advance_clock(&fixture.db.conn, HOUR).await.unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn service_with_only_consumer_privileges_must_turn_timers_off() {
    on_both_databases(false, async |fixture| {
        for statement in grants::statements("\n## Reading a log\n", false) {
            fixture.db.run(&fixture.prefix_roles(&statement)).await;
        }
        let client = fixture.login_as(&["outbox_consumer"]).await.db;
        let new = || Service::builder(client.clone()).without_relay();
        let error = new().start().await.unwrap_err();
        assert!(error.to_string().contains("`without_timers`"), "{error:?}");
        new().without_timers().start().await.unwrap().stop().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn example_user_can_fire_timers() {
    on_both_databases(false, async |fixture| {
        let shop = fixture.login_as_shop().await.db;
        let mut order = Order::place(1);
        order.schedule_timer("raise", chrono::Utc::now(), OrderRaised { by_cents: 1 });
        order.save(&shop).await.unwrap();
        let service = Service::builder(shop).without_relay().start().await.unwrap();
        fixture.db.until("SELECT count(*) FROM outbox_events WHERE event_type = 'order.raised'", 1).await;
        service.stop().await.unwrap();
        assert_eq!(fixture.db.rows("outbox_timers").await, 0);
    })
    .await;
}
