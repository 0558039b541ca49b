//! Tests that the documents name exist, and the code in the guide is compiled. `tests/run docs` checks its links.

use std::{collections::BTreeMap, fs, path::PathBuf};

fn book() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../book/src")
}

/// Name and text of each page.
fn pages() -> BTreeMap<String, String> {
    let files = fs::read_dir(book()).unwrap().map(|entry| entry.unwrap().path());
    let pages = files.filter(|file| file.extension().is_some_and(|ending| ending == "md"));
    pages
        .map(|page| (page.file_name().unwrap().to_str().unwrap().to_owned(), fs::read_to_string(&page).unwrap()))
        .collect()
}

/// Text and target of each link outside of code.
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
fn every_test_that_is_named_exists() {
    let (mut found, mut missing) = (0, Vec::new());
    let readme = fs::read_to_string(book().join("../../README.md")).unwrap();
    let documents = pages().into_iter().map(|(name, page)| (book(), name, page));
    for (folder, name, page) in documents.chain([(book().join("../.."), "README.md".to_owned(), readme)]) {
        for (text, target) in links(&page) {
            let Some(test) = text.strip_prefix('`').and_then(|text| text.strip_suffix('`')) else { continue };
            let Some((rooms, test)) = test.rsplit_once("::").filter(|_| target.contains("tests/")) else { continue };
            found += 1;
            let file = fs::read_to_string(folder.join(target)).unwrap();
            let path = rooms.replace("::", "/");
            if !file.contains(&format!("fn {test}("))
                || !target.trim_end_matches("/mod.rs").trim_end_matches(".rs").ends_with(&path)
            {
                missing.push(format!("{name}: {rooms}::{test}"));
            }
        }
    }
    assert!(found >= 10 && missing.is_empty(), "{found} found, missing: {missing:#?}");
}

#[test]
fn the_code_of_every_page_is_compiled() {
    let compiled = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/src/lib.rs")).unwrap();
    let is_forgotten = |page: &String| !compiled.contains(&format!("book/src/{page}\""));
    let forgotten: Vec<String> = pages().into_keys().filter(|page| page != "SUMMARY.md").filter(is_forgotten).collect();
    assert!(forgotten.is_empty(), "not in tests/src/lib.rs: {forgotten:?}");
}
