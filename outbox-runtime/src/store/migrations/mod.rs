//! SeaORM migrations for the outbox and inbox tables, and the schema version check.
//!
//! A migration writes the schema version last. MySQL commits each DDL statement, so this is what distinguishes a
//! complete schema from an interrupted migration.

use async_trait::async_trait;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult, Statement};
use sea_orm_migration::{MigrationName, MigrationTrait, SchemaManager};
use uuid::Uuid;

use crate::{
    db::{Dialect, StoreError, autocommit, may_be_missing_table},
    fault::{FaultPoint, reach},
};

/// The number of lanes that [`migrations()`] creates.
pub const DEFAULT_LANES: u16 = 64;
/// The maximum number of lanes.
pub const MAX_LANES: u16 = 1024;

// The schema versions that this build requires. A new version stops older builds from starting, so a
// backward-compatible migration must keep the version.
const OUTBOX_VERSION: i32 = 1;
const INBOX_VERSION: i32 = 1;

// Tables are dropped in this order. The version goes first so that a partly dropped schema fails the version check.
const OUTBOX_TABLES: &[&str] = &[
    "outbox_meta",
    "outbox_events",
    "outbox_pending",
    "outbox_sequences",
    "outbox_lanes",
    "outbox_relays",
    "outbox_holds",
    "outbox_repairs",
    "outbox_published",
    "outbox_cleanup_leases",
    "outbox_replays",
    "outbox_replay_deferred",
    "outbox_idempotency_keys",
    "outbox_audit",
];
const INBOX_TABLES: &[&str] = &[
    "consumer_meta",
    "processed_events",
    "consumer_positions",
    "consumer_parked",
    "consumer_cleanup_leases",
    "consumer_repairs",
    "consumer_rebuild_locks",
    "consumer_rebuilds",
    "consumer_former_positions",
    "consumer_effects",
];

/// Returns the migrations for the inbox and for an outbox with [`DEFAULT_LANES`] lanes.
///
/// List them first in your `Migrator`. Released migrations never change; later versions only add new ones.
///
/// ```
/// use outbox_runtime::migrations;
/// use sea_orm_migration::{MigrationTrait, MigratorTrait};
///
/// struct Migrator;
/// impl MigratorTrait for Migrator {
///     fn migrations() -> Vec<Box<dyn MigrationTrait>> {
///         let mut all = migrations();
///         // all.push(Box::new(m20260101_000001_orders::Migration));
///         all
///     }
/// }
///
/// # async fn run() -> Result<(), sea_orm::DbErr> {
/// let db = sea_orm::Database::connect("sqlite::memory:").await?;
/// Migrator::up(&db, None).await?;
/// # Ok(()) }
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn migrations() -> Vec<Box<dyn MigrationTrait>> {
    let mut all = outbox_migrations(DEFAULT_LANES);
    all.extend(inbox_migrations());
    all
}

/// Returns the migrations for the tables that producers and relays use.
///
/// Relays divide the lanes among themselves, so choose more lanes than you will ever run relays. The number cannot be
/// changed afterwards. The migration fails unless `lanes` is between 1 and [`MAX_LANES`].
pub fn outbox_migrations(lanes: u16) -> Vec<Box<dyn MigrationTrait>> {
    vec![Box::new(OutboxV1 { lanes })]
}

/// Returns the migrations for the tables that consumers use. They may be in a different database than the outbox.
pub fn inbox_migrations() -> Vec<Box<dyn MigrationTrait>> {
    vec![Box::new(InboxV1)]
}

/// A set of tables that is migrated and versioned as a unit. A database may contain either or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Schema {
    /// The tables that producers and relays use.
    Outbox,
    /// The tables that consumers use.
    Inbox,
}

