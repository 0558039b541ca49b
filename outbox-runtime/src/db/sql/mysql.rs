//! Recognizes the MySQL statements that end a transaction without an error, or that leave state in the session.
//!
//! See <https://dev.mysql.com/doc/refman/8.4/en/implicit-commit.html>. Triggers and functions cannot commit.

use super::{
    impact::{Impact, Reach, Refusal},
    tokens::{StatementTokens, Token, contains, starts_with, with_rest},
};

/// The first keywords of statements that end the transaction.
#[rustfmt::skip]
const ENDING: [&str; 29] = [
    "ALTER", "ANALYZE", "BACKUP", "BEGIN", "CACHE", "CHANGE", "CHECK", "COMMIT", "CREATE", "DROP", "FLUSH", "GRANT",
    "IMPORT", "INSTALL", "LOAD INDEX", "LOCK", "OPTIMIZE", "RENAME", "REPAIR", "RESET", "REVOKE", "ROLLBACK",
    "SET DEFAULT ROLE", "SET PASSWORD", "SHUTDOWN", "START", "STOP", "TRUNCATE", "UNINSTALL",
];

/// The first keywords of statements that run others. MariaDB allows compound statements outside stored programs.
const RUNNING: [&str; 9] = ["BEGIN NOT ATOMIC", "CASE", "DECLARE", "EXECUTE", "FOR", "IF", "LOOP", "REPEAT", "WHILE"];

/// The first keywords of statements that keep the transaction, although they start like those that do not.
const EXCEPTIONS: [(&str, Reach); 8] = [
    ("CREATE TEMPORARY TABLE", Reach::Session),
    ("CREATE OR REPLACE TEMPORARY TABLE", Reach::Session),
    ("DROP TEMPORARY TABLE", Reach::Statement),
    ("DROP TEMPORARY TABLES", Reach::Statement),
    ("ROLLBACK TO", Reach::Statement),
    ("ROLLBACK WORK TO", Reach::Statement),
    ("SET STATEMENT", Reach::Statement),
    // This fails inside a transaction.
    ("SET TRANSACTION", Reach::Transaction),
];

/// Classifies one statement of SQL that `has_backslash` anywhere.
pub(super) fn classify(tokens: &StatementTokens<'_>, has_backslash: bool) -> Impact {
    let mut impact = classify_command(tokens, has_backslash);
    if starts_with(tokens, "SET STATEMENT") {
        // MariaDB runs the statement after `FOR`.
        for (_, rest) in with_rest(tokens).filter(|(token, _)| token.is("FOR")) {
            impact = impact.and(classify_command(&rest, has_backslash));
        }
    }
    if assigns_user_variable(tokens) { impact.and(Impact::allowed(Reach::Session)) } else { impact }
}

fn classify_command(tokens: &StatementTokens<'_>, has_backslash: bool) -> Impact {
    let Some(first @ Token::Word(_)) = tokens.clone().next() else { return Impact::NONE };
    if first.is_any(&["SELECT", "INSERT", "UPDATE", "DELETE"]) {
        return Impact::NONE;
    }
    let starts = |phrase: &str| starts_with(tokens, phrase);
    if let Some((_, reach)) = EXCEPTIONS.into_iter().find(|(phrase, _)| starts(phrase)) {
        return Impact::allowed(reach);
    }
    if RUNNING.into_iter().any(starts) {
        return Impact::refused(Refusal::RunsOthers);
    }
    if let Some(phrase) = ENDING.into_iter().find(|phrase| starts(phrase)) {
        return Impact::refused(Refusal::Ends(phrase));
    }
    if first.is_any(&["CALL", "GET", "LOAD"]) {
        // These can store a result in any variable that they name.
        let reach = if contains(tokens, "@") { Reach::Session } else { Reach::Statement };
        Impact { reach, refusal: first.is("CALL").then_some(Refusal::RunsOthers) }
    } else if first.is("SET") {
        Impact { reach: Reach::Session, refusal: refusal_of_set(tokens, has_backslash) }
    } else if first.is("USE") {
        Impact::refused(Refusal::SelectsDatabase)
    } else if first.is_any(&["HANDLER", "PREPARE"]) {
        Impact::allowed(Reach::Session)
    } else if first.is_any(&["DO", "SAVEPOINT"]) {
        Impact::allowed(Reach::Transaction)
    } else {
        Impact::NONE
    }
}

fn refusal_of_set(tokens: &StatementTokens<'_>, has_backslash: bool) -> Option<Refusal> {
    let assigns = |name: &str| {
        with_rest(tokens)
            .any(|(token, rest)| token.is_name(name) && (starts_with(&rest, "=") || starts_with(&rest, ": =")))
    };
    if assigns("autocommit") {
        Some(Refusal::Ends("SET autocommit"))
    } else if contains(tokens, ", PASSWORD =") || contains(tokens, ", PASSWORD FOR") {
        Some(Refusal::Ends("SET PASSWORD"))
    } else if contains(tokens, ", DEFAULT ROLE") {
        Some(Refusal::Ends("SET DEFAULT ROLE"))
    } else {
        // The server would read the following statements in another mode.
        (has_backslash && assigns("sql_mode")).then_some(Refusal::Unreadable)
    }
}

