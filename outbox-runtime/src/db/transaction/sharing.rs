//! Recognizes statements whose effect would reach the later events of a shared transaction.
//!
//! This is not a parser. A match inside a literal only costs speed, and a function can hide any statement.

/// The first words of such statements. A `DO` block can contain any of them.
const KEYWORDS: [&str; 5] = ["SET", "RESET", "PRAGMA", "SAVEPOINT", "DO"];

/// Returns whether `sql` appears to change a setting or to create a savepoint.
pub(super) fn changes_transaction(sql: &str) -> bool {
    let after_semicolons = sql.match_indices(';').filter_map(|(at, _)| sql.get(at + 1..));
    let mut keywords = [sql].into_iter().chain(after_semicolons).map(first_word);
    keywords.any(|word| KEYWORDS.iter().any(|known| word.eq_ignore_ascii_case(known)))
        || sql.match_indices('_').any(|(at, _)| is_set_config(sql, at))
}

/// Returns whether the underscore at this index is that of `set_config`, and not of a name such as `asset_config`.
fn is_set_config(sql: &str, underscore: usize) -> bool {
    sql.split_at_checked(underscore.saturating_sub("set".len())).is_some_and(|(before, rest)| {
        !before.ends_with(is_in_word) && first_word(rest).eq_ignore_ascii_case("set_config")
    })
}

/// Returns the word that follows any whitespace and comments.
fn first_word(mut sql: &str) -> &str {
    loop {
        sql = sql.trim_start();
        let end = match sql.as_bytes() {
            [b'-', b'-', ..] | [b'#', ..] => "\n",
            [b'/', b'*', ..] => "*/",
            _ => return sql.split(|character| !is_in_word(character)).next().unwrap_or_default(),
        };
        sql = sql.split_once(end).map_or("", |(_, rest)| rest);
    }
}

fn is_in_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_savepoints_are_recognized() {
        for sql in [
            " set local role a",
            "/* a */ -- b; c\nSET @a = 1",
            "SELECT 1; SAVEPOINT a",
            "SELECT pg_catalog.SET_CONFIG('a.b', $1, true)",
            "PRAGMA defer_foreign_keys = ON",
            "DO $$ BEGIN SET LOCAL a.b = 1; END $$",
        ] {
            assert!(changes_transaction(sql), "{sql}");
        }
    }

    #[test]
    fn ordinary_statements_are_accepted() {
        for sql in ["", "_", "/*", "UPDATE a\nSET b = 'éé_';", "SELECT set_configs FROM asset_config"] {
            assert!(!changes_transaction(sql), "{sql}");
        }
    }
}
