//! A consumer that runs a saga and receives its events from a manually driven broker.

pub mod prepaid;

use std::time::Duration;

use checkout::{
    events::{Charged, PurchasePlaced, RefundFailed, StockReserved, Undeliverable},
    shop::{self, Checkout},
};
use futures_util::future::BoxFuture;
use outbox_runtime::{
    Consumer, DomainEvent, Envelope, Payload as _,
    admin::sagas::{self, SagaInstance},
    consumer::{ConsumerError, ConsumerStatus, Obstacle},
    event::CAUSATION_HEADER,
    saga::{Saga, SagaBuilder},
};
use sea_orm::DatabaseConnection;
use tokio::{sync::watch, task::JoinHandle};
use uuid::Uuid;

use crate::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Broker, fast_retries, until},
    wait::within,
};

pub const HOUR: Duration = Duration::from_hours(1);

/// The example's saga, in which every command times out after an hour.
pub fn builder() -> SagaBuilder<Checkout, i32> {
    shop::checkout(HOUR)
}

pub fn saga() -> Saga {
    builder().build().unwrap()
}

pub fn placed(order: i32) -> PurchasePlaced {
    PurchasePlaced { order, discs: 2, cents: 4_200 }
}

pub fn charged(order: i32) -> Charged {
    Charged { order, receipt: "secret receipt".into() }
}

/// Wraps `event` as the first event of a new aggregate.
pub fn envelope<E: DomainEvent>(event: &E) -> Envelope {
    let mut raw = Envelope::new(E::TYPE, E::VERSION, serde_json::to_value(event).unwrap());
    raw.context.event_id = Uuid::now_v7();
    raw.context.aggregate_type = "participant".into();
    raw.context.aggregate_id = raw.context.event_id.to_string();
    raw.context.aggregate_sequence = 1;
    raw.context.occurred_at = chrono::Utc::now();
    raw
}

pub struct Orchestrator {
    pub broker: Broker,
    pub status: watch::Receiver<ConsumerStatus>,
    db: DatabaseConnection,
    task: JoinHandle<Result<(), ConsumerError>>,
}

impl Orchestrator {
    pub fn start(db: &DatabaseConnection, saga: Saga) -> BoxFuture<'_, Self> {
        Box::pin(async move {
            let consumer = Consumer::builder(db.clone(), "shop")
                .retries(fast_retries())
                .skip_effects_for_erased_events()
                .saga(saga);
            let mut status = consumer.status();
            let (broker, source) = Broker::new();
            let task = tokio::spawn(consumer.run(source));
            until(&mut status, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
            Self { broker, status, db: db.clone(), task }
        })
    }

    /// Wraps `event` as the reply to the last command of its order's instance, if there is one.
    pub async fn reply<E: DomainEvent>(&self, event: &E) -> Envelope {
        let mut raw = envelope(event);
        let instance = sagas::find(&self.db, "checkout", &raw.payload["order"].to_string()).await.unwrap();
        if let Some(command) = instance.and_then(|instance| instance.progress.commands().last().copied()) {
            raw.context.headers.insert(CAUSATION_HEADER.into(), command.to_string());
        }
        raw
    }

    /// Delivers a start event or a reply, and waits until it is applied or parked.
    pub async fn send<E: DomainEvent>(&mut self, event: E) {
        let event = if E::TYPE == PurchasePlaced::TYPE { envelope(&event) } else { self.reply(&event).await };
        self.broker.settle(&event).await;
    }

    /// Starts an instance and makes its refund fail.
    pub async fn fail_refund(&mut self, order: i32) {
        self.send(placed(order)).await;
        self.send(StockReserved { order }).await;
        self.send(charged(order)).await;
        self.send(Undeliverable { order }).await;
        self.send(RefundFailed { order }).await;
    }

    pub async fn stop(self) {
        drop(self.broker);
        within(self.task).await.unwrap().unwrap();
    }
}

pub async fn find(db: &DatabaseConnection, order: i32) -> SagaInstance {
    sagas::find(db, "checkout", &order.to_string()).await.unwrap().expect("the instance should exist")
}

/// Waits until the instance's position, such as `running charge`, is `expected`.
pub async fn wait_for(db: &DatabaseConnection, order: i32, expected: &str) {
    let polling = async {
        while position(db, order).await != expected {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_mins(1), polling).await;
    assert_eq!(position(db, order).await, expected);
}

async fn position(db: &DatabaseConnection, order: i32) -> String {
    let progress = find(db, order).await.progress;
    let stuck = if progress.stuck_reason().is_some() { " stuck" } else { "" };
    format!("{} {}{stuck}", progress.phase(), progress.step())
}

/// Returns the types of the events that the instance has stored in the outbox.
pub async fn sent(db: &TestDb, order: i32) -> Vec<String> {
    db.texts(&format!(
        "SELECT event_type FROM outbox_events WHERE aggregate_type = 'checkout' AND aggregate_id = '{order}'
         ORDER BY aggregate_sequence"
    ))
    .await
}
