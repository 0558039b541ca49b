//! Tests of the whole pipeline: writers, relays and consumers.

mod chain;
mod failover;
mod headers;
mod invariants;
pub mod journal;
mod journal_pipeline;
mod journal_reference;
mod memory_broker;
mod pipeline;
mod pooler;
mod reference;
mod service;
mod shards;
mod state_machine;
pub mod stream;
mod trace;

use outbox_runtime::{Consumer, Delivery, Tx, transport::Source};

use crate::{consumer::fixture::until, fixtures::order::OrderEvent, support::TestDb};

/// Subscribes a consumer of orders and stops it, so that its next start needs no catch-up. No event may exist yet.
pub async fn register(db: &TestDb, name: &str, source: impl Source + 'static) {
    let builder = Consumer::builder(db.conn.clone(), name).on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let consumer = Box::pin(builder.start(source)).await.unwrap();
    until(&mut consumer.status(), |status| status.caught_up).await;
    consumer.stop().await.unwrap();
}

/// Returns the consumers and projections that have yet to subscribe or to read their logs.
pub async fn catching_up(db: &TestDb) -> Vec<String> {
    let sql = r#"SELECT consumer_name FROM consumer_registry WHERE CAST(record AS text) NOT LIKE '%"live"%'"#;
    db.texts(sql).await
}
