//! Reads lock files from git.

use std::{collections::BTreeMap, path::Path, process::Command};

/// Returns the text of each lock file that `directory` has in `revision`, by file name.
pub(super) fn read_directory(directory: &Path, revision: &str) -> Result<BTreeMap<String, String>, String> {
    let relative = directory.strip_prefix(working_dir(directory)).unwrap_or(directory);
    let listing =
        run_git(directory, &["ls-tree", "--name-only", "-z", revision, &format!("./{}/", relative.display())])?;
    let is_lock = |path: &&str| Path::new(path).extension().is_some_and(|ending| ending == "json" || ending == "txt");
    let read = |path: &str| {
        let name = path.rsplit('/').next().unwrap_or(path);
        Ok((name.to_owned(), run_git(directory, &["show", &format!("{revision}:./{path}")])?))
    };
    listing.split('\0').filter(is_lock).map(read).collect()
}

/// Returns whether `revision` is part of the current branch, or of a merge in progress.
pub(super) fn is_merged(directory: &Path, revision: &str) -> bool {
    ["HEAD", "MERGE_HEAD"]
        .iter()
        .any(|head| run_git(directory, &["merge-base", "--is-ancestor", revision, head]).is_ok())
}

pub(super) fn has_conflict(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("<<<<<<<"))
}

/// Returns both sides of the file `name` if its `text` has merge conflicts, and otherwise that text.
pub(super) fn conflict_sides(directory: &Path, name: &str, text: &str) -> Vec<String> {
    if !has_conflict(text) {
        return vec![text.to_owned()];
    }
    // The index is more reliable, because the text outside of the conflicts mixes both sides.
    let side = |(stage, marker)| {
        run_git(directory, &["show", &format!(":{stage}:./{name}")]).unwrap_or_else(|_| marked_side(text, marker))
    };
    [(2, "<<<<<<<"), (3, "=======")].map(side).into()
}

/// Resolves each conflict in favour of the lines that follow `marker`.
fn marked_side(text: &str, marker: &str) -> String {
    let mut is_kept = true;
    let lines = text.split_inclusive('\n').filter(|line| match line.get(..marker.len()) {
        Some(found @ ("<<<<<<<" | "|||||||" | "=======" | ">>>>>>>")) => {
            is_kept = found == marker || found == ">>>>>>>";
            false
        }
        _ => is_kept,
    });
    lines.collect()
}

/// The directory may not exist, so git runs in its nearest existing ancestor.
fn working_dir(directory: &Path) -> &Path {
    directory.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("."))
}

fn run_git(directory: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    // Inside a git hook, these variables would override `-C`.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        command.env_remove(variable);
    }
    let output = command.arg("-C").arg(working_dir(directory)).args(arguments).output();
    match output {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("failed to run git: {error}")),
    }
}
