//! An index in Meilisearch.

mod client;
mod customer;
mod server;

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{
    admin::{self, ConsumerProgress},
    consumer::IndexWrite,
    prelude::*,
};
use outbox_test_support::{TestDb, consumer::until_health, signal::Signal};
use reqwest::Method;
use sea_orm::EntityTrait as _;
use serde_json::{Value, json};

use self::{
    client::Meilisearch,
    customer::{Customer, CustomerSearch, Model},
    server::{MASTER_KEY, MAX_REQUEST_BYTES, Server},
};

const NAME: &str = "search-v1";
const LATITUDE: &str = "52.5";
const INVALID_LATITUDE: &str = "52,5";

fn row(id: i64) -> Model {
    Model { id, name: format!("customer {id}"), latitude: LATITUDE.into() }
}

/// Creates rows without events, and starts a service with a new index.
async fn start(db: &TestDb, server: &Server, customers: i64) -> Service {
    db.create_table(customer::Entity).await;
    let rows = (1..=customers).map(row).map(customer::ActiveModel::from);
    customer::Entity::insert_many(rows).exec_without_returning(&db.conn).await.unwrap();
    let search = CustomerSearch { meilisearch: server.client().await };
    Service::builder(db.conn.clone()).index(NAME, search).start().await.unwrap()
}

async fn change(db: &TestDb, id: i64, name: &str, latitude: &str) {
    Customer::modify(&db.conn, id, |customer| customer.change(name, latitude)).await.unwrap();
}

async fn erase(db: &TestDb, id: i64) {
    let erase = async |tx: &Tx| {
        customer::Entity::delete_by_id(id).exec(tx).await?;
        Customer::erase(tx, id).await?;
        anyhow::Ok(())
    };
    transact(&db.conn, erase).await.unwrap();
}

async fn until_first_page(db: &TestDb) {
    until_health(db, |health| matches!(health.progress, ConsumerProgress::Filling { documents, .. } if documents > 0))
        .await;
}

/// Waits until the index has caught up, and returns the IDs whose documents differ from the table.
async fn stale_ids(db: &TestDb, server: &Server) -> Vec<i64> {
    admin::wait_until_caught_up(&db.conn, NAME, Duration::from_mins(2)).await.unwrap();
    let rows = customer::Entity::find().all(&db.conn).await.unwrap();
    let expected: BTreeMap<_, _> = rows.iter().map(|row| (row.id, customer::document(row))).collect();
    let found = server.documents().await;
    let ids = expected.keys().chain(found.keys().filter(|id| !expected.contains_key(id)));
    ids.copied().filter(|id| found.get(id) != expected.get(id)).collect()
}

#[databases(search(sqlite, postgres, mariadb))]
async fn existing_rows_are_filled_during_live_changes(db: TestDb) {
    let server = Server::start().await;
    let service = start(&db, &server, 5_000).await;
    until_first_page(&db).await;
    // Hold the fill after the low IDs and before the high ones.
    server.signal(Signal::STOP);
    change(&db, 1, "Lovelace", LATITUDE).await;
    change(&db, 4_999, "Hopper", LATITUDE).await;
    erase(&db, 2).await;
    erase(&db, 5_000).await;
    for id in [0, 5_001] {
        Customer::register(row(id)).save(&db.conn).await.unwrap();
    }
    let progress = until_health(&db, |_| true).await.progress;
    assert!(matches!(progress, ConsumerProgress::Filling { .. }), "{progress:?}");
    server.signal(Signal::CONT);

    assert_eq!(stale_ids(&db, &server).await, [0_i64; 0]);
    assert_eq!(server.documents().await.len(), 5_000);
    assert_eq!(server.search("Lovelace").await, [1]);
    assert_eq!(server.search("Hopper").await, [4_999]);
    service.stop().await.unwrap();
}

