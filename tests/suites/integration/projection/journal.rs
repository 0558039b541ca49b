//! Failing variants of the `journal` read model, and helpers that observe and repair it.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        self, ConsumerProgress, WaitError,
        repair::{Change, EventRepair, Reason, Target},
    },
    consumer::ConsumerSettings,
    prelude::*,
    transport::{ConsumerInfo, Incoming, LagFuture, SourceError},
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    projection::{
        Activity,
        journal::{record, without_handlers},
        until_progress,
    },
};
use tokio::sync::watch;
use uuid::Uuid;

/// Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_mins(1);

/// Like `journal`, but returns `error` for the events of user 2.
pub fn failing_with(db: &TestDb, error: fn() -> HandlerError) -> ProjectionBuilder {
    without_handlers(db).on(async move |event: Activity, delivery: Delivery, tx: &Tx| {
        if delivery.aggregate_id() == "2" {
            return Err(error());
        }
        record(event, delivery, tx).await
    })
}

pub fn failing(db: &TestDb) -> ProjectionBuilder {
    failing_with(db, || HandlerError::msg("injected failure"))
}

/// Returns the ID of the first event with this aggregate ID.
pub async fn event_of(db: &TestDb, id: i64) -> Uuid {
    let events = format!("outbox_events WHERE aggregate_id = '{id}' ORDER BY aggregate_sequence");
    db.texts(&format!("SELECT CAST(event_id AS char(36)) FROM {events}")).await[0].parse().unwrap()
}

/// Waits until a projection is halted at the first event with this aggregate ID, and returns the event's ID.
pub async fn until_halted(db: &TestDb, id: i64, expected: Reason) -> Uuid {
    let event = event_of(db, id).await;
    let progress =
        until_progress(db, |now| matches!(now, ConsumerProgress::Halted { event_id, .. } if *event_id == event)).await;
    assert!(matches!(&progress, ConsumerProgress::Halted { reason, .. } if *reason == expected), "{progress}");
    event
}

pub async fn repair_event(db: &TestDb, event_id: Uuid, change: Change) {
    EventRepair::new(Target::Consumer("journal"), event_id, change).apply(&db.conn, AUDIT).await.unwrap();
}

/// Waits until the projection has applied everything that is committed.
pub async fn until_current(db: &TestDb) {
    admin::wait_until_caught_up(&db.conn, "journal", TIMEOUT).await.unwrap();
}

/// Checks that the progress does not reach the present, for a time in which it is assessed repeatedly.
pub async fn assert_stays_behind(db: &TestDb) -> WaitError {
    let error = admin::wait_until_caught_up(&db.conn, "journal", Duration::from_secs(4)).await.unwrap_err();
    assert!(!matches!(error, WaitError::Store(_)), "{error:?}");
    error
}

/// Returns settings, which can give a concurrency to a builder that has no such method.
pub fn concurrency(deliveries: usize) -> ConsumerSettings {
    serde_json::from_value(serde_json::json!({ "concurrency": deliveries })).unwrap()
}

/// A broker without events, which accepts connections while its flag is set.
pub struct IdleSource(watch::Receiver<bool>);

impl IdleSource {
    pub fn new(is_reachable: bool) -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(is_reachable);
        (sender, Self(receiver))
    }
}

impl Source for IdleSource {
    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        self.0.wait_for(|is_reachable| *is_reachable).await.map(drop).map_err(SourceError::unavailable)
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        std::future::pending().await
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}