/// Finds `@name := …` and `INTO @name`.
fn assigns_user_variable(tokens: &StatementTokens<'_>) -> bool {
    // The keyword needs no space after a number, as in `1.5INTO`.
    let is_into = |token: Token<'_>| match token {
        Token::Word(word) => word.as_bytes().last_chunk::<4>().is_some_and(|end| end.eq_ignore_ascii_case(b"INTO")),
        _ => false,
    };
    let mut has_variable = false;
    let mut previous = Token::Word("");
    tokens.clone().any(|token| {
        let before = std::mem::replace(&mut previous, token);
        has_variable |= token.is("@");
        (token.is("@") && is_into(before)) || (has_variable && before.is(":") && token.is("="))
    })
}

#[cfg(test)]
mod tests {
    use super::{super::impact_of, *};
    use crate::db::Dialect;

    fn impact(sql: &str) -> Impact {
        impact_of(sql, Dialect::MySql, &|_| false)
    }

    #[test]
    fn refuses_statements_that_could_end_the_transaction() {
        for (sql, refusal) in [
            ("/* clear */ truncate t", Refusal::Ends("TRUNCATE")),
            ("DELETE FROM a WHERE b = 'ü';\n# next\nDROP TABLE b", Refusal::Ends("DROP")),
            ("BEGIN", Refusal::Ends("BEGIN")),
            ("/*!40000 ALTER TABLE t DISABLE KEYS */", Refusal::Ends("ALTER")),
            ("/*M!100100 COMMIT*/", Refusal::Ends("COMMIT")),
            ("/*!90000 SELECT */ COMMIT", Refusal::Ends("COMMIT")),
            ("CREATE /*!80000 TEMPORARY */ TABLE t (id int)", Refusal::Ends("CREATE")),
            ("DROP TABLE temporary", Refusal::Ends("DROP")),
            ("--\t'\nCOMMIT -- '", Refusal::Ends("COMMIT")),
            (r"SELECT 'a\'; COMMIT; -- '", Refusal::Ends("COMMIT")),
            (r#"SELECT '\'' "a\"; COMMIT; -- ""#, Refusal::Ends("COMMIT")),
            ("SET STATEMENT max_statement_time = 1 FOR CHECK TABLE t", Refusal::Ends("CHECK")),
            ("SET @a = 1, @@session.`autocommit` := 1", Refusal::Ends("SET autocommit")),
            ("SET @a = 1, PASSWORD = ''", Refusal::Ends("SET PASSWORD")),
            ("BEGIN NOT ATOMIC SELECT 1; END", Refusal::RunsOthers),
            ("IF 1 THEN COMMIT; END IF", Refusal::RunsOthers),
            (" call bump(?)", Refusal::RunsOthers),
            ("use acme; SELECT 1", Refusal::SelectsDatabase),
            ("SELECT 'a", Refusal::Unreadable),
            ("SELECT `a", Refusal::Unreadable),
            ("/*M! SELECT 1; SELECT 2 */", Refusal::Unreadable),
            ("SELECT /*!99999 /* a */ */ 1", Refusal::Unreadable),
            ("/*!99999 SELECT */ /*!90000 COMMIT */", Refusal::Unreadable),
            (r"SELECT '\''; SET sql_mode = 'NO_BACKSLASH_ESCAPES'; SELECT '\'; COMMIT -- '", Refusal::Unreadable),
        ] {
            assert_eq!(impact(sql).refusal, Some(refusal), "{sql}");
        }
    }

    #[test]
    fn recognizes_session_state() {
        for sql in [
            "SET @tenant = 'acme'",
            "SET @password = @@autocommit",
            "set session time_zone = '+01:00'",
            "SET @@sql_mode = ''",
            "SET ROLE a",
            "/*!40101 SET NAMES latin1 */",
            "SELECT @`a b`:=1",
            "UPDATE t SET n = (@n := n + 1)",
            "SELECT 1.5INTO @a",
            "GET DIAGNOSTICS @a = ROW_COUNT",
            "LOAD DATA INFILE 'a' INTO TABLE t (@a) SET b = @a",
            "create or replace temporary table t (id int)",
            "PREPARE a FROM 'SELECT 1'",
            "HANDLER t OPEN",
            "SET STATEMENT max_statement_time = 1 FOR SET @a = 1",
        ] {
            assert_eq!(impact(sql), Impact::allowed(Reach::Session), "{sql}");
        }
        let calls = ["CALL p(1)", "CALL p(@out)", "EXECUTE IMMEDIATE 'SET @a = 1'"].map(|sql| impact(sql).reach);
        assert_eq!(calls, [Reach::Statement, Reach::Session, Reach::Session]);
    }

    #[test]
    fn accepts_other_statements() {
        for sql in [
            "",
            "UPDATE t SET note = 'a\\'; DROP TABLE t', `b;lock` = \"; call\" -- ; commit",
            "UPDATE t SET a := @tenant, b = '@c := 1'",
            "SELECT @@hostname, @a = 1 FROM t LOCK IN SHARE MODE",
            "INSERT INTO t VALUES (@a)",
            "DROP TEMPORARY TABLE t",
            "ROLLBACK WORK TO SAVEPOINT s",
            "/*M! SET STATEMENT foreign_key_checks = 0 FOR */ DELETE /*+ SET_VAR(foreign_key_checks = OFF) */ FROM t",
        ] {
            assert_eq!(impact(sql), Impact::NONE, "{sql}");
        }
        assert_eq!(impact("SET TRANSACTION READ WRITE"), Impact::allowed(Reach::Transaction));
    }
}
