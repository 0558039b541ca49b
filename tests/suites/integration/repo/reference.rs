//! Checks that every attribute key, table and column is documented, that the guide lists every builder, and that the
//! crate's documentation lists every error type.
//!
//! The lint `missing_docs` covers each option and variant, and `tests/run docs` checks the links to them.

use std::{fs, path::Path};

use outbox_test_support::{Kind, TestDb};

use super::layering::visit;

fn page(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../book/src").join(name)).unwrap()
}

fn identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Extracts the type name from an `impl` line, such as `ConsumerBuilder` from `impl<K> ConsumerBuilder<K> {`.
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
fn every_builder_is_listed() {
    let reference = page("reference.md");
    let mut found = 0;
    let mut missing = Vec::new();
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime"), &mut |_, text| {
        let mut type_name = "";
        for (previous, line) in [""].into_iter().chain(text.lines()).zip(text.lines()) {
            // Only the command line uses a hidden option.
            if previous == "    #[doc(hidden)]" {
                continue;
            }
            type_name = implementor(line).unwrap_or(type_name);
            let Some(method) = line.strip_prefix("    pub fn ").filter(|method| method.contains("(mut self")) else {
                continue;
            };
            let option = identifier(method);
            found += 1;
            if !reference.contains(&format!("`{type_name}`")) {
                missing.push(format!("{type_name}::{option}"));
            }
        }
    });
    assert!(found > 70, "found only {found} builder options; the source pattern may be outdated");
    assert!(missing.is_empty(), "not in book/src/reference.md: {missing:?}");
}

/// The file that parses each attribute, and the function whose rustdoc lists the attribute's keys.
const ATTRIBUTES: [(&str, &str); 5] = [
    ("aggregate/parse.rs", "aggregate"),
    ("event/parse.rs", "derive_domain_event"),
    ("event/changed.rs", "derive_domain_event"),
    ("event_set/parse.rs", "derive_event_set"),
    ("upcaster.rs", "upcaster"),
];

#[test]
fn every_attribute_key_is_documented() {
    let macros = include_str!("../../../../outbox-macros/src/lib.rs");
    let mut missing = Vec::new();
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-macros/src"), &mut |file, text| {
        if !text.contains("keys::each_key(") {
            return;
        }
        let function = ATTRIBUTES.iter().find(|(parser, _)| file.ends_with(parser)).map(|(_, function)| *function);
        let function = function.unwrap_or_else(|| panic!("{} reads an attribute that has no rustdoc", file.display()));
        // `const KEYS: [&str; 2] = ["a", "b"];` or `each_key(input, &["a", "b"], …`
        let list = text.split_once("const KEYS: ").and_then(|(_, after)| after.split_once('='));
        let (_, list) = list.or_else(|| text.split_once("each_key(input, &[")).expect("a list of keys");
        let keys: Vec<&str> = list[..list.find(']').unwrap()].split('"').skip(1).step_by(2).collect();
        assert!(keys.len() > 1, "{}", file.display());
        let (before, _) = macros.split_once(&format!("pub fn {function}(")).unwrap();
        let (_, docs) = before.rsplit_once("\n\n").unwrap();
        let is_listed = |key: &str| {
            docs.split("/// - `").skip(1).any(|item| {
                let (syntax, _) = item.split_once('`').unwrap();
                syntax.split(", ").any(|entry| identifier(entry) == key)
            })
        };
        missing.extend(keys.into_iter().filter(|key| !is_listed(key)).map(|key| format!("{function} {key}")));
    });
    assert!(missing.is_empty(), "not in outbox-macros/src/lib.rs: {missing:?}");
}

/// Returns the description of the columns of `table`, which is in the guide or in a module comment of `store`.
fn column_docs<'a>(table: &str, guide: &'a str, comments: &'a [String]) -> Option<&'a str> {
    if let Some((_, after)) = guide.split_once(&format!("\n| `{table}` |")) {
        return after.lines().next();
    }
    if let Some((_, after)) = guide.split_once(&format!("The view `{table}`")) {
        return after.split("\n## ").next();
    }
    let opening = format!("The table `{table}` has");
    let (_, after) = comments.iter().find_map(|comment| comment.split_once(&opening))?;
    after.split("The table `").next()
}

#[tokio::test]
async fn every_table_and_column_is_documented() {
    let guide = page("tables.md");
    let mut comments: Vec<String> = Vec::new();
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src/store"), &mut |_, text| {
        comments.push(text.lines().map_while(|line| line.strip_prefix("//!")).collect());
    });
    let db = TestDb::new(Kind::Sqlite).await;
    let columns = db
        .texts(
            "SELECT t.name || ' ' || c.name FROM sqlite_master t JOIN pragma_table_info(t.name) c \
             WHERE t.type IN ('table', 'view') AND t.name NOT LIKE 'sqlite_%'",
        )
        .await;
    assert!(columns.len() > 100, "{columns:?}");
    let mut missing = Vec::new();
    for entry in &columns {
        let (table, column) = entry.split_once(' ').unwrap();
        assert!(guide.contains(&format!("`{table}`")), "book/src/tables.md does not list `{table}`");
        if !column_docs(table, &guide, &comments).is_some_and(|docs| docs.contains(&format!("`{column}`"))) {
            missing.push(entry);
        }
    }
    assert!(missing.is_empty(), "neither in a module comment of `store` nor in book/src/tables.md: {missing:?}");
}

#[test]
fn every_error_type_is_listed() {
    let overview = include_str!("../../../../outbox-runtime/doc/overview.md");
    let (_, errors) = overview.split_once("\n# Errors\n").unwrap();
    let listed: Vec<&str> = errors.split('`').filter_map(|path| path.rsplit("::").next()).collect();
    let api =
        [include_str!("../../../data/api/outbox-runtime.txt"), include_str!("../../../data/api/outbox-brokers.txt")]
            .concat();
    let enums = api.lines().filter_map(|line| line.strip_prefix("pub enum ")).map(identifier);
    let names: Vec<&str> = enums.filter(|name| name.ends_with("Error")).collect();
    assert!(names.len() > 15, "found only {names:?}; the format of the listings may have changed");
    let missing: Vec<&str> = names.into_iter().filter(|name| !listed.contains(name)).collect();
    assert!(missing.is_empty(), "not in outbox-runtime/doc/overview.md: {missing:?}");
}
