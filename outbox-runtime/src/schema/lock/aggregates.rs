//! `schemas/aggregates.txt`: the names under which events are counted.
//!
//! An aggregate that is renamed without `formerly` begins to count anew, and consumers take its events for duplicates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};

use super::problem::LockProblem;
use crate::aggregate::AggregateDescriptor;

const FILE: &str = "aggregates.txt";

pub(super) fn compare(directory: &Path, adds: bool, problems: &mut Vec<LockProblem>) {
    let path = directory.join(FILE);
    let failed = |source| LockProblem::File { path: path.clone(), source };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(source) => return problems.push(failed(source)),
    };
    let mut lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    share_a_name(AggregateDescriptor::all(), &lines, &path, problems);
    let locked: BTreeSet<&str> = lines.iter().copied().collect();
    let known: BTreeSet<&str> = AggregateDescriptor::all().map(|aggregate| aggregate.sequence_name).collect();
    let gone = locked.difference(&known);
    problems.extend(gone.map(|name| LockProblem::AggregateRenamed { name: (*name).to_owned(), path: path.clone() }));
    let missing: Vec<&str> = known.difference(&locked).copied().collect();
    if missing.is_empty() {
        return;
    }
    if !adds {
        let missing = missing.into_iter().map(str::to_owned);
        problems.extend(missing.map(|name| LockProblem::AggregateNotLocked { name, path: path.clone() }));
        return;
    }
    lines.extend(missing);
    lines.sort_unstable();
    let lines: String = lines.into_iter().flat_map(|name| [name, "\n"]).collect();
    if let Err(source) = fs::create_dir_all(directory).and_then(|()| fs::write(&path, lines)) {
        problems.push(failed(source));
    }
}

/// As many may count under one name as the file has lines of it. Only people add a second line, since they know whether ids
/// can be equal.
fn share_a_name(
    aggregates: impl Iterator<Item = &'static AggregateDescriptor>,
    lines: &[&str],
    path: &Path,
    problems: &mut Vec<LockProblem>,
) {
    let mut by_name: BTreeMap<&str, Vec<&'static str>> = BTreeMap::new();
    for aggregate in aggregates {
        by_name.entry(aggregate.sequence_name).or_default().push(aggregate.rust_path);
    }
    for (name, mut roots) in by_name {
        let allowed = lines.iter().filter(|line| **line == name).count().max(1);
        if roots.len() > allowed {
            roots.sort_unstable();
            problems.push(LockProblem::AggregatesShareName { name: name.to_owned(), roots, path: path.to_owned() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_may_share_a_name_as_there_are_lines_of_it() {
        static ROOTS: [AggregateDescriptor; 4] = [
            AggregateDescriptor { name: "bill", sequence_name: "bill", rust_path: "a::Bill" },
            AggregateDescriptor { name: "invoice", sequence_name: "bill", rust_path: "b::Invoice" },
            AggregateDescriptor { name: "order", sequence_name: "order", rust_path: "c::Order" },
            AggregateDescriptor { name: "bill", sequence_name: "bill", rust_path: "d::Bill" },
        ];
        for lines in 0..=3 {
            let mut problems = Vec::new();
            share_a_name(ROOTS.iter(), &vec!["bill"; lines], Path::new(FILE), &mut problems);
            let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
            assert_eq!(texts.len(), usize::from(lines < 3), "{lines}: {texts:?}");
            let all = "`a::Bill` and `b::Invoice` and `d::Bill` count";
            assert!(texts.iter().all(|text| text.starts_with(all)), "{texts:?}");
        }
    }
}
