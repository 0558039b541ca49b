//! Handling of messages that were not published by an outbox.

use outbox_runtime::{
    Consumer, Delivery, NatsSource, Publisher as _, Tx, UNREADABLE_EVENT,
    admin::repair::{self, Reason, Target},
    testing::conformance::Broker as _,
};

use super::adapters::Nats;
use crate::{
    consumer::fixture::{Added, event},
    support::{TestDb, each_database},
};

each_database! {
ignore = "requires a broker";
async fn foreign_message_is_quarantined_without_blocking_others(db: TestDb) {
    let nats = Nats::start().await;
    let client = nats.client().await;
    let publisher = nats.publisher().await.unwrap();
    let source = NatsSource::new(client.clone(), "ledger");
    let consumer = Consumer::builder(db.conn.clone(), "ledger").on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    let running = tokio::spawn(consumer.run(source));
    let jetstream = outbox_runtime::async_nats::jetstream::new(client);
    let valid = event("1", 1);
    let partition = outbox_runtime::partition_of(&valid.context.aggregate_id);
    for body in [&b"who am I?"[..], b"\xff\0"] {
        jetstream.publish(format!("outbox.{partition}"), body.into()).await.unwrap().await.unwrap();
    }
    // A well-formed envelope whose aggregate ID cannot be stored because it contains NUL.
    publisher.publish(&event("1\0", 1)).await.unwrap();
    publisher.publish(&valid).await.unwrap();
    status.wait_for(|status| status.applied == 1 && status.quarantined == 3).await.unwrap();
    running.abort();
    let events = repair::list(&db.conn, Target::Consumer("ledger"), None, 10).await.unwrap();
    assert_eq!(events.len(), 3);
    assert!(events.iter().all(|event| event.reason == Reason::Quarantined && event.event_type == UNREADABLE_EVENT));
}
}
