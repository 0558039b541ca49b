//! The tables as SeaORM migrations, for the user's own `Migrator`.

use async_trait::async_trait;
use sea_orm::{ConnectionTrait, DbErr};
use sea_orm_migration::{MigrationName, MigrationTrait, SchemaManager};

use super::dialect::{Dialect, PROBE};
use crate::fault::{FaultPoint, reach};

/// How many lanes [`migrations`] makes.
pub const DEFAULT_LANES: u16 = 64;
/// The largest number of lanes.
pub const MAX_LANES: u16 = 1024;

/// The outbox and inbox tables with [`DEFAULT_LANES`] lanes. Put them first in your `Migrator`; their names
/// and contents never change, and later versions only add to the list.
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

/// Only what a producer and its relay need, with a number of lanes of your own (1 to [`MAX_LANES`]; a value
/// outside is an error of the migration). The number is fixed when the migration runs.
///
/// A relay reads lane by lane: more lanes than relays ever run at once is enough.
///
/// ```
/// assert!(!outbox_runtime::outbox_migrations(16).is_empty());
/// ```
pub fn outbox_migrations(lanes: u16) -> Vec<Box<dyn MigrationTrait>> {
    vec![
        Box::new(Outbox { lanes }),
        Box::new(HOLDS),
        Box::new(CLEANUP),
        Box::new(REPLAYS),
        Box::new(REQUESTS),
        Box::new(AUDIT),
        Box::new(OUTBOX_ROOM),
    ]
}

/// Only what a consumer needs, for a service with a database of its own.
///
/// ```
/// assert!(!outbox_runtime::inbox_migrations().is_empty());
/// ```
pub fn inbox_migrations() -> Vec<Box<dyn MigrationTrait>> {
    vec![
        Box::new(INBOX),
        Box::new(INBOX_CLEANUP),
        Box::new(CONSUMER_REPAIRS),
        Box::new(CONSUMER_REBUILDS),
        Box::new(CONSUMER_HISTORY),
        Box::new(CONSUMER_EFFECTS),
        Box::new(PARKED_HEADS),
        Box::new(INBOX_ROOM),
    ]
}

struct Outbox {
    lanes: u16,
}

impl MigrationName for Outbox {
    fn name(&self) -> &'static str {
        "m20261201_000001_outbox"
    }
}

#[async_trait]
impl MigrationTrait for Outbox {
    async fn up(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        if !(1..=MAX_LANES).contains(&self.lanes) {
            return Err(DbErr::Migration(format!("an outbox has 1 to {MAX_LANES} lanes, not {}", self.lanes)));
        }
        let db = manager.get_connection();
        let dialect = Dialect::of(db).map_err(|error| DbErr::Migration(error.to_string()))?;
        db.execute_unprepared(dialect.texts().outbox_up).await?;
        dialect.fill_lanes(db, self.lanes).await
    }

    async fn down(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        run(manager, |of| of.texts().outbox_down).await
    }

    // SQLite runs migrations without one otherwise, and a half-made schema could not be repeated.
    fn use_transaction(&self) -> Option<bool> {
        Some(true)
    }
}

/// A script in the database's own words, up and down.
struct Script {
    name: &'static str,
    up: fn(Dialect) -> &'static str,
    down: fn(Dialect) -> &'static str,
}

/// What holds need beside the tables: under which name a pending event was counted.
const HOLDS: Script =
    Script { name: "m20261204_000003_holds", up: |of| of.texts().holds_up, down: |of| of.texts().holds_down };

/// Duties and publications.
const CLEANUP: Script =
    Script { name: "m20261209_000004_cleanup", up: |of| of.cleanup().up, down: |of| of.cleanup().down };

const REPLAYS: Script =
    Script { name: "m20261209_000006_replays", up: |of| of.replay().up, down: |of| of.replay().down };

/// Answers to requests that may be repeated.
const REQUESTS: Script =
    Script { name: "m20261217_000011_requests", up: |of| of.requests().up, down: |of| of.requests().down };

/// Who has repaired what, for good.
const AUDIT: Script = Script { name: "m20261218_000013_audit", up: |of| of.repairs().up, down: |of| of.repairs().down };

/// `PostgreSQL` plans for tables that may be large soon. There is nothing to take back before they are dropped.
const OUTBOX_ROOM: Script = Script { name: "m20261221_000015_outbox_room", up: Dialect::outbox_room, down: |_| PROBE };

const INBOX: Script =
    Script { name: "m20261201_000002_inbox", up: |of| of.texts().inbox_up, down: |of| of.texts().inbox_down };

const INBOX_CLEANUP: Script = Script {
    name: "m20261209_000005_inbox_cleanup",
    up: |of| of.cleanup().inbox_up,
    down: |of| of.cleanup().inbox_down,
};

/// Who has repaired what a consumer had parked, and what it was before.
const CONSUMER_REPAIRS: Script =
    Script { name: "m20261209_000008_consumer_repairs", up: |of| of.parked().up, down: |of| of.parked().down };

/// Gates of consumers, and who wants one closed.
const CONSUMER_REBUILDS: Script =
    Script { name: "m20261209_000009_consumer_rebuilds", up: |of| of.rebuild().up, down: |of| of.rebuild().down };

/// What rebuilds know of a consumer's past: how far it was, and what was repaired.
const CONSUMER_HISTORY: Script = Script {
    name: "m20261217_000010_consumer_history",
    up: |of| of.rebuild().history_up,
    down: |of| of.rebuild().history_down,
};

/// What became of consumers' calls to others.
const CONSUMER_EFFECTS: Script =
    Script { name: "m20261218_000012_consumer_effects", up: |of| of.effects().up, down: |of| of.effects().down };

/// What is looked at to tell what waits for a repair.
const PARKED_HEADS: Script =
    Script { name: "m20261220_000014_parked_heads", up: |of| of.parked().heads_up, down: |of| of.parked().heads_down };

const INBOX_ROOM: Script = Script { name: "m20261221_000016_inbox_room", up: Dialect::inbox_room, down: |_| PROBE };

impl MigrationName for Script {
    fn name(&self) -> &'static str {
        self.name
    }
}

#[async_trait]
impl MigrationTrait for Script {
    async fn up(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        run(manager, self.up).await
    }

    async fn down(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        run(manager, self.down).await
    }

    fn use_transaction(&self) -> Option<bool> {
        Some(true)
    }
}

async fn run(manager: &SchemaManager<'_>, text: fn(Dialect) -> &'static str) -> Result<(), DbErr> {
    let db = manager.get_connection();
    let dialect = Dialect::of(db).map_err(|error| DbErr::Migration(error.to_string()))?;
    execute_script(db, text(dialect)).await?;
    reach(FaultPoint::DuringMigration).await
}

/// Executes a script whose statements end with a semicolon at the end of a line.
async fn execute_script(db: &impl ConnectionTrait, script: &str) -> Result<(), DbErr> {
    // MySQL and MariaDB commit each DDL statement, so an interrupted migration must be able to run again. MySQL has no
    // `IF NOT EXISTS` for columns and indexes.
    #[cfg(feature = "mysql")]
    if db.get_database_backend() == sea_orm::DbBackend::MySql {
        let script = script.replace('\r', "");
        for statement in script.split_terminator(";\n") {
            if let Err(error) = db.execute_unprepared(statement).await
                && !crate::db::classify::is_already_altered(&error)
            {
                return Err(error);
            }
        }
        return Ok(());
    }
    db.execute_unprepared(script).await.map(drop)
}
