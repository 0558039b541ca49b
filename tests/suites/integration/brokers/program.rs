//! The child process of [`super::killed`]. Runs a relay or a consumer until it is killed.

use std::{env, time::Duration};

use outbox_runtime::{
    Delivery, HandlerError, Relay, Tx,
    testing::conformance::Broker as _,
    transport::{Publisher, Source},
};
use outbox_test_support::{ConsumerBuilderExt as _, child::notify_parent, fixtures::order::OrderEvent};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};

fn setting(name: &str) -> String {
    env::var(format!("OUTBOX_CHILD_{name}")).unwrap()
}

/// Entry point of the child process. Does nothing unless `OUTBOX_CHILD_BROKER` is set.
#[test]
#[ignore = "runs as a child process of other tests"]
fn child_process() {
    if env::var_os("OUTBOX_CHILD_BROKER").is_none() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut options = ConnectOptions::new(setting("URL"));
        options.max_connections(10).sqlx_logging(false);
        let db = Database::connect(options).await.unwrap();
        let broker = setting("BROKER");
        let port = setting("PORT").parse().unwrap();
        let instance = setting("INSTANCE").parse().unwrap();
        let is_relay = setting("ROLE") == "relay";
        match &*broker {
            "kafka" if is_relay => relay(db, Kafka::at(&setting("DESTINATION")).publisher().await.unwrap()).await,
            "nats" if is_relay => relay(db, Nats::at(port).publisher().await.unwrap()).await,
            "rabbitmq" if is_relay => {
                relay(db, Rabbit::at(port, &setting("DESTINATION")).publisher().await.unwrap()).await;
            }
            "redis" if is_relay => relay(db, Redis::at(port).publisher().await.unwrap()).await,
            "kafka" => consume(db, Kafka::at(&setting("DESTINATION")).instance_source(instance)).await,
            "nats" => consume(db, Nats::at(port).source("orders").await.unwrap()).await,
            "rabbitmq" => consume(db, Rabbit::at(port, &setting("DESTINATION")).source("orders").await.unwrap()).await,
            "redis" => consume(db, Redis::at(port).source("orders").await.unwrap()).await,
            other => panic!("{other}"),
        }
    });
}

async fn relay(db: DatabaseConnection, publisher: impl Publisher) {
    let relay = Relay::builder(db, publisher)
        .lease(Duration::from_secs(10))
        .publish_timeout(Duration::from_secs(7))
        .start()
        .await
        .unwrap();
    notify_parent(&format!("relay {}", relay.id()));
    std::future::pending::<()>().await;
}

/// Runs a consumer. Instance 0 applies events individually and instance 1 in batches.
async fn consume(db: DatabaseConnection, source: impl Source) {
    let batch = if setting("INSTANCE") == "0" { 1 } else { 50 };
    let consumer = from_beginning(db, "orders").concurrency(8).batch_size(batch).on(record_effect);
    let mut status = consumer.status();
    let report_progress = async {
        loop {
            let applied = status.borrow_and_update().applied;
            notify_parent(&format!("applied {applied}"));
            status.changed().await.unwrap();
        }
    };
    tokio::select! {
        result = consumer.run(source) => panic!("{result:?}"),
        () = report_progress => {}
    }
}

async fn record_effect(_: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let id = delivery.aggregate_id();
    let sequence = delivery.aggregate_sequence();
    tx.execute_unprepared(&format!("INSERT INTO effects (aggregate_id, sequence) VALUES ('{id}', {sequence})")).await?;
    Ok(())
}
