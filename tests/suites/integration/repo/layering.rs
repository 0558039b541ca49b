//! Checks the structure of the source code of the runtime and the macros against the rules in ARCHITECTURE.md.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use regex::Regex;

const RUNTIME: &str = "outbox-runtime";
const MACROS: &str = "outbox-macros";

/// A top-level module of the runtime may import modules of earlier layers only.
const LAYERS: [&[&str]; 14] = [
    &["clock", "task"],
    &["event", "fault", "seed", "settings"],
    &["telemetry", "saga", "backoff", "rate_limiter"],
    &["db"],
    &["store"],
    &["notify"],
    &["retention", "timers"],
    &["transport"],
    &["aggregate", "relay", "consumer", "database_transport"],
    &["replay", "recurring", "live"],
    &["schema", "job"],
    &["admin"],
    &["service"],
    &["testing", "prelude", "__private", "simulation"],
];

/// The same rule applies to the modules of `consumer`.
const CONSUMER_LAYERS: [&[&str]; 9] = [
    &["base"],
    &["saga"],
    &["instance"],
    &["effects", "history"],
    &["delivery", "projection"],
    &["scheduling"],
    &["lifecycle"],
    &["api"],
    &["stepping"],
];

/// The same rule applies to the top-level modules of the macros.
const MACRO_LAYERS: [&[&str]; 5] = [
    &["diagnostics", "syntax"],
    &["keys", "names"],
    &["event", "event_set", "row", "upcaster"],
    &["aggregate"],
    &["robustness", "snapshots"],
];

/// Calls `inspect` with the path and text of each Rust file below `directory`.
pub fn visit(directory: &Path, inspect: &mut impl FnMut(&Path, &str)) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            visit(&path, inspect);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            inspect(&path, &fs::read_to_string(&path).unwrap());
        }
    }
}

/// Returns the code of each file of `package`, without comments and inline test modules, by module path.
fn modules(package: &str) -> BTreeMap<String, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(package).join("src");
    let ignored = Regex::new(r"(?m)^\s*//.*|mod tests \{(?s:.*)").unwrap();
    let mut modules = BTreeMap::new();
    visit(&root, &mut |file, text| {
        let path = Path::new("crate").join(file.strip_prefix(&root).unwrap()).with_extension("");
        let segments =
            path.iter().map(|segment| segment.to_str().unwrap()).filter(|name| !["mod", "lib"].contains(name));
        modules.insert(segments.collect::<Vec<_>>().join("::"), ignored.replace_all(text, "").into_owned());
    });
    modules
}

type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the modules whose items each module uses. Re-exports are followed, and do not count as uses.
fn dependencies(modules: &BTreeMap<String, String>) -> Graph {
    let group = Regex::new(r"([\w:]+)::\{([^{}]*)\}").unwrap();
    let reexport = Regex::new(r"pub\S* use [^;]*;").unwrap();
    let path = Regex::new(r"[$\w]+(::\w+)+").unwrap();
    let paths = |code: &str| path.find_iter(code).map(|found| found.as_str().to_owned()).collect::<BTreeSet<_>>();
    let mut mentioned = Graph::new();
    let mut used = Graph::new();
    for (module, code) in modules {
        let mut code = code.clone();
        while group.is_match(&code) {
            let expand = |found: &regex::Captures| {
                let items = found[2].split(',').map(str::trim).filter(|item| !item.is_empty());
                items.map(|item| format!("{}::{item}", &found[1])).collect::<Vec<_>>().join(",")
            };
            code = group.replace_all(&code, expand).into_owned();
        }
        mentioned.insert(module.clone(), paths(&code));
        used.insert(module.clone(), paths(&reexport.replace_all(&code, "")));
    }
    for (module, paths) in &mut used {
        *paths = paths.iter().map(|path| resolve(&mentioned, module, path)).filter(|target| target != module).collect();
    }
    used
}

/// Returns the module that defines the item at `path`, or `origin` for a local or external item.
fn resolve(mentioned: &Graph, origin: &str, path: &str) -> String {
    let mut module = origin.to_owned();
    for segment in path.split("::") {
        let child = format!("{module}::{segment}");
        match segment {
            "self" => {}
            "crate" => module.truncate("crate".len()),
            "super" => module.truncate(module.rfind("::").unwrap()),
            _ if mentioned.contains_key(&child) => module = child,
            _ => {
                let import = mentioned[&module].iter().find(|path| path.ends_with(&format!("::{segment}")));
                return import
                    .filter(|_| module != origin)
                    .map_or(module.clone(), |path| resolve(mentioned, &module, path));
            }
        }
    }
    module
}

