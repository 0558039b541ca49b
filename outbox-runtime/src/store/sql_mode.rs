//! Detects a MySQL connection that stores other values than it is given.
//!
//! Without a strict `sql_mode`, the server truncates text and clamps numbers to fit their columns, so a row would
//! contradict its event. sqlx only adds to the server's mode, and does not make it strict.

use sea_orm::{DatabaseConnection, DbBackend, Statement};

use crate::{
    db::{StoreError, autocommit},
    event::AggregateDescriptor,
};

pub(crate) const PROBLEM: &str = "sql_mode is not strict, so the server truncates values that events contain in full";
pub(crate) const REMEDY: &str = "SET GLOBAL sql_mode = CONCAT(@@GLOBAL.sql_mode, ',STRICT_TRANS_TABLES'), add it to \
                                 the server's configuration or parameter group, and reconnect";

pub(crate) async fn is_lenient(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let sql = "SELECT 1 FROM DUAL WHERE @@SESSION.sql_mode NOT LIKE '%STRICT%'";
    Ok(db.get_database_backend() == DbBackend::MySql
        && autocommit::query_one(db, &Statement::from_string(DbBackend::MySql, sql)).await?.is_some())
}

/// Fails with [`StoreError::Setting`] if the mode is not strict and this program has an aggregate.
///
/// An application may set the mode on its own connections only. The `outbox` command must still work on that server.
pub(crate) async fn check_producer(db: &DatabaseConnection) -> Result<(), StoreError> {
    let is_producer = AggregateDescriptor::all().next().is_some();
    if is_producer && is_lenient(db).await? {
        return Err(StoreError::Setting { problem: PROBLEM.into(), remedy: REMEDY });
    }
    Ok(())
}
