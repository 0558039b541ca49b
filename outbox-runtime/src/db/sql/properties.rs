//! Properties of arbitrary input, which a unit test and the fuzz target check.

use super::{Impact, Reach, Refusal, classify, impact_of, tokens::Tokens};
use crate::db::Dialect;

/// Panics if `text`, used as SQL or as the content of a literal or comment, is misjudged.
pub(crate) fn check(text: &str) {
    for dialect in [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite] {
        let impact = |sql: &str| impact_of(sql, dialect, &|_| false);
        for sql in [text, &format!("SELECT {text}")] {
            assert_eq!(impact(sql), classify(sql, dialect, &|_| false), "the shortcut differs: {dialect:?} {sql:?}");
            for tokens in Tokens::readings(sql, dialect) {
                assert!(tokens.take(sql.len() + 1).count() <= sql.len(), "a token is empty: {dialect:?} {sql:?}");
            }
        }

        // No text hides the next statement, unless it leaves a quote or a comment open.
        let sql = format!("{text}\n;SAVEPOINT a");
        assert!(impact(&sql).reach >= Reach::Transaction, "a statement is hidden: {dialect:?} {sql:?}");

        for quoted in quote(text, dialect) {
            let sql = format!("SELECT {quoted}");
            assert_eq!(
                impact(&sql),
                Impact { reach: Reach::Statement, refusal: None },
                "quoted text has an impact: {dialect:?} {sql:?}"
            );
            let (suffix, reach, refusal) = match dialect {
                Dialect::Postgres => (", set_config('a.b', '', false)", Reach::Session, None),
                Dialect::MySql => ("; COMMIT", Reach::Session, Some(Refusal::Ends("COMMIT"))),
                Dialect::Sqlite => ("; PRAGMA a", Reach::Transaction, None),
            };
            let sql = format!("SELECT {quoted}{suffix}, {quoted}");
            assert_eq!(impact(&sql), Impact { reach, refusal }, "quoted text hides code: {dialect:?} {sql:?}");
        }
    }
}

/// Returns the literals, names and comments that contain `text` under every reading.
fn quote(text: &str, dialect: Dialect) -> Vec<String> {
    let doubled = |quote: &str| format!("{quote}{}{quote}", text.replace(quote, &quote.repeat(2)));
    let line = text.replace(['\n', '\r'], " ");
    let comment = text.replace('*', " * ");
    let mut forms = vec![doubled("'").replace('\\', r"\\"), format!("-- {line}\n"), format!("/* {comment} */")];
    match dialect {
        Dialect::Postgres => forms.extend([
            doubled("\""),
            format!("E'{}'", text.replace('\\', r"\\").replace('\'', r"\'")),
            format!("$tag${}$tag$", text.replace("$tag", "$ tag")),
            format!("/* /* {comment} */ {comment} */"),
        ]),
        Dialect::MySql => forms.extend([doubled("`"), format!("#{line}\n"), format!("/*!40000 {} */", doubled("`"))]),
        Dialect::Sqlite => forms.extend([doubled("\""), format!("[{}]", text.replace(']', ""))]),
    }
    forms
}