#[databases(search(sqlite, postgres, mariadb))]
async fn rejected_document_is_reported_and_delays_no_other(db: TestDb) {
    let server = Server::start().await;
    let service = start(&db, &server, 51).await;
    change(&db, 51, "Lovelace", LATITUDE).await;
    assert_eq!(stale_ids(&db, &server).await, [0_i64; 0]);
    assert_eq!(server.search("Lovelace").await, [51]);

    // One transaction, so that the invalid document shares a call with valid ones.
    let rename = |customer: &mut Customer| {
        let latitude = if customer.id == 7 { INVALID_LATITUDE } else { LATITUDE };
        customer.change("Lovelace Ltd", latitude);
    };
    let _progress = Customer::modify_each(&db.conn, customer::Entity::find(), rename).await.unwrap();
    erase(&db, 51).await;
    assert_eq!(stale_ids(&db, &server).await, [7]);
    let documents = server.documents().await;
    assert_eq!((documents.len(), &documents[&7]), (50, &customer::document(&row(7))));

    let health = until_health(&db, |health| health.failing_documents > 0).await;
    let failing = admin::unstable::failing_documents(&db.conn, NAME, 100).await.unwrap();
    let [failing] = failing.as_slice() else { panic!("{failing:?}") };
    assert_eq!((health.failing_documents, failing.id.as_str()), (1, "7"));
    assert!(failing.error.text().contains("invalid_document_geo_field"), "{failing:?}");
    assert!(!failing.error.text().contains(INVALID_LATITUDE), "{failing:?}");

    change(&db, 7, "Hopper", LATITUDE).await;
    until_health(&db, |health| health.failing_documents == 0).await;
    assert_eq!(stale_ids(&db, &server).await, [0_i64; 0]);
    assert_eq!(server.search("Hopper").await, [7]);
    service.stop().await.unwrap();
}

#[databases(search(sqlite, postgres, mariadb))]
async fn restart_of_the_server_loses_and_rejects_nothing(db: TestDb) {
    let mut server = Server::start().await;
    let service = start(&db, &server, 5_000).await;
    until_first_page(&db).await;
    server.kill().await;
    change(&db, 1, "Lovelace", LATITUDE).await;
    erase(&db, 2).await;
    let health = until_health(&db, |health| health.failing_documents > 0).await;
    let failing = admin::unstable::failing_documents(&db.conn, NAME, 100).await.unwrap();
    assert!(
        !failing.is_empty() && failing.iter().all(|document| !document.error.text().contains("permanent")),
        "{failing:?}"
    );
    assert!(matches!(health.progress, ConsumerProgress::Filling { .. }), "{health:?}");

    server.restart().await;
    assert_eq!(stale_ids(&db, &server).await, [0_i64; 0]);
    assert_eq!(server.search("Lovelace").await, [1]);
    until_health(&db, |health| health.failing_documents == 0).await;
    service.stop().await.unwrap();
}

#[stage(search)]
#[tokio::test]
async fn only_errors_of_a_document_are_permanent() {
    async fn assert_fails(client: &Meilisearch, document: Option<Value>, text: &str, is_permanent: bool) {
        let error = client.write(vec![IndexWrite { id: 1, version: 1, document }]).await.unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains(text) && !error.contains("secret"), "{error}");
        assert_eq!(error.starts_with("permanent error"), is_permanent, "{error}");
    }

    let mut server = Server::start().await;
    let client = server.client().await;
    let valid = json!({ "id": 1, "_vectors": [1, 2] });
    client
        .write(vec![IndexWrite { id: 2, version: 1, document: Some(json!({ "id": 2, "_vectors": [1, 2] })) }])
        .await
        .unwrap();
    for (document, text) in [
        (json!({ "id": 1, "_geo": { "lat": "secret", "lng": 0 } }), "invalid_document_geo_field"),
        (json!({ "id": "a secret" }), "invalid_document_id"),
        (json!({ "id": 1, "_vectors": [1, 2, 3] }), "invalid_vector_dimensions"),
        (json!({ "id": 1, "_vectors": "secret" }), "invalid_vectors_type"),
        (json!({ "name": "secret" }), "missing_document_id"),
        (json!({ "id": 1, "name": "x".repeat(MAX_REQUEST_BYTES) }), "size limit"),
    ] {
        assert_fails(&client, Some(document), text, true).await;
    }

    let unauthorized = Meilisearch { key: "revoked".into(), ..server.client().await };
    assert_fails(&unauthorized, Some(valid.clone()), "403", false).await;
    server.run_task(Method::DELETE, "indexes/customers", Value::Null).await;
    for client in [&client, &Meilisearch { key: MASTER_KEY.into(), ..server.client().await }] {
        assert_fails(client, Some(valid.clone()), "404", false).await;
        assert_fails(client, None, "index_not_found", false).await;
    }
    server.kill().await;
    assert_fails(&client, Some(valid), "error sending request", false).await;
}
