//! Decides which changes to one reader are dangerous, and describes their fixes.

use std::collections::BTreeSet;

use super::entry::{DeclaredReader, ReaderKind, ReaderShape};
use crate::{
    event::{ANY_EVENT_TYPE, EventDescriptor},
    schema::lock::file::escape,
};

const REPLACE: &str = "replace it with a projection that has a new name and new tables";

/// Returns the item of `OUTBOX_LOCK_ACCEPT` for a reader.
pub(super) fn acceptance(name: &str) -> String {
    format!("reader:{}", escape(name))
}

/// The change of one stored name between two releases.
pub(super) struct ReaderChange<'a> {
    pub(super) name: &'a str,
    pub(super) old: Option<&'a ReaderShape>,
    pub(super) new: Option<&'a DeclaredReader>,
    /// The event types that may have stored events.
    pub(super) old_types: &'a BTreeSet<String>,
    /// The event types that this program emits for the first time.
    pub(super) new_types: &'a BTreeSet<&'static str>,
}

impl ReaderChange<'_> {
    /// Returns the problems. The first line of each describes it, and the others are its fixes.
    pub(super) fn problems(&self) -> Vec<String> {
        let (old, new) = match (self.old, self.new) {
            (None, None) => return Vec::new(),
            (Some(old), None) => return vec![self.removal(old.kind)],
            (None, Some(new)) => return Vec::from_iter(self.check_start(new).or_else(|| self.check_late_start(new))),
            (Some(old), Some(new)) => (old, new),
        };
        if old.kind != new.shape.kind {
            return vec![format!(
                "{} `{}` changed its kind to {}, so it would fail to start\n\
                 help: give it a new name, without `stored_as`, and then accept the removal of the old one\n\
                 help: if no database has the old one, run {}",
                old.kind.noun(),
                self.name,
                new.shape.kind.noun(),
                self.command()
            )];
        }
        match old.kind {
            ReaderKind::Consumer => Vec::from_iter(self.check_handlers(old, new)),
            ReaderKind::Projection => {
                self.check_handlers(old, new).into_iter().chain(self.check_version(old, new)).collect()
            }
            // An index is filled again when its types change.
            ReaderKind::Index => Vec::new(),
        }
    }

    fn command(&self) -> String {
        format!("`OUTBOX_LOCK_ACCEPT={} cargo test`", acceptance(self.name))
    }

    fn removal(&self, kind: ReaderKind) -> String {
        let name = self.name;
        format!(
            "{} `{name}` is locked, but no service of this test has it\n\
             help: if it was renamed, add `.stored_as({name:?})`; otherwise it starts again without its progress\n\
             help: if it still exists, pass every service of this lock directory in `services = […]`, with every \
             optional consumer enabled\n\
             help: if it was removed or replaced, run {}, and \
             `outbox consumers remove NAME --reason TEXT` after the deployment",
            kind.noun(),
            self.command()
        )
    }

    /// Returns whether a handler of `event_type` may have missed stored events.
    fn is_old(&self, event_type: &str) -> bool {
        self.old_types.contains(event_type) || (event_type == ANY_EVENT_TYPE && !self.old_types.is_empty())
    }

    fn check_start(&self, new: &DeclaredReader) -> Option<String> {
        let event_type = new.shape.handles.iter().find(|name| self.is_old(name)).filter(|_| !new.has_start)?;
        Some(format!(
            "new consumer `{}` has no start, so it would wait if events of `{event_type}` are already stored\n\
             help: add `.start_from(StartFrom::Now)` to skip them, or `.start_from(StartFrom::Beginning)` to run its \
             handlers and effects for all of them; a renamed consumer needs `stored_as` instead\n\
             help: if it is already deployed, or gets its start from settings or an operator, run {}",
            self.name,
            self.command()
        ))
    }

    /// Reports a consumer that skips the events which a producer of the same release stores before its first run.
    fn check_late_start(&self, new: &DeclaredReader) -> Option<String> {
        let event_type = new.missable_types.intersection(self.new_types).next()?;
        let help = match new.shape.handles.iter().find(|name| self.is_old(name)) {
            None => "use `.start_from(StartFrom::Beginning)`".to_owned(),
            Some(old_type) => format!(
                "use `StartFrom::At` with a time shortly before the deployment, or `StartFrom::Beginning` to also run \
                 its handlers and effects for all earlier events of `{old_type}`"
            ),
        };
        Some(format!(
            "new consumer `{}` starts from now, so it would miss the first events of the new type `{event_type}` if \
             their producer starts before it\n\
             help: {help}\n\
             help: if the consumer is optional, and must skip the events from before it is enabled, run {}",
            self.name,
            self.command()
        ))
    }

    fn check_handlers(&self, old: &ReaderShape, new: &DeclaredReader) -> Option<String> {
        let handles = &new.shape.handles;
        let lost: Vec<_> = old.handles.difference(handles).filter(|name| !new.dropped_types.contains(*name)).collect();
        if lost.is_empty() || handles.contains(ANY_EVENT_TYPE) {
            return None;
        }
        let names: Vec<_> = lost.iter().map(|name| format!("`{name}`")).collect();
        let calls: Vec<_> = lost.iter().map(|name| format!(".drop_event_type({name:?})")).collect();
        Some(format!(
            "{} `{}` no longer handles {}, so it would park those events\n\
             help: if you removed the handler on purpose, add `{}`; a renamed event type needs `formerly` instead\n\
             help: if you use `outbox consumers drop-type NAME TYPE --reason TEXT` on every database, run {}",
            old.kind.noun(),
            self.name,
            names.join(", "),
            calls.concat(),
            self.command()
        ))
    }

    fn check_version(&self, old: &ReaderShape, new: &DeclaredReader) -> Option<String> {
        let (name, command) = (self.name, self.command());
        let (locked, version) = old.version.zip(new.shape.version)?;
        let next = locked.saturating_add(1);
        if version < locked {
            return Some(format!(
                "projection `{name}` was lowered to version {version}, so it would leave the tables of version \
                 {locked} stale\n\
                 help: restore `.version({locked})`, or set `.version({next})` to rebuild the tables with this code\n\
                 help: if you request that rebuild yourself, run {command}"
            ));
        }
        if version > locked {
            let obstacle = new.rebuild_obstacle?;
            return Some(format!(
                "projection `{name}` was raised to version {version}, but cannot be rebuilt in one transaction because \
                 {obstacle}, so it would fail to start\n\
                 help: {REPLACE}\n\
                 help: if queries may see incomplete tables during the rebuild, add `.allow_incomplete_rebuild()`\n\
                 help: if no database has a lower version, run {command}"
            ));
        }
        let gains = self.gains(old, &new.shape);
        if gains.is_empty() {
            return None;
        }
        let help = if new.allows_log_expiry {
            format!("with `allow_log_expiry`, a rebuild would lose the data of expired events; {REPLACE}")
        } else if let Some(obstacle) = new.rebuild_obstacle {
            format!(
                "it cannot be rebuilt in one transaction because {obstacle}; {REPLACE}\n\
                 help: if queries may see incomplete tables during the rebuild, set \
                 `.version({next}).allow_incomplete_rebuild()`"
            )
        } else {
            format!("set `.version({next})` to rebuild its tables")
        };
        Some(format!(
            "projection `{name}` gained {} without a higher version, so its tables would lack the data of earlier \
             events\n\
             help: {help}\n\
             help: if earlier events do not matter, or a migration supplies their data, run {command}",
            gains.join(", ")
        ))
    }

    /// Describes the tables, columns and old event types that a projection has gained.
    fn gains(&self, old: &ReaderShape, new: &ReaderShape) -> Vec<String> {
        let mut gains = Vec::new();
        for (table, columns) in &new.tables {
            match old.tables.get(table) {
                None => gains.push(format!("the table `{table}`")),
                // The table had no entity, so its columns were unknown.
                Some(locked) if locked.is_empty() => {}
                Some(locked) => {
                    gains.extend(columns.difference(locked).map(|column| format!("the column `{table}.{column}`")));
                }
            }
        }
        let was_handled = |name: &str| {
            let formerly =
                EventDescriptor::all().filter(|event| event.event_type == name).flat_map(|event| event.formerly);
            formerly.copied().chain([name, ANY_EVENT_TYPE]).any(|name| old.handles.contains(name))
        };
        let types = new.handles.iter().filter(|name| self.is_old(name) && !was_handled(name));
        gains.extend(types.map(|name| format!("a handler of `{name}`")));
        gains
    }
}
