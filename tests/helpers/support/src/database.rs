//! Creates a fresh database for each test, on every supported backend.

use std::{
    borrow::Cow,
    env, fs,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use outbox_runtime::MigrateOptions;
use sea_orm::{
    ConnectOptions, ConnectionTrait, Database, DatabaseConnection, DbBackend, EntityTrait, Schema, Statement,
    sqlx::sqlite::SqliteJournalMode,
};

use super::database_slots::{self, Contents};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Sqlite,
    Postgres,
    /// MariaDB, or MySQL in the `versions` stage. See [`TestDb::is_mysql`].
    MariaDb,
}

/// A database for one test. Dropping it deletes a SQLite file; `tests/run` removes server databases.
#[derive(Debug)]
pub struct TestDb {
    pub conn: DatabaseConnection,
    pub kind: Kind,
    pub url: String,
    _dir: Option<tempfile::TempDir>,
}

/// Returns a server address exported by `tests/run`.
///
/// There is no default, so a test that needs a server but lacks `#[ignore]` fails in the `unit` stage.
pub fn server_address(variable: &str) -> String {
    env::var(variable)
        .unwrap_or_else(|_| panic!("{variable} is not set; mark the test `#[ignore]` and use `tests/run`"))
}

/// Returns a query for the integers `0..count` as column `n`, on MySQL and MariaDB. Yields a million rows at most.
pub fn mysql_series(count: i64) -> String {
    // Both limit recursion to 1,000 levels by default.
    format!(
        "WITH RECURSIVE d (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM d WHERE n < 999) \
         SELECT a.n * 1000 + b.n AS n FROM d a CROSS JOIN d b WHERE a.n * 1000 < {count} AND a.n * 1000 + b.n < {count}"
    )
}

/// Rewrites the target types of `CAST` expressions for MySQL and MariaDB.
pub fn adapt_casts(backend: DbBackend, sql: &str) -> Cow<'_, str> {
    if backend != DbBackend::MySql {
        return sql.into();
    }
    let sql = sql.replace(" AS text)", " AS char)");
    sql.replace(" AS bigint)", " AS signed)").replace(" AS integer)", " AS signed)").into()
}

