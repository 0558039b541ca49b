//! Temporary benchmark databases and their test data.

use std::{
    env, process,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use futures_util::future::BoxFuture;
use outbox_runtime::MigrateOptions;
use sea_orm::{
    ConnectOptions, ConnectionTrait, Database, DatabaseConnection, DbBackend, Schema, Statement,
    sqlx::sqlite::SqliteJournalMode,
};

use crate::{order, playlist, proxy::Proxy};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DatabaseKind {
    Postgres,
    Sqlite,
    #[value(name = "mariadb")]
    MariaDb,
}

impl DatabaseKind {
    /// Returns the server's base URL and the URL used to create and drop databases.
    fn server(self) -> (String, String) {
        let address = |name| env::var(name).unwrap_or_default();
        match self {
            Self::Postgres => {
                let server = address("OUTBOX_TEST_POSTGRES");
                let admin = format!("{server}/postgres");
                (server, admin)
            }
            Self::MariaDb => {
                let server = address("OUTBOX_TEST_MARIADB");
                (server.clone(), server)
            }
            Self::Sqlite => (String::new(), "sqlite::memory:".into()),
        }
    }

    /// Returns the server version and the settings that affect performance.
    pub(crate) async fn describe(self) -> Result<String> {
        let sql = match self {
            Self::Postgres => {
                "SELECT 'PostgreSQL ' || current_setting('server_version') || ', ' \
                   || string_agg(name || '=' || current_setting(name), ' ' ORDER BY name) \
                 FROM pg_settings \
                 WHERE name IN ('autovacuum', 'fsync', 'full_page_writes', 'shared_buffers', 'synchronous_commit')"
            }
            Self::MariaDb => {
                "SELECT CONCAT(VERSION(), ', innodb_flush_log_at_trx_commit=', @@innodb_flush_log_at_trx_commit, \
                 ' innodb_buffer_pool_size=', @@innodb_buffer_pool_size)"
            }
            Self::Sqlite => "SELECT 'SQLite ' || sqlite_version() || ', journal_mode=wal'",
        };
        let admin = Database::connect(self.server().1).await.with_context(|| format!("cannot connect to {self:?}"))?;
        let row = admin.query_one_raw(Statement::from_string(admin.get_database_backend(), sql)).await?;
        Ok(row.context("query returned no rows")?.try_get_by_index(0)?)
    }
}

pub(crate) struct BenchDatabase {
    pub(crate) conn: DatabaseConnection,
    pub(crate) url: String,
    pub(crate) kind: DatabaseKind,
    /// Database name on the server. `None` for SQLite.
    name: Option<String>,
    _dir: Option<tempfile::TempDir>,
}

const QUEUE_ALL: &str = "INSERT INTO outbox_pending (lane, event_id) \
    SELECT abs(hashtext(aggregate_id)) % (SELECT lanes FROM outbox_meta), event_id FROM outbox_events \
    WHERE aggregate_type = 'order' ORDER BY event_id";

static NEXT_DATABASE_ID: AtomicU32 = AtomicU32::new(0);

pub(crate) async fn connect(url: &str) -> Result<DatabaseConnection> {
    connect_with(url, 8).await
}

pub(crate) async fn connect_with(url: &str, connections: u32) -> Result<DatabaseConnection> {
    let mut options = ConnectOptions::new(url);
    options.max_connections(connections).acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
    });
    Ok(Database::connect(options).await?)
}

impl BenchDatabase {
    pub(crate) async fn create(kind: DatabaseKind) -> Result<Self> {
        let database = Self::empty(kind).await?;
        outbox_runtime::migrate(&database.conn).await?;
        Ok(database)
    }

    /// Creates a database that also has the table of orders.
    pub(crate) async fn with_orders(kind: DatabaseKind) -> Result<Self> {
        let database = Self::create(kind).await?;
        let table = Schema::new(database.conn.get_database_backend()).create_table_from_entity(order::Entity);
        database.conn.execute(&table).await?;
        Ok(database)
    }

    /// Creates a database that also has the tables of orders and playlists.
    pub(crate) async fn with_playlists(kind: DatabaseKind) -> Result<Self> {
        let database = Self::with_orders(kind).await?;
        playlist::create_tables(&database.conn).await?;
        Ok(database)
    }

