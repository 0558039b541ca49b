//! Reuses the databases of the shared MariaDB or MySQL server, which has no templates.
//!
//! A slot is a database and a lock file of the same name. The file also records the database's original definitions.
//! A test can be killed at any time, so the next owner of its slot cleans up.

use std::{
    env,
    fs::{self, File, TryLockError},
    os::unix::process::parent_id,
    path::PathBuf,
    sync::Mutex,
    time::Duration,
};

use futures_util::future::BoxFuture;
use outbox_runtime::MigrateOptions;
use rustix::io::{FdFlags, fcntl_setfd};
use sea_orm::{
    DbBackend,
    sqlx::{
        AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _, MySqlConnection, Row as _,
        mysql::MySqlConnectOptions,
    },
};

/// Limits the open files of a test that creates databases in a loop.
const MAX_SLOTS_PER_PROCESS: usize = 32;

/// The initial contents of a database. Each variant has its own slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    Empty,
    /// The outbox and inbox tables, without declared aggregates.
    Migrated,
}

/// Returns the URL of a database that no other test uses, or `None` if this process has too many slots.
pub fn claim(server: &str, contents: Contents) -> BoxFuture<'_, Option<String>> {
    Box::pin(async move {
        let url = format!("{server}/{}", lock(contents)?);
        reset(&url, contents).await;
        Some(url)
    })
}

/// Locks the first free slot and returns its name.
fn lock(contents: Contents) -> Option<String> {
    // Pools and URLs can outlive their `TestDb`, so a lock lasts until the process exits.
    static LOCKS: Mutex<Vec<File>> = Mutex::new(Vec::new());
    let mut locks = LOCKS.lock().unwrap();
    if locks.len() == MAX_SLOTS_PER_PROCESS {
        return None;
    }
    (contents as u32..).step_by(2).find_map(|slot| {
        // The test runner's process ID separates runs that share a server, and lets `tests/run` drop old slots.
        let name = format!("outbox_test_{}_{slot}", parent_id());
        let file = File::options().create(true).append(true).open(lock_file(&name)).unwrap();
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return None,
            result => result.expect("failed to lock a database slot"),
        }
        // Child processes inherit the lock, so an orphan cannot reconnect to the database of a later test.
        fcntl_setfd(&file, FdFlags::empty()).unwrap();
        locks.push(file);
        Some(name)
    })
}

fn lock_file(name: &str) -> PathBuf {
    env::temp_dir().join(name)
}

/// Returns a claimed database to its initial state, and closes its connections.
pub fn reset(url: &str, contents: Contents) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let (server, name) = url.rsplit_once('/').unwrap();
        let mut slot = Slot::connect(server, name).await;
        slot.kill_connections().await;
        match contents {
            Contents::Empty => slot.recreate().await,
            Contents::Migrated => slot.restore().await,
        }
        // A test may count the connections to its database before the server has removed this one.
        slot.run("USE information_schema").await;
        slot.conn.close().await.unwrap();
    })
}

struct Slot<'a> {
    conn: MySqlConnection,
    name: &'a str,
}

impl<'a> Slot<'a> {
    async fn connect(server: &str, name: &'a str) -> Self {
        let options = server.parse::<MySqlConnectOptions>().unwrap().disable_statement_logging();
        let conn = options.connect().await.expect("failed to connect to the server; use `tests/run`");
        let mut slot = Self { conn, name };
        // A transaction that has selected another database is not killed, so its rows must count as changes.
        slot.run(
            "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
             SET foreign_key_checks = 0 /*!80000 , information_schema_stats_expiry = 0 */",
        )
        .await;
        slot
    }

