//! Gates of consumers, and building a consumer's state anew.

use super::Dialect;

/// All begin with the consumer.
#[derive(Debug)]
pub(crate) struct RebuildTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    pub(crate) history_up: &'static str,
    pub(crate) history_down: &'static str,
    /// → a row, if the consumer has a gate
    pub(crate) find_gate: &'static str,
    pub(crate) make_gate: &'static str,
    /// → who opened it last
    pub(crate) last: &'static str,
    /// → closed by whom, if nobody wants the gate closed; shared until the transaction ends
    pub(crate) pass_gate: &'static str,
    /// and type, id, event id → closed by whom, the oldest event before the clearing, how far the aggregate was then, what a
    /// repair has put in the event's place, and whether the event was parked then; shared until the transaction ends
    pub(crate) hold_gate: &'static str,
    /// → closed by whom, and who opened it last; ours alone until the transaction ends
    pub(crate) lock_gate: &'static str,
    /// Writes down how far the consumer is, unless a rebuild was cut off: its state says nothing.
    pub(crate) remember: [&'static str; 4],
    /// and event id: as of one that was parked then
    pub(crate) still_waits: &'static str,
    /// and type, id
    pub(crate) forget_one: &'static str,
    /// and type, id, sequence
    pub(crate) remember_one: &'static str,
    pub(crate) forget: &'static str,
    /// and replay
    pub(crate) close_gate: &'static str,
    /// and replay
    pub(crate) open_gate: &'static str,
    /// → replay
    pub(crate) wanted: &'static str,
    /// and replay
    pub(crate) want: &'static str,
    /// and replay, former replay
    pub(crate) want_instead: &'static str,
    pub(crate) unwant: &'static str,
    /// and replay; not while the gate is closed
    pub(crate) give_back: &'static str,
    /// → an aggregate type
    pub(crate) types: &'static str,
    /// Clears positions, inbox, and what parked events waited for.
    pub(crate) clear: [&'static str; 3],
}

macro_rules! texts {
    ($dir:literal, $one:literal, $two:literal, $three:literal, $four:literal, $text:literal, $now:expr, $shared:literal, $alone:literal, $ignore:literal, $conflict:literal, $patience:expr) => {
        RebuildTexts {
            up: include_str!(concat!($dir, "/consumer_rebuilds_up.sql")),
            down: "DROP TABLE IF EXISTS consumer_rebuilds; DROP TABLE IF EXISTS consumer_rebuild_locks",
            history_up: include_str!(concat!($dir, "/consumer_history_up.sql")),
            history_down: "DROP TABLE IF EXISTS consumer_former_positions;
                ALTER TABLE consumer_parked DROP COLUMN was_waiting;
                ALTER TABLE consumer_rebuild_locks DROP COLUMN first_event;
                ALTER TABLE consumer_repairs DROP COLUMN replacement",
            find_gate: concat!("SELECT consumer_name FROM consumer_rebuild_locks WHERE consumer_name = ", $one),
            make_gate: concat!("INSERT ", $ignore, "INTO consumer_rebuild_locks (consumer_name) VALUES (", $one, ")", $conflict),
            last: concat!("SELECT last_rebuild FROM consumer_rebuild_locks WHERE consumer_name = ", $one),
            pass_gate: concat!(
                "SELECT closed_by",
                $patience,
                " FROM consumer_rebuild_locks g WHERE consumer_name = ",
                $one,
                " AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds r WHERE r.consumer_name = ",
                $one,
                ")",
                $shared
            ),
            hold_gate: concat!(
                "SELECT closed_by",
                $patience,
                ", first_event, \
                   (SELECT f.last_sequence FROM consumer_former_positions f WHERE f.consumer_name = ",
                $one,
                " AND f.aggregate_type = ",
                $two,
                " AND f.aggregate_id = ",
                $three,
                ") AS former, (SELECT r.replacement FROM consumer_repairs r WHERE r.consumer_name = ",
                $one,
                " AND r.event_id = ",
                $four,
                " AND r.replacement IS NOT NULL ORDER BY r.repair_id DESC LIMIT 1) AS replacement, \
                 EXISTS (SELECT 1 FROM consumer_parked p WHERE p.consumer_name = ",
                $one,
                " AND p.event_id = ",
                $four,
                " AND p.was_waiting) AS was_waiting \
                 FROM consumer_rebuild_locks g WHERE consumer_name = ",
                $one,
                $shared
            ),
            remember: [
                concat!(
                    "DELETE FROM consumer_former_positions WHERE consumer_name = ",
                    $one,
                    " AND EXISTS (SELECT 1 FROM consumer_rebuild_locks g WHERE g.consumer_name = ",
                    $one,
                    " AND g.closed_by IS NULL)"
                ),
                concat!(
                    "INSERT INTO consumer_former_positions (consumer_name, aggregate_type, aggregate_id, last_sequence) \
                     SELECT consumer_name, aggregate_type, aggregate_id, last_sequence FROM consumer_positions \
                     WHERE consumer_name = ",
                    $one,
                    " AND EXISTS (SELECT 1 FROM consumer_rebuild_locks g WHERE g.consumer_name = ",
                    $one,
                    " AND g.closed_by IS NULL)"
                ),
                concat!(
                    "UPDATE consumer_rebuild_locks SET first_event = (SELECT CAST(e.event_id AS ",
                    $text,
                    ") FROM processed_events e WHERE e.consumer_name = ",
                    $one,
                    " ORDER BY e.event_id LIMIT 1) WHERE closed_by IS NULL AND consumer_name = ",
                    $one
                ),
                // A copy of what is in the inbox waits for nothing; nor does one of what the inbox has forgotten: it is older than
                // all in there, some of which was applied before the copy came.
                concat!(
                    "UPDATE consumer_parked SET was_waiting = TRUE WHERE consumer_name = ",
                    $one,
                    " AND EXISTS (SELECT 1 FROM consumer_rebuild_locks g WHERE g.consumer_name = ",
                    $one,
                    " AND g.closed_by IS NULL) AND NOT EXISTS (SELECT 1 FROM processed_events e WHERE e.consumer_name = ",
                    $one,
                    " AND e.event_id = consumer_parked.event_id) AND (reason <> 'sequence_conflict' OR EXISTS \
                     (SELECT 1 FROM processed_events e WHERE e.consumer_name = ",
                    $one,
                    " AND e.event_id < consumer_parked.event_id) OR NOT EXISTS (SELECT 1 FROM processed_events e WHERE e.consumer_name = ",
                    $one,
                    " AND e.processed_at <= consumer_parked.since))"
                ),
            ],
            still_waits: concat!(
                "UPDATE consumer_parked SET was_waiting = TRUE WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two
            ),
            forget_one: concat!(
                "DELETE FROM consumer_former_positions WHERE consumer_name = ",
                $one,
                " AND aggregate_type = ",
                $two,
                " AND aggregate_id = ",
                $three
            ),
            remember_one: concat!(
                "INSERT INTO consumer_former_positions (consumer_name, aggregate_type, aggregate_id, last_sequence) VALUES (",
                $one,
                ", ",
                $two,
                ", ",
                $three,
                ", ",
                $four,
                ")"
            ),
            forget: concat!("DELETE FROM consumer_former_positions WHERE consumer_name = ", $one),
            lock_gate: concat!(
                "SELECT closed_by, last_rebuild FROM consumer_rebuild_locks WHERE consumer_name = ",
                $one,
                $alone
            ),
            close_gate: concat!("UPDATE consumer_rebuild_locks SET closed_by = ", $two, " WHERE consumer_name = ", $one),
            open_gate: concat!(
                "UPDATE consumer_rebuild_locks SET closed_by = NULL, last_rebuild = ",
                $two,
                " WHERE consumer_name = ",
                $one
            ),
            wanted: concat!("SELECT replay_id FROM consumer_rebuilds WHERE consumer_name = ", $one),
            want: concat!(
                "INSERT ",
                $ignore,
                "INTO consumer_rebuilds (consumer_name, replay_id) VALUES (",
                $one,
                ", ",
                $two,
                ")",
                $conflict
            ),
            want_instead: concat!(
                "UPDATE consumer_rebuilds SET replay_id = ",
                $two,
                " WHERE consumer_name = ",
                $one,
                " AND replay_id = ",
                $three
            ),
            unwant: concat!("DELETE FROM consumer_rebuilds WHERE consumer_name = ", $one),
            give_back: concat!(
                "DELETE FROM consumer_rebuilds WHERE consumer_name = ",
                $one,
                " AND replay_id = ",
                $two,
                " AND EXISTS (SELECT 1 FROM consumer_rebuild_locks g WHERE g.consumer_name = ",
                $one,
                " AND g.closed_by IS NULL)"
            ),
            types: concat!("SELECT DISTINCT aggregate_type FROM consumer_positions WHERE consumer_name = ", $one),
            clear: [
                concat!("DELETE FROM consumer_positions WHERE consumer_name = ", $one),
                concat!("DELETE FROM processed_events WHERE consumer_name = ", $one),
                concat!(
                    "UPDATE consumer_parked SET reason = 'behind_parked', attempt_count = 0, last_error = NULL, retry_at = ",
                    $now,
                    " WHERE consumer_name = ",
                    $one
                ),
            ],
        }
    };
}

#[cfg(feature = "postgres")]
const POSTGRES: RebuildTexts = texts!(
    "postgres",
    "$1",
    "$2",
    "$3",
    "$4",
    "text",
    "clock_timestamp()",
    " FOR SHARE OF g",
    " FOR UPDATE",
    "",
    " ON CONFLICT DO NOTHING",
    concat!(", ", super::next::patience!())
);
// One writer at a time: no lock is needed.
#[cfg(feature = "sqlite")]
const SQLITE: RebuildTexts = texts!(
    "sqlite",
    "?1",
    "?2",
    "?3",
    "?4",
    "text",
    "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000",
    "",
    "",
    "",
    " ON CONFLICT DO NOTHING",
    ""
);
#[cfg(feature = "mysql")]
const MYSQL: RebuildTexts = texts!(
    "mysql",
    "?1",
    "?2",
    "?3",
    "?4",
    "char",
    "UTC_TIMESTAMP(6)",
    " LOCK IN SHARE MODE",
    " FOR UPDATE",
    "IGNORE ",
    "",
    ""
);

impl Dialect {
    pub(crate) fn rebuild(self) -> &'static RebuildTexts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &MYSQL,
            #[cfg(feature = "postgres")]
            Self::Postgres => &POSTGRES,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &SQLITE,
        }
    }
}