impl Schema {
    pub(crate) const ALL: [Self; 2] = [Self::Outbox, Self::Inbox];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Outbox => "outbox",
            Self::Inbox => "inbox",
        }
    }

    pub(crate) fn tables(self) -> &'static [&'static str] {
        match self {
            Self::Outbox => OUTBOX_TABLES,
            Self::Inbox => INBOX_TABLES,
        }
    }

    /// Returns the table whose presence indicates that a database contains this schema.
    pub(crate) fn main_table(self) -> &'static str {
        match self {
            Self::Outbox => "outbox_events",
            Self::Inbox => "processed_events",
        }
    }

    /// Checks that the schema is fully migrated and has the version that this build requires.
    pub(crate) async fn check(self, db: &DatabaseConnection) -> Result<(), StoreError> {
        self.read_meta(db).await.map(drop)
    }

    /// Returns the row of the schema's meta table after checking its version.
    async fn read_meta(self, db: &DatabaseConnection) -> Result<QueryResult, StoreError> {
        let dialect = Dialect::of(db)?;
        let (table, columns, expected) = match self {
            Self::Outbox => ("outbox_meta", "lanes, schema_version", OUTBOX_VERSION),
            Self::Inbox => ("consumer_meta", "schema_version", INBOX_VERSION),
        };
        // Query the table before the catalog. MySQL's catalog would make a missing privilege look like a missing table.
        let select = dialect.statement(format!("SELECT {columns} FROM {table}"), []);
        let row = match autocommit::query_one(db, &select).await {
            Ok(row) => row.ok_or(StoreError::NotMigrated)?,
            // SQLite has no specific error code for a missing table.
            Err(error) if error.database_error().is_some_and(may_be_missing_table) => {
                let exists = autocommit::query_one(db, &dialect.table_exists(table)).await?.is_some();
                return Err(if exists { error } else { StoreError::NotMigrated });
            }
            Err(error) => return Err(error),
        };
        let found: i32 = row.try_get("", "schema_version")?;
        if found != expected {
            return Err(StoreError::SchemaVersion { schema: self.name(), found, expected });
        }
        Ok(row)
    }
}

/// Checks the outbox schema version and returns the number of lanes.
pub(crate) async fn check_outbox(db: &DatabaseConnection) -> Result<u16, StoreError> {
    let lanes: i32 = Schema::Outbox.read_meta(db).await?.try_get("", "lanes")?;
    u16::try_from(lanes).map_err(|_| StoreError::Corrupt { table: "outbox_meta", found: format!("lanes = {lanes}") })
}

/// Checks the inbox schema version.
pub(crate) async fn check_inbox(db: &DatabaseConnection) -> Result<(), StoreError> {
    Schema::Inbox.check(db).await
}

struct OutboxV1 {
    lanes: u16,
}

impl MigrationName for OutboxV1 {
    fn name(&self) -> &'static str {
        "m20261201_000001_outbox_v1"
    }
}

#[async_trait]
impl MigrationTrait for OutboxV1 {
    async fn up(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        if !(1..=MAX_LANES).contains(&self.lanes) {
            return Err(DbErr::Migration(format!("lane count must be between 1 and {MAX_LANES}, got {}", self.lanes)));
        }
        let (dialect, lanes) = (dialect_of(manager)?, i32::from(self.lanes));
        let script = match dialect {
            Dialect::Postgres => include_str!("outbox_postgres.sql"),
            Dialect::MySql => include_str!("outbox_mysql.sql"),
            Dialect::Sqlite => include_str!("outbox_sqlite.sql"),
        };
        execute_script(manager, script).await?;
        insert_lanes(manager, dialect, lanes).await?;
        let keep = keep_meta(dialect);
        let sql = format!("INSERT INTO outbox_meta (lanes, producer_id, schema_version) VALUES ($1, $2, 1) {keep}");
        // The second half of the UUID comes from the operating system's random number generator.
        let producer_id = format!("{:016x}", Uuid::now_v7().as_u64_pair().1);
        execute(manager, dialect.statement(sql, [lanes.into(), producer_id.into()])).await
    }

    async fn down(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        execute_script(manager, "DROP VIEW IF EXISTS outbox_status").await?;
        drop_tables(manager, OUTBOX_TABLES).await
    }

