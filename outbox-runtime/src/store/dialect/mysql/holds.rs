//! Holds, releases and repairs. Tables are joined in the order written, so that none is searched from its beginning.

/// Share-locks the lanes that this relay still owns.
///
/// `MySQL` rejects a locking clause that covers `JSON_TABLE` (error 3569), and `MariaDB` does not support `OF`.
pub(super) const LOCK_LANES: &str = concat!(
    "SELECT l.lane FROM ",
    leases!("?2"),
    " mine STRAIGHT_JOIN outbox_lanes l FORCE INDEX (PRIMARY) ON l.lane = mine.lane AND l.fence = mine.fence \
     WHERE l.claimed_by = ?1 /*M! LOCK IN SHARE MODE */ /*!80001 FOR SHARE OF l */"
);

/// `since` first: an assignment sees those before it.
pub(super) const HOLD: &str = "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, \
      aggregate_sequence, state, attempt_count, retry_at, last_error) \
    SELECT ?1, ?2, ?3, p.event_id, ?5, ?6, ?7, CASE WHEN ?6 = 'scheduled' THEN p.available_at \
      ELSE UTC_TIMESTAMP(6) + INTERVAL (?8 * 1000) MICROSECOND END, ?9 \
    FROM outbox_pending p WHERE p.event_id = ?4 AND p.lane = ?3 \
    ON DUPLICATE KEY UPDATE \
      since = CASE WHEN outbox_holds.event_id <> VALUES(event_id) THEN UTC_TIMESTAMP(6) \
        WHEN outbox_holds.state = 'scheduled' THEN outbox_holds.retry_at ELSE outbox_holds.since END, \
      lane = VALUES(lane), event_id = VALUES(event_id), aggregate_sequence = VALUES(aggregate_sequence), \
      state = VALUES(state), released_through = NULL, attempt_count = VALUES(attempt_count), \
      retry_at = VALUES(retry_at), last_error = VALUES(last_error)";

pub(super) const FLAG: &str = concat!(
    "UPDATE JSON_TABLE(?1, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) j STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = j.event_id \
     STRAIGHT_JOIN outbox_events e FORCE INDEX (PRIMARY) ON e.event_id = p.event_id \
     STRAIGHT_JOIN outbox_holds h FORCE INDEX (PRIMARY) ON h.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) \
       AND h.aggregate_id = e.aggregate_id \
     SET p.held = 1 WHERE p.held = 0 AND e.aggregate_sequence >= h.aggregate_sequence \
       AND NOT (h.state = 'releasing' AND e.aggregate_sequence <= h.released_through)"
);

pub(super) const BEGIN_RELEASE: &str = "UPDATE outbox_holds h SET h.state = 'releasing', \
      h.released_through = h.aggregate_sequence, h.retry_at = UTC_TIMESTAMP(6) \
    WHERE h.aggregate_type = ?1 AND h.aggregate_id = ?2 AND h.state IN ('retrying', 'scheduled') \
      AND NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = h.event_id)";

pub(super) const ADVANCE_RELEASE: &str = "UPDATE outbox_holds SET released_through = released_through + ?3 \
    WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND state = 'releasing'";

pub(super) const RETRY_HOLD: &str = "UPDATE outbox_holds SET state = 'retrying', retry_at = UTC_TIMESTAMP(6), \
      attempt_count = 0 \
    WHERE event_id = ?1 AND state IN ('quarantined', 'retrying')";

/// A join, since the table that is changed cannot be asked in a sub-select.
pub(super) const RETRY_HOLDS: &str = "UPDATE outbox_holds h LEFT JOIN outbox_events e ON e.event_id = h.event_id \
    SET h.state = 'retrying', h.retry_at = UTC_TIMESTAMP(6), h.attempt_count = 0 \
    WHERE h.state = 'quarantined' AND (?1 IS NULL OR h.aggregate_type = ?1) AND (?2 IS NULL OR e.event_type = ?2)";

pub(super) const STORED_EVENT: &str = "SELECT e.event_type, e.schema_version FROM outbox_pending p \
    LEFT JOIN outbox_events e ON e.event_id = p.event_id WHERE p.event_id = ?1";
