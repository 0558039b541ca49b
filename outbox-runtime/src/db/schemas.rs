//! Qualifies the library's tables with their schemas, so that `SET search_path` and `USE` cannot redirect background
//! work. On MySQL, a schema is a database.
//!
//! The schemas are recorded per pool, for as long as a relay or a consumer uses it. Only statements that end with
//! [`MARKER`] are changed.

use std::{collections::HashMap, sync::Arc};

use sea_orm::{DatabaseConnection, Statement};

use super::dedicated::PoolSelector;

/// Ends the library's statements on PostgreSQL and MySQL.
pub(super) const MARKER: &str = " /* outbox */";

/// Where a pool found the library's tables.
#[derive(Debug)]
pub(crate) struct Schemas {
    /// The quoted schema of each table.
    tables: HashMap<&'static str, String>,
    /// PostgreSQL's `search_path` at that time.
    pub(super) search_path: String,
    /// Keeps another pool from having the same address.
    _pool: DatabaseConnection,
}

impl Schemas {
    /// Qualifies statements on `db` until the result is dropped. Keeps the schemas that are already pinned, if any.
    pub(crate) fn pin(
        db: &DatabaseConnection,
        tables: HashMap<&'static str, String>,
        search_path: String,
    ) -> Arc<Self> {
        let selector = PoolSelector::new(db);
        let pool = selector.application();
        pool.context.get_or_create(|| Self { tables, search_path, _pool: pool.db.clone() })
    }

    /// Returns the schemas that are pinned. Dedicated pools use those of the application's pool.
    pub(super) fn of(selector: &PoolSelector<'_>) -> Option<Arc<Self>> {
        selector.application().context.get()
    }

    /// Qualifies the tables in one of the library's statements. Doing so twice changes nothing.
    pub(super) fn qualify(&self, statement: &mut Statement) {
        if !statement.sql.ends_with(MARKER) {
            return;
        }
        let sql = statement.sql.as_str();
        let mut qualified = String::with_capacity(2 * sql.len());
        let mut copied = 0;
        let mut end = 0;
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        // Every table has an underscore in its name.
        for (underscore, _) in sql.match_indices('_') {
            if underscore < end {
                continue;
            }
            let (before, after) = sql.split_at(underscore);
            let (before, after) = (before.trim_end_matches(is_word), after.trim_start_matches(is_word));
            end = sql.len() - after.len();
            let is_literal =
                before.ends_with("to_regclass('") || after.starts_with("'::regclass") && before.ends_with('\'');
            if is_literal || before.ends_with([' ', '\n', '(']) && !after.starts_with('.') {
                let Some(schema) = sql.get(before.len()..end).and_then(|word| self.tables.get(word)) else { continue };
                let schema = if is_literal { &schema.replace('\'', "''") } else { schema };
                qualified.extend([before.split_at(copied).1, schema, "."]);
                copied = before.len();
            }
        }
        statement.sql = qualified + sql.split_at(copied).1;
    }
}

#[cfg(test)]
mod tests {
    use sea_orm::DbBackend;

    use super::*;

    #[test]
    fn qualifies_only_tables_in_marked_statements() {
        let tables = HashMap::from([("a_b", r#""it's""#.to_owned())]);
        let schemas = Schemas { tables, search_path: String::new(), _pool: DatabaseConnection::default() };
        let qualify = |sql: &str| {
            let mut statement = Statement::from_string(DbBackend::Postgres, sql);
            schemas.qualify(&mut statement);
            statement.sql
        };
        let sql = r#"SELECT a_b.c, 'a_b', "a_b", a_b_c, 'a_b'::regclass, to_regclass('a_b') FROM a_b"#;
        let expected =
            r#"SELECT a_b.c, 'a_b', "a_b", a_b_c, '"it''s".a_b'::regclass, to_regclass('"it''s".a_b') FROM "it's".a_b"#;
        assert_eq!(qualify(sql), sql);
        for sql in [sql, expected] {
            assert_eq!(qualify(&format!("{sql}{MARKER}")), format!("{expected}{MARKER}"));
        }
    }
}
