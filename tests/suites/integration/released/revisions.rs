//! Detects a change of the tables that existing databases would not receive.

use outbox_runtime::MigrateOptions;
use outbox_test_support::{
    Kind, TestDb,
    released::{formats, schema},
};
use sea_orm::DbBackend;

/// Returns the scripts of the outbox and the inbox in a format.
fn released_scripts(format: u16, backend: DbBackend) -> [String; 2] {
    let both = schema(format, backend);
    let (outbox, inbox) = both.split_at(both.find("\n-- Revision 1 of the inbox schema").unwrap());
    [outbox.to_owned(), inbox[1..].to_owned()]
}

/// Returns the revisions that a script records for the outbox and the inbox. They are the same on every database.
async fn recorded_revisions(sqlite_script: &str) -> [i64; 2] {
    let db = TestDb::empty(Kind::Sqlite).await;
    db.run(&format!("BEGIN;\n{sqlite_script}COMMIT;")).await;
    [db.count("SELECT revision FROM outbox_meta").await, db.count("SELECT revision FROM outbox_consumer_meta").await]
}

#[tokio::test]
async fn ddl_changes_only_by_adding_a_revision() {
    let options = MigrateOptions::default();
    let parts = [("outbox", options.outbox_only()), ("inbox", options.inbox_only())];
    let current_revisions = recorded_revisions(&options.sql(DbBackend::Sqlite).unwrap()).await;
    // New databases start with the statements of format 1.
    for format in formats().split_off(1) {
        let released_revisions = recorded_revisions(&schema(format, DbBackend::Sqlite)).await;
        for backend in [DbBackend::Postgres, DbBackend::MySql, DbBackend::Sqlite] {
            for (index, released) in released_scripts(format, backend).into_iter().enumerate() {
                let (name, part) = parts[index];
                let current = part.sql(backend).unwrap();
                let Some(added) = current.strip_prefix(&released) else {
                    let changed = released.lines().zip(current.lines()).find(|(old, new)| old != new);
                    panic!("the {name} of format {format} has changed on {backend:?}; add a migration: {changed:?}");
                };
                assert!(
                    added.is_empty() || current_revisions[index] > released_revisions[index],
                    "the {name} on {backend:?} has the revision of format {format}, but also these statements: {added}"
                );
            }
        }
    }
}
