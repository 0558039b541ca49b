//! Saving, retracting and dropping the pending events of a root.

use std::{
    io,
    sync::{Arc, Mutex},
};

use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error,
    fixtures::{
        self,
        customer::{self, Customer, CustomerPromoted, Tier},
        order::{Order, OrderRaised},
        seat::{Seat, SeatTaken},
        tally::Tally,
    },
};

#[databases(sqlite, postgres, mariadb)]
async fn save_stores_events_when_no_column_changed(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(1);
    order.save(&db.conn).await.unwrap();
    order.emit(OrderRaised { by_cents: 0 });
    let saved = order.save(&db.conn).await.unwrap();
    assert_eq!((saved.total_cents, saved.events[0].aggregate_sequence), (1, 2));
    assert_eq!(db.stored("orders").await, [1, 2, 2, 1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn save_without_events_writes_only_row(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(1);
    let event = order.pending()[0].event_id();
    assert!(order.retract(event));
    assert!(!order.retract(event), "the event was already retracted");
    assert!(order.save(&db.conn).await.unwrap().events.is_empty());
    order.total_cents = 9;
    assert!(order.save(&db.conn).await.unwrap().events.is_empty());
    assert_eq!(db.stored("orders").await, [1, 0, 0, 0]);
    assert_eq!(db.count("SELECT total_cents FROM orders").await, 9);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retracted_event_is_not_stored(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 0);
    tally.raise(1);
    tally.raise(2);
    let retracted = tally.pending()[1].event_id();
    assert!(tally.retract(retracted));
    let saved = tally.save(&db.conn).await.unwrap();
    assert_eq!(saved.events.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [1, 2]);
    let log = db.log().await;
    assert!(log.iter().all(|event| event.event_id != retracted.to_string()));
    assert_eq!(log[1].payload["by"], 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn sequence_continues_after_delete_and_reinsert(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut seat = Seat::take("hamlet", 7, "ana");
    seat.save(&db.conn).await.unwrap();
    seat.emit(SeatTaken { by: "nobody".into() });
    assert_eq!(seat.delete(&db.conn).await.unwrap().events[0].aggregate_sequence, 2);
    assert_error!(seat.delete(&db.conn).await, Err(SaveError::Refused), "after it was deleted", "`seat`");
    assert_eq!(db.stored("seats").await, [0, 2, 2, 1]);
    assert_eq!(Seat::take("hamlet", 7, "zed").save(&db.conn).await.unwrap().events[0].aggregate_sequence, 3);
    assert_eq!(db.stored("seats").await, [1, 3, 3, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_with_a_generated_key_is_inserted_once_and_continues(db: TestDb) {
    let mut customer = Customer::register("Ana");
    assert!(matches!(customer.save(&db.conn).await, Err(SaveError::Db { .. })), "the table does not exist yet");
    assert!(customer.pending()[0].payload().is_none());
    fixtures::create_tables(&db).await;
    customer.save(&db.conn).await.unwrap();
    assert_eq!(db.log().await[0].payload, serde_json::json!({ "id": customer.id, "name": "Ana" }));
    assert!(customer.save(&db.conn).await.unwrap().events.is_empty());
    assert_eq!(db.stored("customers").await, [1, 1, 1, 1]);
    customer.promote();
    customer.delete(&db.conn).await.unwrap();
    assert_eq!(db.stored("customers").await, [0, 2, 2, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hook_error_rolls_back_save_and_keeps_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    for name in ["", "late"] {
        let mut customer = Customer::new(customer::Model { id: 1, name: name.into(), tier: Tier::Basic });
        customer.promote();
        assert!(matches!(customer.save(&db.conn).await, Err(SaveError::Db { aggregate: "customer", .. })));
        assert_eq!(customer.pending().len(), 1);
        assert_eq!(db.stored("customers").await, [0; 4]);
        customer.name = " Ana ".into();
        assert_eq!(customer.save(&db.conn).await.unwrap().name, "Ana");
        customer.delete(&db.conn).await.unwrap();
        db.run("DELETE FROM outbox_events").await;
        db.run("DELETE FROM outbox_pending").await;
        db.run("DELETE FROM outbox_sequences").await;
    }
}

/// Collects log output in memory.
#[derive(Clone, Default)]
pub(super) struct LogBuffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogBuffer {
    pub(super) fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut self.0.lock().unwrap())).unwrap()
    }
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn dropping_unsaved_events_logs_warning() {
    let logs = LogBuffer::default();
    let writer = logs.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).finish();
    let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    logs.take();

    drop(Order::place(4_321));
    let output = logs.take();
    assert!(output.contains("WARN") && output.contains("unsaved") && output.contains("order.placed"), "{output}");
    assert!(!output.contains("4321"), "payloads may hold personal data: {output}");

    Order::place(1).discard();
    let mut saved = Order::place(1);
    saved.save(&db.conn).await.unwrap();
    drop(saved.clone());
    // A failed save has already returned an error, so dropping its root logs nothing.
    let mut invalid = Customer::register("");
    assert!(invalid.save(&db.conn).await.is_err());
    drop(invalid);
    let failed = transact(&db.conn, async |tx| -> Result<(), Failed> {
        let mut order = Order::place(1);
        order.save(tx).await?;
        // The transaction tracks this root, and would refuse to commit.
        order.raise(1);
        Err(Failed::OnPurpose)
    })
    .await;
    assert!(failed.is_err());
    assert_eq!(logs.take(), "");

    // Events emitted after the last save attempt do cause a warning.
    let mut invalid = Customer::register("");
    assert!(invalid.save(&db.conn).await.is_err());
    invalid.emit(CustomerPromoted { tier: Tier::Gold });
    drop(invalid);
    saved.raise(1);
    drop(saved);
    assert_eq!(logs.take().matches("unsaved").count(), 2);
}
