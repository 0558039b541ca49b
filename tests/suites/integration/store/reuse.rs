//! A reused MariaDB test database must be equivalent to a new one.

use outbox_test_support::{
    Kind, TestDb,
    database_slots::{self, Contents},
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement, TransactionTrait as _};

/// Prepares the database as for its next test.
async fn reuse(db: &mut TestDb) {
    database_slots::reset(&db.url, Contents::Migrated).await;
    db.conn = db.connect().await;
    db.migrate().await;
}

/// Returns the database's collation and programs, and the row count and definition of each table.
async fn describe(db: &TestDb) -> Vec<String> {
    let mut lines = Vec::new();
    for (column, source) in [
        ("default_collation_name", "schemata WHERE schema_name"),
        ("trigger_name", "triggers WHERE event_object_schema"),
        ("routine_name", "routines WHERE routine_schema"),
    ] {
        lines.extend(
            db.texts(&format!("SELECT CAST({column} AS text) FROM information_schema.{source} = DATABASE()")).await,
        );
    }
    let tables =
        "SELECT CAST(table_name AS text) FROM information_schema.tables WHERE table_schema = DATABASE() ORDER BY 1";
    for table in db.texts(tables).await {
        let show = Statement::from_string(DbBackend::MySql, format!("SHOW CREATE TABLE {table}"));
        let definition: String = db.conn.query_one_raw(show).await.unwrap().unwrap().try_get_by_index(1).unwrap();
        lines.push(format!("{} rows in {definition}", db.count(&format!("SELECT count(*) FROM {table}")).await));
    }
    lines
}

/// Returns an ID that changes when the table is recreated.
async fn table_id(db: &TestDb, table: &str) -> i64 {
    db.count(&format!(
        "SELECT CAST(table_id AS bigint)
         FROM /*M! information_schema.innodb_sys_tables */ /*!80000 information_schema.innodb_tables */
         WHERE name = CONCAT(DATABASE(), '/{table}')"
    ))
    .await
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn reused_database_keeps_only_untouched_tables() {
    let mut db = TestDb::new(Kind::MariaDb).await;
    assert_ne!(TestDb::new(Kind::MariaDb).await.url, db.url);
    let fresh = describe(&db).await;
    let ids = "SELECT CAST(producer_id AS text) FROM outbox_meta UNION ALL SELECT CAST(inbox_id AS text) \
               FROM outbox_consumer_meta";
    let old_ids = db.texts(ids).await;
    let untouched = table_id(&db, "outbox_timers").await;
    db.run(
        "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int, FOREIGN KEY (id) REFERENCES a (id));
         CREATE VIEW c AS SELECT id FROM a;
         INSERT INTO outbox_consumer_tables (table_name, consumer_name) VALUES ('a', 'billing');
         DELETE FROM outbox_lanes WHERE lane > 0",
    )
    .await;
    let abandoned = db.conn.begin().await.unwrap();
    abandoned.execute_unprepared("INSERT INTO outbox_pending (lane, event_id) VALUES (0, 'a')").await.unwrap();

    reuse(&mut db).await;
    assert!(abandoned.commit().await.is_err());
    assert_eq!(describe(&db).await, fresh);
    assert!(db.texts(ids).await.iter().all(|id| !old_ids.contains(id)));
    assert_eq!(table_id(&db, "outbox_timers").await, untouched);
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn reused_database_has_the_original_schema() {
    let mut db = TestDb::new(Kind::MariaDb).await;
    let fresh = describe(&db).await;
    for change in [
        "DROP INDEX outbox_timers_due ON outbox_timers; ALTER TABLE outbox_audit ADD note text;
         RENAME TABLE outbox_holds TO renamed",
        "CREATE TRIGGER hold BEFORE INSERT ON outbox_pending FOR EACH ROW SET NEW.held = 1",
        "CREATE PROCEDURE commits() COMMIT",
        "ALTER DATABASE CHARACTER SET ascii",
    ] {
        db.run(change).await;
        reuse(&mut db).await;
        assert_eq!(describe(&db).await, fresh, "{change}");
    }
}
