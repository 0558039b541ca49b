//! Handling of messages that were not published by an outbox.

use outbox_brokers::NatsSource;
use outbox_runtime::{
    Delivery, Tx,
    admin::repair::{self, Reason, Target},
    event::UNREADABLE_EVENT,
    testing::conformance::Broker as _,
    transport::Publisher as _,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, event, until},
    wait::within,
};

use super::{adapters::Nats, from_beginning};

#[databases(sqlite, postgres, mariadb)]
#[ignore = "requires a broker"]
async fn foreign_message_is_quarantined_without_blocking_others(db: TestDb) {
    let nats = Nats::start().await;
    let client = nats.client().await;
    let publisher = nats.publisher().await.unwrap();
    let source = NatsSource::new(client.clone());
    let consumer = from_beginning(db.conn.clone(), "ledger").on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    let running = tokio::spawn(consumer.run(source));
    let jetstream = outbox_brokers::async_nats::jetstream::new(client);
    let valid = event("1", 1);
    let partition = outbox_brokers::partition_of(&valid.context.aggregate_id);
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

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "requires a broker"]
async fn large_unreadable_messages_are_parked_truncated(db: TestDb) {
    let redis = crate::brokers::adapters::Redis::start().await;
    let valid = event("1", 1);
    let stream = format!("{{outbox}}:{}", outbox_brokers::partition_of("1"));
    let mut allow = outbox_brokers::redis::cmd("CONFIG");
    allow.arg(&["SET", "proto-max-bulk-len", "16mb"]).query_async::<()>(&mut redis.connection().await).await.unwrap();
    for field in ["data", "data", "ce_type", "content-type"] {
        let mut add = outbox_brokers::redis::cmd("XADD");
        add.arg(&stream).arg("*").arg("ce_id").arg("1").arg(field).arg(vec![0xff_u8; 4_500_000]);
        add.query_async::<()>(&mut redis.connection().await).await.unwrap();
    }
    redis.publisher().await.unwrap().publish(&valid).await.unwrap();
    let consumer = from_beginning(db.conn.clone(), "ledger").on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    tokio::spawn(consumer.run(redis.source("ledger").await.unwrap()));
    until(&mut status, |status| status.applied == 1 && status.quarantined == 4).await;

    let target = Target::Consumer("ledger");
    let mut events = Vec::new();
    for listed in repair::list(&db.conn, target, None, 10).await.unwrap() {
        events.push(repair::envelope(&db.conn, target, listed.event_id).await.unwrap().unwrap());
    }
    assert_eq!(events.iter().filter(|event| event.payload["size"] == 4_500_000).count(), 2);
    for event in events {
        assert!(event.payload.to_string().len() < 1 << 20);
        assert!(event.payload["place"].as_str().unwrap().contains(&stream));
    }
    let mut pending = outbox_brokers::redis::cmd("XPENDING");
    pending.arg(&stream).arg("ledger").arg("-").arg("+").arg(9);
    let mut connection = redis.connection().await;
    within(async {
        while !pending.query_async::<Vec<outbox_brokers::redis::Value>>(&mut connection).await.unwrap().is_empty() {}
    })
    .await;
}