    /// Opens another pool, whose round trips take `delay` longer. Keep the proxy for as long as the pool.
    pub(crate) async fn connect_with_delay(
        &self,
        connections: u32,
        delay: Duration,
    ) -> Result<(DatabaseConnection, Option<Proxy>)> {
        if delay.is_zero() {
            return Ok((connect_with(&self.url, connections).await?, None));
        }
        let server = self.url.rsplit(['/', '@']).nth(1).and_then(|server| server.rsplit_once(':'));
        let (host, port) = server.context("a network delay requires a server whose URL has a host and a port")?;
        let proxy = Proxy::start((host.to_owned(), port.parse()?), delay).await?;
        let url = self.url.replace(&format!("{host}:{port}"), &format!("127.0.0.1:{}", proxy.port));
        Ok((connect_with(&url, connections).await?, Some(proxy)))
    }

    /// Fails unless `rows`, a table with an optional `WHERE` clause, has the expected number of rows.
    pub(crate) async fn expect_rows(&self, rows: &str, expected: u32) -> Result<()> {
        let sql = Statement::from_string(self.conn.get_database_backend(), format!("SELECT count(*) FROM {rows}"));
        let count: i64 = self.conn.query_one_raw(sql).await?.context("query returned no rows")?.try_get_by_index(0)?;
        ensure!(count == i64::from(expected), "`{rows}` has {count} rows instead of {expected}");
        Ok(())
    }

    /// Creates a database with `lanes` lanes and no inbox tables.
    pub(crate) async fn with_lanes(kind: DatabaseKind, lanes: u16) -> Result<Self> {
        let database = Self::empty(kind).await?;
        MigrateOptions::default().outbox_only().lanes(lanes).run(&database.conn).await?;
        Ok(database)
    }

