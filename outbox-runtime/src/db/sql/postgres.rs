//! Recognizes the PostgreSQL statements whose settings or objects outlast them.
//!
//! See <https://www.postgresql.org/docs/current/sql-set.html>.

use super::{
    impact::{Impact, Reach},
    tokens::{StatementTokens, Token, contains, starts_with, with_rest},
};
use crate::db::Dialect;

/// The words after `SET` that limit it to the transaction.
const LOCAL: [&str; 3] = ["LOCAL", "CONSTRAINTS", "TRANSACTION"];

/// The words that precede a statement in a `DO` block.
const BLOCK: [&str; 4] = ["BEGIN", "THEN", "ELSE", "LOOP"];

/// The words around a value that only convert it to a boolean.
const CAST: [&str; 7] = ["(", ")", ":", "CAST", "AS", "bool", "boolean"];

/// Returns whether the parameter with this index, counted from 0, is the boolean `true`.
pub(super) type IsTrue<'v> = &'v dyn Fn(usize) -> bool;

/// Classifies one statement, which `is_in_block` if it is part of the body of `DO`.
pub(super) fn classify(tokens: &StatementTokens<'_>, is_true: IsTrue<'_>, is_in_block: bool) -> Impact {
    let mut reach = Reach::Statement;
    let mut previous: Option<Token<'_>> = None;
    let mut is_update = false;
    for (token, rest) in with_rest(tokens) {
        let follows = |words: &[&str]| previous.is_some_and(|previous| previous.is_any(words));
        // A block can execute any text, and its `INTO` names a variable.
        let is_lasting = if is_in_block {
            token.is("EXECUTE")
        } else {
            token.is("INTO") && !follows(&["INSERT", "MERGE"]) && is_temporary(&rest)
        };
        let found = if is_lasting || token == Token::UnicodeName || (is_update && token.is_name("pg_settings")) {
            Reach::Session
        } else if token.is_name("set_config") && starts_with(&rest, "(") {
            reach_of_set_config(&rest, is_true)
        } else if previous.is_none() || (is_in_block && follows(&BLOCK)) {
            reach_of_command(token, &rest, is_true, is_in_block)
        } else {
            Reach::Statement
        };
        reach = reach.max(found);
        is_update |= token.is("UPDATE");
        previous = Some(token);
    }
    Impact::allowed(reach)
}

fn reach_of_command(first: Token<'_>, rest: &StatementTokens<'_>, is_true: IsTrue<'_>, is_in_block: bool) -> Reach {
    if first.is_any(&["SET", "RESET"]) {
        return reach_of_set(rest);
    }
    if first.is("DO") {
        let body = rest.clone().find_map(|token| if let Token::DollarText(body) = token { Some(body) } else { None });
        // A body in ordinary quotes has escapes, and nested blocks would need unbounded recursion.
        let Some(body) = body.filter(|_| !is_in_block) else { return Reach::Session };
        let impact = Impact::of_all(body, Dialect::Postgres, &|tokens| classify(tokens, is_true, true));
        return impact.reach.max(Reach::Transaction);
    }
    if first.is("CREATE") && (is_temporary(rest) || contains(rest, "pg_temp .")) {
        let is_cleared = contains(rest, "ON COMMIT DROP") || contains(rest, "ON COMMIT DELETE ROWS");
        return if is_cleared { Reach::Statement } else { Reach::Session };
    }
    if first.is_any(&["LISTEN", "PREPARE"]) || (first.is("DECLARE") && contains(rest, "WITH HOLD")) {
        return Reach::Session;
    }
    if first.is("SAVEPOINT") { Reach::Transaction } else { Reach::Statement }
}

/// Inspects the tokens after `CREATE` or `INTO`.
fn is_temporary(tokens: &StatementTokens<'_>) -> bool {
    let kind = tokens.clone().find(|token| !token.is_any(&["OR", "REPLACE", "GLOBAL", "LOCAL"]));
    kind.is_some_and(|kind| kind.is_any(&["TEMP", "TEMPORARY"]))
}

/// Inspects the tokens after `SET` or `RESET`.
fn reach_of_set(tokens: &StatementTokens<'_>) -> Reach {
    let mut tokens = tokens.clone().skip(usize::from(starts_with(tokens, "SESSION")));
    match (tokens.next(), tokens.next()) {
        // A custom setting can have any prefix, as in `local.tenant`.
        (_, Some(Token::Word("."))) => Reach::Session,
        (Some(name), _) if name.is_name("search_path") || name.is("SCHEMA") => Reach::SearchPath,
        (Some(name), _) if !name.is_any(&LOCAL) => Reach::Session,
        _ => Reach::Transaction,
    }
}

/// Inspects the tokens after `set_config`, whose third argument limits the change to the transaction.
fn reach_of_set_config(tokens: &StatementTokens<'_>, is_true: IsTrue<'_>) -> Reach {
    let is_local = match argument(tokens, 2) {
        Some(Token::Text(text)) => ["true", "t", "on"].iter().any(|word| text.eq_ignore_ascii_case(word)),
        Some(token @ Token::Word(word)) => {
            let index = word.strip_prefix('$').and_then(|number| number.parse::<usize>().ok()?.checked_sub(1));
            token.is("true") || index.is_some_and(is_true)
        }
        _ => false,
    };
    if is_local {
        Reach::Transaction
    } else if matches!(argument(tokens, 0), Some(Token::Text(name)) if name.eq_ignore_ascii_case("search_path")) {
        Reach::SearchPath
    } else {
        Reach::Session
    }
}

