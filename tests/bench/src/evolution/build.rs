//! Compares the compile time of versioned events with equivalent handwritten structs.

use std::{
    fmt::Write as _,
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::{Context as _, ensure};

use crate::report::{Case, Goal, RunOptions};

/// A package name.
type Package = &'static str;

const EVENTS: u32 = 100;
const VERSIONS: u32 = 5;
const PREAMBLE: &str = "#![allow(dead_code)]\nuse outbox_runtime::prelude::*;\n";

/// Returns the fields of `version`. Every version renames one field, and version 3 adds one.
fn fields(version: u32) -> String {
    let mut fields = format!("pub id: u64, pub name_{version}: String, pub cents: i64, pub parts: Vec<String>");
    if version >= 3 {
        fields.push_str(", pub express: bool");
    }
    fields
}

fn with_changelog() -> anyhow::Result<String> {
    let mut source = PREAMBLE.to_owned();
    for event in 0..EVENTS {
        writeln!(source, "#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]")?;
        writeln!(source, "#[event(type = \"build.event_{event}\", version = {VERSIONS})]")?;
        for version in 2..=VERSIONS {
            let added = if version == 3 { ", added(express = false)" } else { "" };
            let before = version - 1;
            writeln!(source, "#[changed(in = {version}, renamed(name_{before} => name_{version}){added})]")?;
        }
        writeln!(source, "pub struct Event{event} {{ {} }}", fields(VERSIONS))?;
    }
    Ok(source)
}

/// Generates plain structs for the versions from `oldest` on, with the same derives but no conversions.
fn handwritten(oldest: u32) -> anyhow::Result<String> {
    let mut source = PREAMBLE.to_owned();
    for event in 0..EVENTS {
        for version in oldest..=VERSIONS {
            let extra_derives = if version == VERSIONS { "Clone, Serialize, " } else { "" };
            writeln!(source, "#[derive({extra_derives}Debug, Deserialize, JsonSchema)]")?;
            writeln!(source, "pub struct Event{event}V{version} {{ {} }}", fields(version))?;
        }
    }
    Ok(source)
}

pub(super) async fn build(options: &RunOptions) -> anyhow::Result<Case<Package>> {
    let workspace = tempfile::tempdir()?;
    let runtime = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../outbox-runtime").canonicalize()?;
    let sources =
        [("history", with_changelog()?), ("handwritten", handwritten(1)?), ("newest", handwritten(VERSIONS)?)];
    fs::write(
        workspace.path().join("Cargo.toml"),
        "[workspace]\nresolver = \"3\"\nmembers = [\"*\"]\nexclude = [\"target\"]\n",
    )?;
    // Use the same dependency versions as this workspace.
    fs::copy(runtime.join("../Cargo.lock"), workspace.path().join("Cargo.lock"))?;
    for (name, source) in &sources {
        let package = workspace.path().join(name);
        fs::create_dir_all(package.join("src"))?;
        fs::write(
            package.join("Cargo.toml"),
            format!(
                "[package]\nname = \"{name}\"\nversion = \"0.0.0\"\nedition = \"2024\"\n\n[dependencies]\n\
                 outbox-runtime = {{ path = {:?}, features = [\"sqlite\"] }}\n\
                 serde = {{ version = \"1\", features = [\"derive\"] }}\nschemars = \"1\"\n",
                runtime.display().to_string()
            ),
        )?;
        fs::write(package.join("src/lib.rs"), source)?;
        // Build the dependencies before measuring.
        compile(workspace.path(), name)?;
    }
    let name = format!("build {EVENTS} events of {VERSIONS} versions");
    let mut case = Case::new("evolution", name, "milliseconds", "history", "with history")
        .against("handwritten", "500 structs", Goal::ReportOnly)
        .against("newest", "100 structs", Goal::ReportOnly);
    let run_once = async |package: Package| {
        if let Some((name, source)) = sources.iter().find(|(name, _)| *name == package) {
            fs::write(workspace.path().join(name).join("src/lib.rs"), source)?;
        }
        compile(workspace.path(), package)
    };
    case.measure(options, run_once).await?;
    Ok(case)
}

/// Builds `package` and returns the elapsed time in milliseconds.
fn compile(workspace: &Path, package: &str) -> anyhow::Result<f64> {
    let started = Instant::now();
    let status = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--quiet", "--package", package])
        .current_dir(workspace)
        .env("CARGO_INCREMENTAL", "0")
        .env_remove("CARGO_TARGET_DIR")
        .stdout(Stdio::null())
        .status()
        .context("cannot run cargo")?;
    ensure!(status.success(), "the package {package} does not compile");
    Ok(started.elapsed().as_secs_f64() * 1e3)
}
