//! Checks the dependencies of the published crates. `tests/run features` compiles them in isolation.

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
        "--package=outbox-runtime --edges=normal,build",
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

/// A major release of these crates must not force one of the core.
#[test]
fn core_needs_no_broker_command_line_or_web_crates() {
    let crates = crates("--package=outbox-runtime --all-features --edges=normal");
    for forbidden in ["async-nats", "aws-sdk", "axum", "clap", "lapin", "maud", "rdkafka", "redis", "reqwest"] {
        assert!(!crates.iter().any(|name| name.starts_with(forbidden)), "{forbidden}: {crates:#?}");
    }
}

#[test]
fn plain_cargo_test_needs_no_aws_sdk() {
    let crates = crates("--edges=normal,build,dev");
    let includes = |prefix: &str| crates.iter().any(|name| name.starts_with(prefix));
    assert!(includes("quickstart ") && !includes("aws-sdk"), "{crates:#?}");
}

#[test]
fn quickstart_builds_only_what_it_runs() {
    let optional = ["axum ", "outbox-dashboard ", "rustls ", "sqlx-mysql ", "sqlx-postgres "];
    for (features, expected) in [
        ("", &[][..]),
        ("dashboard", &["axum ", "outbox-dashboard "][..]),
        ("mysql", &["rustls ", "sqlx-mysql "][..]),
        ("postgres", &["rustls ", "sqlx-postgres "][..]),
    ] {
        let crates = crates(&format!("--package=quickstart --features={features} --edges=normal,build"));
        let includes = |prefix: &str| crates.iter().any(|name| name.starts_with(prefix));
        let included: Vec<_> = optional.into_iter().filter(|prefix| includes(prefix)).collect();
        assert!(includes("sqlx-sqlite "), "{features}: {crates:#?}");
        assert_eq!(included, expected, "{features}");
    }
}

/// Returns the features of the crate `name` in `selection`.
fn features(selection: &str, name: &str) -> BTreeSet<String> {
    let crates = crates(&format!("{selection} --edges=normal --format={{p}}:{{f}}"));
    let found = crates.iter().find(|line| line.starts_with(&format!("{name} "))).unwrap();
    found.rsplit(':').next().unwrap().split(',').filter(|feature| *feature != "default").map(str::to_owned).collect()
}

/// The workspace's build enables all features, so the tutorial and the quickstart are tested on a second package.
#[test]
fn minimal_runtime_matches_the_tutorial_and_the_quickstart() {
    let tutorial = "--package=outbox-runtime --no-default-features --features=sqlite,testing";
    let minimal = features("--package=outbox-runtime-minimal", "outbox-runtime-minimal");
    assert!(["admin", "relay", "sagas"].iter().all(|feature| !minimal.contains(*feature)), "{minimal:?}");
    assert_eq!(minimal, features(tutorial, "outbox-runtime"));
    for package in ["quickstart", "readme"] {
        let enabled = features(&format!("--package={package}"), "outbox-runtime");
        assert!(enabled.contains("sqlite") && enabled.is_subset(&minimal), "{package}: {enabled:?}");
    }

    let dependencies = |selection: &str| {
        let mut crates = crates(&format!("{selection} --edges=normal --format={{p}}:{{f}}"));
        crates.retain(|name| !name.starts_with("outbox-runtime"));
        crates
    };
    assert_eq!(dependencies("--package=outbox-runtime-minimal"), dependencies(tutorial));
}

#[test]
fn admin_is_a_default_feature() {
    assert!(features("--package=outbox-runtime --features=sqlite", "outbox-runtime").contains("admin"));
}

#[test]
fn adapters_enable_the_relay_but_not_admin() {
    let enabled = features("--package=outbox-brokers", "outbox-runtime");
    assert!(enabled.contains("relay") && !enabled.contains("admin"), "{enabled:?}");
}

#[test]
fn adapters_need_no_database() {
    let crates = crates("--package=outbox-brokers --all-features --edges=normal");
    assert!(!crates.iter().any(|name| name.starts_with("sea-") || name.starts_with("sqlx")), "{crates:#?}");
}

/// With two providers, rustls has no default, and an application's other TLS clients can panic.
#[test]
fn ring_is_the_only_crypto_provider() {
    for selection in [
        "--package=outbox-brokers --all-features",
        "--package=outbox-dashboard --all-features",
        "--package=outbox-runtime --features=postgres,mysql,sqlite,metrics,opentelemetry,testing",
        "--package=outbox-cli --features=postgres,mysql,sqlite,dashboard,aws,http,kafka-tls,nats,rabbitmq,redis-tls",
    ] {
        let crates = crates(&format!("{selection} --edges=normal"));
        let includes = |prefix: &str| crates.iter().any(|name| name.starts_with(prefix));
        assert!(!includes("aws-lc") && includes("ring ") == includes("rustls "), "{selection}: {crates:#?}");
    }
}

#[test]
fn cli_that_checks_schemas_has_no_fault_injection() {
    let crates = crates("--package=outbox-cli --features=sqlite,schema-lock --edges=normal --format={p}:{f}");
    let runtime = crates.iter().find(|name| name.starts_with("outbox-runtime ")).unwrap();
    let features: Vec<_> = runtime.rsplit(':').next().unwrap().split(',').collect();
    assert!(features.contains(&"schema-lock") && !features.contains(&"testing"), "{runtime}");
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
    let mut dependencies = Vec::new();
    for package in published {
        let uses_unstable_api = package["name"] == "outbox-cli" || package["name"] == "outbox-dashboard";
        for dependency in package["dependencies"].as_array().unwrap() {
            if uses_unstable_api && dependency["name"] == "outbox-runtime" && dependency["kind"].is_null() {
                assert_eq!(dependency["req"], format!("={}", package["version"].as_str().unwrap()));
            } else if dependency["name"] == "doc-fixtures" {
                // Cargo omits a dev-dependency without a version from the published package.
                assert!(dependency["kind"] == "dev" && dependency["req"] == "*", "{dependency}");
            } else {
                dependencies.push(dependency);
            }
        }
    }
    assert!(dependencies.iter().any(|dependency| dependency["name"] == "inventory"));
    // The macros generate code for exactly one version of the runtime.
    for dependency in dependencies.into_iter().filter(|dependency| dependency["name"] != "outbox-macros") {
        let requirement = dependency["req"].as_str().unwrap();
        assert!(requirement.starts_with('^') && !requirement.contains(','), "{} {requirement}", dependency["name"]);
    }
}
