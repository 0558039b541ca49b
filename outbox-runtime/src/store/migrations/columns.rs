//! Compares the columns in the migration scripts with the database's catalog, by table and name.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use sea_orm::Statement;

use super::{schema::Schema, script};
use crate::db::Dialect;

/// The number of mismatches that a message names.
const MAX_NAMED: usize = 3;

/// The names of each table's columns.
pub(super) type Layout = BTreeMap<String, BTreeSet<String>>;

/// A difference that would make a statement of this build fail.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ColumnMismatch {
    MissingTable(String),
    MissingColumn(String, String),
    /// An unknown column that is `NOT NULL` and has no default.
    RequiredColumn(String, String),
}

impl fmt::Display for ColumnMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingTable(table) => write!(f, "table `{table}` is missing"),
            Self::MissingColumn(table, column) => write!(f, "column `{table}.{column}` is missing"),
            Self::RequiredColumn(table, column) => write!(f, "unknown column `{table}.{column}` requires a value"),
        }
    }
}

/// Names the first mismatches, or returns `None` if there are none.
pub(super) fn describe(mismatches: &[ColumnMismatch]) -> Option<String> {
    let mut parts: Vec<_> = mismatches.iter().take(MAX_NAMED).map(ColumnMismatch::to_string).collect();
    if mismatches.len() > MAX_NAMED {
        parts.push(format!("and {} more", mismatches.len() - MAX_NAMED));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// The columns that exist in the database, and whether an `INSERT` must supply each.
pub(super) struct Columns(BTreeMap<String, BTreeMap<String, bool>>);

impl Columns {
    /// Collects the rows of [`query`].
    pub(super) fn new(rows: Vec<(String, String, i32)>) -> Self {
        let mut tables: BTreeMap<String, BTreeMap<String, bool>> = BTreeMap::new();
        for (table, column, is_required) in rows {
            tables.entry(table).or_default().insert(column, is_required == 1);
        }
        Self(tables)
    }

    pub(super) fn has(&self, table: &str, column: &str) -> bool {
        self.0.get(table).is_some_and(|columns| columns.contains_key(column))
    }

    pub(super) fn compare(&self, expected: &Layout) -> Vec<ColumnMismatch> {
        let mut mismatches = Vec::new();
        for (table, columns) in expected {
            let Some(found) = self.0.get(table) else {
                mismatches.push(ColumnMismatch::MissingTable(table.clone()));
                continue;
            };
            for column in columns.iter().filter(|column| !found.contains_key(*column)) {
                mismatches.push(ColumnMismatch::MissingColumn(table.clone(), column.clone()));
            }
            for (column, _) in found.iter().filter(|(column, is_required)| **is_required && !columns.contains(*column))
            {
                mismatches.push(ColumnMismatch::RequiredColumn(table.clone(), column.clone()));
            }
        }
        mismatches
    }
}

/// Lists the columns of the schema's tables, under their current names and under those of format 0.
pub(super) fn query(schema: Schema, dialect: Dialect) -> Statement {
    let old_names: Vec<_> = schema.tables().iter().map(|table| schema.name_in_format_0(table)).collect();
    let [names, old_names] = [schema.tables(), &old_names].map(|names| format!("'{}'", names.join("','")));
    let sql = match dialect {
        Dialect::Postgres => {
            let namespace =
                |meta: &str| format!("(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{meta}'))");
            format!(
                "SELECT CAST(relname AS text) AS owner, CAST(attname AS text) AS name,
                   CAST(attnotnull AND NOT atthasdef AND attidentity = '' AS integer) AS is_required
                 FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND attnum > 0 AND NOT attisdropped
                 WHERE relname IN ({names}) AND relnamespace = {} OR relname IN ({old_names}) AND relnamespace = {}",
                namespace(schema.meta_table()),
                namespace(schema.name_in_format_0(schema.meta_table()))
            )
        }
        Dialect::MySql => format!(
            "SELECT CAST(table_name AS CHAR) AS owner, CAST(column_name AS CHAR) AS name,
               IF(is_nullable = 'NO' AND column_default IS NULL AND extra = '', 1, 0) AS is_required
             FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name IN ({names},{old_names})"
        ),
        // `table_info` would omit generated columns.
        Dialect::Sqlite => format!(
            "SELECT m.name AS owner, c.name, c.\"notnull\" AND c.dflt_value IS NULL AND c.hidden = 0 AS is_required
             FROM sqlite_master m JOIN pragma_table_xinfo(m.name) c
             WHERE m.name IN ({names},{old_names})"
        ),
    };
    dialect.statement(sql, [])
}

/// Returns the columns that `schema` has in `revision`, which must be at least 1.
///
/// Omits those that a later migration drops, because an interrupted one may have done so.
pub(super) fn expected(schema: Schema, dialect: Dialect, revision: u16) -> Layout {
    let mut layout = Layout::new();
    parse(script::initial_tables(schema, dialect), &mut layout);
    let mut earlier = None;
    for migration in script::migrations(script::INITIAL_REVISION) {
        if migration.revision == revision + 1 {
            earlier = Some(layout.clone());
        }
        parse(migration.script(schema, dialect), &mut layout);
    }
    if let Some(earlier) = earlier {
        layout.retain(|table, columns| {
            earlier.get(table).inspect(|earlier| columns.retain(|column| earlier.contains(column))).is_some()
        });
    }
    layout
}

/// Applies the changes of a script to `layout`. Each column must begin a line, and only keywords may be uppercase.
fn parse(script: &str, layout: &mut Layout) {
    let mut creating = None;
    for line in script.lines() {
        if let Some(table) = creating.and_then(|table| layout.get_mut(table)).filter(|_| line.starts_with(' ')) {
            let first = line.trim_start().split_once(' ').map(|(first, _)| first);
            table.extend(first.filter(|word| word.starts_with(|c: char| c.is_ascii_lowercase())).map(str::to_owned));
            continue;
        }
        creating = None;
        if !["CREATE TABLE", "ALTER TABLE", "DROP TABLE"].iter().any(|start| line.starts_with(start)) {
            continue;
        }
        let words: Vec<&str> = line.split([' ', ';']).collect();
        match *words.as_slice() {
            ["CREATE", _, table, ..] => {
                layout.insert(table.to_owned(), BTreeSet::new());
                creating = Some(table);
            }
            ["ALTER", _, table, "ADD", "COLUMN", column, ..] => {
                layout.entry(table.to_owned()).or_default().insert(column.to_owned());
            }
            ["ALTER", _, table, "DROP", "COLUMN", column, ..] => {
                layout.entry(table.to_owned()).or_default().remove(column);
            }
            ["DROP", _, table, ..] => drop(layout.remove(table)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_create_the_listed_tables_with_the_same_columns() {
        for schema in Schema::ALL {
            let [postgres, mysql, sqlite] = [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite]
                .map(|dialect| expected(schema, dialect, script::REVISION));
            let listed: BTreeSet<&str> = schema.tables().iter().copied().collect();
            for layout in [&postgres, &mysql, &sqlite] {
                assert_eq!(layout.keys().map(String::as_str).collect::<BTreeSet<_>>(), listed);
                assert!(layout[schema.meta_table()].contains("compatible_revision"));
            }
            assert_eq!(mysql, sqlite);
        }
    }

    #[test]
    fn later_scripts_add_and_remove_columns() {
        let mut layout = Layout::new();
        let first = "CREATE TABLE a (\n  -- not a column\n  id text,\n  old text CHECK (old IN\n    ('x', 'y')),\n  \
                     PRIMARY KEY (id)\n);\nCREATE TABLE b (\n  id text\n);\nCREATE VIEW v AS\n  select 1;\n";
        parse(first, &mut layout);
        parse("ALTER TABLE a ADD COLUMN new text;\nALTER TABLE a DROP COLUMN old;\nDROP TABLE b;\n", &mut layout);
        assert_eq!(layout, Layout::from([("a".into(), ["id", "new"].map(String::from).into())]));
    }
}
