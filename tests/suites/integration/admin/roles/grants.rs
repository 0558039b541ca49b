//! Extracts SQL from `examples/operations/grants.sql` and `book/src/database-privileges.md`, so that the tests run the
//! documented statements.

use std::{fs, path::Path};

/// Reads a file of the repository at run time, so that editing it does not trigger a rebuild.
fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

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

/// Returns the statements of the section `heading` in `grants.sql`, whose headings are comments that start with `##`.
/// Paragraphs that start with `-- Only` are optional.
pub fn statements(heading: &str, with_optional: bool) -> Vec<String> {
    let file = read("examples/operations/grants.sql").replace("\n-- ## ", "\n## ");
    let (_, below) = file.split_once(heading).unwrap_or_else(|| panic!("no heading {heading:?}"));
    split_statements(below.split("\n## ").next().unwrap(), with_optional)
}

/// Returns the statements with which the guide creates its example user under `heading`.
pub fn example_user(heading: &str) -> Vec<String> {
    let page = read("book/src/database-privileges.md");
    let (_, below) = page.split_once(heading).unwrap_or_else(|| panic!("no heading {heading:?}"));
    let (_, block) = below.split_once("```sql\n").expect("the section should have a block of SQL");
    split_statements(block.split("```").next().unwrap(), true)
}

fn split_statements(sql: &str, with_optional: bool) -> Vec<String> {
    let paragraphs = sql.split("\n\n");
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
