//! Checks that tests cited in the documentation exist and that the book's code is compiled. `tests/run docs` checks the
//! links.

use std::{collections::BTreeMap, fs, path::PathBuf};

use outbox_test_support::{Kind, TestDb};

fn book_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../book/src")
}

/// Returns the text of each page, keyed by file name.
fn pages() -> BTreeMap<String, String> {
    let files = fs::read_dir(book_dir()).unwrap().map(|entry| entry.unwrap().path());
    let pages = files.filter(|file| file.extension().is_some_and(|extension| extension == "md"));
    pages
        .map(|page| (page.file_name().unwrap().to_str().unwrap().to_owned(), fs::read_to_string(&page).unwrap()))
        .collect()
}

/// Returns the text and target of each link outside code blocks.
fn links(page: &str) -> Vec<(&str, &str)> {
    let text = page.split("```").step_by(2);
    text.flat_map(|text| text.match_indices("](").map(move |(at, _)| text.split_at(at)))
        .filter_map(|(before, after)| {
            let target = after[2..].split(')').next()?;
            Some((before.rsplit('[').next()?, target))
        })
        .collect()
}

#[test]
fn cited_tests_exist() {
    let mut found = 0;
    let mut missing = Vec::new();
    let readme = fs::read_to_string(book_dir().join("../../README.md")).unwrap();
    let documents = pages().into_iter().map(|(name, page)| (book_dir(), name, page));
    for (dir, name, page) in documents.chain([(book_dir().join("../.."), "README.md".to_owned(), readme)]) {
        for (text, target) in links(&page) {
            let Some(test) = text.strip_prefix('`').and_then(|text| text.strip_suffix('`')) else { continue };
            let Some((module, test)) = test.rsplit_once("::").filter(|_| target.contains("tests/")) else { continue };
            found += 1;
            let file = fs::read_to_string(dir.join(target)).unwrap();
            let path = module.replace("::", "/");
            if !file.contains(&format!("fn {test}("))
                || !target.trim_end_matches("/mod.rs").trim_end_matches(".rs").ends_with(&path)
            {
                missing.push(format!("{name}: {module}::{test}"));
            }
        }
    }
    assert!(found >= 10 && missing.is_empty(), "{found} found, missing: {missing:#?}");
}

#[test]
fn default_tier_tests_every_guarantee_on_every_database() {
    let page = &pages()["guarantees.md"];
    let rows: Vec<_> = page.lines().filter(|line| line.starts_with("| INV-")).collect();
    assert!(!rows.is_empty());
    for row in rows {
        let is_covered = links(row).into_iter().any(|(text, target)| {
            let test = text.trim_matches('`').rsplit("::").next().unwrap();
            let declaration = format!("#[databases(sqlite, postgres, mariadb)]\nasync fn {test}(");
            fs::read_to_string(book_dir().join(target)).unwrap().contains(&declaration)
        });
        assert!(is_covered, "{row}");
    }
}

#[test]
fn every_page_is_included_in_doctests() {
    let tutorial = include_str!("../../../scripts/tutorial");
    let compiled = [include_str!("../../doctests.rs"), include_str!("../../aws/lib.rs"), tutorial].concat();
    let is_missing = |page: &String| !compiled.contains(&format!("book/src/{page}\""));
    let missing: Vec<String> = pages().into_keys().filter(|page| page != "SUMMARY.md").filter(is_missing).collect();
    assert!(missing.is_empty(), "not in tests/suites/doctests.rs: {missing:?}");
}

#[test]
fn index_lists_every_example() {
    let examples = book_dir().join("../../examples");
    let index = fs::read_to_string(examples.join("README.md")).unwrap();
    for entry in fs::read_dir(examples).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir()) {
        let name = entry.file_name().into_string().unwrap();
        assert!(index.contains(&format!("| [`{name}`](")), "examples/README.md does not list `{name}`");
    }
}

/// The example is formatted, compiled and run by other stages, so the chapter's diff must match it exactly.
#[test]
fn adoption_diff_matches_the_example() {
    let page = &pages()["adding-to-an-existing-service.md"];
    let diff = page.split_once("```diff\n").unwrap().1.split_once("```").unwrap().0;
    for (file, other_side) in [("before.rs", '+'), ("after.rs", '-')] {
        let source = fs::read_to_string(book_dir().join("../../examples/axum-service/src").join(file)).unwrap();
        let (_module_docs, code) = source.split_once("\n\n").unwrap();
        let shown = diff.lines().filter(|line| !line.starts_with(other_side)).map(|line| line.get(1..).unwrap_or(""));
        assert_eq!(shown.collect::<Vec<_>>(), code.lines().collect::<Vec<_>>(), "{file}");
    }
}

/// A missing anchor would leave an empty code block in the rendered guide.
#[test]
fn included_anchors_exist() {
    let text: String = pages().into_values().collect();
    let includes: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("{{#include ")).collect();
    assert!(!includes.is_empty());
    for include in includes {
        let target = include.trim_end_matches('}');
        let Some((file, anchor)) = target.split_once(':') else {
            assert!(book_dir().join(target).is_file(), "{target} does not exist");
            continue;
        };
        let source = fs::read_to_string(book_dir().join(file)).unwrap();
        for marker in ["ANCHOR", "ANCHOR_END"] {
            let comment = format!("{marker}: {anchor}");
            assert!(source.lines().any(|line| line.ends_with(&comment)), "{file} lacks `{comment}`");
        }
    }
}

#[tokio::test]
async fn loco_configuration_ignores_every_table() {
    let db = TestDb::new(Kind::Sqlite).await;
    let sql = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%' ORDER BY name";
    let manifest = include_str!("../../../../examples/loco/Cargo.toml");
    let ignored = manifest.split("\"\"\"").nth(1).unwrap().replace(['\\', '\n', ' '], "");
    assert_eq!(ignored, db.texts(sql).await.join(","));
}
