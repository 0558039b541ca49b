//! Observes which tables a task reads or writes through a `Tx`, for the rebuild check of `TestService`.
//!
//! Suppose that a projection reads an aggregate's current row instead of using its event. Its tables can be equally
//! wrong live and rebuilt, so comparing them finds nothing. During its deliveries, `Tx` therefore records the names
//! after `FROM` and `JOIN` in a task-local. If the rows match, the check still refuses any table that `#[aggregate]`
//! has registered, unless the table is declared or excluded.
//!
//! A read through a captured pool or a view is not observed, and is found only if the test settles between changes. The
//! same observation finds writes to undeclared tables, and the unmanaged tables that a custom reset must clear.

use std::{cell::RefCell, collections::BTreeSet};

use super::{
    dialect::Dialect,
    sql::tokens::{Token, Tokens},
};

tokio::task_local! {
    static TABLES: RefCell<UsedTables>;
}

/// The names are in lowercase.
#[derive(Default)]
pub(crate) struct UsedTables {
    pub(crate) read: BTreeSet<String>,
    pub(crate) written: BTreeSet<Write>,
}

/// The target of a statement that changes rows.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Write {
    pub(crate) table: String,
    pub(crate) schema: Option<String>,
    pub(crate) is_insert: bool,
}

/// Runs `future`, and also returns the tables that it has used.
pub(crate) async fn observe<T>(future: impl Future<Output = T>) -> (T, UsedTables) {
    TABLES.scope(RefCell::default(), async { (future.await, TABLES.try_with(RefCell::take).unwrap_or_default()) }).await
}

/// Does nothing outside [`observe`].
pub(super) fn record(sql: &str, dialect: Dialect) {
    let _ = TABLES.try_with(|tables| {
        let mut tables = tables.borrow_mut();
        tables.read.extend(scan(sql, dialect));
        tables.written.extend(scan_writes(sql, dialect));
    });
}

/// Returns the name after each `FROM` and `JOIN`.
fn scan(sql: &str, dialect: Dialect) -> Vec<String> {
    let mut tokens = tokenize(sql, dialect).peekable();
    let mut names = Vec::new();
    while let Some(token) = tokens.next() {
        if token.is_any(&["from", "join"]) {
            let mut name = tokens.find(|token| !token.is_any(&["(", "only"]));
            while tokens.next_if(|token| token.is(".")).is_some() {
                name = tokens.next();
            }
            names.extend(name.filter(|name| !name.is("select")).and_then(lowercase_name));
        }
    }
    names
}

/// Returns the target of each `INSERT INTO`, `UPDATE` and `DELETE FROM`.
fn scan_writes(sql: &str, dialect: Dialect) -> Vec<Write> {
    const MODIFIERS: [&str; 8] = ["or", "abort", "fail", "ignore", "replace", "rollback", "low_priority", "only"];
    let mut tokens = vec![Token::Word(";")];
    tokens.extend(tokenize(sql, dialect).filter(|token| !token.is_any(&MODIFIERS)));
    let mut rest = tokens.as_slice();
    let mut names = Vec::new();
    while let [previous, tail @ ..] = rest {
        rest = tail;
        let (keyword, schema, name) = match *tail {
            [keyword, schema, Token::Word("."), name, ..] => (keyword, Some(schema), name),
            [keyword, name, ..] => (keyword, None, name),
            _ => break,
        };
        // `REPLACE INTO` has lost its first word.
        let is_insert = keyword.is("into") && previous.is_any(&["insert", "merge", ";"]);
        // After a word, it belongs to a lock or an upsert. On MySQL, a derived table can precede the target.
        let is_update = keyword.is("update") && previous.is_any(&[";", "(", ")"]) && !name.is_any(&["(", "json_table"]);
        if is_insert || is_update || (keyword.is("from") && previous.is("delete")) {
            let schema = schema.and_then(lowercase_name);
            names.extend(lowercase_name(name).map(|table| Write { table, schema, is_insert }));
        }
    }
    names
}

/// Reads `sql` as a server with the default settings does.
fn tokenize(sql: &str, dialect: Dialect) -> impl Iterator<Item = Token<'_>> {
    Tokens::readings(sql, dialect).take(1).flatten()
}

fn lowercase_name(token: Token<'_>) -> Option<String> {
    token.name().map(str::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SQLite accepts every kind of quoted name.
    fn scan(sql: &str) -> Vec<String> {
        super::scan(sql, Dialect::Sqlite)
    }

    #[test]
    fn finds_targets_of_writes() {
        for sql in [
            "INSERT INTO a SELECT * FROM b ON CONFLICT (id) DO UPDATE SET n = 1",
            "INSERT IGNORE INTO shop.`a` VALUES (1) ON DUPLICATE KEY UPDATE n = 1",
            "REPLACE INTO a VALUES (1)",
            "DELETE FROM [a]",
            "UPDATE OR IGNORE a SET n = 1",
            "WITH c AS (SELECT 1 FROM b FOR UPDATE OF b) UPDATE ONLY a SET n = 1",
            "SELECT 1 FROM b FOR NO KEY UPDATE NOWAIT; DELETE FROM a",
        ] {
            let tables: Vec<_> = scan_writes(sql, Dialect::Sqlite).into_iter().map(|write| write.table).collect();
            assert_eq!(tables, ["a"], "{sql}");
        }
    }

    #[test]
    fn finds_joins_and_subqueries() {
        assert_eq!(scan("SELECT 1 FROM Orders o LEFT join\norder_lines ON true"), ["orders", "order_lines"]);
        assert_eq!(scan("UPDATE sales SET n = (SELECT n FROM (SELECT * FROM ONLY orders) o)"), ["orders"]);
        assert_eq!(scan("SELECT 1 FROM (a JOIN b USING (id))"), ["a", "b"]);
    }

    #[test]
    fn removes_quotes_and_schemas() {
        assert_eq!(scan(r#"SELECT 1 FROM "shop"."Aufträge" JOIN shop.`order lines`"#), ["aufträge", "order lines"]);
    }

    #[test]
    fn ignores_text_comments_and_columns() {
        let sql = "SELECT 'it''s from a', \"from\" b, valid_from c -- from d\n FROM /* join e */ sales";
        assert_eq!(scan(sql), ["sales"]);
    }

    #[test]
    fn follows_the_quotes_and_comments_of_the_dialect() {
        assert_eq!(super::scan("SELECT $$it's$$ /* /* */ FROM a */ FROM b", Dialect::Postgres), ["b"]);
        assert_eq!(super::scan("SELECT 'it\\'s' # FROM a\n FROM b /*! JOIN c */", Dialect::MySql), ["b", "c"]);
    }

    #[test]
    fn accepts_incomplete_statements() {
        for sql in ["", "SELECT 1 FROM", "FROM shop.", "SELECT 'from a", "/* from a", "€"] {
            assert!(scan(sql).is_empty(), "{sql}");
        }
    }
}
