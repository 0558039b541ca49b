//! A database of format 0 in which the `migrate` of format 1 has created a second inbox.

use outbox_runtime::{
    MigrateOptions, StoreError,
    admin::{self, Schema},
    consumer::ConsumerError,
    migrate,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{Kind, TestDb, released, wait::within};
use sea_orm::{ConnectionTrait as _, DbBackend, TransactionTrait as _};

use super::{
    columns::{assert_refused, table_problems},
    format_0::of_format,
    own_schema::with_path,
    schema_version::consumer_error,
};

const BOTH: [&str; 2] = ["`consumer_*`", "`outbox_consumer_*`"];

fn inbox_of_format_1(backend: DbBackend) -> String {
    let script = released::schema(1, backend);
    script[script.find("-- Revision 1 of the inbox").unwrap()..].to_owned()
}

fn position(table: &str, sequence: i64) -> String {
    format!(
        "INSERT INTO {table} (consumer_name, ordering_key, last_sequence) VALUES ('billing', '/order/1', {sequence})"
    )
}

/// A consumer has tried to start on the second inbox, and has claimed a new subscription.
async fn with_two_inboxes(kind: Kind) -> TestDb {
    let db = of_format(kind, 0).await;
    db.run(&inbox_of_format_1(db.conn.get_database_backend())).await;
    db.run("UPDATE consumer_meta SET inbox_id = 'old'; UPDATE outbox_consumer_meta SET inbox_id = 'new'").await;
    db.run(&position("consumer_positions", 7)).await;
    db.run(r#"INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('billing', '{"stage":"new"}')"#)
        .await;
    db.run(
        "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, inbox_id, next_position)
         VALUES ('a', 1, 'old', 1), ('b', 2, 'new', 1), ('c', 3, 'remote', 1)",
    )
    .await;
    db
}

async fn assert_old_inbox_is_kept(db: &TestDb) {
    assert_eq!(db.texts("SELECT inbox_id FROM outbox_consumer_meta").await, ["old"]);
    assert_eq!(db.count("SELECT last_sequence FROM outbox_consumer_positions").await, 7);
    assert_eq!(db.rows("outbox_consumer_registry").await, 0);
    let owners = db.texts("SELECT inbox_id FROM outbox_subscriptions ORDER BY consumer_name").await;
    assert_eq!(owners, ["old", "old", "remote"]);
    assert_eq!(table_problems(db).await, Vec::<String>::new());
}

#[databases(sqlite, postgres, mariadb)]
async fn unused_second_inbox_is_discarded(kind: Kind) {
    let db = with_two_inboxes(kind).await;
    assert!(matches!(consumer_error(&db).await, ConsumerError::Tables(StoreError::SchemaVersion { .. })));
    // A printed upgrade from format 1 overlooks the first inbox.
    db.run(&MigrateOptions::default().inbox_only().upgrade_sql(db.conn.get_database_backend(), 1).unwrap()).await;
    let ConsumerError::Tables(StoreError::Tables { problem, .. }) = consumer_error(&db).await else { panic!() };
    assert!(problem.contains(BOTH[0]), "{problem}");
    assert!(table_problems(&db).await[1].contains(BOTH[0]));
    assert_eq!(MigrateOptions::default().run(&db.conn).await.unwrap(), [Schema::Outbox, Schema::Inbox]);
    assert_old_inbox_is_kept(&db).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn used_second_inbox_is_refused_until_one_is_dropped(kind: Kind) {
    let db = with_two_inboxes(kind).await;
    // The consumer may have acknowledged events without a row.
    db.run(r#"UPDATE outbox_consumer_registry SET record = '{"stage":"live"}'"#).await;
    assert_refused(&db, &[BOTH[0], BOTH[1], "`outbox_consumer_registry` shows"]).await;
    db.run(&position("outbox_consumer_positions", 1)).await;
    assert_refused(&db, &[BOTH[0], BOTH[1], "`outbox_consumer_positions` shows"]).await;

    db.run("DROP TABLE consumer_meta").await;
    assert_eq!(MigrateOptions::default().run(&db.conn).await.unwrap(), [Schema::Outbox, Schema::Inbox]);
    assert_eq!(db.count("SELECT last_sequence FROM outbox_consumer_positions").await, 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn old_inbox_is_upgraded_after_the_second_is_dropped(kind: Kind) {
    let db = with_two_inboxes(kind).await;
    db.run(&position("outbox_consumer_positions", 1)).await;
    admin::drop_tables(&db.conn, Schema::Inbox).await.unwrap();
    db.migrate().await;
    assert_eq!(db.count("SELECT last_sequence FROM outbox_consumer_positions").await, 7);
}

#[databases(sqlite, postgres, mariadb)]
#[ignore = "arms a process-wide fault"]
async fn discarding_resumes_after_each_statement(kind: Kind) {
    let db = with_two_inboxes(kind).await;
    // MySQL keeps the progress of each attempt, and the other databases roll it back.
    for _ in 0..18 {
        let _fault = arm(FaultPoint::DuringMigration, Fault::Error, 1);
        migrate(&db.conn).await.unwrap_err();
    }
    db.migrate().await;
    assert_old_inbox_is_kept(&db).await;
}

#[databases(postgres, mariadb)]
async fn delivery_that_commits_during_the_migration_is_kept(kind: Kind) {
    let db = with_two_inboxes(kind).await;
    let delivery = db.conn.begin().await.unwrap();
    delivery.execute_unprepared(&position("outbox_consumer_positions", 1)).await.unwrap();
    let waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'";
    let on_mysql =
        "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'LOCK TABLES%'";
    let commit = async {
        db.until(db.by_kind("", waiting, on_mysql), 1).await;
        delivery.commit().await.unwrap();
    };
    let (result, ()) = within(async { tokio::join!(migrate(&db.conn), commit) }).await;
    assert!(result.unwrap_err().to_string().contains("`outbox_consumer_positions` shows"));
    assert_eq!((db.rows("outbox_consumer_positions").await, db.rows("consumer_positions").await), (1, 1));
}

#[databases(postgres)]
async fn inbox_in_another_schema_is_not_discarded(kind: Kind) {
    let db = of_format(kind, 0).await;
    let inbox = inbox_of_format_1(DbBackend::Postgres);
    db.run(&format!("CREATE SCHEMA outbox; SET search_path = outbox; {inbox}; RESET search_path")).await;
    assert_refused(&with_path(&db, 1).await, &[BOTH[0], BOTH[1], "different schemas"]).await;
}
