//! Lock files that are sorted sets of lines.

use std::{collections::BTreeSet, path::PathBuf};

use super::{
    error::conflict_problem,
    file::{read_text, write_text},
    git::has_conflict,
};

pub(super) struct LineSet {
    pub(super) path: PathBuf,
    pub(super) lines: BTreeSet<String>,
    /// `None` if the file does not exist.
    pub(super) stored: Option<String>,
}

impl LineSet {
    /// Fails if the file has merge conflicts, unless it `merges` both sides.
    pub(super) fn read(path: PathBuf, merges: bool) -> Result<Self, String> {
        let stored = read_text(&path)?;
        let text = stored.as_deref().unwrap_or_default();
        if has_conflict(text) && !merges {
            return Err(conflict_problem(&path));
        }
        Ok(Self { lines: parse_lines(text), path, stored })
    }

    /// Writes the lines below a comment, unless the file already has them.
    pub(super) fn write(&self, comment: &str) -> Result<(), String> {
        if self.stored.as_deref().is_some_and(|text| !has_conflict(text) && parse_lines(text) == self.lines) {
            return Ok(());
        }
        let lines: String = self.lines.iter().flat_map(|line| [line, "\n"]).collect();
        write_text(&self.path, &format!("# {comment}\n{lines}"))
    }
}

/// Omits comments and conflict markers.
pub(super) fn parse_lines(text: &str) -> BTreeSet<String> {
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '<', '|', '=', '>'])).map(str::to_owned).collect()
}
