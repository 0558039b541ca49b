//! Checks the dependencies of a crate that only defines events. `tests/run features` compiles it in isolation.

use std::{collections::BTreeSet, env, process::Command};

/// Returns the name and version of each crate that Cargo would compile for `selection`.
fn crates(selection: &str) -> BTreeSet<String> {
    let output = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(["tree", "--locked", "--prefix=none", "--color=never"])
        .args(selection.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn contracts_need_no_database_or_tokio() {
    for selection in [
        "--package=outbox-runtime --no-default-features --edges=normal,build",
        // The dev-dependencies enable the schema lock.
        "--package=orders-contracts --edges=normal,build,dev",
    ] {
        let crates = crates(selection);
        let includes = |prefix: &str| crates.iter().any(|name| name.starts_with(prefix));
        assert!(includes("outbox-macros "), "{selection}: {crates:#?}");
        for forbidden in ["sea-", "sqlx", "tokio"] {
            assert!(!includes(forbidden), "{selection} includes {forbidden}: {crates:#?}");
        }
    }
}

/// Cargo selects one compatible version per build, so a cap conflicts with applications that need a later one.
#[test]
fn published_crates_have_no_upper_bounds() {
    let output = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["metadata", "--no-deps", "--format-version=1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output();
    let metadata: serde_json::Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    let published = metadata["packages"].as_array().unwrap().iter().filter(|package| package["publish"].is_null());
    let dependencies: Vec<_> = published.flat_map(|package| package["dependencies"].as_array().unwrap()).collect();
    assert!(dependencies.iter().any(|dependency| dependency["name"] == "inventory"));
    // The macros generate code for exactly one version of the runtime.
    for dependency in dependencies.into_iter().filter(|dependency| dependency["name"] != "outbox-macros") {
        let requirement = dependency["req"].as_str().unwrap();
        assert!(requirement.starts_with('^') && !requirement.contains(','), "{} {requirement}", dependency["name"]);
    }
}