impl TestDb {
    /// Creates a database without tables.
    pub fn empty(kind: Kind) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            match kind {
                Kind::Sqlite => {
                    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
                    Self::open(kind, sqlite_url(&dir.path().join("outbox.db")), Some(dir)).await
                }
                Kind::Postgres => Self::empty_on(kind, server_address("OUTBOX_TEST_POSTGRES")).await,
                Kind::MariaDb => Self::claim(Contents::Empty).await,
            }
        })
    }

    /// Reuses a database of the shared MariaDB server, or creates an empty one if this process has too many slots.
    async fn claim(contents: Contents) -> Self {
        let server = server_address("OUTBOX_TEST_MARIADB");
        match database_slots::claim(&server, contents).await {
            Some(url) => Self::open(Kind::MariaDb, url, None).await,
            None => Self::empty_on(Kind::MariaDb, server).await,
        }
    }

    async fn open(kind: Kind, url: String, dir: Option<tempfile::TempDir>) -> Self {
        Self { conn: connect(&url, 12).await, kind, url, _dir: dir }
    }

    /// Creates a database without tables on `server` instead of the shared server.
    pub async fn empty_on(kind: Kind, server: String) -> Self {
        let admin = connect_admin(kind, &server).await;
        let name = create(&admin, "").await;
        admin.close().await.unwrap();
        Self::open(kind, format!("{server}/{name}"), None).await
    }

    /// Creates a database with the outbox and inbox tables. Copies a template, or reuses a database on MariaDB.
    pub fn new(kind: Kind) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let db = match kind {
                Kind::Sqlite => {
                    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
                    let file = dir.path().join("outbox.db");
                    let template = sqlite_template().await;
                    fs::copy(template, &file).expect("failed to copy the template");
                    Self::open(kind, sqlite_url(&file), Some(dir)).await
                }
                Kind::Postgres => {
                    let server = server_address("OUTBOX_TEST_POSTGRES");
                    let admin = connect_admin(kind, &server).await;
                    let template = postgres_template(&admin, &server).await;
                    // Copying files takes less CPU time, but forces two checkpoints, which are slow on a disk.
                    let strategy = if env::temp_dir().starts_with("/dev/shm") { "STRATEGY FILE_COPY" } else { "" };
                    let name = create(&admin, &format!("TEMPLATE {template} {strategy}")).await;
                    admin.close().await.unwrap();
                    Self::open(kind, format!("{server}/{name}"), None).await
                }
                Kind::MariaDb => Self::claim(Contents::Migrated).await,
            };
            if kind != Kind::MariaDb {
                // A copy has the random IDs of its template.
                let [producer, inbox] = rand::random::<[u64; 2]>();
                let sql = format!(
                    "UPDATE outbox_meta SET producer_id = '{producer:016x}'; \
                 UPDATE outbox_consumer_meta SET inbox_id = '{inbox:016x}'"
                );
                db.run(&sql).await;
            }
            // In a copy, this only declares the aggregates.
            db.migrate().await;
            db
        })
    }

    pub async fn migrate(&self) {
        outbox_runtime::migrate(&self.conn).await.expect("failed to run migrations");
    }

    /// Returns another handle to the same database and pool.
    pub fn share(&self) -> Self {
        Self { conn: self.conn.clone(), kind: self.kind, url: self.url.clone(), _dir: None }
    }

    /// Creates a database with the outbox tables and a single lane.
    pub async fn with_one_lane(kind: Kind) -> Self {
        let db = Self::empty(kind).await;
        MigrateOptions::default().outbox_only().lanes(1).run(&db.conn).await.expect("failed to run migrations");
        db
    }

    /// Opens another pool on the same database.
    pub async fn connect(&self) -> DatabaseConnection {
        connect(&self.url, 12).await
    }

    /// Opens another pool of the given size.
    pub async fn connect_with(&self, connections: u32) -> DatabaseConnection {
        connect(&self.url, connections).await
    }

    /// Returns a pool that is small enough for a relay to use directly, and the statements executed on it.
    pub async fn connect_recording(&self) -> (DatabaseConnection, std::sync::mpsc::Receiver<sea_orm::Statement>) {
        let mut pool = self.connect_with(3).await;
        let (sender, statements) = std::sync::mpsc::channel();
        pool.set_metric_callback(move |info| drop(sender.send(info.statement.clone())));
        (pool, statements)
    }

    /// Returns the server's `host:port`.
    pub fn address(&self) -> &str {
        let (server, _) = self.url.rsplit_once('/').unwrap();
        server.rsplit_once('@').unwrap().1
    }

    /// Returns the URL of this database through a proxy. Disables TLS on PostgreSQL so that the proxy can parse
    /// queries.
    pub fn url_at(&self, address: std::net::SocketAddr) -> String {
        let url = self.url.replace(self.address(), &address.to_string());
        let separator = if url.contains('?') { '&' } else { '?' };
        if self.kind == Kind::Postgres { format!("{url}{separator}sslmode=disable") } else { url }
    }

    /// Creates a second outbox in a new PostgreSQL schema, with a pool whose `search_path` selects that schema.
    pub async fn schema(&self, name: &str, connections: u32) -> Self {
        self.run(&format!("CREATE SCHEMA {name}")).await;
        let url = format!("{}?options[search_path]={name}", self.url);
        let conn = connect(&url, connections).await;
        outbox_runtime::migrate(&conn).await.expect("failed to run migrations");
        Self { conn, kind: self.kind, url, _dir: None }
    }

    /// Runs `test` with the URL of a PostgreSQL role that has every privilege on the tables, but does not own them.
    pub async fn with_role(&self, test: impl AsyncFnOnce(&str)) {
        let role = format!("outbox_test_{}", uuid::Uuid::now_v7().simple());
        self.run(&format!(
            "CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
             GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}"
        ))
        .await;
        test(&format!("{}?options[role]={role}", self.url)).await;
        self.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
    }

    /// Returns whether the server is MySQL rather than MariaDB or another database.
    pub async fn is_mysql(&self) -> bool {
        self.kind == Kind::MariaDb && !self.texts("SELECT version()").await[0].contains("MariaDB")
    }

    /// Returns a policy with the server's default isolation level, which `transact` otherwise overrides on MySQL.
    pub fn server_isolation(&self) -> outbox_runtime::aggregate::TxPolicy {
        let policy = outbox_runtime::aggregate::TxPolicy::default();
        if self.kind == Kind::MariaDb { policy.isolation(sea_orm::IsolationLevel::RepeatableRead) } else { policy }
    }

    /// Creates the table of an entity.
    pub async fn create_table<E: EntityTrait>(&self, entity: E) {
        let backend = self.conn.get_database_backend();
        let mut table = Schema::new(backend).create_table_from_entity(entity);
        if self.kind == Kind::MariaDb {
            // The default collation treats `a` and `A` as the same key.
            table.collate(if self.is_mysql().await { "utf8mb4_0900_bin" } else { "utf8mb4_nopad_bin" });
        }
        self.conn.execute(&table).await.expect("failed to create the entity's table");
    }

    pub fn run<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.conn
                .execute_unprepared(&adapt_casts(self.conn.get_database_backend(), sql))
                .await
                .unwrap_or_else(|error| panic!("{sql}: {error}"));
        })
    }

    /// Updates the sizes in the log after a direct change of payloads. The other databases generate them.
    pub async fn update_event_sizes(&self) {
        if self.kind == Kind::Postgres {
            let size = "octet_length(payload::text) + octet_length(headers::text)";
            self.run(&format!("UPDATE outbox_events SET size_bytes = {size}")).await;
        }
    }

    /// Runs a query that returns one integer.
    pub fn count<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, i64> {
        Box::pin(async move {
            let backend = self.conn.get_database_backend();
            let statement = Statement::from_string(backend, adapt_casts(backend, sql));
            let row = self.conn.query_one_raw(statement).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
            row.expect("query returned no rows").try_get_by_index(0).unwrap_or_else(|error| panic!("{sql}: {error}"))
        })
    }

    /// Runs a query that returns one text column.
    pub fn texts<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let backend = self.conn.get_database_backend();
            let statement = Statement::from_string(backend, adapt_casts(backend, sql));
            let rows = self.conn.query_all_raw(statement).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
            rows.iter().map(|row| row.try_get_by_index(0).unwrap_or_else(|error| panic!("{sql}: {error}"))).collect()
        })
    }
}