    // By default SeaORM uses no transaction on SQLite, where an interrupted script cannot be rerun.
    fn use_transaction(&self) -> Option<bool> {
        Some(true)
    }
}

struct InboxV1;

impl MigrationName for InboxV1 {
    fn name(&self) -> &'static str {
        "m20261201_000002_inbox_v1"
    }
}

#[async_trait]
impl MigrationTrait for InboxV1 {
    async fn up(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        let dialect = dialect_of(manager)?;
        let script = match dialect {
            Dialect::Postgres => include_str!("inbox_postgres.sql"),
            Dialect::MySql => include_str!("inbox_mysql.sql"),
            Dialect::Sqlite => include_str!("inbox_sqlite.sql"),
        };
        execute_script(manager, script).await?;
        let sql = format!("INSERT INTO consumer_meta (schema_version) VALUES (1) {}", keep_meta(dialect));
        execute(manager, dialect.statement(sql, [])).await
    }

    async fn down(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        drop_tables(manager, INBOX_TABLES).await
    }

    fn use_transaction(&self) -> Option<bool> {
        Some(true)
    }
}

fn dialect_of(manager: &SchemaManager<'_>) -> Result<Dialect, DbErr> {
    Dialect::of(manager.get_connection()).map_err(|error| DbErr::Migration(error.to_string()))
}

/// Returns the clause that keeps an existing meta row when a MySQL migration is rerun.
fn keep_meta(dialect: Dialect) -> &'static str {
    if dialect == Dialect::MySql { "ON DUPLICATE KEY UPDATE only_row = only_row" } else { "" }
}

async fn insert_lanes(manager: &SchemaManager<'_>, dialect: Dialect, lanes: i32) -> Result<(), DbErr> {
    let sql = match dialect {
        Dialect::Postgres => "INSERT INTO outbox_lanes (lane) SELECT generate_series(0, $1 - 1)",
        Dialect::MySql => {
            // An interrupted run may have used another lane count. Its lanes are unused until the meta row exists.
            // From then on the stored count applies, and existing lanes are kept because fences must never decrease.
            execute_script(manager, "DELETE FROM outbox_lanes WHERE NOT EXISTS (SELECT 1 FROM outbox_meta)").await?;
            // The cross join avoids the default recursion limit of 1,000.
            "INSERT INTO outbox_lanes (lane)
             WITH RECURSIVE d (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM d WHERE n < 31)
             SELECT a.n + 32 * b.n FROM d a CROSS JOIN d b
             WHERE a.n + 32 * b.n < COALESCE((SELECT lanes FROM outbox_meta), $1)
             ON DUPLICATE KEY UPDATE fence = fence"
        }
        Dialect::Sqlite => {
            "WITH RECURSIVE n (lane) AS (SELECT 0 UNION ALL SELECT lane + 1 FROM n WHERE lane + 1 < $1)
             INSERT INTO outbox_lanes (lane) SELECT lane FROM n"
        }
    };
    execute(manager, dialect.statement(sql, [lanes.into()])).await
}

async fn drop_tables(manager: &SchemaManager<'_>, tables: &[&str]) -> Result<(), DbErr> {
    for table in tables {
        execute_script(manager, &format!("DROP TABLE IF EXISTS {table}")).await?;
    }
    Ok(())
}

/// Executes statements one at a time so that tests can interrupt the script after each.
///
/// A semicolon at the end of a line ends a statement, even inside a comment.
async fn execute_script(manager: &SchemaManager<'_>, script: &str) -> Result<(), DbErr> {
    let script = script.replace('\r', "");
    for sql in script.split_terminator(";\n") {
        manager.get_connection().execute_unprepared(sql).await?;
        reach(FaultPoint::DuringMigration).await?;
    }
    Ok(())
}

async fn execute(manager: &SchemaManager<'_>, statement: Statement) -> Result<(), DbErr> {
    manager.get_connection().execute_raw(statement).await?;
    reach(FaultPoint::DuringMigration).await
}
