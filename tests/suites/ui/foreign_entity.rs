//! Roots whose entities and events belong to another crate.

use outbox_runtime::{aggregate, aggregate::Aggregate};
use outbox_ui_tests::{
    children, expanded_format,
    unit_struct::{CartLine, Purse},
    version,
};

#[aggregate(entity = version::raw_name, name = "foreign_compact", version = r#try)]
struct Compact;

#[aggregate(entity = ::outbox_ui_tests::version, formerly = "foreign_dense", events(version::AccountDebited))]
struct Dense;

#[aggregate(
    entity = children,
    name = "foreign_nested",
    events(children::LineAdded),
    children(lines: Vec<children::line::Model>),
)]
struct Nested;

#[aggregate(entity = expanded_format)]
struct Expanded;

#[test]
fn name_defaults_to_entity_module() {
    assert_eq!((CartLine::NAME, Expanded::NAME), ("line", "expanded_format"));
    assert_eq!((Dense::NAME, Dense::SEQUENCE_NAME), ("version", "foreign_dense"));
    assert_eq!((Purse::NAME, Purse::SEQUENCE_NAME), ("purse", "wallet"));
    assert_eq!((Compact::NAME, Nested::NAME), ("foreign_compact", "foreign_nested"));
}

#[test]
fn root_of_foreign_entity_emits_foreign_event() {
    let mut root = Dense::new(version::Model { id: 1, row_version: 1 });
    root.emit(version::AccountDebited { cents: 5 });
    assert_eq!(root.pending().len(), 1);
    root.discard();
}
