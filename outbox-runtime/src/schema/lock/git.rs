//! Detects locked versions that were removed or modified since a git revision.

use std::{path::Path, process::Command};

use super::{
    file::{LockEntry, LockFile, Sample, parse},
    metadata::revealed_fields,
};

pub(super) fn check_against_revision(directory: &Path, revision: &str, problems: &mut Vec<String>) {
    let git_error = |message: String| format!("failed to read the lock files of `{revision}`: {message}");
    // The directory may not exist, so run git in its nearest existing ancestor.
    let working_dir = directory.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(directory);
    let relative = directory.strip_prefix(working_dir).unwrap_or(Path::new(""));
    let listing = match run_git(
        working_dir,
        &["ls-tree", "--name-only", "-z", revision, &format!("./{}/", relative.display())],
    ) {
        Ok(listing) => listing,
        Err(message) => return problems.push(git_error(message)),
    };
    for path in listing.split('\0') {
        let Some(event_type) = path.strip_suffix(".json").and_then(|path| path.rsplit('/').next()) else { continue };
        let base = run_git(working_dir, &["show", &format!("{revision}:./{path}")])
            .and_then(|text| parse(&text).map_err(|error| format!("{path}: {error}")));
        let current = LockFile::read(directory, event_type);
        let (base, current) = match (base, current) {
            (Ok(base), Ok(current)) => (base, current.versions),
            (Err(message), _) => {
                problems.push(git_error(message));
                continue;
            }
            // The comparison with the code has already reported this error.
            (_, Err(_)) => continue,
        };
        for (version, locked) in base {
            match current.get(&version) {
                None => problems.push(format!(
                    "`{event_type}` version {version} is locked in `{revision}` but missing from the working tree; \
                     restore it from that revision"
                )),
                Some(entry) if !is_preserved(&locked, entry) => problems.push(format!(
                    "`{event_type}` version {version} differs from its lock in `{revision}`; locked versions must not \
                     change, so restore it from that revision"
                )),
                Some(_) => {}
            }
        }
    }
}

/// Returns whether `entry` preserves the schema, examples, samples and redaction rules of `locked`. Additions are allowed.
fn is_preserved(locked: &LockEntry, entry: &LockEntry) -> bool {
    // A schema reconstructed from the changelog may be replaced, because the changelog may have been wrong.
    let is_reconstructed = locked.from_changelog && entry.from_changelog;
    let is_same = locked.schema == entry.schema && locked.generated == entry.generated;
    let has_sample = |old: &Sample| {
        let has_values = |new: &Sample| {
            old.values.iter().all(|(version, value)| value.is_none() || new.values.get(version) == Some(value))
        };
        entry.samples.iter().any(|new| new.payload == old.payload && has_values(new))
    };
    let has_samples = locked.schema != entry.schema || locked.samples.iter().all(has_sample);
    let is_redacted = revealed_fields(locked.redaction.as_deref().unwrap_or_default(), entry).is_empty();
    (is_reconstructed || is_same)
        && locked.examples.iter().all(|payload| entry.examples.contains(payload))
        && (entry.accepted > locked.accepted || (has_samples && is_redacted))
}

fn run_git(working_dir: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    // Inside a git hook, these variables would override `-C`.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        command.env_remove(variable);
    }
    let output = command.arg("-C").arg(working_dir).args(arguments).output();
    match output {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("failed to run git: {error}")),
    }
}
