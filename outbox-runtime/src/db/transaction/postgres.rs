//! Recognizes the PostgreSQL statements whose settings outlast their transaction.
//!
//! Suppose that a handler runs `SET app.tenant = 'a'` for a row-level security policy. The connection then returns to
//! the pool, and the application's next request reads that tenant's rows. The library cannot restore the previous
//! value, because the server does not list custom settings, so it closes the connection instead.
//!
//! This is not a parser. A wrong match only costs a connection, and a function or `EXECUTE` can hide any statement.
//! See <https://www.postgresql.org/docs/current/sql-set.html>.

use sea_orm::Value;

use super::sharing::changes_transaction;

/// The words after `SET` that limit it to the transaction.
const LOCAL: [&str; 3] = ["LOCAL", "CONSTRAINTS", "TRANSACTION"];

/// The words after `SET` that select a schema, which the transaction's guard can restore in a handler.
const PATH: [&str; 2] = ["search_path", "SCHEMA"];

/// The words that precede a statement in a `DO` block.
const BLOCK: [&str; 4] = ["BEGIN", "THEN", "ELSE", "LOOP"];

/// Returns whether `sql` appears to change a setting of its session. `values` are its parameters. The search path
/// does not count if the caller `restores_path`.
pub(super) fn changes_session(sql: &str, values: &[Value], restores_path: bool) -> bool {
    if !changes_transaction(sql) {
        return false;
    }
    let mut rest = tokens(sql).into_iter();
    let mut previous = ";";
    let mut is_in_block = false;
    while let Some(token) = rest.next() {
        let is_first = previous == ";" || (is_in_block && is_any(previous, &BLOCK));
        is_in_block |= is_first && is_any(token, &["DO"]);
        let is_lasting = match rest.as_slice() {
            arguments @ ["(", name, ..] if is_any(token, &["set_config"]) => {
                let is_restored = restores_path && is_any(name, &["'search_path'"]);
                !is_restored && is_lasting_call(arguments, values)
            }
            [scope, name, ..] | [scope @ name] if is_first && is_any(token, &["SET", "RESET"]) => {
                let name = if is_any(scope, &["SESSION"]) { name } else { scope };
                let is_restored = restores_path && is_any(name, &PATH);
                !is_restored && !is_any(scope, &LOCAL)
            }
            _ => false,
        };
        if is_lasting {
            return true;
        }
        previous = token;
    }
    false
}

/// Inspects the tokens after `set_config`, whose third argument limits the change to the transaction.
fn is_lasting_call(tokens: &[&str], values: &[Value]) -> bool {
    let bound = |token: &str| values.get(token.strip_prefix('$')?.parse::<usize>().ok()?.checked_sub(1)?);
    let is_true = |token| is_any(token, &["true", "'true'", "'t'", "'on'"]) || bound(token) == Some(&true.into());
    let (mut depth, mut commas) = (0, 0);
    for &token in tokens {
        match (token, depth, commas) {
            ("(", ..) => depth += 1,
            (")", 1, _) => break,
            (")", ..) => depth -= 1,
            (",", 1, _) => commas += 1,
            (_, 1, 2) if is_true(token) => return false,
            _ => {}
        }
    }
    true
}

fn is_any(token: &str, words: &[&str]) -> bool {
    words.iter().any(|word| token.eq_ignore_ascii_case(word))
}

/// Splits SQL into words, quoted strings and single characters. Omits comments and the quotes of identifiers.
fn tokens(mut sql: &str) -> Vec<&str> {
    let is_in_word = |c: char| c.is_alphanumeric() || "_$".contains(c);
    let mut tokens = Vec::new();
    loop {
        sql = sql.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        let until = |start: usize, end: &str| Some(start + sql.get(start..)?.find(end)? + end.len());
        let (length, is_comment) = match sql.chars().next() {
            None => return tokens,
            Some('-') if sql.starts_with("--") => (until(2, "\n"), true),
            Some('/') if sql.starts_with("/*") => (until(2, "*/"), true),
            Some('\'') => (until(1, "'"), false),
            // A parameter is one word, but the quotes of a `DO` block are not part of its first keyword.
            Some('$') if !sql.get(1..).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit())) => {
                (until(1, "$"), false)
            }
            Some(first) if is_in_word(first) => (sql.find(|c| !is_in_word(c)), false),
            Some(other) => (Some(other.len_utf8()), false),
        };
        let (token, rest) = length.and_then(|length| sql.split_at_checked(length)).unwrap_or((sql, ""));
        tokens.extend((!is_comment).then_some(token));
        sql = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_lasting(sql: &str) -> bool {
        changes_session(sql, &[true.into(), false.into()], true)
    }

    #[test]
    fn search_path_counts_unless_it_is_restored() {
        for sql in ["SET search_path = a", "SET SCHEMA 'a'", "SELECT set_config('search_path', 'a', false)"] {
            assert!(changes_session(sql, &[], false) && !changes_session(sql, &[], true), "{sql}");
        }
        assert!(!changes_session("SET LOCAL search_path = a", &[], false));
    }

    #[test]
    fn session_settings_are_recognized() {
        for sql in [
            "set app.tenant = 'a'",
            "SET SESSION \"app.tenant\" TO 'a'",
            "SET LOCAL a.b = 'it''s'; /* é */ SET ROLE a",
            "-- a\nSET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
            "SET search_path = a; SET local_preload_libraries = ''",
            "RESET ALL",
            "SET '",
            "SELECT pg_catalog.SET_CONFIG('a.b', 'true', false)",
            "SELECT set_config('a.b', concat($1, true, true), $2), true",
            "SELECT set_config('a.b', '', true), set_config('a.c', '', $0)",
            "DO $$BEGIN IF true THEN SET a.b = 1; END IF; END$$",
            "DO $a$ BEGIN PERFORM set_config('a.b', '1', false); END $a$",
        ] {
            assert!(is_lasting(sql), "{sql}");
        }
    }

    #[test]
    fn other_statements_are_accepted() {
        for sql in [
            "SET",
            "SET LOCAL ROLE a; SET CONSTRAINTS ALL DEFERRED; set transaction read only",
            "SET search_path = a, b; SET SESSION search_path TO a; SET SCHEMA 'a'; RESET search_path",
            "SELECT set_config('a.b', concat('(', 1), TRUE), set_config('a.c', '', $1::boolean)",
            "SELECT set_config('search_path', 'a', false)",
            "SAVEPOINT a; UPDATE a SET b = 'c; SET d = 1', e = CASE WHEN f THEN reset END",
            "DO $$ BEGIN SET LOCAL a.b = 1; UPDATE a SET b = 1; END $$",
        ] {
            assert!(!is_lasting(sql), "{sql}");
        }
    }
}
