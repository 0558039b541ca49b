//! The connection of a migration, with the lock that excludes other migrations.

use std::{collections::HashMap, time::Duration};

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};

use super::schema::Schema;
use crate::db::{Decode as _, Dialect, FromRow, StoreError, TransactionGuard, TxError, begin, read_committed};

pub(super) const LOCK_TIMEOUT: Duration = Duration::from_mins(5);
/// Limits the wait for a table, because the application's statements queue behind that wait. It exceeds PostgreSQL's
/// default `deadlock_timeout`, after which autovacuum gives way.
pub(super) const TABLE_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const POSTGRES_LOCK: i64 = i64::from_be_bytes(*b"outboxmg");
/// Lock names are shared by all databases of a server, and limited to 64 characters. If no database is selected, the
/// lock must still succeed, so that a later statement reports the cause.
const MYSQL_LOCK: &str = "CONCAT('outbox_migrate.', CRC32(COALESCE(DATABASE(), '')))";

/// An existing table, view or function that has one of a schema's names.
pub(super) struct Object {
    pub(super) name: &'static str,
    /// Whether it is known to be left over from an earlier migration.
    pub(super) is_marked: bool,
}

pub(super) struct Session {
    tx: TransactionGuard,
    dialect: Dialect,
}

impl Session {
    pub(super) async fn begin(db: &DatabaseConnection) -> Result<Self, StoreError> {
        let dialect = Dialect::of(db)?;
        Ok(Self { tx: begin(db, read_committed(db)).await?.allow_ddl(), dialect })
    }

    pub(super) fn dialect(&self) -> Dialect {
        self.dialect
    }

    pub(super) async fn execute(&self, sql: &str) -> Result<(), StoreError> {
        self.tx.execute_unprepared(sql).await?;
        Ok(())
    }

    pub(super) async fn fetch<T: FromRow>(&self, statement: Statement) -> Result<Vec<T>, StoreError> {
        Ok(self.tx.query_all_raw(statement).await?.decode()?)
    }

    /// Returns whether `select` finds a row.
    pub(super) async fn exists(&self, select: &str) -> Result<bool, StoreError> {
        Ok(!self.tx.query_all_raw(self.dialect.statement(select, [])).await?.is_empty())
    }

    /// Releases the lock and commits.
    pub(super) async fn commit(self) -> Result<(), StoreError> {
        self.unlock().await?;
        Ok(self.tx.commit().await.map_err(TxError::from_commit)?)
    }

    /// Releases the lock and rolls back.
    pub(super) async fn abort(self) {
        // A broken connection has no lock.
        let _ = self.unlock().await;
        self.tx.abort().await;
    }

    pub(super) async fn lock(&self) -> Result<(), StoreError> {
        let seconds = LOCK_TIMEOUT.as_secs();
        match self.dialect {
            // The lock and settings end with the transaction, so they are safe behind a pooler. The idle timeout
            // releases the lock of a frozen process.
            Dialect::Postgres => {
                let sql = format!(
                    "SET LOCAL lock_timeout = '{seconds}s'; SET LOCAL idle_in_transaction_session_timeout = '60s';
                     SELECT pg_advisory_xact_lock({POSTGRES_LOCK})"
                );
                self.tx.execute_unprepared(&sql).await?;
            }
            Dialect::MySql => {
                let select = self.dialect.statement(format!("SELECT GET_LOCK({MYSQL_LOCK}, {seconds})"), []);
                let row = self.tx.query_one_raw(select).await?;
                if row.decode::<Option<i64>>()?.flatten() != Some(1) {
                    return Err(StoreError::TimedOut(LOCK_TIMEOUT));
                }
            }
            // The transaction already holds the write lock.
            Dialect::Sqlite => {}
        }
        Ok(())
    }

    /// Sets the timeouts for changing tables that are in use and may be large.
    pub(super) async fn prepare_upgrade(&self) -> Result<(), StoreError> {
        let seconds = TABLE_LOCK_TIMEOUT.as_secs();
        let sql = match self.dialect {
            Dialect::Postgres => format!("SET LOCAL lock_timeout = '{seconds}s'; SET LOCAL statement_timeout = 0"),
            Dialect::MySql => format!("SET @outbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = {seconds}"),
            Dialect::Sqlite => return Ok(()),
        };
        self.execute(&sql).await
    }

    async fn unlock(&self) -> Result<(), StoreError> {
        if self.dialect == Dialect::MySql {
            // Only the rows of a failed script are uncommitted.
            let rolled_back = self.tx.execute_unprepared("ROLLBACK").await;
            self.execute(&format!("DO RELEASE_LOCK({MYSQL_LOCK})")).await?;
            self.execute("UNLOCK TABLES").await?;
            let restore = "SET lock_wait_timeout = CAST(COALESCE(@outbox_lock_wait, @@lock_wait_timeout) AS UNSIGNED), \
                           @outbox_lock_wait = NULL";
            self.execute(restore).await?;
            rolled_back?;
        }
        Ok(())
    }

    /// Returns the objects in the order in which to drop them.
    pub(super) async fn objects(&self, schema: Schema) -> Result<Vec<Object>, StoreError> {
        let sql = match self.dialect {
            // A new table would hide one later in the search path. Functions outlive their tables.
            Dialect::Postgres => {
                "SELECT CAST(relname AS text) AS name, 0 AS marked FROM pg_class WHERE pg_table_is_visible(oid)
                 UNION ALL
                 SELECT CAST(typname AS text), 0 FROM pg_type WHERE typrelid = 0 AND pg_type_is_visible(oid)
                 UNION ALL
                 SELECT format('%s(%s)', proname, oidvectortypes(proargtypes)),
                        CAST(prosrc ~ 'outbox_aggregates|outbox_pending' AS integer)
                 FROM pg_proc WHERE proname LIKE 'outbox%' AND pg_function_is_visible(oid)"
            }
            // A view cannot have a comment, so it is recognized by its definition, which outlives its tables.
            Dialect::MySql => {
                "SELECT CAST(IF(@@lower_case_table_names = 0, table_name, LOWER(table_name)) AS CHAR) AS name,
                        IF(table_comment = 'outbox-runtime' OR table_type = 'VIEW' AND table_name = 'outbox_status'
                           AND EXISTS (SELECT 1 FROM information_schema.views v
                                       WHERE v.table_schema = DATABASE() AND v.table_name = 'outbox_status'
                                         AND v.view_definition LIKE '%outbox_pending%'), 1, 0) AS marked
                 FROM information_schema.tables WHERE table_schema = DATABASE()"
            }
            // SeaORM's `Migrator::fresh` drops all tables but leaves the view.
            Dialect::Sqlite => {
                "SELECT lower(name) AS name,
                        type = 'view' AND name = 'outbox_status' AND instr(sql, 'outbox_pending') > 0 AS marked
                 FROM sqlite_master WHERE type <> 'trigger'"
            }
        };
        let marks: HashMap<String, i32> = self.fetch(self.dialect.statement(sql, [])).await?.into_iter().collect();
        // Objects are dropped in this order. A trigger may depend on a function.
        let names = schema.views().iter().chain(schema.tables()).chain(schema.functions());
        Ok(names.filter_map(|&name| Some(Object { name, is_marked: *marks.get(name)? == 1 })).collect())
    }
}
