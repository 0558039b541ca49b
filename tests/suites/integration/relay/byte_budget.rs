//! `max_buffer_bytes` bounds the relay's memory without stopping any event.

use std::time::Duration;

use outbox_runtime::{__private::test_hooks::advance_clock, Envelope, transport::PublishError};
use outbox_test_support::{
    TestDb, fixtures,
    publisher::{Failing, Gated, Recorder},
    relay::{hold_for_an_hour, long_lease_relay, pending, save_orders},
};

const EVENT_BYTES: usize = 20_000;
/// Ten large events.
const BUDGET: usize = 10 * EVENT_BYTES;

/// Gives all stored events of `event_type` a large payload and a header.
async fn enlarge(db: &TestDb, event_type: &str) {
    let payload = serde_json::json!({ "text": "x".repeat(EVENT_BYTES) });
    db.run(&format!(
        "UPDATE outbox_events SET payload = '{payload}', headers = '{{\"tenant\": \"a\"}}' \
         WHERE event_type = '{event_type}'"
    ))
    .await;
    db.update_event_sizes().await;
}

fn is_large(event: &Envelope) -> bool {
    event.payload["text"].as_str().is_some_and(|text| text.len() == EVENT_BYTES)
        && event.context.headers.contains_key("tenant")
}

/// Publishes `count` large events one at a time, and checks the size of the buffer before each.
async fn assert_drains_within_budget(db: &TestDb, count: usize) {
    let gated = Gated::new();
    let relay = long_lease_relay(&db.conn, gated.clone()).max_buffer_bytes(BUDGET).start().await.unwrap();
    let mut status = relay.status();
    for published in 0..count as u64 {
        let waiting = status.wait_for(|status| status.published == published && status.in_memory > 0);
        let in_memory = waiting.await.unwrap().in_memory;
        assert!(in_memory <= 10, "{in_memory} events are buffered");
        gated.let_through(1);
    }
    gated.recorder.wait_for(count).await;
    relay.stop().await.unwrap();
    assert!(gated.recorder.log().iter().all(is_large));
    assert_eq!(pending(db).await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn backlog_of_large_events_stays_within_budget(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 30, 1).await;
    enlarge(&db, "order.placed").await;
    assert_drains_within_budget(&db, 30).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn due_holds_stay_within_budget(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 30, 1).await;
    enlarge(&db, "order.placed").await;
    hold_for_an_hour(&db, "true").await;
    advance_clock(&db.conn, Duration::from_hours(1)).await.unwrap();
    assert_drains_within_budget(&db, 30).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn events_above_the_budget_are_published_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 3, 5).await;
    enlarge(&db, "order.raised").await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).max_buffer_bytes(0).start().await.unwrap();
    recorder.wait_for(15).await;
    relay.stop().await.unwrap();
    assert!(ids.iter().all(|id| recorder.sequences(&id.to_string()) == [1, 2, 3, 4, 5]));
    assert_eq!(recorder.log().iter().filter(|event| is_large(event)).count(), 12);
}

/// The budget has space for one probe candidate, which must not always be the event that fails.
#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_large_event_does_not_block_others(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 1).await[0].to_string();
    save_orders(&db, 5, 1).await;
    enlarge(&db, "order.placed").await;
    let decide = move |event: &Envelope| {
        if event.context.aggregate_id == bad { Err(PublishError::unavailable("timeout")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = long_lease_relay(&db.conn, publisher.clone()).max_buffer_bytes(EVENT_BYTES).start().await.unwrap();
    publisher.recorder.wait_for(5).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 1);
}

/// One fetch returns two payloads, but each exceeds the whole budget once decoded.
#[databases(sqlite, extended(postgres, mariadb))]
async fn decoding_stops_at_the_budget(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 3, 2).await;
    let payload = serde_json::Value::Array(vec![serde_json::json!({ "q": 1 }); 400]);
    db.run(&format!("UPDATE outbox_events SET payload = '{payload}'")).await;
    db.update_event_sizes().await;
    let gated = Gated::new();
    let relay = long_lease_relay(&db.conn, gated.clone()).max_buffer_bytes(BUDGET).start().await.unwrap();
    let in_memory = relay.status().wait_for(|status| status.in_memory > 0).await.unwrap().in_memory;
    assert_eq!(in_memory, 1);
    gated.let_through(6);
    gated.recorder.wait_for(6).await;
    relay.stop().await.unwrap();
    assert!(ids.iter().all(|id| gated.recorder.sequences(&id.to_string()) == [1, 2]));
    assert!(gated.recorder.log().iter().all(|event| event.payload == payload));
}
