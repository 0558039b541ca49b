//! Locks the sequence names of aggregates in `aggregates.txt`.
//!
//! Renaming an aggregate without `formerly` restarts its sequences, so its new events are no longer ordered after
//! the old ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use super::{
    error::{conflict_problem, file_problem},
    file::read_text,
    git::{conflict_sides, has_conflict},
};
use crate::event::{AggregateDescriptor, is_shared_sequence};

pub(super) const FILE_NAME: &str = "aggregates.txt";

pub(super) fn check_aggregate_names(
    aggregates: &[&'static AggregateDescriptor],
    directory: &Path,
    add_missing: bool,
    problems: &mut Vec<String>,
) {
    let path = directory.join(FILE_NAME);
    let text = match read_text(&path).map(Option::unwrap_or_default) {
        Ok(text) if has_conflict(&text) => return problems.push(conflict_problem(&path)),
        Ok(text) => text,
        Err(problem) => return problems.push(problem),
    };
    let mut lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    check_shared_names(aggregates.iter().copied(), &lines, &path, problems);
    let locked: BTreeSet<&str> = lines.iter().copied().collect();
    let names: Vec<String> = aggregates.iter().copied().flat_map(locked_names).collect();
    let declared: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    for name in locked.difference(&declared) {
        problems.push(format!(
            "locked aggregate name `{name}` is no longer used; if the aggregate was renamed, add `formerly = \"{}\"` \
             so that its sequences do not restart at 1; if it was deleted or its `sequence` changed, remove the name \
             from {}",
            name.split(' ').next().unwrap_or_default(),
            path.display()
        ));
    }
    let missing: Vec<&str> = declared.difference(&locked).copied().collect();
    if missing.is_empty() {
        return;
    }
    if !add_missing {
        let path = path.display();
        problems.extend(missing.into_iter().map(|name| {
            format!("aggregate name `{name}` is not locked yet; run `OUTBOX_LOCK=add cargo test` and commit {path}")
        }));
        return;
    }
    lines.extend(missing);
    lines.sort_unstable();
    let lines: String = lines.into_iter().flat_map(|name| [name, "\n"]).collect();
    if let Err(error) = fs::create_dir_all(directory).and_then(|()| fs::write(&path, lines)) {
        problems.push(file_problem(&path, error));
    }
}

/// Resolves merge conflicts, and removes the unused names that the text `permanent` lacks. Returns a note for each.
pub(super) fn redo_aggregate_names(
    aggregates: &[&'static AggregateDescriptor],
    directory: &Path,
    permanent: &str,
) -> Result<Vec<String>, String> {
    let path = directory.join(FILE_NAME);
    let Some(text) = read_text(&path)? else { return Ok(Vec::new()) };
    let sides = conflict_sides(directory, FILE_NAME, &text);
    let declared: Vec<String> = aggregates.iter().copied().flat_map(locked_names).collect();
    let names = sides.iter().flat_map(|side| side.lines()).map(str::trim).filter(|name| !name.is_empty());
    let mut notes = Vec::new();
    let mut lines = String::new();
    for name in names.collect::<BTreeSet<_>>() {
        let count = |text: &str| text.lines().filter(|line| line.trim() == name).count();
        if count(permanent) > 0 || declared.iter().any(|used| used == name) {
            lines.push_str(&format!("{name}\n").repeat(sides.iter().map(|side| count(side)).max().unwrap_or(1)));
        } else {
            notes.push(format!("discarded the aggregate name `{name}`"));
        }
    }
    fs::write(&path, lines).map_err(|error| file_problem(&path, error))?;
    Ok(notes)
}

/// Returns the aggregate's lines in the file. Members of a shared sequence have a line for each of their names, so that
/// none can leave or be renamed unnoticed.
fn locked_names(aggregate: &AggregateDescriptor) -> Vec<String> {
    let AggregateDescriptor { name, sequence_name, formerly, .. } = *aggregate;
    if is_shared_sequence(sequence_name) {
        std::iter::once(&name).chain(formerly).map(|name| format!("{name} in {sequence_name}")).collect()
    } else {
        vec![sequence_name.to_owned()]
    }
}

/// Reports sequence names that are used by more aggregates than the file has lines for.
///
/// Duplicate lines must be added manually, because only the user knows whether the aggregates' IDs can collide.
fn check_shared_names(
    aggregates: impl Iterator<Item = &'static AggregateDescriptor>,
    lines: &[&str],
    path: &Path,
    problems: &mut Vec<String>,
) {
    let mut by_name: BTreeMap<String, Vec<&'static str>> = BTreeMap::new();
    for aggregate in aggregates {
        for name in locked_names(aggregate) {
            by_name.entry(name).or_default().push(aggregate.rust_path);
        }
    }
    for (name, mut roots) in by_name {
        let allowed = lines.iter().filter(|line| **line == name).count().max(1);
        if roots.len() > allowed {
            roots.sort_unstable();
            let roots = roots.join("` and `");
            let path = path.display();
            problems.push(format!(
                "`{roots}` share the sequence name `{name}`, so aggregates with equal IDs would share a sequence\n\
                 help: give the aggregate that has no stored events a `name` that no other uses as `name` or \
                 `formerly`\n\
                 help: if their IDs never overlap or they use the same table, list `{name}` in {path} once per \
                 aggregate, on separate lines"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_name_in_a_shared_sequence_cannot_be_reused() {
        static ROOTS: [AggregateDescriptor; 2] = [
            AggregateDescriptor::__new("tax", "outbox.shared.ledger", "a::Tax").__formerly(&["duty"]),
            AggregateDescriptor::__new("duty", "outbox.shared.ledger", "b::Duty"),
        ];
        let mut problems = Vec::new();
        check_shared_names(ROOTS.iter(), &[], Path::new(FILE_NAME), &mut problems);
        assert_eq!(problems.len(), 1);
    }

    #[test]
    fn shared_name_requires_one_line_per_aggregate() {
        static ROOTS: [AggregateDescriptor; 4] = [
            AggregateDescriptor::__new("bill", "bill", "a::Bill"),
            AggregateDescriptor::__new("invoice", "bill", "b::Invoice"),
            AggregateDescriptor::__new("order", "order", "c::Order"),
            AggregateDescriptor::__new("bill", "bill", "d::Bill"),
        ];
        for lines in 0..=3 {
            let mut problems = Vec::new();
            check_shared_names(ROOTS.iter(), &vec!["bill"; lines], Path::new(FILE_NAME), &mut problems);
            assert_eq!(problems.len(), usize::from(lines < 3), "{lines}: {problems:?}");
            let all = "`a::Bill` and `b::Invoice` and `d::Bill` share";
            assert!(problems.iter().all(|text| text.starts_with(all)), "{problems:?}");
        }
    }
}