    /// Ends the statements, transactions and named locks that have outlived their client.
    async fn kill_connections(&mut self) {
        let list = format!("SELECT id FROM information_schema.processlist WHERE db = '{}'", self.name);
        while let Some(id) = self.column(0, &list).await.pop() {
            // This fails if the connection has just ended.
            drop(self.conn.execute(AssertSqlSafe(format!("KILL {id}"))).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn recreate(&mut self) {
        self.run(&format!("DROP DATABASE IF EXISTS {0}; CREATE DATABASE {0}; USE {0}", self.name)).await;
    }

    async fn restore(&mut self) {
        let script = MigrateOptions::default().sql(DbBackend::MySql).unwrap();
        let record = fs::read(lock_file(self.name)).unwrap();
        let original: Vec<_> = str::from_utf8(&record).unwrap_or_default().split('\0').collect();
        self.run(&format!("CREATE DATABASE IF NOT EXISTS {0}; USE {0}", self.name)).await;
        if original.starts_with(&[&script, &self.options_and_programs().await]) {
            self.replace_used_tables(&script, &original).await;
        } else {
            self.recreate().await;
            self.run(&script).await;
            let tables: Vec<_> = script.split(";\n").filter_map(created_table).collect();
            let definitions = self.definitions(&tables).await.join("\0");
            fs::write(lock_file(self.name), [script, self.options_and_programs().await, definitions].join("\0"))
                .unwrap();
        }
    }

    /// Drops everything except the library's untouched tables, and runs the rest of the migration script.
    ///
    /// `DELETE` would be cheaper, but leaves index statistics and unpurged records, which change plans and locks.
    async fn replace_used_tables(&mut self, script: &str, original: &[&str]) {
        let from = "FROM information_schema.tables WHERE table_schema = DATABASE()";
        let list = format!("SELECT table_name {from} AND table_comment = 'outbox-runtime' AND update_time IS NULL");
        let unwritten = self.column(0, &list).await;
        let unwritten: Vec<_> = unwritten.iter().map(String::as_str).collect();
        // The server loses `update_time` when it evicts a table from its cache.
        let probes: Vec<_> =
            unwritten.iter().map(|table| format!("(SELECT '{table}' FROM `{table}` LIMIT 1)")).collect();
        let filled = self.column(0, &probes.join(" UNION ALL ")).await;
        let definitions = self.definitions(&unwritten).await;
        let kept: Vec<_> = unwritten
            .into_iter()
            .zip(&definitions)
            .filter(|(table, definition)| {
                original.contains(&definition.as_str()) && filled.iter().all(|name| name != table)
            })
            .map(|(table, _)| table)
            .collect();

        let drops = format!(
            "SELECT CONCAT('DROP ', IF(table_type = 'VIEW', 'VIEW', 'TABLE'), ' `', REPLACE(table_name, '`', '``'), '`;')
             {from} AND CAST(table_name AS BINARY) NOT IN ('{}')",
            kept.join("', '")
        );
        let mut sql = self.column(0, &drops).await.concat();
        let is_needed = |statement: &&str| created_table(statement).is_none_or(|table| !kept.contains(&table));
        sql.extend(script.split_inclusive(";\n").filter(is_needed));
        self.run(&sql).await;
    }

    /// Describes the database's options, triggers, routines and scheduled events.
    async fn options_and_programs(&mut self) -> String {
        let sql = format!(
            "SHOW CREATE DATABASE {}; SHOW TRIGGERS; SHOW EVENTS;
             SELECT routine_type, routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()",
            self.name
        );
        self.column(1, &sql).await.join("\n")
    }

    /// Returns the `CREATE TABLE` statement of each table, which includes its auto-increment counter.
    async fn definitions(&mut self, tables: &[&str]) -> Vec<String> {
        let statements: Vec<_> = tables.iter().map(|table| format!("SHOW CREATE TABLE `{table}`")).collect();
        self.column(1, &statements.join(";")).await
    }

    async fn run(&mut self, sql: &str) {
        self.column(0, sql).await;
    }

    /// Runs any number of statements in one round trip, and returns one column of their rows as text.
    async fn column(&mut self, index: usize, sql: &str) -> Vec<String> {
        let rows = self.conn.fetch_all(AssertSqlSafe(format!("DO 0; {sql}"))).await;
        rows.unwrap_or_else(|error| panic!("{sql}: {error}")).iter().map(|row| row.get_unchecked(index)).collect()
    }
}

fn created_table(statement: &str) -> Option<&str> {
    statement.split_once("\nCREATE TABLE ")?.1.split(' ').next()
}
