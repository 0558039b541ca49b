//! A consumer is killed during or after a call to a payment gateway.

use outbox_runtime::{
    Consumer, Delivery, Envelope, EventSet, Tx,
    consumer::{ConsumerError, effects::Effects},
    event::DecodeError,
    transport::Incoming,
};
use outbox_test_support::{
    Kind, TestDb,
    child::{Child, notify_parent},
    gateway::{Client, Fault, Gateway},
};
use sea_orm::DatabaseConnection;
use tokio::sync::mpsc;
use uuid::Uuid;

struct Order;
impl EventSet for Order {
    fn decode(_: &Envelope) -> Result<Vec<Self>, DecodeError> {
        Ok(vec![Self])
    }
}

fn billing(
    db: DatabaseConnection,
    gateway: Client,
    is_child: bool,
    event: Envelope,
) -> impl Future<Output = Result<(), ConsumerError>> {
    let (deliveries, source) = mpsc::channel(1);
    deliveries.try_send(Incoming::new(event, async || Ok(()))).unwrap();
    Consumer::builder(db, "billing")
        .effects(async move |_: Order, _: Delivery, effects: Effects| {
            effects.idempotent("charge", async |key| gateway.charge(key, 7).await).await?;
            Ok(())
        })
        .on(async move |_: Order, _: Delivery, _: &Tx| {
            if is_child {
                notify_parent("applying");
                std::future::pending::<()>().await;
            }
            Ok(())
        })
        .run(source)
}

/// Runs the consumer in the child process. Its handler blocks until the process is killed.
pub async fn run_child(db: DatabaseConnection, gateway: &str, event: &str) {
    billing(db, Client::new(gateway), true, serde_json::from_str(event).unwrap()).await.unwrap();
}

async fn assert_charged_once(kind: Kind) {
    let db = TestDb::new(kind).await;
    let gateway = Gateway::start().await;
    for (aggregate, kill_during_call, orders) in [("a", true, 2), ("b", false, 3)] {
        let mut event = Envelope::new("order.placed", 1, serde_json::json!({}));
        event.context.event_id = Uuid::now_v7();
        (event.context.aggregate_type, event.context.aggregate_id) = ("order".into(), aggregate.into());
        event.context.aggregate_sequence = 1;
        let text = serde_json::to_string(&event).unwrap();
        if kill_during_call {
            gateway.inject(Fault::Hangs);
        }
        let mut child = Child::start(&[("URL", &db.url), ("GATEWAY", &gateway.url), ("EVENT", &text)]);
        if kill_during_call {
            gateway.wait_for_requests(1).await;
        } else {
            child.wait_for_line(|line| line == "applying").await;
        }
        child.kill().await;
        billing(db.conn.clone(), gateway.client(), false, event).await.unwrap();
        assert_eq!(gateway.request_counts().0, orders);
    }
    assert_eq!(gateway.total(), 2, "expected one charge per event");
    assert_eq!(db.rows("outbox_consumer_processed").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn killed_consumer_charges_once_on_postgres() {
    assert_charged_once(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn killed_consumer_charges_once_on_mariadb() {
    assert_charged_once(Kind::MariaDb).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_consumer_charges_once_on_sqlite() {
    assert_charged_once(Kind::Sqlite).await;
}
