//! Compares the indexes in the migration scripts with the database's catalog, by table and name.

use sea_orm::DatabaseConnection;

use super::{
    schema::{DEFAULT_LANES, Schema},
    script,
};
use crate::db::{Dialect, StoreError, autocommit};

/// MySQL's name for every primary key. The catalog query gives it to those of PostgreSQL too.
const PRIMARY: &str = "PRIMARY";

/// An index that a migration creates.
#[derive(Debug)]
pub(crate) struct Index {
    pub(crate) table: String,
    pub(crate) name: String,
    /// The statement that adds it to an existing table.
    pub(crate) create: String,
}

/// The reason why queries cannot use an index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Defect {
    Missing,
    /// A concurrent build on PostgreSQL has failed or is still running.
    Invalid,
}

/// Returns the unusable indexes of `schema`. On MySQL, omits the tables that the role cannot read completely.
pub(crate) async fn defects(db: &DatabaseConnection, schema: Schema) -> Result<Vec<(Index, Defect)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = match dialect {
        Dialect::Postgres => {
            "SELECT CAST(t.relname AS text) AS owner,
               CASE WHEN i.indisprimary THEN 'PRIMARY' ELSE CAST(c.relname AS text) END AS name, i.indisvalid
             FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_class t ON t.oid = i.indrelid
             WHERE pg_table_is_visible(t.oid)"
        }
        Dialect::MySql => {
            "SELECT CAST(table_name AS CHAR) AS owner, CAST(index_name AS CHAR) AS name, TRUE AS is_valid
             FROM information_schema.statistics WHERE table_schema = DATABASE() AND seq_in_index = 1"
        }
        Dialect::Sqlite => "SELECT tbl_name, name, TRUE AS is_valid FROM sqlite_master WHERE type = 'index'",
    };
    let existing: Vec<(String, String, bool)> = autocommit::fetch_all(db, &dialect.statement(sql, [])).await?;
    let mut found = Vec::new();
    for index in expected(schema, dialect) {
        let defect = match existing.iter().find(|(table, name, _)| *table == index.table && *name == index.name) {
            Some((_, _, true)) => continue,
            Some(_) => Defect::Invalid,
            None => Defect::Missing,
        };
        // The catalog hides the indexes on columns that the role cannot access.
        if dialect == Dialect::MySql {
            let select = dialect.statement(format!("SELECT * FROM {} WHERE 1 = 0", index.table), []);
            if StoreError::unless_denied(autocommit::query_one(db, &select).await)?.is_none() {
                continue;
            }
        }
        found.push((index, defect));
    }
    Ok(found)
}

fn expected(schema: Schema, dialect: Dialect) -> Vec<Index> {
    let mut indexes = Vec::new();
    for statement in script::statements(&script::create(schema, dialect, DEFAULT_LANES)) {
        let lines: Vec<&str> = statement.lines().map(str::trim).filter(|line| !line.starts_with("--")).collect();
        let words: Vec<&str> = lines.iter().flat_map(|line| line.split_whitespace()).collect();
        match *words.as_slice() {
            ["CREATE", "INDEX", name, "ON", table, ..] | ["CREATE", "UNIQUE", "INDEX", name, "ON", table, ..] => {
                let mut create = words.join(" ");
                if dialect == Dialect::Postgres {
                    create = create.replacen("INDEX", "INDEX CONCURRENTLY", 1);
                }
                indexes.push(Index { table: table.to_owned(), name: name.to_owned(), create });
            }
            // SQLite cannot drop the index of a constraint.
            ["CREATE", "TABLE", table, ..] if dialect != Dialect::Sqlite => {
                indexes.extend(lines.iter().filter_map(|line| parse_key(table, line.trim_end_matches(','))));
            }
            _ => {}
        }
    }
    indexes
}

/// Returns the index that a line of `CREATE TABLE` defines, if any.
fn parse_key(table: &str, line: &str) -> Option<Index> {
    let words: Vec<&str> = line.split([' ', '(', ')', ',']).filter(|word| !word.is_empty()).collect();
    let (name, definition) = match *words.as_slice() {
        ["KEY", name, ..] | ["UNIQUE", "KEY", name, ..] => (name.to_owned(), line.to_owned()),
        // This is the name that PostgreSQL generates.
        ["UNIQUE", ref columns @ ..] => (format!("{table}_{}_key", columns.join("_")), line.to_owned()),
        ["PRIMARY", "KEY", ..] => (PRIMARY.to_owned(), line.to_owned()),
        [column, ..] if line.contains("PRIMARY KEY") => (PRIMARY.to_owned(), format!("PRIMARY KEY ({column})")),
        _ => return None,
    };
    Some(Index { table: table.to_owned(), name, create: format!("ALTER TABLE {table} ADD {definition}") })
}
