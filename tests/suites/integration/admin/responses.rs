//! An erasure clears the earlier responses of `transact_once`.

use std::{slice, time::Duration};

use outbox_runtime::{
    Service, Tx,
    admin::{
        erasure::{self, EraseOptions, ErasureReport},
        repair::Audit,
    },
    aggregate::{IdempotencyError, IdempotencyKey, find_cause, with_tenant},
    prelude::*,
    retention::CleanupConfig,
    transact_once,
};
use outbox_test_support::{
    Failed, TestDb,
    cli::outbox_ok,
    consumer::{add, run_and_stop, shop::publish},
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::fast_relay,
    retention::age,
    wait::within,
};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cli::outbox::outbox_unfinished;

const AUDIT: Audit<'static> = Audit::new("ada", "request 1187");
const CLEARED: &str = "SELECT count(*) FROM outbox_idempotency_keys WHERE response = '[erased]'";
const ADDRESS: &str = "grace@example.com";

/// Checks every second, in several batches.
fn config() -> CleanupConfig {
    CleanupConfig::default().erased_response_retention(Duration::from_secs(1)).delete_batch_size(2).pause_factor(0)
}

async fn respond(db: &TestDb, key: &str, response: Value) -> Result<Value, Failed> {
    transact_once(&db.conn, IdempotencyKey::new(key, ""), async move |_: &Tx| Ok(response)).await
}

/// Places an order and erases it. Returns its ID.
async fn erase_order(db: &TestDb) -> String {
    fixtures::create_tables(db).await;
    let id = Uuid::now_v7();
    Order::place_as(id, 1).save(&db.conn).await.unwrap();
    let id = id.to_string();
    erasure::erase(&db.conn, "order", &id, AUDIT, EraseOptions::default()).await.unwrap();
    id
}

async fn report(db: &TestDb, id: &str) -> ErasureReport {
    erasure::report(&db.conn, "order", id, None, slice::from_ref(&db.conn)).await.unwrap().unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn service_clears_earlier_responses_and_keeps_their_keys(db: TestDb) {
    let empty = [json!(null), json!(true), json!(false), json!(""), json!([]), json!({}), json!({ "Ok": null })];
    for (index, response) in empty.iter().enumerate() {
        respond(&db, &format!("empty {index}"), response.clone()).await.unwrap();
    }
    respond(&db, "address", json!(ADDRESS)).await.unwrap();
    with_tenant("acme", respond(&db, "phone", json!(5_550_100))).await.unwrap();
    let id = erase_order(&db).await;
    // This request may have read the address before the erasure committed.
    respond(&db, "concurrent", json!({ "email": ADDRESS })).await.unwrap();
    age(&db, "outbox_idempotency_keys", "recorded_at", 4, "1 = 1").await;
    age(&db, "outbox_audit", "repaired_at", 4, "1 = 1").await;
    respond(&db, "later", json!("ada@example.com")).await.unwrap();
    age(&db, "outbox_idempotency_keys", "recorded_at", 3, "idempotency_key = 'later'").await;
    assert!(report(&db, &id).await.newest_response.is_some());

    let service = Service::builder(db.conn.clone()).cleanup_config(config()).start().await.unwrap();
    db.until(CLEARED, 3).await;
    within(service.stop()).await.unwrap();

    assert_eq!(report(&db, &id).await.newest_response, None);
    let error = respond(&db, "address", json!("again")).await.unwrap_err();
    let cause = find_cause::<IdempotencyError>(&error);
    assert!(matches!(cause, Some(IdempotencyError::Erased { key, .. }) if key == "address"), "{error:?}");
    assert_eq!(respond(&db, "later", json!("again")).await.unwrap(), "ada@example.com");
    for (index, response) in empty.into_iter().enumerate() {
        assert_eq!(respond(&db, &format!("empty {index}"), json!("again")).await.unwrap(), response);
    }
    // Format 1 deserializes the marker, which must fail for every type.
    let stored = db.texts("SELECT response FROM outbox_idempotency_keys WHERE idempotency_key = 'address'").await;
    serde_json::from_str::<serde::de::IgnoredAny>(&stored[0]).unwrap_err();
}

#[databases(sqlite, postgres, mariadb)]
async fn service_clears_request_hashes_and_retries_do_not_run_again(db: TestDb) {
    let request = async |key: &str, response: Value| -> Result<Value, Failed> {
        transact_once(&db.conn, IdempotencyKey::new(key, ADDRESS), async move |_: &Tx| Ok(response)).await
    };
    let id = erase_order(&db).await;
    respond(&db, "webhook", Value::Null).await.unwrap();
    assert_eq!(report(&db, &id).await.newest_response, None, "an empty request reveals nothing");
    request("subscribe", Value::Null).await.unwrap();
    assert!(report(&db, &id).await.newest_response.is_some());
    request("register", json!(17)).await.unwrap();

    let service = Service::builder(db.conn.clone()).cleanup_config(config()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_idempotency_keys WHERE fingerprint = ''", 2).await;
    within(service.stop()).await.unwrap();

    assert_eq!(report(&db, &id).await.newest_response, None);
    assert_eq!(request("subscribe", json!("again")).await.unwrap(), Value::Null);
    let error = request("register", json!("again")).await.unwrap_err();
    assert!(matches!(find_cause::<IdempotencyError>(&error), Some(IdempotencyError::Erased { .. })), "{error:?}");
    let error = request("webhook", json!("again")).await.unwrap_err();
    assert!(matches!(find_cause::<IdempotencyError>(&error), Some(IdempotencyError::Reused { .. })), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_is_unfinished_until_a_relay_has_cleared_the_responses(db: TestDb) {
    let id = erase_order(&db).await;
    let events = publish(&db).await;
    // This consumer does not read orders.
    run_and_stop(Consumer::builder(db.conn.clone(), "ledger").on(add::<1>), &events).await;
    db.run("UPDATE outbox_consumer_erasures SET next_pass_at = NULL").await;
    assert!(report(&db, &id).await.is_finished());

    respond(&db, "address", json!(ADDRESS)).await.unwrap();
    assert!(!report(&db, &id).await.is_finished());
    let output = outbox_unfinished(&db, &["erasures", "order", &id, "--json"]).await;
    assert!(output.json()["erasures"][0]["newest_response"].is_string(), "{output:?}");

    let relay = fast_relay(&db.conn, Recorder::new()).cleanup_config(config()).start().await.unwrap();
    db.until(CLEARED, 1).await;
    relay.stop().await.unwrap();
    outbox_ok(&db, &["erasures", "order", &id]).await;
}
