//! Recognizes the statements that can end a MySQL transaction without an error.
//!
//! See <https://dev.mysql.com/doc/refman/8.4/en/implicit-commit.html>. Triggers and functions cannot commit.

/// The first keywords of statements that end the transaction.
const ENDING: [&str; 16] = [
    "ALTER", "ANALYZE", "BEGIN", "COMMIT", "CREATE", "DROP", "FLUSH", "GRANT", "LOCK", "OPTIMIZE", "RENAME", "REPAIR",
    "REVOKE", "ROLLBACK", "START", "TRUNCATE",
];

/// The first keywords of statements that run others. MariaDB allows compound statements outside stored programs.
const RUNNING: [&str; 9] = ["CALL", "CASE", "DECLARE", "EXECUTE", "FOR", "IF", "LOOP", "REPEAT", "WHILE"];

/// The effect of SQL on the current transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    /// `USE`, which a rollback does not undo.
    SelectsDatabase,
    /// The statement with this keyword commits or rolls back.
    Ends(&'static str),
    /// The statement runs other statements, which can commit or swallow a deadlock.
    Unknown,
}

/// Returns the most serious effect of the statements in `sql`.
pub(super) fn effect_of(mut sql: &str) -> Effect {
    let mut effect = Effect::None;
    while !sql.is_empty() {
        let mut words = [""; 4];
        sql = read_statement(sql, &mut words);
        let [first, rest @ ..] = words;
        let starts_with = |keyword: &str| first.eq_ignore_ascii_case(keyword);
        let has = |keyword: &str| rest.iter().any(|word| word.eq_ignore_ascii_case(keyword));
        if RUNNING.into_iter().any(starts_with) || (starts_with("BEGIN") && has("ATOMIC")) {
            return Effect::Unknown;
        }
        let is_exempt = has("TEMPORARY") || (starts_with("ROLLBACK") && has("TO"));
        if let Some(keyword) = ENDING.into_iter().find(|keyword| starts_with(keyword) && !is_exempt) {
            return Effect::Ends(keyword);
        }
        if starts_with("USE") {
            effect = Effect::SelectsDatabase;
        }
    }
    effect
}

/// Stores the first words of a statement, ignoring comments and quoted text. Returns the SQL after its semicolon.
fn read_statement<'s>(mut sql: &'s str, words: &mut [&'s str]) -> &'s str {
    let after = |text: &'s str, end: &str| text.split_once(end).map_or("", |(_, rest)| rest);
    let mut words = words.iter_mut();
    loop {
        let mut chars = sql.chars();
        sql = match chars.next() {
            None | Some(';') => return chars.as_str(),
            Some(quote @ ('\'' | '"' | '`')) => {
                while let Some(next) = chars.next().filter(|next| *next != quote) {
                    if next == '\\' && quote != '`' {
                        chars.next();
                    }
                }
                chars.as_str()
            }
            Some('/') if sql.starts_with("/*") => after(sql, "*/"),
            Some('-') if sql.starts_with("-- ") => after(sql, "\n"),
            Some('#') => after(sql, "\n"),
            Some(first) if first.is_ascii_alphabetic() => {
                let end = sql.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                let (word, rest) = sql.split_at(end.unwrap_or(sql.len()));
                if let Some(slot) = words.next() {
                    *slot = word;
                }
                rest
            }
            Some(_) => chars.as_str(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_statements() {
        for (sql, effect) in [
            ("", Effect::None),
            ("UPDATE t SET note = 'a\\'; DROP TABLE t', `b;lock` = \"; call\" -- ; commit", Effect::None),
            ("SELECT 1 FROM t LOCK IN SHARE MODE", Effect::None),
            ("create or replace temporary table t (id int)", Effect::None),
            ("ROLLBACK WORK TO SAVEPOINT s", Effect::None),
            ("/* clear */ truncate t", Effect::Ends("TRUNCATE")),
            ("DELETE FROM a WHERE b = 'ü';\n# next\nDROP TABLE b", Effect::Ends("DROP")),
            ("BEGIN", Effect::Ends("BEGIN")),
            ("BEGIN NOT ATOMIC SELECT 1; END", Effect::Unknown),
            ("IF 1 THEN COMMIT; END IF", Effect::Unknown),
            ("use acme; SELECT 1", Effect::SelectsDatabase),
            (" call bump(?)", Effect::Unknown),
        ] {
            assert_eq!(effect_of(sql), effect, "{sql}");
        }
    }
}
