//! The reference of the guide has everything that can be set, read or met.

use std::{fs, path::Path};

use outbox_runtime::metrics;

use super::layering::visit;
use crate::support::{Kind, TestDb};

fn page(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../book/src").join(name)).unwrap()
}

/// What stands below the heading that has this text, up to the next heading.
fn section<'p>(page: &'p str, heading: &str) -> &'p str {
    let begins = |line: &str| line.starts_with('#') && line.contains(heading);
    let Some(nth) = page.lines().position(begins) else { return "" };
    let below = page.lines().skip(nth + 1);
    let length: usize = below.take_while(|line| !line.starts_with('#')).map(|line| line.len() + 1).sum();
    let start: usize = page.lines().take(nth + 1).map(|line| line.len() + 1).sum();
    &page[start..(start + length).min(page.len())]
}

fn identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Of `impl<P: Publisher> RelayBuilder<P> {` it is `RelayBuilder`.
fn implementor(line: &str) -> Option<&str> {
    let mut rest = line.strip_prefix("impl")?;
    if rest.starts_with('<') {
        let mut depth = 0;
        let end = rest.find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth == 0
        })?;
        rest = &rest[end + 1..];
    }
    Some(identifier(rest.trim_start()))
}

#[test]
fn every_option_of_a_builder_is_there() {
    let reference = page("reference.md");
    let (mut found, mut missing) = (0, Vec::new());
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src"), &mut |_, text| {
        let mut of = "";
        for line in text.lines() {
            of = implementor(line).unwrap_or(of);
            let Some(method) = line.strip_prefix("    pub fn ").filter(|method| method.contains("(mut self")) else {
                continue;
            };
            let option = identifier(method);
            found += 1;
            if !section(&reference, &format!("`{of}`")).contains(&format!("`{option}`")) {
                missing.push(format!("{of}::{option}"));
            }
        }
    });
    assert!(found > 70, "only {found} options were found: are they written otherwise now?");
    assert!(missing.is_empty(), "not in book/src/reference.md: {missing:?}");
}

/// File that reads an attribute, and its heading.
const ATTRIBUTES: [(&str, &str); 4] = [
    ("aggregate/parse.rs", "`#[aggregate]`"),
    ("event/parse.rs", "`#[event]` on a struct"),
    ("event/changed.rs", "`#[changed]`"),
    ("event_set/parse.rs", "`#[event]` on an enum"),
];

#[test]
fn every_key_of_an_attribute_is_there() {
    let reference = page("reference.md");
    let mut missing = Vec::new();
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-macros/src"), &mut |file, text| {
        if !text.contains("keys::each_key(") {
            return;
        }
        let heading = ATTRIBUTES.iter().find(|(of, _)| file.ends_with(of)).map(|(_, heading)| *heading);
        let heading = heading.unwrap_or_else(|| panic!("{} reads an attribute that has no heading", file.display()));
        // `const KEYS: [&str; 2] = ["a", "b"];` or `each_key(input, &["a", "b"], …`
        let list = text.split_once("const KEYS: ").and_then(|(_, after)| after.split_once("= ["));
        let (_, list) = list.or_else(|| text.split_once("each_key(input, &[")).expect("a list of keys");
        let keys: Vec<&str> = list[..list.find(']').unwrap()].split('"').skip(1).step_by(2).collect();
        assert!(keys.len() > 1, "{}", file.display());
        let below = section(&reference, heading);
        missing.extend(
            keys.iter().filter(|key| !below.contains(&format!("\n| `{key}"))).map(|key| format!("{heading} {key}")),
        );
    });
    assert!(missing.is_empty(), "not in book/src/reference.md: {missing:?}");
}

#[test]
fn every_metric_is_there_with_its_labels() {
    let reference = page("reference.md");
    let mut missing = Vec::new();
    for metric in metrics::ALL {
        let row =
            reference.lines().find(|line| line.starts_with(&format!("| `{}` |", metric.name))).unwrap_or_default();
        if row.is_empty() || metric.labels.iter().any(|label| !row.contains(&format!("`{label}`"))) {
            missing.push(metric.name);
        }
    }
    assert!(missing.is_empty(), "not in book/src/reference.md: {missing:?}");
}

#[tokio::test]
async fn every_table_is_there_with_its_columns() {
    let tables = page("tables.md");
    let db = TestDb::new(Kind::Sqlite).await;
    let columns = db
        .texts(
            "SELECT t.name || ' ' || c.name FROM sqlite_master t JOIN pragma_table_info(t.name) c \
             WHERE t.type IN ('table', 'view') AND t.name NOT LIKE 'sqlite_%' AND t.name <> 'seaql_migrations'",
        )
        .await;
    assert!(columns.len() > 100, "{columns:?}");
    let is_there = |column: &&String| {
        let (table, column) = column.split_once(' ').unwrap();
        // A view has a list of its own below its name.
        let of_table = match tables.split_once(&format!("\n| `{table}` |")) {
            Some((_, after)) => after.lines().next(),
            None => {
                tables.split_once(&format!("The view `{table}`")).and_then(|(_, after)| after.split("\n## ").next())
            }
        };
        of_table.is_some_and(|text| text.contains(&format!("`{column}`")))
    };
    let missing: Vec<&String> = columns.iter().filter(|column| !is_there(column)).collect();
    assert!(missing.is_empty(), "not in book/src/tables.md: {missing:?}");
}

#[test]
fn every_error_is_there() {
    let errors = page("errors.md");
    let (mut found, mut missing) = (0, Vec::new());
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src"), &mut |_, text| {
        for (_, after) in text.match_indices("thiserror::Error)]\n").map(|(at, _)| text.split_at(at)) {
            let (_, after) = after.split_once("pub ").unwrap_or_default();
            let Some(name) = after.strip_prefix("enum ").map(identifier) else { continue };
            // Its texts are long, and made to be pasted from.
            if name == "LockProblem" {
                continue;
            }
            found += 1;
            let below = section(&errors, &format!("`{name}`"));
            let variants =
                after.lines().skip(1).take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
            let variants = variants.filter(|line| line.starts_with(char::is_uppercase)).map(identifier);
            missing.extend(variants.filter(|of| !below.contains(&format!("`{of}`"))).map(|of| format!("{name}::{of}")));
        }
    });
    assert!(found > 15, "only {found} types of errors were found: are they written otherwise now?");
    assert!(missing.is_empty(), "not in book/src/errors.md: {missing:?}");
}
