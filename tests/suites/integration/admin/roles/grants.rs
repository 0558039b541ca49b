//! Extracts SQL from `book/src/database-privileges.md`, so that the tests run the documented statements.

use std::{fs, sync::LazyLock};

/// Read at run time, so that editing the page does not trigger a rebuild.
static PAGE: LazyLock<String> = LazyLock::new(|| {
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../book/src/database-privileges.md")).unwrap()
});

/// One privilege of one role on one table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    /// For example, `SELECT` or `SELECT (event_id)`.
    pub privilege: String,
    pub table: String,
    pub role: String,
}

impl Grant {
    pub fn grant_sql(&self) -> String {
        format!("GRANT {} ON {} TO {}", self.privilege, self.table, self.role)
    }

    pub fn revoke_sql(&self) -> String {
        format!("REVOKE {} ON {} FROM {}", self.privilege, self.table, self.role)
    }
}

pub const PRIVILEGES: &str = "\n## Creating the roles\n";

/// Returns the SQL statements under `heading`. Paragraphs that start with `-- Only` are optional.
pub fn statements(heading: &str, with_optional: bool) -> Vec<String> {
    let (_, below) = PAGE.split_once(heading).unwrap_or_else(|| panic!("no heading {heading:?}"));
    let level = heading.split(' ').next().unwrap();
    let section = below.split(&format!("{level} ")).next().unwrap().split("\n## ").next().unwrap();
    let blocks = section.split("```sql\n").skip(1).map(|block| block.split("```").next().unwrap());
    let paragraphs = blocks.flat_map(|block| block.split("\n\n"));
    let included = paragraphs.filter(|paragraph| with_optional || !paragraph.starts_with("-- Only"));
    let code = included.flat_map(str::lines).map(|line| line.split("--").next().unwrap().trim());
    let statements = code.collect::<Vec<_>>().join(" ");
    statements
        .split(';')
        .map(|statement| statement.trim().to_owned())
        .filter(|statement| !statement.is_empty())
        .collect()
}

/// Splits a `GRANT … ON … TO …` statement into individual grants. Returns none for other statements.
pub fn parse(statement: &str) -> Vec<Grant> {
    let Some((privileges, (table, role))) = statement
        .strip_prefix("GRANT ")
        .and_then(|rest| rest.split_once(" ON "))
        .and_then(|(privileges, rest)| Some((privileges, rest.split_once(" TO ")?)))
    else {
        return Vec::new();
    };
    let mut grants = Vec::new();
    let mut rest = privileges;
    while !rest.is_empty() {
        let end = rest.find([',', '(']).unwrap_or(rest.len());
        let name = rest[..end].trim();
        let after = &rest[end..];
        let (columns, after) = match after.strip_prefix('(') {
            Some(listed) => listed.split_once(')').expect("the column list should be closed"),
            None => ("", after),
        };
        grants.extend(columns.split(',').map(|column| Grant {
            privilege: if column.is_empty() { name.to_owned() } else { format!("{name} ({})", column.trim()) },
            table: table.to_owned(),
            role: role.to_owned(),
        }));
        rest = after.trim_start_matches([',', ' ']);
    }
    grants
}

#[test]
fn parse_splits_privileges_and_columns() {
    let parsed: Vec<String> =
        parse("GRANT SELECT (a, b), INSERT, UPDATE (c) ON t TO r").iter().map(Grant::grant_sql).collect();
    let expected = ["SELECT (a)", "SELECT (b)", "INSERT", "UPDATE (c)"].map(|grant| format!("GRANT {grant} ON t TO r"));
    assert_eq!(parsed, expected);
    assert!(parse("CREATE ROLE r").is_empty() && parse("GRANT r TO s").is_empty());
}

/// The least-privilege check cannot detect a duplicate grant, because one `REVOKE` removes both.
#[test]
fn required_privileges_are_granted_once() {
    let required = statements(PRIVILEGES, false);
    let all: Vec<Grant> = statements(PRIVILEGES, true).iter().flat_map(|statement| parse(statement)).collect();
    for grant in required.iter().flat_map(|statement| parse(statement)) {
        assert_eq!(all.iter().filter(|other| **other == grant).count(), 1, "{grant:?}");
    }
}
