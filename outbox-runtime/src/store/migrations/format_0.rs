//! Recognizes the tables of format 0.
//!
//! Formats 0 and 1 both record revision 1, so only their columns tell them apart. The rest of the code treats format 0
//! as revision 0.

use super::{
    columns::{self, Columns, Layout},
    schema::Schema,
    script::INITIAL_REVISION,
};
use crate::db::Dialect;

pub(super) const INBOX_META: &str = "consumer_meta";

/// The columns that format 1 has added.
const ADDED: [(&str, &str); 4] = [
    ("outbox_cleanup_leases", "warned_at"),
    ("outbox_subscribers", "is_quiet"),
    ("outbox_consumer_positions", "failing_since"),
    ("outbox_consumer_instances", "quiet_until"),
];

/// Returns whether an inbox of format 0 or older exists. Its upgrade leaves a view with the name of its meta table.
pub(super) fn has_inbox(found: &Columns) -> bool {
    found.has(INBOX_META, "only_row") && !found.has(INBOX_META, "is_upgraded")
}

/// Returns whether an outbox that records revision 1 lacks a column of format 1.
pub(super) fn is_outbox(found: &Columns) -> bool {
    ADDED.iter().any(|(table, column)| Schema::Outbox.tables().contains(table) && !found.has(table, column))
}

/// Returns the columns that `schema` has in format 0.
pub(super) fn expected(schema: Schema, dialect: Dialect) -> Layout {
    let mut layout = columns::expected(schema, dialect, INITIAL_REVISION);
    for (table, column) in ADDED {
        layout.get_mut(table).map(|columns| columns.remove(column));
    }
    layout.into_iter().map(|(table, columns)| (schema.name_in_format_0(&table).to_owned(), columns)).collect()
}
