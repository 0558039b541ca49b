//! The SQL that creates and upgrades each schema. Printed and applied migrations use the same text.
//!
//! The scripts in `sql/initial` create revision 1, and every later change is an entry of [`MIGRATIONS`]. A new database
//! runs those too, so it cannot differ from an upgraded one. `RELEASING.md` has the rules for adding a migration.

use super::schema::Schema;
use crate::db::Dialect;

/// The revision that the scripts in `sql/initial` create.
pub(super) const INITIAL_REVISION: u16 = 1;

/// The revision that this build uses.
pub(crate) const REVISION: u16 = LATEST.revision;
const LATEST: &Migration = {
    let [.., latest] = &MIGRATIONS;
    latest
};

/// Includes the scripts of a directory. The scripts of a schema that does not change are empty.
macro_rules! scripts {
    ($directory:literal) => {
        [scripts!($directory, "outbox"), scripts!($directory, "inbox")]
    };
    ($directory:literal, $schema:literal) => {
        [
            include_str!(concat!("sql/", $directory, "/", $schema, "_postgres.sql")),
            include_str!(concat!("sql/", $directory, "/", $schema, "_mysql.sql")),
            include_str!(concat!("sql/", $directory, "/", $schema, "_sqlite.sql")),
        ]
    };
}

static MIGRATIONS: [Migration; 2] = [
    Migration { revision: 1, compatible: 1, scripts: scripts!("0_to_1") },
    Migration { revision: 2, compatible: 1, scripts: scripts!("1_to_2") },
];

/// The scripts of the outbox and the inbox, each for PostgreSQL, MySQL and SQLite.
type Scripts = [[&'static str; 3]; 2];

/// The change from the previous revision to `revision`, which both schemas record.
pub(super) struct Migration {
    pub(super) revision: u16,
    /// The oldest revision whose builds can use the tables afterwards.
    compatible: u16,
    scripts: Scripts,
}

impl Migration {
    pub(super) fn script(&self, schema: Schema, dialect: Dialect) -> &'static str {
        select(self.scripts, schema, dialect)
    }
}

fn select([outbox, inbox]: Scripts, schema: Schema, dialect: Dialect) -> &'static str {
    let [postgres, mysql, sqlite] = if schema == Schema::Outbox { outbox } else { inbox };
    match dialect {
        Dialect::Postgres => postgres,
        Dialect::MySql => mysql,
        Dialect::Sqlite => sqlite,
    }
}

/// Returns the migrations that follow the revision `from`, in order.
pub(super) fn migrations(from: u16) -> impl Iterator<Item = &'static Migration> {
    MIGRATIONS.iter().filter(move |migration| migration.revision > from)
}

pub(super) fn initial_tables(schema: Schema, dialect: Dialect) -> &'static str {
    select(scripts!("initial"), schema, dialect)
}

/// Returns a script that creates revision 1 of `schema`, and records it in the last statement.
pub(super) fn initial(schema: Schema, dialect: Dialect, lanes: u16) -> String {
    let mut script = format!("{}\n", initial_tables(schema, dialect));
    if schema == Schema::Outbox {
        if dialect == Dialect::Postgres {
            script.extend([include_str!("sql/initial/functions_postgres.sql"), "\n"]);
        }
        script.extend([&lane_rows(lanes), ";\n"]);
    }
    script.replace('\r', "") + &meta_row(schema, dialect, lanes, INITIAL_REVISION, INITIAL_REVISION) + ";\n"
}

/// Returns a script that creates the current revision of `schema`.
pub(crate) fn create(schema: Schema, dialect: Dialect, lanes: u16) -> String {
    initial(schema, dialect, lanes) + &upgrade(schema, dialect, INITIAL_REVISION)
}

/// Returns a script that applies the migrations after the revision `from`. Each records its revision last.
pub(crate) fn upgrade(schema: Schema, dialect: Dialect, from: u16) -> String {
    let mut script = String::new();
    for migration @ Migration { revision, compatible, .. } in migrations(from) {
        script += &migration.script(schema, dialect).replace('\r', "");
        // Format 0 has recorded revision 1 already. The condition keeps a printed script from hiding a skipped one.
        if *revision > INITIAL_REVISION {
            let set = format!("revision = {revision}, compatible_revision = {compatible}");
            script.extend([format!("UPDATE {} SET {set} WHERE revision = {revision} - 1;\n", schema.meta_table())]);
        }
    }
    script
}

/// Returns a statement that creates the PostgreSQL schema `name`, which must be valid, unless it exists.
///
/// `IF NOT EXISTS` would need the privilege to create schemas even if an administrator has created this one.
pub(super) fn create_namespace(name: &str) -> String {
    format!(r#"DO $$ BEGIN IF to_regnamespace('"{name}"') IS NULL THEN CREATE SCHEMA "{name}"; END IF; END $$"#)
}

/// Makes `script` use the PostgreSQL schema `name`, which must be valid. Creates that schema if it is missing.
pub(crate) fn in_namespace(name: &str, script: &str) -> String {
    let script = with_search_path(&format!("SET search_path = \"{name}\""), script, false);
    format!("{};\n{script}", create_namespace(name))
}

/// Makes `script` use the PostgreSQL schema that has the tables of `schema` in the revision `from`.
pub(crate) fn in_existing_namespace(schema: Schema, from: u16, script: &str, is_local: bool) -> String {
    let meta = if from == 0 { schema.name_in_format_0(schema.meta_table()) } else { schema.meta_table() };
    let set = format!(
        "SELECT set_config('search_path', relnamespace::regnamespace::text, {is_local})\n\
         FROM pg_class WHERE oid = '{meta}'::regclass"
    );
    with_search_path(&set, script, is_local)
}

/// A migration tool may run a script without a transaction, where a local setting has no effect. The tool then continues
/// on the same connection, so the script restores the search path.
fn with_search_path(set: &str, script: &str, is_local: bool) -> String {
    format!(
        "SELECT set_config('outbox.previous_search_path', current_setting('search_path'), {is_local});\n\
         {set};\n\n\
         {script}\n\
         SELECT set_config('search_path', current_setting('outbox.previous_search_path'), {is_local});\n"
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

/// Returns a statement that inserts the meta row of the current revision.
#[cfg(feature = "testing")]
pub(super) fn current_meta_row(schema: Schema, dialect: Dialect, lanes: u16) -> String {
    meta_row(schema, dialect, lanes, REVISION, LATEST.compatible)
}

fn meta_row(schema: Schema, dialect: Dialect, lanes: u16, revision: u16, compatible: u16) -> String {
    let id = random_id(dialect);
    let (columns, values) = match schema {
        Schema::Outbox => ("lanes, producer_id", format!("{lanes}, {id}")),
        Schema::Inbox => ("inbox_id", id.to_owned()),
    };
    let table = schema.meta_table();
    format!(
        "INSERT INTO {table} ({columns}, revision, compatible_revision) VALUES ({values}, {revision}, {compatible})"
    )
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrations_are_consecutive_and_keep_the_previous_release_running() {
        for (previous, migration) in (0..).zip(&MIGRATIONS) {
            assert_eq!(migration.revision, previous + 1);
            assert!(migration.compatible <= previous.max(INITIAL_REVISION));
        }
    }
}
