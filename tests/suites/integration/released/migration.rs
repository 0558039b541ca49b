//! The tables and rows that the migration of each dump leaves.

use std::{env, os::unix::process::ExitStatusExt as _};

use futures_util::future::try_join_all;
use outbox_runtime::{
    MigrateOptions, migrate,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{Kind, TestDb, released::formats, wait::within};
use sea_orm::{ConnectOptions, Database};
use tokio::process::Command;

use super::{
    catalog::{self, Lines, assert_same},
    load,
};

const SIGABRT: i32 = 6;

/// Describes the library's objects, except for the view that the upgrade of format 0 leaves to stop older programs.
async fn library_objects(db: &TestDb, format: u16) -> Lines {
    let mut lines = catalog::objects(db).await;
    lines.retain(|line| !(line.starts_with("hotel_") || (format == 0 && line.starts_with("consumer_meta:"))));
    lines
}

async fn objects_and_rows(db: &TestDb) -> Lines {
    let mut lines = catalog::objects(db).await;
    lines.extend(catalog::rows(db).await);
    lines
}

/// Returns the objects and rows after an undisturbed migration.
async fn migrated(kind: Kind, format: u16) -> Lines {
    let db = load(kind, format).await;
    db.migrate().await;
    objects_and_rows(&db).await
}

#[databases(sqlite, postgres, mariadb)]
async fn upgraded_schema_equals_a_fresh_one(kind: Kind) {
    let fresh = TestDb::empty(kind).await;
    fresh.migrate().await;
    let expected = catalog::objects(&fresh).await;
    for format in formats() {
        let db = load(kind, format).await;
        db.migrate().await;
        assert_same(&library_objects(&db, format).await, &expected, &format!("format {format}"));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn printed_upgrade_has_the_same_result_as_migrate(kind: Kind) {
    let options = MigrateOptions::default();
    for format in formats() {
        let db = load(kind, format).await;
        let script = options.upgrade_sql(db.conn.get_database_backend(), format).unwrap();
        if !script.is_empty() {
            db.run(&script).await;
        }
        // This only declares the aggregates, which a script cannot know.
        assert_eq!(options.run(&db.conn).await.unwrap(), [], "format {format}");
        assert_same(&objects_and_rows(&db).await, &migrated(kind, format).await, &format!("format {format}"));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_migrations_upgrade_once(kind: Kind) {
    let options = MigrateOptions::default();
    for format in formats() {
        let db = load(kind, format).await;
        let pending = options.pending(&db.conn).await.unwrap();
        let pools = [db.connect_with(1).await, db.connect_with(1).await, db.connect_with(1).await];
        let changed = within(try_join_all(pools.iter().map(|pool| options.run(pool)))).await.unwrap();
        assert_eq!(changed.concat(), pending, "format {format}");
        assert_same(&objects_and_rows(&db).await, &migrated(kind, format).await, &format!("format {format}"));
    }
}

#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn child_process() {
    let (Ok(url), Ok(statements)) = (env::var("OUTBOX_CHILD_URL"), env::var("OUTBOX_CHILD_STATEMENTS")) else { return };
    let mut options = ConnectOptions::new(url);
    options.max_connections(1).sqlx_logging(false);
    let db = Database::connect(options).await.unwrap();
    let _fault = arm(FaultPoint::DuringMigration, Fault::Kill, statements.parse().unwrap());
    migrate(&db).await.unwrap();
}

#[derive(PartialEq, Eq)]
enum Ending {
    Killed,
    Finished,
}

/// Migrates in another process, which dies after the given number of statements.
async fn migrate_until(db: &TestDb, statements: u32) -> Ending {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "released::migration::child_process", "--ignored"]).kill_on_drop(true);
    command.env("OUTBOX_CHILD_URL", &db.url).env("OUTBOX_CHILD_STATEMENTS", statements.to_string());
    let output = within(command.output()).await.unwrap();
    if output.status.signal() == Some(SIGABRT) {
        return Ending::Killed;
    }
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    Ending::Finished
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn migration_that_is_killed_after_any_statement_can_be_repeated(kind: Kind) {
    for format in formats() {
        let expected = migrated(kind, format).await;
        let mut db = load(kind, format).await;
        let original = objects_and_rows(&db).await;
        let is_current = MigrateOptions::default().pending(&db.conn).await.unwrap().is_empty();
        let mut kills = 0;
        while migrate_until(&db, kills + 1).await == Ending::Killed {
            kills += 1;
            // If the database has rolled everything back, the next child repeats the migration.
            if objects_and_rows(&db).await != original {
                within(db.migrate()).await;
                let context = format!("format {format}, killed after statement {kills}");
                assert_same(&objects_and_rows(&db).await, &expected, &context);
                db.conn.close_by_ref().await.unwrap();
                db = load(kind, format).await;
            }
        }
        assert_eq!(kills == 0, is_current, "format {format} was killed {kills} times");
        assert_same(&objects_and_rows(&db).await, &expected, &format!("format {format}, after {kills} kills"));
    }
}
