//! The second guard: what is locked on the main branch is locked here, and the same.

use std::{path::Path, process::Command};

use super::{
    file::{LockFile, Locked, parse},
    problem::LockProblem,
};

pub(super) fn compare(directory: &Path, revision: &str, problems: &mut Vec<LockProblem>) {
    let failed = |message| LockProblem::Revision { revision: revision.to_owned(), message };
    // A folder that is not there yet was not there either, or its files are missing now.
    let inside = directory.ancestors().find(|folder| folder.is_dir()).unwrap_or(directory);
    let below = directory.strip_prefix(inside).unwrap_or(Path::new(""));
    let listed = match git(inside, &["ls-tree", "--name-only", "-z", revision, &format!("./{}/", below.display())]) {
        Ok(listed) => listed,
        Err(message) => return problems.push(failed(message)),
    };
    for path in listed.split('\0') {
        let Some(event_type) = path.strip_suffix(".json").and_then(|path| path.rsplit('/').next()) else { continue };
        let there = git(inside, &["show", &format!("{revision}:./{path}")])
            .and_then(|text| parse(&text).map_err(|error| format!("{path}: {error}")));
        let here = LockFile::read(directory, event_type);
        let (there, here) = match (there, here) {
            (Ok(there), Ok(here)) => (there, here.versions),
            (Err(message), _) => {
                problems.push(failed(message));
                continue;
            }
            // Reported when it was compared with the code.
            (_, Err(_)) => continue,
        };
        for (version, locked) in there {
            let (event_type, revision) = (event_type.to_owned(), revision.to_owned());
            match here.get(&version) {
                None => problems.push(LockProblem::Removed { event_type, version, revision }),
                Some(now) if !is_kept(&locked, now) => {
                    problems.push(LockProblem::Overwritten { event_type, version, revision });
                }
                Some(_) => {}
            }
        }
    }
}

/// Payloads may be added, and nothing else.
fn is_kept(locked: &Locked, now: &Locked) -> bool {
    // What the changelog said is only as right as the changelog was, so it may be said anew.
    let is_word_of_changelog = locked.from_changelog && now.from_changelog;
    let is_same = locked.schema == now.schema && locked.generated == now.generated;
    (is_word_of_changelog || is_same) && locked.examples.iter().all(|payload| now.examples.contains(payload))
}

fn git(inside: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    // A hook of git sets them for the repository that it runs in.
    for set in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        command.env_remove(set);
    }
    let output = command.arg("-C").arg(inside).args(arguments).output();
    match output {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("git does not run: {error}")),
    }
}
