//! Roots whose entities and events belong to another crate.

use outbox_runtime::{aggregate, aggregate::Aggregate};
use outbox_ui_tests::{
    children, expanded_format,
    struct_fields::{CartLine, Purse},
    version,
};

#[aggregate(name = "foreign_compact", version = r#try)]
struct Compact {
    row: version::raw_name::Model,
}

#[aggregate(name = "version", formerly = "foreign_dense", events(version::AccountDebited))]
struct Dense {
    row: ::outbox_ui_tests::version::Model,
}

#[aggregate(name = "foreign_nested", events(children::LineAdded))]
struct Nested {
    row: children::Model,
    #[children]
    lines: Vec<children::line::Model>,
}

#[aggregate(name = "expanded_format")]
struct Expanded {
    row: expanded_format::Model,
}

#[test]
fn roots_expose_their_declared_names() {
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
