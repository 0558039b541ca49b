//! Calls of consumers to others, and what became of them.

use super::Dialect;

/// All begin with consumer and event id.
#[derive(Debug)]
pub(crate) struct EffectTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    /// and part, step, call id, its longest time in ms; nothing if the step has a row
    pub(crate) begin: &'static str,
    /// and part, step → what became of it
    pub(crate) look: &'static str,
    /// and part, step, call id, its longest time in ms, call id before
    pub(crate) repeat: &'static str,
    /// and part, step, response, error
    pub(crate) succeed: &'static str,
    /// and part, step, call id, state, error; nothing if somebody has begun it anew
    pub(crate) fail: &'static str,
    /// → the steps that have succeeded
    pub(crate) succeeded: &'static str,
    /// consumer, horizon in ms, event ids, owner, fence: of the inbox rows that go; on `MariaDB` the rest is known
    pub(crate) forget: &'static str,
}

/// Parameters, the instant of the statement, the instant so many milliseconds later, and the milliseconds that are left.
macro_rules! texts {
    ($dir:literal, $one:literal, $two:literal, $three:literal, $four:literal, $five:literal, $six:literal, $seven:literal, $now:expr, $later:expr, $left:expr, $forget:expr) => {
        EffectTexts {
            up: include_str!(concat!($dir, "/consumer_effects_up.sql")),
            down: "DROP TABLE IF EXISTS consumer_effects",
            begin: concat!(
                "INSERT INTO consumer_effects (consumer_name, event_id, part, step, state, call_id, busy_until) VALUES (",
                $one,
                ", ",
                $two,
                ", ",
                $three,
                ", ",
                $four,
                ", 'started', ",
                $five,
                ", ",
                $later,
                ") ON CONFLICT DO NOTHING"
            ),
            look: concat!(
                "SELECT state, call_id, attempt_count, response, last_error, ",
                $left,
                " AS busy_for FROM consumer_effects WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND part = ",
                $three,
                " AND step = ",
                $four
            ),
            repeat: concat!(
                "UPDATE consumer_effects SET state = 'started', attempt_count = attempt_count + 1, call_id = ",
                $five,
                ", busy_until = ",
                $later,
                " WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND part = ",
                $three,
                " AND step = ",
                $four,
                " AND call_id = ",
                $seven,
                " AND state <> 'succeeded'"
            ),
            succeed: concat!(
                "UPDATE consumer_effects SET state = 'succeeded', response = ",
                $five,
                ", last_error = ",
                $six,
                ", ended_at = ",
                $now,
                " WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND part = ",
                $three,
                " AND step = ",
                $four,
                " AND state <> 'succeeded'"
            ),
            fail: concat!(
                "UPDATE consumer_effects SET state = ",
                $six,
                ", last_error = ",
                $seven,
                ", ended_at = ",
                $now,
                " WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND part = ",
                $three,
                " AND step = ",
                $four,
                " AND call_id = ",
                $five,
                " AND state = 'started'"
            ),
            succeeded: concat!(
                "SELECT part, step, response, last_error FROM consumer_effects WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND state = 'succeeded'"
            ),
            forget: $forget,
        }
    };
}

#[cfg(feature = "postgres")]
const POSTGRES: EffectTexts = texts!(
    "postgres",
    "$1",
    "$2",
    "$3",
    "$4",
    "$5",
    "$6",
    "$7",
    "clock_timestamp()",
    "clock_timestamp() + $6 * interval '1 millisecond'",
    "CAST(GREATEST(0, CEIL(EXTRACT(EPOCH FROM busy_until - clock_timestamp()) * 1000)) AS bigint)",
    "DELETE FROM consumer_effects WHERE consumer_name = $1 AND event_id IN (SELECT e.event_id FROM processed_events e \
       WHERE e.consumer_name = $1 AND e.event_id = ANY ($3) \
       AND e.processed_at < clock_timestamp() - $2 * interval '1 millisecond' \
       AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = $1 AND q.event_id = e.event_id) \
       AND EXISTS (SELECT 1 FROM consumer_cleanup_leases d WHERE d.duty = $1 AND d.owner = $4 AND d.fence = $5))"
);
#[cfg(feature = "sqlite")]
const SQLITE: EffectTexts = texts!(
    "sqlite",
    "?1",
    "?2",
    "?3",
    "?4",
    "?5",
    "?6",
    "?7",
    "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000",
    "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + ?6 * 1000",
    "MAX(0, (busy_until - CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + 999) / 1000)",
    "DELETE FROM consumer_effects WHERE consumer_name = ?1 AND event_id IN (SELECT e.event_id FROM processed_events e \
       WHERE e.consumer_name = ?1 AND e.event_id IN (SELECT value FROM json_each(?3)) \
       AND e.processed_at < CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 - ?2 * 1000 \
       AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = ?1 AND q.event_id = e.event_id) \
       AND EXISTS (SELECT 1 FROM consumer_cleanup_leases d WHERE d.duty = ?1 AND d.owner = ?4 AND d.fence = ?5))"
);
#[cfg(feature = "mysql")]
const MYSQL: EffectTexts = EffectTexts {
    // Two at once: one is refused as a duplicate, and looks again.
    begin: "INSERT INTO consumer_effects (consumer_name, event_id, part, step, state, call_id, busy_until) \
        SELECT ?1, ?2, ?3, ?4, 'started', ?5, UTC_TIMESTAMP(6) + INTERVAL (?6 * 1000) MICROSECOND FROM DUAL \
        WHERE NOT EXISTS (SELECT 1 FROM consumer_effects p \
          WHERE p.consumer_name = ?1 AND p.event_id = ?2 AND p.part = ?3 AND p.step = ?4)",
    ..texts!(
        "mysql",
        "?1",
        "?2",
        "?3",
        "?4",
        "?5",
        "?6",
        "?7",
        "UTC_TIMESTAMP(6)",
        "UTC_TIMESTAMP(6) + INTERVAL (?6 * 1000) MICROSECOND",
        "CAST(GREATEST(0, CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), busy_until) / 1000)) AS SIGNED)",
        "DELETE f FROM JSON_TABLE(?3, '$[*]' COLUMNS (event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PATH '$')) j \
           STRAIGHT_JOIN consumer_effects f FORCE INDEX (PRIMARY) ON f.consumer_name = ?1 AND f.event_id = j.event_id"
    )
};

impl Dialect {
    pub(crate) fn effects(self) -> &'static EffectTexts {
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
