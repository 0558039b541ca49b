//! An application's own SQLite transactions that compete with a second writer, such as a consumer.

use std::time::Duration;

use outbox_runtime::prelude::*;
use outbox_test_support::TestDb;
use sea_orm::{
    ConnectOptions, ConnectionTrait, Database, DatabaseConnection, DbErr, SqliteTransactionMode, TransactionOptions,
    TransactionTrait as _,
};

async fn begin_immediate(db: &DatabaseConnection) -> Result<sea_orm::DatabaseTransaction, DbErr> {
    // ANCHOR: immediate
    let mode = Some(SqliteTransactionMode::Immediate);
    let txn = db.begin_with_options(TransactionOptions { sqlite_transaction_mode: mode, ..Default::default() }).await?;
    // ANCHOR_END: immediate
    Ok(txn)
}

/// Lets `other` try to write to an unrelated table between a read and a write. Returns whether it succeeded.
async fn read_then_write(tx: &impl ConnectionTrait, other: &DatabaseConnection) -> Result<bool, DbErr> {
    tx.execute_unprepared("SELECT count(*) FROM visits").await.unwrap();
    let other_has_written = other.execute_unprepared("INSERT INTO heartbeats VALUES (1)").await.is_ok();
    tx.execute_unprepared("INSERT INTO visits VALUES (1)").await?;
    Ok(other_has_written)
}

#[databases(sqlite)]
async fn second_writer_fails_only_deferred_transactions(db: TestDb) {
    db.run("CREATE TABLE visits (n integer)").await;
    db.run("CREATE TABLE heartbeats (n integer)").await;
    // Without a busy timeout, the second writer fails where it would otherwise wait for the commit.
    let mut options = ConnectOptions::new(db.url.clone());
    options.sqlx_logging(false).map_sqlx_sqlite_opts(|options| options.busy_timeout(Duration::ZERO));
    let other = Database::connect(options).await.unwrap();

    let deferred = db.conn.begin().await.unwrap();
    let error = read_then_write(&deferred, &other).await.unwrap_err();
    assert!(error.to_string().contains("database is locked"), "{error}");
    deferred.rollback().await.unwrap();

    let immediate = begin_immediate(&db.conn).await.unwrap();
    assert!(!read_then_write(&immediate, &other).await.unwrap());
    immediate.commit().await.unwrap();

    assert!(!transact(&db.conn, async |tx| read_then_write(tx, &other).await).await.unwrap());
    assert_eq!((db.rows("visits").await, db.rows("heartbeats").await), (2, 1));
}
