//! Tests the library without the features `relay` and `sagas`.

mod shop;

use std::process::Command;

use outbox_runtime::{
    ServiceError,
    prelude::*,
    testing::{LocalTransport, TestService},
};
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection, Statement};
use tempfile::TempDir;

fn url(directory: &TempDir, file: &str) -> String {
    format!("sqlite://{}?mode=rwc", directory.path().join(file).display())
}

async fn migrated(directory: &TempDir) -> DatabaseConnection {
    let db = Database::connect(url(directory, "shop.db")).await.unwrap();
    outbox_runtime::migrate(&db).await.unwrap();
    db
}

#[tokio::test]
async fn service_that_needs_a_relay_names_the_feature() {
    let directory = TempDir::new().unwrap();
    let db = migrated(&directory).await;
    let service = || {
        let broker = LocalTransport::new(["orders"]).unwrap();
        Service::builder(db.clone()).transport(broker).consumer("orders", |consumer| consumer.on(shop::ignore))
    };
    let remedy = "enable the `relay` feature of `outbox-runtime`";

    let error = service().start().await.unwrap_err();
    assert!(matches!(&error, ServiceError::InvalidConfig(problem) if problem.contains(remedy)), "{error}");
    let error = TestService::new(service()).await.map(drop).unwrap_err();
    assert!(format!("{error:?}").contains(remedy), "{error:?}");
}

#[tokio::test]
async fn service_that_only_consumes_needs_no_relay() {
    let directory = TempDir::new().unwrap();
    let broker = LocalTransport::new(["orders"]).unwrap();
    let service = Service::builder(migrated(&directory).await)
        .transport(broker.clone())
        .without_relay()
        .consumer("orders", |consumer| consumer.on(shop::ignore));
    let service = service.start().await.unwrap();
    let mut status = service.status().consumer("orders").unwrap();

    let mut event = Envelope::new("customer.ordered", 1, serde_json::json!({ "order": 1 }));
    event.context.event_id = sea_orm::prelude::Uuid::now_v7();
    event.context.occurred_at = outbox_runtime::now();
    event.context.producer_id = "shop".into();
    event.context.aggregate_type = "customer".into();
    event.context.aggregate_id = "ada".into();
    event.context.aggregate_sequence = 1;
    broker.ready().await;
    broker.publish(&event).await.unwrap();
    status.wait_for(|status| status.applied == 1).await.unwrap();
    service.stop().await.unwrap();
}

fn run_full_release(action: &str, url: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_full-release")).args([action, url]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the sorted rows of each table that contains personal data.
async fn dump(db: &DatabaseConnection) -> Vec<Vec<String>> {
    let mut tables = Vec::new();
    for rows in [
        "phase || ' ' || record FROM outbox_consumer_sagas",
        "CAST(envelope AS TEXT) FROM outbox_consumer_saga_buffer",
        "state || ' ' || coalesce(last_error, '') FROM outbox_holds",
        "kind || ' ' || CAST(payload AS TEXT) FROM outbox_repairs",
        "CAST(payload AS TEXT) FROM outbox_events WHERE event_type LIKE 'customer.%'",
    ] {
        let statement = Statement::from_string(db.get_database_backend(), format!("SELECT {rows} ORDER BY 1"));
        let rows = db.query_all_raw(statement).await.unwrap();
        tables.push(rows.iter().map(|row| row.try_get_by_index(0).unwrap()).collect());
    }
    tables
}

/// Returns how many rows of each table contain `text`.
fn count(tables: &[Vec<String>], text: &str) -> Vec<usize> {
    tables.iter().map(|rows| rows.iter().filter(|row| row.contains(text)).count()).collect()
}

#[tokio::test]
async fn erasure_and_cleanup_treat_the_data_of_disabled_features_alike() {
    let directory = TempDir::new().unwrap();
    run_full_release("write", &url(&directory, "minimal.db"));
    let minimal = Database::connect(url(&directory, "minimal.db")).await.unwrap();
    let copy = format!("VACUUM INTO '{}'", directory.path().join("full.db").display());
    minimal.execute_unprepared(&copy).await.unwrap();
    let before = dump(&minimal).await;
    assert!(!count(&before, "Lovelace").contains(&0), "{before:#?}");

    let report = shop::maintain(&minimal).await.unwrap();
    assert_eq!(report, run_full_release("maintain", &url(&directory, "full.db")));
    let after = dump(&minimal).await;
    assert_eq!(after, dump(&Database::connect(url(&directory, "full.db")).await.unwrap()).await);

    assert!(report.starts_with("deleted 4 events; saga `checkout` has") && report.contains("overdue"), "{report}");
    assert_eq!(after.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 3, 1, 3], "{after:#?}");
    assert_eq!(count(&after, "Lovelace"), [0; 5], "{after:#?}");
    assert_eq!(count(&after, "Hopper"), [0, 1, 1, 0, 1], "{after:#?}");
}