fn sqlite_url(file: &Path) -> String {
    format!("sqlite://{}?mode=rwc", file.display())
}

fn connect_admin(kind: Kind, server: &str) -> BoxFuture<'_, DatabaseConnection> {
    Box::pin(async move {
        let url = if kind == Kind::Postgres { format!("{server}/postgres") } else { server.to_owned() };
        let mut options = ConnectOptions::new(url);
        options.max_connections(1).sqlx_logging(false);
        Database::connect(options).await.expect("failed to connect to the server; use `tests/run`")
    })
}

/// Creates a database with the given `CREATE DATABASE` options and returns its name.
async fn create(admin: &DatabaseConnection, options: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!("outbox_test_{}_{}", process::id(), NEXT.fetch_add(1, Ordering::SeqCst));
    admin.execute_unprepared(&format!("DROP DATABASE IF EXISTS {name}")).await.unwrap();
    admin.execute_unprepared(&format!("CREATE DATABASE {name} {options}")).await.unwrap();
    name
}

/// Returns the name of a template and the script that fills it. The name changes whenever the script does.
fn template_script(backend: DbBackend) -> (String, String) {
    let script = MigrateOptions::default().sql(backend).unwrap();
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&script);
    (format!("outbox_template_{hash:016x}"), format!("BEGIN;\n{script}\nCOMMIT;"))
}

/// Returns the path of a migrated SQLite file. A rename publishes the file, so no test copies an incomplete one.
async fn sqlite_template() -> PathBuf {
    let (name, script) = template_script(DbBackend::Sqlite);
    let parent = &env::current_exe().unwrap().with_file_name("templates");
    let template = parent.join(name);
    if !template.exists() {
        fs::create_dir_all(parent).unwrap();
        let dir = tempfile::tempdir_in(parent).unwrap();
        let draft = dir.path().join("draft.db");
        // Unlike `connect`, this uses no write-ahead log, so the commit leaves everything in one file.
        let mut options = ConnectOptions::new(sqlite_url(&draft));
        options.sqlx_logging(false);
        let conn = Database::connect(options).await.unwrap();
        conn.execute_unprepared(&script).await.expect("failed to migrate the template");
        conn.close().await.unwrap();
        fs::rename(&draft, &template).unwrap();
    }
    template
}

/// Returns the name of a migrated PostgreSQL database.
///
/// The template is itself a copy of a draft. It therefore appears atomically, never has a connection that would block
/// a copy, and has no activity statistics that would make autovacuum change its planner statistics.
async fn postgres_template(admin: &DatabaseConnection, server: &str) -> String {
    let (name, script) = template_script(DbBackend::Postgres);
    let find =
        Statement::from_string(DbBackend::Postgres, format!("SELECT 1 FROM pg_database WHERE datname = '{name}'"));
    if admin.query_one_raw(find.clone()).await.unwrap().is_none() {
        let draft = create(admin, "").await;
        let conn = connect(&format!("{server}/{draft}"), 1).await;
        conn.execute_unprepared(&script).await.expect("failed to migrate the template");
        conn.close().await.unwrap();
        // This fails if another test created the template first.
        let created = admin.execute_unprepared(&format!("CREATE DATABASE {name} TEMPLATE {draft}")).await;
        assert!(admin.query_one_raw(find).await.unwrap().is_some(), "failed to create the template: {created:?}");
    }
    name
}

fn connect(url: &str, connections: u32) -> BoxFuture<'_, DatabaseConnection> {
    Box::pin(async move {
        let mut options = ConnectOptions::new(url);
        options.max_connections(connections).acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
        options.map_sqlx_sqlite_opts(|options| {
            options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
        });
        Database::connect(options).await.expect("failed to connect to the database")
    })
}
