//! Replays: their rows, and the log in the order of aggregates and sequences.

mod gaps;

use chrono::{DateTime, Utc};
use sea_orm::{Statement, Value};
use uuid::Uuid;

use super::Dialect;
use crate::store::outbox::replays::{Place, Selected};

/// Statements that differ in their text only.
#[derive(Debug)]
pub(crate) struct ReplayTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    /// The database's clock.
    now: &'static str,
    /// The database's clock and as many milliseconds as the parameter in the place of `{}` says.
    later: &'static str,
}

#[cfg(feature = "postgres")]
const POSTGRES: ReplayTexts = ReplayTexts {
    up: include_str!("postgres/replays_up.sql"),
    down: DOWN,
    now: "clock_timestamp()",
    later: "clock_timestamp() + {} * interval '1 millisecond'",
};
#[cfg(feature = "sqlite")]
const SQLITE: ReplayTexts = ReplayTexts {
    up: include_str!("sqlite/replays_up.sql"),
    down: DOWN,
    now: "(CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)",
    later: "(CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) + {} * 1000",
};
#[cfg(feature = "mysql")]
const MYSQL: ReplayTexts = ReplayTexts {
    up: include_str!("mysql/replays_up.sql"),
    down: DOWN,
    now: "UTC_TIMESTAMP(6)",
    later: "UTC_TIMESTAMP(6) + INTERVAL ({} * 1000) MICROSECOND",
};

const DOWN: &str = "DROP TABLE IF EXISTS outbox_replay_deferred; DROP TABLE IF EXISTS outbox_replays";

/// In ms. What the broker rejects is in quarantine after 254 s, unless told otherwise: a head that has failed for longer may be
/// tried without end, and whoever waited for it would wait as long.
const LONG: i64 = 5 * 60 * 1_000;

/// A text under construction, and its values.
struct Built {
    dialect: Dialect,
    sql: String,
    values: Vec<Value>,
}

impl Built {
    fn new(dialect: Dialect, sql: impl Into<String>) -> Self {
        Self { dialect, sql: sql.into(), values: Vec::new() }
    }

    fn mark(&self) -> String {
        match self.dialect {
            #[cfg(feature = "postgres")]
            Dialect::Postgres => format!("${}", self.values.len()),
            #[allow(unreachable_patterns, reason = "a build for PostgreSQL alone")]
            _ => format!("?{}", self.values.len()),
        }
    }

    fn text(mut self, text: &str) -> Self {
        self.sql.push_str(text);
        self
    }

    fn value(mut self, value: impl Into<Value>) -> Self {
        self.values.push(value.into());
        let mark = self.mark();
        self.text(&mark)
    }

    fn later(mut self, millis: i64) -> Self {
        self.values.push(millis.into());
        let text = self.dialect.replay().later.replace("{}", &self.mark());
        self.text(&text)
    }

    /// ` AND <condition><value>`, if there is one.
    fn and<V: Into<Value>>(self, condition: &str, value: Option<V>) -> Self {
        match value {
            Some(value) => self.text(" AND ").text(condition).value(value),
            None => self,
        }
    }

    /// ` AND` the event stands after a place. `MariaDB` finds no place in an index by a comparison of rows, but by this.
    fn after(self, place: &Place) -> Self {
        let (ty, id) = (&*place.aggregate_type, &*place.aggregate_id);
        let by_rows = !self.dialect.is_mysql();
        if by_rows {
            let built = self.text(" AND (e.aggregate_type, e.aggregate_id, e.aggregate_sequence) > (");
            return built.value(ty).text(", ").value(id).text(", ").value(place.sequence).text(")");
        }
        self.text(" AND (e.aggregate_type = ")
            .value(ty)
            .text(" AND e.aggregate_id = ")
            .value(id)
            .text(" AND e.aggregate_sequence > ")
            .value(place.sequence)
            .text(" OR e.aggregate_type = ")
            .value(ty)
            .text(" AND e.aggregate_id > ")
            .value(id)
            .text(" OR e.aggregate_type > ")
            .value(ty)
            .text(")")
    }

