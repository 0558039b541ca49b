//! Helpers that inspect the outbox tables with plain SQL.

use futures_util::future::BoxFuture;
use outbox_runtime::{Envelope, EventSet};
use sea_orm::{ConnectionTrait as _, Statement};

use crate::{Kind, TestDb, adapt_casts};

/// One row of `outbox_events`.
#[derive(Clone, Debug, PartialEq)]
pub struct Logged {
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub sequence: i64,
    pub event_type: String,
    pub version: i32,
    pub payload: serde_json::Value,
    /// The event's lane, or `None` if it is no longer pending.
    pub lane: Option<i32>,
}

impl Logged {
    pub fn decode<S: EventSet>(&self) -> Vec<S> {
        let version = u16::try_from(self.version).unwrap();
        S::decode(&Envelope::new(self.event_type.clone(), version, self.payload.clone())).unwrap()
    }
}

impl TestDb {
    /// Returns all events, ordered by aggregate and sequence.
    pub fn log(&self) -> BoxFuture<'_, Vec<Logged>> {
        Box::pin(async move {
            let sql = "SELECT CAST(e.event_id AS text), e.aggregate_type, e.aggregate_id, e.aggregate_sequence, \
                 e.event_type, CAST(e.schema_version AS integer), CAST(e.payload AS text), CAST(p.lane AS integer) \
                 FROM outbox_events e LEFT JOIN outbox_pending p ON p.event_id = e.event_id \
                 ORDER BY e.aggregate_type, e.aggregate_id, e.aggregate_sequence";
            let backend = self.conn.get_database_backend();
            let statement = Statement::from_string(backend, adapt_casts(backend, sql));
            let rows = self.conn.query_all_raw(statement).await.unwrap();
            let logged = rows.iter().map(|row| Logged {
                event_id: row.try_get_by_index(0).unwrap(),
                aggregate_type: row.try_get_by_index(1).unwrap(),
                aggregate_id: row.try_get_by_index(2).unwrap(),
                sequence: row.try_get_by_index(3).unwrap(),
                event_type: row.try_get_by_index(4).unwrap(),
                version: row.try_get_by_index(5).unwrap(),
                payload: serde_json::from_str(&row.try_get_by_index::<String>(6).unwrap()).unwrap(),
                lane: row.try_get_by_index(7).unwrap(),
            });
            logged.collect()
        })
    }

    /// Counts the rows of a table.
    pub async fn rows(&self, table: &str) -> i64 {
        self.count(&format!("SELECT count(*) FROM {table}")).await
    }

    /// Returns how many table and index pages PostgreSQL has accessed in the tables that match a `SIMILAR TO` pattern.
    ///
    /// Unlike `seq_tup_read`, this reveals a scan of the wrong index. Includes the idle sessions of this pool. Other
    /// sessions may delay their counts until they end.
    pub async fn buffers(&self, tables: &str) -> i64 {
        // A session reports at most once per second, so the migration's counts could arrive during a measurement.
        let pool = self.conn.get_postgres_connection_pool();
        for mut session in std::iter::from_fn(|| pool.try_acquire()).collect::<Vec<_>>() {
            sea_orm::sqlx::query("SELECT pg_stat_force_next_flush()").execute(&mut *session).await.unwrap();
        }
        self.count(&format!(
            "SELECT CAST(sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) AS bigint)
             FROM pg_statio_user_tables WHERE relname SIMILAR TO '{tables}'"
        ))
        .await
    }

    /// Runs `sql` on PostgreSQL, and waits until the statistics include it.
    pub async fn run_and_flush(&self, sql: &str) {
        self.run(&format!("{sql}; SELECT pg_stat_force_next_flush()")).await;
    }

    /// Polls `sql` until it returns `expected`, and panics after 30 seconds. Use it when there is no signal to await.
    pub fn until<'a>(&'a self, sql: &'a str, expected: i64) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let polling = async {
                // MariaDB only refreshes its transaction tables after 100 ms without a read from any session. The pause
                // grows because two tests that poll at a fixed rate could keep the result stale indefinitely.
                let mut pause = std::time::Duration::from_millis(150);
                while self.count(sql).await != expected {
                    tokio::time::sleep(pause).await;
                    pause = (pause + std::time::Duration::from_millis(50)).min(std::time::Duration::from_secs(1));
                }
            };
            let result = tokio::time::timeout(std::time::Duration::from_secs(30), polling).await;
            result.unwrap_or_else(|_| panic!("{sql} never became {expected}"));
        })
    }

    /// Counts the rows of `table`, `outbox_events`, `outbox_pending` and `outbox_sequences`.
    pub async fn stored(&self, table: &str) -> [i64; 4] {
        [
            self.rows(table).await,
            self.rows("outbox_events").await,
            self.rows("outbox_pending").await,
            self.rows("outbox_sequences").await,
        ]
    }

    /// Returns the argument that matches this database.
    pub fn by_kind<'t>(&self, sqlite: &'t str, postgres: &'t str, mariadb: &'t str) -> &'t str {
        match self.kind {
            Kind::Sqlite => sqlite,
            Kind::Postgres => postgres,
            Kind::MariaDb => mariadb,
        }
    }

    /// Shortens the deadlock timeout and disables synchronous commits for new PostgreSQL connections. With the
    /// defaults, a test with many deadlocks takes minutes. Does nothing on other databases.
    pub async fn find_deadlocks_quickly(&self) {
        if self.kind == Kind::Postgres {
            self.run(
                "DO $$ BEGIN \
                   EXECUTE format('ALTER DATABASE %I SET deadlock_timeout = ''20ms''', current_database()); \
                   EXECUTE format('ALTER DATABASE %I SET synchronous_commit = off', current_database()); END $$",
            )
            .await;
        }
    }

    /// Begins a plain SeaORM write transaction.
    pub async fn begin(&self) -> sea_orm::DatabaseTransaction {
        begin_writing(&self.conn).await.unwrap()
    }
}

/// Begins a write transaction. Uses `BEGIN IMMEDIATE` on SQLite, as the book recommends for plain transactions.
pub async fn begin_writing(db: &sea_orm::DatabaseConnection) -> Result<sea_orm::DatabaseTransaction, sea_orm::DbErr> {
    use sea_orm::{SqliteTransactionMode, TransactionOptions, TransactionTrait as _};
    let sqlite_transaction_mode = Some(SqliteTransactionMode::Immediate);
    match db.get_database_backend() {
        sea_orm::DbBackend::Sqlite => {
            db.begin_with_options(TransactionOptions { sqlite_transaction_mode, ..Default::default() }).await
        }
        _ => db.begin().await,
    }
}
