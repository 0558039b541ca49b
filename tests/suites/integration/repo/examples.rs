//! Checks that the examples use only the stable API, as listed in `tests/data/api`.

use std::{collections::BTreeSet, path::Path, sync::LazyLock};

use regex::Regex;

use super::layering::visit;

const LISTING: &str = include_str!("../../../data/api/outbox-runtime.txt");
static STABLE: LazyLock<BTreeSet<&str>> = LazyLock::new(|| words(LISTING));

/// A path into the library, or a whole `use` tree.
static IMPORT: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"outbox_runtime::((?:\w+::)*(?:\{[^;]*|\w+))").unwrap());
/// A path that starts with a module, up to its first item.
static PATH: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[^:\w]((?:[a-z_]+::)+\w+)").unwrap());
static CALL: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\.(\w+)\(").unwrap());

fn words(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).collect()
}

/// Returns the first group of each match.
fn find<'t>(pattern: &Regex, text: &'t str) -> Vec<&'t str> {
    pattern.captures_iter(text).map(|found| found.get(1).unwrap().as_str()).collect()
}

/// Returns the names in `code` that the listing lacks. It compares names without resolving them, so it misses a hidden
/// item that is imported under the name of a stable one.
fn hidden_names(code: &str, hidden_methods: &BTreeSet<String>) -> Vec<String> {
    let paths = find(&IMPORT, code).join(" ");
    let imported = words(&paths);
    let is_stable = |name: &str| STABLE.contains(name) || ["as", "_"].contains(&name);
    let mut hidden: Vec<_> = imported.iter().copied().filter(|name| !is_stable(name)).collect();
    for path in find(&PATH, code) {
        let (module, _) = path.split_once("::").unwrap();
        let is_ours =
            !path.contains("prelude::") && imported.contains(module) && LISTING.contains(&format!("::{module}::"));
        if is_ours && !LISTING.contains(&format!("::{path}\n")) {
            hidden.push(path);
        }
    }
    hidden.extend(find(&CALL, code).into_iter().filter(|name| hidden_methods.contains(*name)));
    hidden.into_iter().map(str::to_owned).collect()
}

#[test]
fn examples_use_no_hidden_api() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let members: BTreeSet<_> = LISTING.lines().filter(|line| line.starts_with(' ')).flat_map(words).collect();
    let hidden_method =
        Regex::new(r"(?m)^    #\[doc\(hidden\)\]\n    (?:pub )?(?:async )?fn (\w+)\(\s*&(?:mut )?self").unwrap();
    let mut methods = BTreeSet::new();
    visit(&root.join("outbox-runtime/src"), &mut |_, text| {
        methods
            .extend(find(&hidden_method, text).into_iter().filter(|name| !members.contains(name)).map(str::to_owned));
    });
    let mistakes = "use outbox_runtime::{admin::sagas, testing::LocalTransport}; sagas::list(); lock.check_events();";
    assert_eq!(
        hidden_names(mistakes, &methods),
        ["LocalTransport", "testing::LocalTransport", "sagas::list", "check_events"]
    );

    let mut found = Vec::new();
    visit(&root.join("examples"), &mut |file, code| {
        found.extend(hidden_names(code, &methods).iter().map(|name| format!("{}: {name}", file.display())));
    });
    assert!(found.is_empty(), "not in tests/data/api/outbox-runtime.txt: {found:#?}");
}
