//! Inspects the application's SQL before a transaction sends it.
//!
//! Suppose that a handler runs `SET app.tenant = 'a'` for a row-level security policy. The connection then returns to
//! the pool, and the application's next request reads that tenant's rows. The library cannot restore everything that a
//! session keeps, so it closes the connection instead. It also refuses SQL that would commit a MySQL transaction early.
//!
//! This is not a parser, and it cannot see inside a database function or a trigger. The fuzz target compiles this
//! directory on its own, so it may use nothing else from the crate but [`Dialect`].

mod impact;
mod mysql;
mod postgres;
#[cfg(test)]
mod properties;
pub(crate) mod tokens;

pub(crate) use impact::{Impact, Reach, Refusal};

use crate::db::Dialect;

/// Returns the combined impact of the statements in `sql`. `is_true` tells whether the parameter with an index, counted
/// from 0, is the boolean `true`.
pub(crate) fn impact_of(sql: &str, dialect: Dialect, is_true: &dyn Fn(usize) -> bool) -> Impact {
    if is_plain(sql, dialect) { Impact::NONE } else { classify(sql, dialect, is_true) }
}

/// Like [`impact_of`], without the shortcut for plain statements.
pub(super) fn classify(sql: &str, dialect: Dialect, is_true: &dyn Fn(usize) -> bool) -> Impact {
    let has_backslash = sql.contains('\\');
    Impact::of_all(sql, dialect, &|statement| match dialect {
        Dialect::Postgres => postgres::classify(statement, is_true, false),
        Dialect::MySql => mysql::classify(statement, has_backslash),
        Dialect::Sqlite => {
            let is_lasting = statement.clone().next().is_some_and(|first| first.is_any(&["PRAGMA", "SAVEPOINT"]));
            Impact::allowed(if is_lasting { Reach::Transaction } else { Reach::Statement })
        }
    })
}

/// Recognizes the statements that SeaORM generates in one pass, so that they need no tokens. Such a statement has no
/// literal, comment or variable, and none of the words that [`classify`] finds inside a query.
fn is_plain(sql: &str, dialect: Dialect) -> bool {
    let bytes = sql.as_bytes();
    let is_letter = |index: usize| bytes.get(index).is_some_and(u8::is_ascii_alphabetic);
    // Checks for `word`, whose byte at `offset` would be at `index`.
    let is_word = |index: usize, offset: usize, word: &str| {
        let Some(start) = index.checked_sub(offset) else { return false };
        let end = start + word.len();
        bytes.get(start..end).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()))
            && !is_letter(start.wrapping_sub(1))
            && !is_letter(end)
    };
    let quote = if dialect == Dialect::MySql { b'`' } else { b'"' };
    let mut is_quoted = false;
    ["SELECT ", "INSERT ", "UPDATE ", "DELETE "].into_iter().any(|verb| sql.starts_with(verb))
        && bytes.iter().enumerate().all(|(index, &byte)| match byte {
            b'"' | b'`' => {
                is_quoted = !is_quoted;
                byte == quote
            }
            b';' | b'\'' | b'@' | b'&' | b'#' | b'[' => false,
            b'-' | b'/' => !matches!(bytes.get(index + 1), Some(b'-' | b'*')),
            b'$' => bytes.get(index + 1).is_some_and(u8::is_ascii_digit),
            b'_' => !is_word(index, 3, "set_config") && !is_word(index, 2, "pg_settings"),
            b'p' | b'P' => !is_word(index, 3, "temp") && !is_word(index, 3, "temporary"),
            _ => true,
        })
        && !is_quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_statements_need_no_tokens() {
        for (sql, dialect) in [
            (r#"UPDATE "asset_config" SET "attempts" = "attempts" - $1 WHERE "template_id" = $2"#, Dialect::Postgres),
            ("INSERT INTO `a` (`b`) VALUES (?) ON DUPLICATE KEY UPDATE `b` = VALUES(`b`)", Dialect::MySql),
            (r#"SELECT COUNT(*) FROM "a" LIMIT ?"#, Dialect::Sqlite),
        ] {
            assert!(is_plain(sql, dialect), "{sql}");
        }
    }

    #[test]
    fn recognizes_transaction_state_on_sqlite() {
        let reach = |sql| impact_of(sql, Dialect::Sqlite, &|_| false).reach;
        assert_eq!(reach("/* a */ -- b; c\nPRAGMA defer_foreign_keys = ON"), Reach::Transaction);
        assert_eq!(reach("SELECT [it's]; SAVEPOINT a"), Reach::Transaction);
        assert_eq!(reach("UPDATE a SET b = '; PRAGMA c'"), Reach::Statement);
    }

    #[test]
    fn random_input_has_the_properties() {
        let fragments: Vec<_> = "SELECT |UPDATE |SET |DO |COMMIT|INTO |TEMP|set_config(|pg_settings|true|a|é|1|E|U&|'|\
                                 \"|`|[|]|\\|$|$$|$a$|$1|/*|/*!|/*M!|90000|*/|--|#|\n|\r| |;|,|(|)|@|:="
            .split('|')
            .collect();
        let mut random = fastrand::Rng::with_seed(135);
        for _ in 0..1_000 {
            let length = random.usize(..10);
            let sql: String = (0..length).filter_map(|_| random.choice(&fragments).copied()).collect();
            properties::check(&sql);
        }
    }
}
