//! The SQL of the book's page, so that what is written there is what is tested.

use std::{fs, sync::LazyLock};

/// Read when the tests run, so that a change of the text builds nothing.
static PAGE: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../book/src/roles.md")).unwrap());

/// One right on one table, as it is given and taken.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Right {
    /// `SELECT`, or `SELECT (event_id)`.
    pub privilege: String,
    pub table: String,
    pub role: String,
}

impl Right {
    pub fn given(&self) -> String {
        format!("GRANT {} ON {} TO {}", self.privilege, self.table, self.role)
    }

    pub fn taken(&self) -> String {
        format!("REVOKE {} ON {} FROM {}", self.privilege, self.table, self.role)
    }
}

pub const PRIVILEGES: &str = "\n## The rights\n";

/// The statements of the blocks below a heading. Those of paragraphs that begin with `-- Only` may be left out by the reader.
pub fn statements(heading: &str, with_optional: bool) -> Vec<String> {
    let (_, below) = PAGE.split_once(heading).unwrap_or_else(|| panic!("no heading {heading:?}"));
    let level = heading.split(' ').next().unwrap();
    let section = below.split(&format!("{level} ")).next().unwrap().split("\n## ").next().unwrap();
    let blocks = section.split("```sql\n").skip(1).map(|block| block.split("```").next().unwrap());
    let paragraphs = blocks.flat_map(|block| block.split("\n\n"));
    let wanted = paragraphs.filter(|paragraph| with_optional || !paragraph.starts_with("-- Only"));
    let code = wanted.flat_map(str::lines).map(|line| line.split("--").next().unwrap().trim());
    let statements = code.collect::<Vec<_>>().join(" ");
    statements
        .split(';')
        .map(|statement| statement.trim().to_owned())
        .filter(|statement| !statement.is_empty())
        .collect()
}

/// The single rights that a `GRANT … ON … TO …` gives; none of another statement.
pub fn rights(statement: &str) -> Vec<Right> {
    let Some((privileges, (table, role))) = statement
        .strip_prefix("GRANT ")
        .and_then(|rest| rest.split_once(" ON "))
        .and_then(|(privileges, rest)| Some((privileges, rest.split_once(" TO ")?)))
    else {
        return Vec::new();
    };
    let mut rights = Vec::new();
    let mut rest = privileges;
    while !rest.is_empty() {
        let end = rest.find([',', '(']).unwrap_or(rest.len());
        let (name, after) = (rest[..end].trim(), &rest[end..]);
        let (columns, after) = match after.strip_prefix('(') {
            Some(listed) => listed.split_once(')').expect("a list of columns ends"),
            None => ("", after),
        };
        rights.extend(columns.split(',').map(|column| Right {
            privilege: if column.is_empty() { name.to_owned() } else { format!("{name} ({})", column.trim()) },
            table: table.to_owned(),
            role: role.to_owned(),
        }));
        rest = after.trim_start_matches([',', ' ']);
    }
    rights
}

#[test]
fn rights_are_told_apart() {
    let told: Vec<String> =
        rights("GRANT SELECT (a, b), INSERT, UPDATE (c) ON t TO r").iter().map(Right::given).collect();
    let expected = ["SELECT (a)", "SELECT (b)", "INSERT", "UPDATE (c)"].map(|right| format!("GRANT {right} ON t TO r"));
    assert_eq!(told, expected);
    assert!(rights("CREATE ROLE r").is_empty() && rights("GRANT r TO s").is_empty());
}

/// Else nobody would see that one of the two is too much.
#[test]
fn what_a_role_always_has_is_not_given_once_more() {
    let always = statements(PRIVILEGES, false);
    let all: Vec<Right> = statements(PRIVILEGES, true).iter().flat_map(|statement| rights(statement)).collect();
    for right in always.iter().flat_map(|statement| rights(statement)) {
        assert_eq!(all.iter().filter(|other| **other == right).count(), 1, "{right:?}");
    }
}
