//! Consumers whose timeouts outlast any test, so that no expiry can explain a takeover.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery,
    consumer::{ConsumerBuilder, effects::Effects},
};
use outbox_test_support::{
    TestDb,
    consumer::shop::Gate,
    database_transport::{consumer, new_transport, open},
    fixtures::tally::TallyEvent,
    wait::within,
};
use sea_orm::DatabaseConnection;

pub const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Copy)]
pub enum Call {
    Idempotent,
    AtLeastOnce,
}

/// Returns the consumer `mailer`, which makes one call per event. Each call passes `gate`.
pub fn mailer(db: &DatabaseConnection, call: Call, gate: &Gate) -> ConsumerBuilder {
    let gate = gate.clone();
    let builder = consumer(db, "mailer").concurrency(16).lease(HOUR).handler_timeout(HOUR).shutdown_timeout(HOUR);
    builder.effects(move |_: TallyEvent, delivery: Delivery, effects: Effects| async move {
        let effects = effects.timeout(HOUR);
        let send = async move {
            gate.pass(&delivery).await;
            Ok(())
        };
        match call {
            Call::Idempotent => effects.idempotent("mail", async move |_| send.await).await?,
            Call::AtLeastOnce => effects.at_least_once("mail", async move || send.await).await?,
        }
        Ok(())
    })
}

pub async fn start_on_feed(db: &TestDb, builder: ConsumerBuilder) -> Consumer {
    within(builder.start(new_transport(db).source())).await.unwrap()
}

/// Saves the tallies `1..=count`, each with this number of events.
pub async fn open_tallies(db: &TestDb, count: i64, events: usize) {
    for id in 1..=count {
        let _ = open(db, id, events).await;
    }
}