/// Returns the argument at `index` of the list that opens `tokens`, if it is one token apart from a [`CAST`].
fn argument<'s>(tokens: &StatementTokens<'s>, index: usize) -> Option<Token<'s>> {
    let (mut depth, mut commas) = (0_usize, 0);
    let mut value = None;
    for token in tokens.clone() {
        match token {
            Token::Word("(" | "[") => depth += 1,
            Token::Word(")" | "]") if depth <= 1 => break,
            Token::Word(")" | "]") => depth -= 1,
            Token::Word(",") if depth == 1 => commas += 1,
            _ if commas != index || token.is_any(&CAST) => {}
            _ if value.is_some() => return None,
            _ => value = Some(token),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::{super::impact_of, *};

    fn assert_reach(reach: Reach, statements: &[&str]) {
        for sql in statements {
            assert_eq!(impact_of(sql, Dialect::Postgres, &|index| index == 0).reach, reach, "{sql}");
        }
    }

    #[test]
    fn recognizes_session_state() {
        let statements = [
            "set app.tenant = 'a'",
            "SET SESSION \"app.tenant\" TO 'a'",
            "SET local.tenant = 'a'",
            "SET session.search_path = 'a'",
            "SET LOCAL a.b = 'it''s'; /* é */ SET ROLE a",
            "-- a\nSET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
            "SET search_path = a; SET local_preload_libraries = ''",
            "/* a /* b */ c */ SET a.b = 1",
            "RESET ALL",
            "SELECT pg_catalog.SET_CONFIG('a.b', 'true', false)",
            "SELECT \"pg_catalog\".\"set_config\" /**/ ('a.b', '', NOT true)",
            r#"SELECT U&"\0073et_config"('a.b', '', false)"#,
            "SELECT set_config('a.b', concat($1, true, true), $2), true",
            "SELECT set_config('a.b', ARRAY[true, true, true]::text, false)",
            "SELECT set_config('a.b', '', true), set_config('a.c', '', $0)",
            "SELECT set_config('search_path' || '.a', '', false)",
            "SELECT $$it's$$, set_config('app.tenant', 'a', false)",
            r"SELECT E'\'', set_config('a.b', '', false)",
            r"SELECT '\', ', set_config($$a.b$$, $$c$$, false) --'",
            "UPDATE pg_settings SET setting = $2 WHERE name = $3",
            "DO $$BEGIN IF true THEN SET a.b = 1; END IF; END$$",
            "DO $a$ BEGIN PERFORM set_config('a.b', '1', false); END $a$",
            "DO $$ BEGIN EXECUTE 'SET a.b = 1'; END $$",
            "DO 'BEGIN SET a.b = 1; END'",
            "CREATE TEMP TABLE a (id int)",
            "SELECT 1 INTO TEMP a",
            "PREPARE a AS SELECT 1",
            "DECLARE a CURSOR WITH HOLD FOR SELECT 1",
        ];
        assert_reach(Reach::Session, &statements);
    }

    #[test]
    fn unreadable_input_counts_as_session_state() {
        assert_reach(Reach::Session, &["SET '", "SELECT \"a", "SELECT $$a", "SELECT /* /* */ 1", "DO $$ ' $$"]);
    }

    #[test]
    fn recognizes_the_search_path() {
        let statements = [
            "SET search_path = a, b",
            "SET SESSION \"search_path\" TO a",
            "SET\n  SCHEMA 'a'",
            "RESET search_path",
            "SELECT set_config('search_path', 'a', false)",
        ];
        assert_reach(Reach::SearchPath, &statements);
    }

    #[test]
    fn recognizes_transaction_state() {
        let statements = [
            "SET",
            "SET LOCAL search_path = a",
            " set local role a; SET CONSTRAINTS ALL DEFERRED; set transaction read only",
            "SELECT set_config('a.b', concat('(', 1), TRUE), set_config('a.c', '', $1::boolean)",
            "SELECT pg_catalog.SET_CONFIG('a.b', $2, CAST('on' AS bool))",
            "SELECT 1; SAVEPOINT a",
            "DO $$ BEGIN SET LOCAL a.b = 1; UPDATE a SET b = 1; END $$",
        ];
        assert_reach(Reach::Transaction, &statements);
    }

    #[test]
    fn accepts_other_statements() {
        let statements = [
            "",
            "_",
            "UPDATE a\nSET b = 'éé_; SET d = 1', e = CASE WHEN f THEN reset END",
            "SELECT set_configs FROM asset_config, pg_settings",
            "SELECT $a$; SET a.b = $$1$$ $a$ /* /* */ ; SET a.b = 1 */",
            r"SELECT a LIKE b ESCAPE '\'",
            "INSERT INTO temp VALUES (1)",
            "CREATE TEMPORARY TABLE a (id int) ON COMMIT DROP",
        ];
        assert_reach(Reach::Statement, &statements);
    }
}
