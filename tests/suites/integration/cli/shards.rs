//! Commands that take several databases.

use std::process::ExitCode;

use outbox_runtime::admin;
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    fixtures,
    relay::save_orders,
};

#[databases(sqlite, postgres, mariadb)]
async fn unavailable_database_does_not_hide_the_others(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    let other = TestDb::new(db.kind).await;
    let empty = TestDb::empty(Kind::Sqlite).await;
    let missing = if db.kind == Kind::Sqlite { empty.url.clone() } else { format!("{}_missing", db.url) };
    let more = ["--database-url", missing.as_str(), "--database-url", other.url.as_str()];

    let status = outbox(&db, &[&more[..], &["status", "--json"]].concat()).await;
    let list = status.json();
    assert_eq!(status.code, ExitCode::FAILURE, "{status:?}");
    assert_eq!(list[0]["database"], admin::unstable::database_name(&db.conn));
    assert_eq!(list[0]["result"]["pending"], 3);
    assert!(list[1]["error"].is_string(), "{list}");
    assert_eq!(list[2]["result"]["pending"], 0);

    let doctor = outbox(&db, &[&more[..], &["doctor"]].concat()).await;
    assert_ne!(doctor.code, ExitCode::SUCCESS, "{doctor:?}");
    let (_, last) =
        doctor.stdout.split_once(&format!("== {} ==", admin::unstable::database_name(&other.conn))).unwrap();
    assert!(last.contains("FINDING"), "{doctor:?}");
    outbox_ok(&db, &["--database-url", &other.url, "status"]).await;
}

#[tokio::test]
async fn invalid_lists_of_databases_are_refused() {
    let db = TestDb::new(Kind::Sqlite).await;
    let other = TestDb::new(Kind::Sqlite).await;
    for (url, command, message) in [
        (other.url.as_str(), "migrate", "takes one database"),
        (db.url.as_str(), "status", "pass each URL once"),
        ("postgres://ada:hunter2@db:99999/shop", "status", "database URL 2"),
    ] {
        let output = outbox(&db, &["--database-url", url, command]).await;
        assert_eq!(output.code, ExitCode::from(2), "{output:?}");
        assert!(output.stderr.contains(message) && !output.stderr.contains("hunter2"), "{output:?}");
    }
}

#[tokio::test]
async fn min_replicas_is_refused_for_other_brokers() {
    let db = TestDb::new(Kind::Sqlite).await;
    let output = outbox(&db, &["replay", "--all-consumers", "--to", "bus", "--min-replicas", "1", "--yes"]).await;
    assert!(output.code != ExitCode::SUCCESS && output.stderr.contains("requires a Redis URL"), "{output:?}");
}