/// Returns the modules that are on a cycle or between two cycles.
fn cycles(mut graph: Graph) -> Graph {
    loop {
        let previous = graph.clone();
        graph.retain(|module, targets| {
            targets.retain(|target| previous.contains_key(target));
            !targets.is_empty() && previous.values().any(|targets| targets.contains(module))
        });
        if graph == previous {
            return graph;
        }
    }
}

/// Checks the imports between the modules that directly follow `prefix`.
fn assert_layers(package: &str, prefix: &str, layers: &[&[&str]]) {
    let top = |module: &str| module.strip_prefix(prefix)?.split("::").next().map(str::to_owned);
    let layer = |name: &str| layers.iter().position(|layer| layer.contains(&name)).expect(name);
    let mut violations = Vec::new();
    for (module, targets) in dependencies(&modules(package)) {
        for target in targets {
            if top(&module).zip(top(&target)).is_some_and(|(from, to)| from != to && layer(&from) <= layer(&to)) {
                violations.push(format!("{module} imports {target}"));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn modules_import_only_earlier_layers() {
    assert_layers(RUNTIME, "crate::", &LAYERS);
}

#[test]
fn consumer_modules_import_only_earlier_layers() {
    assert_layers(RUNTIME, "crate::consumer::", &CONSUMER_LAYERS);
}

#[test]
fn macro_modules_import_only_earlier_layers() {
    assert_layers(MACROS, "crate::", &MACRO_LAYERS);
}

#[test]
fn files_have_no_import_cycles() {
    let mut modules = modules(RUNTIME);
    let found = cycles(dependencies(&modules));
    assert!(found.is_empty(), "{found:#?}");

    modules.get_mut("crate::relay::status").unwrap().push_str("use crate::{relay::{Relay}};");
    assert!(cycles(dependencies(&modules)).contains_key("crate::relay::handle"), "a cycle went undetected");
}

#[test]
fn macro_files_have_no_import_cycles() {
    let mut modules = modules(MACROS);
    // Generated paths such as `crate::db` would count as imports from the root, which only has the entry points.
    modules.get_mut("crate").unwrap().clear();
    let found = cycles(dependencies(&modules));
    assert!(found.is_empty(), "{found:#?}");

    modules.get_mut("crate::aggregate::parse").unwrap().push_str("use super::silent;");
    assert!(cycles(dependencies(&modules)).contains_key("crate::aggregate::fields"), "a cycle went undetected");
}

#[test]
fn inherent_methods_are_in_the_file_of_their_type() {
    let header = Regex::new(r"(?m)^impl\b[^{]*").unwrap();
    let generics = Regex::new(r"->|<[^<>-]*>").unwrap();
    let mut misplaced = Vec::new();
    for (module, code) in [RUNTIME, MACROS].into_iter().flat_map(modules) {
        for found in header.find_iter(&code) {
            let mut header = found.as_str().to_owned();
            while generics.is_match(&header) {
                header = generics.replace_all(&header, "").into_owned();
            }
            let words: Vec<_> = header.split_whitespace().filter(|word| *word != "dyn").collect();
            let is_defined =
                ["struct", "enum", "trait"].iter().any(|kind| code.contains(&format!("{kind} {}", words[1])));
            if words.get(2) != Some(&"for") && !is_defined {
                misplaced.push(format!("{module}: {}", words[1]));
            }
        }
    }
    assert!(misplaced.is_empty(), "{misplaced:#?}");
}

/// Database servers translate their messages.
#[test]
fn errors_are_not_classified_by_message() {
    let patterns = [".message()", "to_string().contains(", "to_string().starts_with(", "to_string().find("];
    // Constraint and column names and the messages of serde, SQLite and PgBouncer are the same in every locale.
    let exceptions = [
        "\"producer_id\"",
        "\"outbox_events_sequence'\"",
        "\"outbox_sequences_moved\"",
        "\"unsupported startup parameter\"",
        "contains(\" generated column ",
        "starts_with(\"duplicate column name: ",
        "starts_with(\"missing field `\")",
    ];
    for (module, code) in modules(RUNTIME) {
        for line in code.lines().filter(|line| patterns.iter().any(|pattern| line.contains(pattern))) {
            assert!(exceptions.iter().any(|exception| line.contains(exception)), "{module}: {line}");
        }
    }
}
