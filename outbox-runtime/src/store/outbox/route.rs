//! The two ways in which an event leaves the outbox.
//!
//! When both the feed and a relay deliver events, an event can be in the feed and still wait for the broker. Whether it
//! is pending then depends on the reader, so each read names its `Route`. Repairs in the outbox apply only to the
//! relay's route, because the feed may already have delivered the original.

use crate::db::Dialect;

/// Decides which events are pending for a reader, and whether it sees the repairs of the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// An event is pending until it is in the feed. Readers get the original.
    Feed,
    /// An event is pending until the broker has acknowledged it. Readers get its repair, or a marker if it is local.
    Relay,
}

impl Route {
    /// Returns the condition that the event with the ID `id` awaits this route.
    pub(crate) fn is_pending(self, id: &str) -> String {
        let test = if self == Self::Feed { "IS FALSE" } else { "IS NOT NULL" };
        format!("((SELECT queued.in_feed FROM outbox_pending queued WHERE queued.event_id = {id}) {test})")
    }

    /// Returns a table `p` and a `WHERE` clause that select the pending rows. An index orders the feed's by position.
    pub(crate) fn queue(self, dialect: Dialect) -> String {
        let filter = match (self, dialect) {
            (Self::Relay, _) => "WHERE 1 = 1",
            (Self::Feed, Dialect::Postgres) => "WHERE p.lane >= 0 AND NOT p.in_feed",
            (Self::Feed, Dialect::MySql) => "FORCE INDEX (outbox_pending_in_feed) WHERE p.in_feed = 0",
            (Self::Feed, Dialect::Sqlite) => {
                "WHERE p.position > COALESCE((SELECT max(position) FROM outbox_pending
                                              INDEXED BY outbox_pending_in_feed WHERE in_feed = 1), 0)"
            }
        };
        format!("outbox_pending p {filter}")
    }

    /// Returns the type of the event `e`, or of the marker that replaces it. `repair` is the alias of its repair.
    ///
    /// A local type takes precedence over a skip, whose marker would keep the custom headers.
    pub(super) fn event_type(self, repair: &str) -> String {
        let if_local = match self {
            Self::Feed => "",
            Self::Relay => "WHEN e.event_type IN (SELECT t.event_type FROM outbox_local_types t) THEN 'outbox.local'",
        };
        format!("CASE {if_local} WHEN {repair}.kind = 'skip' THEN 'outbox.skipped' ELSE e.event_type END")
    }

    /// Returns the condition that `r` is a repair of the event with the ID `id`, and applies to this route.
    pub(super) fn repair_of(self, id: &str) -> String {
        let applies = if self == Self::Feed { " AND 1 = 0" } else { "" };
        format!("r.event_id = {id}{applies}")
    }
}

/// Like [`Route::queue`], for the rows that await only the relay.
pub(crate) fn rows_in_feed(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "outbox_pending p WHERE p.lane >= 0 AND p.in_feed",
        Dialect::MySql => "outbox_pending p FORCE INDEX (outbox_pending_in_feed) WHERE p.in_feed = 1",
        Dialect::Sqlite => "outbox_pending p INDEXED BY outbox_pending_in_feed WHERE p.in_feed = 1",
    }
}

/// Returns the condition that a relay may write the pending row `row`. Beside the feed, the others belong to feed
/// writers.
#[cfg(feature = "relay")]
pub(super) fn is_writable(has_fanout: bool, row: &str) -> String {
    if has_fanout { format!("{row}.in_feed") } else { "true".to_owned() }
}
