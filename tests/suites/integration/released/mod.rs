//! Tables, messages and lock files that the programs of released formats wrote. See `tests/data/released/README.md`.
//!
//! Each test loops over the formats, so it also covers those that are added later.

mod catalog;
mod hotel;
mod locks;
mod messages;
mod migration;
mod revisions;
mod samples;
mod unfinished_work;

use outbox_test_support::{Kind, TestDb, released};

/// Returns a database as the program of `format` left it.
async fn load(kind: Kind, format: u16) -> TestDb {
    let db = TestDb::empty(kind).await;
    let dump = released::dump(format, db.conn.get_database_backend());
    // SQLite would otherwise commit each statement.
    db.run(&if kind == Kind::Sqlite { format!("BEGIN;\n{dump}COMMIT;") } else { dump }).await;
    db
}
