//! Recognizes the tables and the running processes of format 0.
//!
//! Formats 0 and 1 both record revision 1, so only their columns tell them apart. The rest of the code treats format 0
//! as revision 0.

use std::time::Duration;

use super::{
    columns::{self, Columns, Layout},
    schema::Schema,
    script::INITIAL_REVISION,
    session::Session,
};
use crate::db::{Dialect, StoreError};

/// The time after which a stopped process has left no sign of life, unless its relay has a lease above the default.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);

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

/// Returns the kind of process that has just used `schema`, which must have format 0.
///
/// Such a process would keep storing idempotency keys in a form that the upgraded service does not find. A producer has
/// no heartbeat, so only its recent keys reveal it.
pub(super) async fn find_process(session: &Session, schema: Schema) -> Result<Option<&'static str>, StoreError> {
    let (now, recently) = (session.dialect().now(), session.dialect().cutoff("10000"));
    let signs = match schema {
        Schema::Outbox => vec![
            ("relay", format!("outbox_relays WHERE heartbeat_until > {now}")),
            ("producer", format!("outbox_idempotency_keys WHERE recorded_at > {recently}")),
        ],
        Schema::Inbox => {
            vec![("consumer", format!("consumer_instances WHERE state <> 'stopped' AND heartbeat_at > {recently}"))]
        }
    };
    for (process, rows) in signs {
        if session.exists(&format!("SELECT 1 FROM {rows} LIMIT 1")).await? {
            return Ok(Some(process));
        }
    }
    Ok(None)
}

/// Returns the columns that `schema` has in format 0.
pub(super) fn expected(schema: Schema, dialect: Dialect) -> Layout {
    let mut layout = columns::expected(schema, dialect, INITIAL_REVISION);
    for (table, column) in ADDED {
        layout.get_mut(table).map(|columns| columns.remove(column));
    }
    layout.into_iter().map(|(table, columns)| (schema.name_in_format_0(&table).to_owned(), columns)).collect()
}
