//! Locks the columns in `changes(…)` in `changes.txt`.
//!
//! A stored change event names its table and columns, and is never upcast. A handler therefore finds no value in the
//! earlier events after a rename, and may fail to read it after a change of its type.

use std::collections::BTreeSet;

use super::line_set::LineSet;
use crate::{
    aggregate::describe_tracked_columns,
    event::{AggregateDescriptor, is_shared_sequence},
};

pub(super) const FILE_NAME: &str = "changes.txt";

const COMMENT: &str = "The aggregate, column and type of each value in a change event.";

/// Returns the problems. If there are none and `may_write` is set, updates the file.
pub(super) fn check_changes(
    aggregates: &[&'static AggregateDescriptor],
    mut locked: LineSet,
    accepted: &[String],
    may_write: bool,
) -> Vec<String> {
    let mut declared = BTreeSet::new();
    for &&AggregateDescriptor { name, sequence_name, .. } in aggregates.iter().filter(|known| known.has_changes) {
        // The sequence's name survives a rename.
        let owner = if is_shared_sequence(sequence_name) { name } else { sequence_name };
        declared.extend(describe_tracked_columns(name).map(|column| format!("{owner} {column}")));
    }
    let mut problems = Vec::new();
    for line in locked.lines.difference(&declared) {
        let (owner, column) = line.split_once(' ').unwrap_or((line, ""));
        let subject = format!("changes:{owner}");
        if !accepted.contains(&subject) {
            problems.push(format!(
                "aggregate `{owner}` no longer lists `{column}` in `changes`, but its stored events keep that name and \
                 type\n\
                 help: check the handlers of `Changed`, and run `OUTBOX_LOCK_ACCEPT={subject} cargo test`"
            ));
        }
    }
    if !may_write {
        let path = locked.path.display();
        problems.extend(declared.difference(&locked.lines).map(|line| {
            format!(
                "column `{line}` of `changes` is not locked yet; run `OUTBOX_LOCK=add cargo test` and commit {path}"
            )
        }));
    } else if problems.is_empty() && (locked.stored.is_some() || !declared.is_empty()) {
        locked.lines = declared;
        problems.extend(locked.write(COMMENT).err());
    }
    problems
}