    /// Creates a database without tables.
    pub(crate) fn empty(kind: DatabaseKind) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            if kind == DatabaseKind::Sqlite {
                let dir = tempfile::tempdir()?;
                let url = format!("sqlite://{}?mode=rwc", dir.path().join("bench.db").display());
                return Ok(Self { conn: connect(&url).await?, url, kind, name: None, _dir: Some(dir) });
            }
            let (server, admin) = kind.server();
            let name = format!("outbox_bench_{}_{}", process::id(), NEXT_DATABASE_ID.fetch_add(1, Ordering::Relaxed));
            let admin = Database::connect(admin).await.with_context(|| format!("cannot connect to {kind:?}"))?;
            admin.execute_unprepared(&format!("CREATE DATABASE {name}")).await?;
            let url = format!("{server}/{name}");
            Ok(Self { conn: connect(&url).await?, url, kind, name: Some(name), _dir: None })
        })
    }

    /// Fills the event log, assigning events to aggregates round-robin.
    pub(crate) async fn fill_log(&self, events: u32, aggregates: u32) -> Result<()> {
        let sql = match self.kind {
            DatabaseKind::Postgres => format!(
                "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
                   event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
                   schema_version, payload, headers, occurred_at) \
                 SELECT (SELECT producer_id FROM outbox_meta), 'order', lpad((n % {aggregates})::text, 36, '0'), \
                   ('00000000-0000-7000-8000-' || lpad(n::text, 12, '0'))::uuid, 'order', \
                   lpad((n % {aggregates})::text, 36, '0'), n / {aggregates} + 1, 'bench.raised', 1, \
                   jsonb_build_object('by', n, 'note', 'a payload of an ordinary size'), '{{}}', now() \
                 FROM generate_series(0, {events} - 1) AS n"
            ),
            DatabaseKind::Sqlite => format!(
                "WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n + 1 < {events}) \
                 INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
                   event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
                   schema_version, payload, headers, occurred_at) \
                 SELECT (SELECT producer_id FROM outbox_meta), 'order', printf('%036d', n % {aggregates}), \
                   printf('00000000-0000-7000-8000-%012d', n), 'order', printf('%036d', n % {aggregates}), \
                   n / {aggregates} + 1, 'bench.raised', 1, \
                   json_object('by', n, 'note', 'a payload of an ordinary size'), '{{}}', 0 FROM s"
            ),
            DatabaseKind::MariaDb => format!(
                "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
                   event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
                   schema_version, payload, headers, occurred_at) \
                 SELECT (SELECT producer_id FROM outbox_meta), 'order', lpad(seq % {aggregates}, 36, '0'), \
                   concat('00000000-0000-7000-8000-', lpad(seq, 12, '0')), 'order', \
                   lpad(seq % {aggregates}, 36, '0'), seq DIV {aggregates} + 1, 'bench.raised', 1, \
                   json_object('by', seq, 'note', 'a payload of an ordinary size'), '{{}}', UTC_TIMESTAMP(6) \
                 FROM seq_0_to_{events} WHERE seq < {events}"
            ),
        };
        self.conn.execute_unprepared(&sql).await?;
        Ok(())
    }

    /// Resets the queue so that every event from `fill_log` is pending.
    pub(crate) async fn fill_queue(&self) -> Result<()> {
        let statements: &[&str] = match self.kind {
            DatabaseKind::Postgres => &[
                "DELETE FROM outbox_pending WHERE NOT held",
                QUEUE_ALL,
                "VACUUM ANALYZE outbox_pending",
                "VACUUM ANALYZE outbox_events",
            ],
            DatabaseKind::Sqlite => &[
                "DELETE FROM outbox_pending",
                "INSERT INTO outbox_pending (lane, event_id) \
                 SELECT CAST(aggregate_id AS INTEGER) % 64, event_id FROM outbox_events ORDER BY event_id",
                "PRAGMA wal_checkpoint(TRUNCATE)",
            ],
            DatabaseKind::MariaDb => &[
                "DELETE FROM outbox_pending",
                "INSERT INTO outbox_pending (lane, event_id) \
                 SELECT CAST(aggregate_id AS SIGNED) % 64, event_id FROM outbox_events ORDER BY event_id",
            ],
        };
        let mut queued = 0;
        for statement in statements {
            queued = self.conn.execute_unprepared(statement).await?.rows_affected().max(queued);
        }
        self.checkpoint(queued).await
    }

    /// Flushes setup writes so that they do not slow down the next measurement. Skipped for small data sets.
    pub(crate) async fn checkpoint(&self, events: u64) -> Result<()> {
        if self.kind == DatabaseKind::Postgres && events >= 10_000 {
            self.conn.execute_unprepared("CHECKPOINT").await?;
        }
        Ok(())
    }

    /// Deletes all rows and vacuums. `TRUNCATE` would also remove the padding added by the migrations. PostgreSQL only.
    pub(crate) async fn clear(&self, tables: &[&str]) -> Result<()> {
        for table in tables {
            self.conn.execute_unprepared(&format!("DELETE FROM {table}")).await?;
            self.conn.execute_unprepared(&format!("VACUUM (ANALYZE) {table}")).await?;
        }
        Ok(())
    }

    /// Queues every event from `fill_log` in one commit, without clearing or vacuuming the queue. PostgreSQL only.
    pub(crate) async fn queue_all(&self) -> Result<()> {
        self.conn.execute_unprepared(QUEUE_ALL).await?;
        Ok(())
    }

    /// Inserts already published events, five per aggregate. PostgreSQL only.
    pub(crate) async fn fill_published(&self, events: u32) -> Result<()> {
        let sql = format!(
            "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
               event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
               schema_version, payload, headers, occurred_at) \
             SELECT (SELECT producer_id FROM outbox_meta), 'published', (n / 5)::text, \
               gen_random_uuid(), 'published', (n / 5)::text, n % 5 + 1, 'bench.raised', 1, \
               jsonb_build_object('by', n, 'note', 'a payload of an ordinary size'), '{{}}', now() \
             FROM generate_series(0, {events} - 1) AS n"
        );
        self.conn.execute_unprepared(&sql).await?;
        Ok(())
    }

    /// Inserts published events with distinct timestamps that are more than a day old.
    pub(crate) async fn fill_expired(&self, events: u32) -> Result<()> {
        let columns = "event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, \
                       payload, headers, occurred_at, recorded_at";
        let sql = match self.kind {
            DatabaseKind::Postgres => format!(
                "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, {columns}) \
                 SELECT (SELECT producer_id FROM outbox_meta), 'published', (n / 5)::text, \
                   gen_random_uuid(), 'published', (n / 5)::text, n % 5 + 1, 'bench.raised', 1, \
                   jsonb_build_object('by', n, 'note', 'a payload of an ordinary size'), '{{}}', now(), \
                   now() - interval '2 days' - n * interval '1 microsecond' \
                 FROM generate_series(0, {events} - 1) AS n"
            ),
            DatabaseKind::Sqlite => format!(
                "WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n + 1 < {events}) \
                 INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, {columns}) \
                 SELECT (SELECT producer_id FROM outbox_meta), 'published', n / 5, \
                   printf('%08x-0000-7000-8000-%012d', n * 7919 % 4294967296, n), 'published', n / 5, n % 5 + 1, \
                   'bench.raised', 1, json_object('by', n, 'note', 'a payload of an ordinary size'), '{{}}', 0, n \
                 FROM s"
            ),
            DatabaseKind::MariaDb => return unsupported_database(),
        };
        self.conn.execute_unprepared(&sql).await?;
        if self.kind == DatabaseKind::Postgres {
            self.conn.execute_unprepared("VACUUM ANALYZE outbox_events").await?;
        }
        self.checkpoint(events.into()).await
    }

    /// Inserts quarantined aggregates, each with `blocked` further events already flagged as held. PostgreSQL only.
    pub(crate) async fn fill_holds(&self, aggregates: u32, blocked: u32) -> Result<()> {
        let sql = format!(
            "WITH log AS ( \
               INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
                 event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
                 schema_version, payload, headers, occurred_at) \
               SELECT (SELECT producer_id FROM outbox_meta), 'held', a::text, \
                 gen_random_uuid(), 'held', a::text, s, 'bench.raised', 1, '{{}}', '{{}}', now() \
               FROM generate_series(1, {aggregates}) AS a, generate_series(1, {blocked} + 1) AS s \
               RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence \
             ), queue AS ( \
               INSERT INTO outbox_pending (lane, event_id, held) \
               SELECT aggregate_id::int % 64, event_id, true FROM log ORDER BY aggregate_id, aggregate_sequence \
             ) \
             INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, \
               attempt_count, last_error) \
             SELECT aggregate_type, aggregate_id, aggregate_id::int % 64, event_id, 1, 'quarantined', 8, 'poison' \
             FROM log WHERE aggregate_sequence = 1"
        );
        self.conn.execute_unprepared(&sql).await?;
        Ok(())
    }

    /// Inserts one pending event for a new aggregate. PostgreSQL only.
    pub(crate) const EMIT: &str = "WITH log AS ( \
          INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
            event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
            schema_version, payload, headers, occurred_at) \
          SELECT (SELECT producer_id FROM outbox_meta), 'order', id, \
            gen_random_uuid(), 'order', id, 1, 'bench.raised', 1, \
            '{\"note\": \"a payload of an ordinary size\"}', '{}', clock_timestamp() \
          FROM (SELECT gen_random_uuid()::text AS id) ids RETURNING event_id, aggregate_id \
        ) \
        INSERT INTO outbox_pending (lane, event_id) SELECT abs(hashtext(aggregate_id)) % 64, event_id FROM log";

    /// Inserts pending events in one commit, each for a new aggregate. PostgreSQL only.
    pub(crate) async fn add_backlog(&self, events: u32) -> Result<()> {
        let sql = format!(
            "WITH log AS ( \
               INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
                 event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
                 schema_version, payload, headers, occurred_at) \
               SELECT (SELECT producer_id FROM outbox_meta), 'order', id, \
                 gen_random_uuid(), 'order', id, 1, 'bench.raised', 1, \
                 '{{\"note\": \"a payload of an ordinary size\"}}', '{{}}', clock_timestamp() \
               FROM (SELECT gen_random_uuid()::text AS id FROM generate_series(1, {events})) ids \
               RETURNING event_id, aggregate_id \
             ) \
             INSERT INTO outbox_pending (lane, event_id) SELECT abs(hashtext(aggregate_id)) % 64, event_id FROM log"
        );
        self.conn.execute_unprepared(&sql).await?;
        Ok(())
    }

    /// Returns PostgreSQL's estimate of the number of dead rows in the queue.
    pub(crate) async fn dead_rows(&self) -> Result<i64> {
        let sql = "SELECT n_dead_tup FROM pg_stat_user_tables WHERE relname = 'outbox_pending'";
        let row = self.conn.query_one_raw(Statement::from_string(DbBackend::Postgres, sql)).await?;
        Ok(row.context("no statistics for outbox_pending")?.try_get("", "n_dead_tup")?)
    }

    pub(crate) async fn drop(self) -> Result<()> {
        self.conn.close().await?;
        if let Some(name) = self.name {
            let admin = Database::connect(self.kind.server().1).await?;
            let force = if self.kind == DatabaseKind::Postgres { " WITH (FORCE)" } else { "" };
            admin.execute_unprepared(&format!("DROP DATABASE {name}{force}")).await?;
        }
        Ok(())
    }
}

fn unsupported_database<T>() -> Result<T> {
    bail!("this suite supports only PostgreSQL and SQLite")
}
