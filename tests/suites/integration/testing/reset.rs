//! Resetting the library's tables between tests.

use outbox_runtime::{MigrateError, MigrateOptions, StoreError, migrate, testing::reset};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::account::{self, Account},
};

fn credited(id: i64) -> Account {
    let mut account = Account::open(id);
    account.credit(5);
    account
}

#[databases(sqlite, postgres, mariadb)]
async fn reset_restarts_sequences_and_keeps_application_tables(db: TestDb) {
    db.create_table(account::Entity).await;
    credited(1).save(&db.conn).await.unwrap();
    db.run("INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence) VALUES ('a', 'b', 1)")
        .await;
    reset(&db.conn).await.unwrap();
    for table in ["outbox_events", "outbox_pending", "outbox_sequences", "outbox_consumer_positions"] {
        assert_eq!(db.rows(table).await, 0, "{table}");
    }
    assert_eq!(db.rows("accounts").await, 1);

    db.run("DELETE FROM accounts").await;
    credited(1).save(&db.conn).await.unwrap();
    assert_eq!(db.count("SELECT max(aggregate_sequence) FROM outbox_events").await, 1);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn errors_after_a_truncate_name_the_reset_that_repairs_it(db: TestDb) {
    db.create_table(account::Entity).await;
    // All other tables are still empty.
    for table in ["outbox_meta", "outbox_lanes", "outbox_aggregates", "outbox_consumer_meta"] {
        db.run(&format!("DELETE FROM {table}")).await;
    }
    let error = credited(1).save(&db.conn).await.unwrap_err().to_string();
    assert!(error.contains("testing::reset"), "{error}");
    // MySQL resumes this like an interrupted migration.
    if db.kind != Kind::MariaDb {
        let error = migrate(&db.conn).await.unwrap_err().to_string();
        assert!(error.contains("testing::reset"), "{error}");
    }

    reset(&db.conn).await.unwrap();
    assert!(MigrateOptions::default().pending(&db.conn).await.unwrap().is_empty());
    assert_eq!(db.rows("outbox_lanes").await, 64);
    assert!(db.rows("outbox_aggregates").await > 0);
    credited(1).save(&db.conn).await.unwrap();
}

#[tokio::test]
async fn reset_keeps_the_migration_options() {
    let db = TestDb::empty(Kind::Sqlite).await;
    assert!(matches!(reset(&db.conn).await, Err(MigrateError::Store(StoreError::NotMigrated))));
    MigrateOptions::default().outbox_only().lanes(3).run(&db.conn).await.unwrap();
    reset(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_lanes").await, 3);
    assert_eq!(MigrateOptions::default().pending(&db.conn).await.unwrap().len(), 1);
}
