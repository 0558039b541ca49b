//! Upcasting of events that an older producer published through a broker.

use outbox_brokers::NatsSource;
use outbox_runtime::{Envelope, prelude::*, testing::conformance::Broker as _};
use outbox_test_support::{Kind, TestDb};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::{adapters::Nats, from_beginning};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "price.set", version = 3)]
#[changed(in = 2, added(currency = "INR".to_owned()))]
#[changed(in = 3, renamed(amount => cents))]
pub struct PriceSet {
    pub cents: i64,
    pub currency: String,
}

#[derive(Clone, Debug, EventSet)]
enum PriceEvent {
    Set(PriceSet),
}

/// Upcasters also run on events received from a broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn consumer_upcasts_event_from_broker() {
    let db = TestDb::new(Kind::Sqlite).await;
    let nats = Nats::start().await;
    let mut event = Envelope::new("price.set", 1, serde_json::json!({ "amount": 4_200 }));
    event.context.event_id = Uuid::now_v7();
    event.context.aggregate_type = "item".into();
    event.context.aggregate_id = "7".into();
    event.context.aggregate_sequence = 1;
    nats.publisher().await.unwrap().publish(&event).await.unwrap();

    let (sender, mut receiver) = mpsc::unbounded_channel();
    let consumer =
        from_beginning(db.conn.clone(), "shop").on(async move |event: PriceEvent, delivery: Delivery, _: &Tx| {
            let PriceEvent::Set(price) = event;
            sender.send((price, delivery.schema_version()))?;
            Ok(())
        });
    let running = tokio::spawn(consumer.run(NatsSource::new(nats.client().await)));
    let price = PriceSet { cents: 4_200, currency: "INR".into() };
    assert_eq!(receiver.recv().await, Some((price, 1)));
    running.abort();
}
