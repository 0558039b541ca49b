//! The SQL that creates each schema. Printed and applied migrations use the same text.

use super::Schema;
use crate::db::Dialect;

/// Returns a script that creates `schema` and records its revision in the last statement.
pub(crate) fn create(schema: Schema, dialect: Dialect, lanes: u16) -> String {
    let tables = match (schema, dialect) {
        (Schema::Outbox, Dialect::Postgres) => {
            concat!(
                include_str!("sql/initial/outbox_postgres.sql"),
                "\n",
                include_str!("sql/initial/functions_postgres.sql")
            )
        }
        (Schema::Outbox, Dialect::MySql) => include_str!("sql/initial/outbox_mysql.sql"),
        (Schema::Outbox, Dialect::Sqlite) => include_str!("sql/initial/outbox_sqlite.sql"),
        (Schema::Inbox, Dialect::Postgres) => include_str!("sql/initial/inbox_postgres.sql"),
        (Schema::Inbox, Dialect::MySql) => include_str!("sql/initial/inbox_mysql.sql"),
        (Schema::Inbox, Dialect::Sqlite) => include_str!("sql/initial/inbox_sqlite.sql"),
    };
    let rows = if schema == Schema::Outbox { format!("{};\n", lane_rows(lanes)) } else { String::new() };
    format!("{}\n{rows}{};\n", tables.replace('\r', ""), meta_row(schema, dialect, lanes))
}

/// Returns a statement that creates the PostgreSQL schema `name`, which must be valid, unless it exists.
///
/// `IF NOT EXISTS` would need the privilege to create schemas even if an administrator has created this one.
pub(super) fn create_namespace(name: &str) -> String {
    format!(r#"DO $$ BEGIN IF to_regnamespace('"{name}"') IS NULL THEN CREATE SCHEMA "{name}"; END IF; END $$"#)
}

/// Makes `script` create its objects in the PostgreSQL schema `name`, which must be valid.
///
/// A migration tool may run it without a transaction, where `SET LOCAL` has no effect. The tool then continues on the
/// same connection, so the script restores the search path.
pub(crate) fn in_namespace(name: &str, script: &str) -> String {
    format!(
        "{};\n\
         SELECT set_config('outbox.previous_search_path', current_setting('search_path'), false);\n\
         SET search_path = \"{name}\";\n\n\
         {script}\n\
         SELECT set_config('search_path', current_setting('outbox.previous_search_path'), false);\n",
        create_namespace(name)
    )
}

/// The database generates the ID, because one printed script may create many schemas.
fn random_id(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "right(replace(gen_random_uuid()::text, '-', ''), 16)",
        Dialect::MySql => "LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 16)",
        Dialect::Sqlite => "lower(hex(randomblob(8)))",
    }
}

pub(super) fn lane_rows(lanes: u16) -> String {
    let values = (0..lanes).map(|lane| format!("({lane})")).collect::<Vec<_>>().join(", ");
    format!("INSERT INTO outbox_lanes (lane) VALUES {values}")
}

pub(super) fn meta_row(schema: Schema, dialect: Dialect, lanes: u16) -> String {
    let id = random_id(dialect);
    match schema {
        Schema::Outbox => format!(
            "INSERT INTO outbox_meta (lanes, producer_id, revision, compatible_revision) VALUES ({lanes}, {id}, 1, 1)"
        ),
        Schema::Inbox => {
            format!("INSERT INTO outbox_consumer_meta (inbox_id, revision, compatible_revision) VALUES ({id}, 1, 1)")
        }
    }
}

/// Splits a script at each semicolon that ends a line, even in a comment, unless it is quoted with `$$`.
pub(super) fn statements(script: &str) -> Vec<String> {
    let mut statements: Vec<String> = Vec::new();
    for part in script.split_terminator(";\n") {
        match statements.last_mut() {
            Some(open) if open.matches("$$").count() % 2 == 1 => open.extend([";\n", part]),
            _ => statements.push(part.to_owned()),
        }
    }
    statements
}

/// Returns whether `statement` creates the table or view `name`.
pub(super) fn creates(statement: &str, name: &str) -> bool {
    statement.contains(&format!("CREATE TABLE {name} (")) || statement.contains(&format!(" VIEW {name} AS"))
}