    fn done(self) -> Statement {
        self.dialect.statement(&self.sql, self.values)
    }
}

impl Dialect {
    pub(crate) fn replay(self) -> &'static ReplayTexts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &MYSQL,
            #[cfg(feature = "postgres")]
            Self::Postgres => &POSTGRES,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &SQLITE,
        }
    }

    fn is_mysql(self) -> bool {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => true,
            #[allow(unreachable_patterns, reason = "a build for MariaDB alone")]
            _ => false,
        }
    }

    pub(crate) fn instant(self, at: DateTime<Utc>) -> Value {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => at.naive_utc().into(),
            #[cfg(feature = "postgres")]
            Self::Postgres => at.into(),
            #[cfg(feature = "sqlite")]
            Self::Sqlite => at.timestamp_micros().into(),
        }
    }

    /// The bound is the database's clock at this statement.
    pub(crate) fn new_replay(self, id: Uuid, selection: &str, start: &Place, lease: i64) -> Statement {
        Built::new(
            self,
            "INSERT INTO outbox_replays (replay_id, selection, bound, cursor_type, cursor_id, cursor_sequence, state, \
               fence, heartbeat_until) VALUES (",
        )
        .value(self.uuid(id))
        .text(", ")
        .value(selection)
        .text(", ")
        .text(self.replay().now)
        .text(", ")
        .value(&*start.aggregate_type)
        .text(", ")
        .value(&*start.aggregate_id)
        .text(", ")
        .value(start.sequence)
        .text(", 'running', 1, ")
        .later(lease)
        .text(")")
        .done()
    }

    /// Takes a replay that nobody runs; the fence moves.
    pub(crate) fn take_replay(self, id: Uuid, lease: i64) -> Statement {
        Built::new(self, "UPDATE outbox_replays SET fence = fence + 1, state = 'running', heartbeat_until = ")
            .later(lease)
            .text(" WHERE (state IN ('stopped', 'failed') OR state = 'running' AND heartbeat_until <= ")
            .text(self.replay().now)
            .text(") AND replay_id = ")
            .value(self.uuid(id))
            .done()
    }

    pub(crate) fn find_replay(self, id: Uuid) -> Statement {
        Built::new(
            self,
            "SELECT selection, cursor_type, cursor_id, cursor_sequence, state, fence, pass, sent, undecodable, rejected \
             FROM outbox_replays WHERE replay_id = ",
        )
        .value(self.uuid(id))
        .done()
    }

    /// Cursor, counts, state and heartbeat, if the fence stands.
    pub(crate) fn save_replay(
        self,
        (id, fence): (Uuid, i64),
        cursor: &Place,
        [pass, sent, undecodable, rejected]: [i64; 4],
        state: &str,
        lease: i64,
    ) -> Statement {
        Built::new(self, "UPDATE outbox_replays SET cursor_type = ")
            .value(&*cursor.aggregate_type)
            .text(", cursor_id = ")
            .value(&*cursor.aggregate_id)
            .text(", cursor_sequence = ")
            .value(cursor.sequence)
            .text(", pass = ")
            .value(pass)
            .text(", sent = ")
            .value(sent)
            .text(", undecodable = ")
            .value(undecodable)
            .text(", rejected = ")
            .value(rejected)
            .text(", state = ")
            .value(state)
            .text(", heartbeat_until = ")
            .later(lease)
            .text(" WHERE replay_id = ")
            .value(self.uuid(id))
            .text(" AND fence = ")
            .value(fence)
            .done()
    }

    /// Moves the bound to the last event that can be seen, whatever the clocks say, if the fence stands.
    pub(crate) fn bound_replay(self, (id, fence): (Uuid, i64)) -> Statement {
        Built::new(
            self,
            "UPDATE outbox_replays SET bound = COALESCE((SELECT MAX(recorded_at) FROM outbox_events), bound) \
             WHERE replay_id = ",
        )
        .value(self.uuid(id))
        .text(" AND fence = ")
        .value(fence)
        .done()
    }

    pub(crate) fn add_stop(self, id: Uuid, at: &Place) -> Statement {
        Built::new(
            self,
            "INSERT INTO outbox_replay_deferred (replay_id, aggregate_type, aggregate_id, aggregate_sequence) VALUES (",
        )
        .value(self.uuid(id))
        .text(", ")
        .value(&*at.aggregate_type)
        .text(", ")
        .value(&*at.aggregate_id)
        .text(", ")
        .value(at.sequence)
        .text(")")
        .done()
    }

    pub(crate) fn remove_stop(self, id: Uuid, aggregate_type: &str, aggregate_id: &str) -> Statement {
        Built::new(self, "DELETE FROM outbox_replay_deferred WHERE replay_id = ")
            .value(self.uuid(id))
            .and("aggregate_type = ", Some(aggregate_type))
            .and("aggregate_id = ", Some(aggregate_id))
            .done()
    }

    /// Stops of aggregates after this one.
    pub(crate) fn stops(self, id: Uuid, after: &Place, most: i64) -> Statement {
        Built::new(
            self,
            "SELECT aggregate_type, aggregate_id, aggregate_sequence FROM outbox_replay_deferred WHERE replay_id = ",
        )
        .value(self.uuid(id))
        .text(" AND (aggregate_type, aggregate_id) > (")
        .value(&*after.aggregate_type)
        .text(", ")
        .value(&*after.aggregate_id)
        .text(") ORDER BY aggregate_type, aggregate_id LIMIT ")
        .value(most)
        .done()
    }

    /// What stands in the log after a place, repairs laid over it, in the columns of a read; then whether it is
    /// pending, and whether an event of its aggregate holds it that is quarantined, scheduled, or has been failing for
    /// [`LONG`] and is not about to be tried, as it is after a repair. With `only`: of one aggregate.
    pub(crate) fn read_replay(self, id: Uuid, of: &Selected, after: &Place, only: bool, most: i64) -> Statement {
        let built = Built::new(
            self,
            "SELECT 0, 0, e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, \
               CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END, \
               COALESCE(r.schema_version, e.schema_version), COALESCE(r.payload, e.payload), e.headers, e.occurred_at, \
               p.sequence_name, p.event_id IS NOT NULL AS is_pending, \
               EXISTS (SELECT 1 FROM outbox_holds h WHERE h.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) \
                 AND h.aggregate_id = e.aggregate_id AND h.aggregate_sequence <= e.aggregate_sequence \
                 AND (h.state IN ('quarantined', 'scheduled') OR h.state = 'retrying' AND h.since <= ",
        )
        .later(-LONG)
        .text(" AND h.retry_at > ")
        .later(0)
        .text(
            ")) AS is_held \
             FROM outbox_events e LEFT JOIN outbox_pending p ON p.event_id = e.event_id \
             LEFT JOIN outbox_repairs r ON r.event_id = e.event_id \
             WHERE e.recorded_at <= (SELECT bound FROM outbox_replays WHERE replay_id = ",
        )
        .value(self.uuid(id))
        .text(")");
        let built = if only {
            built
                .and("e.aggregate_type = ", Some(&*after.aggregate_type))
                .and("e.aggregate_id = ", Some(&*after.aggregate_id))
                .and("e.aggregate_sequence > ", Some(after.sequence))
        } else {
            built
                .after(after)
                .and("e.aggregate_type = ", of.aggregate_type.as_deref())
                .and("e.aggregate_id = ", of.aggregate_id.as_deref())
        };
        built
            .and("e.aggregate_sequence >= ", of.first_sequence)
            .and("e.aggregate_sequence <= ", of.last_sequence)
            .and("e.event_type = ", of.event_type.as_deref())
            .and("e.recorded_at >= ", of.recorded_from.map(|at| self.instant(at)))
            .and("e.recorded_at < ", of.recorded_until.map(|at| self.instant(at)))
            .text(" ORDER BY e.aggregate_type, e.aggregate_id, e.aggregate_sequence LIMIT ")
            .value(most)
            .done()
    }
}
