//! Every hand-written SQL statement, one file per database.
//!
//! Most statements differ in their text only: [`Texts`] holds those, with the parameters in the same order on
//! every database. What differs in shape is a function of the same name in each file.

mod any_order;
mod backlog;
mod batch;
pub(crate) mod cleanup;
mod confirm;
pub(crate) mod doctor;
mod effects;
mod heads;
mod marking;
#[cfg(feature = "mysql")]
mod mysql;
mod next;
#[cfg(feature = "postgres")]
pub(crate) mod notify;
mod parked;
#[cfg(feature = "testing")]
pub(crate) mod passing;
#[cfg(feature = "postgres")]
mod postgres;
mod rebuild;
mod refill;
mod release;
mod repair;
mod replay;
mod requests;
mod room;
mod schedule;
#[cfg(feature = "sqlite")]
mod sqlite;
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "only metrics show sizes"))]
mod survey;

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{
    AccessMode, ColIdx, ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, IsolationLevel,
    QueryResult, Statement, Value,
};
use uuid::Uuid;

use super::outbox::{
    append::NewEvent,
    lanes::Lease,
    pending::{Doubt, LaneRead, Published},
};
use crate::db::StoreError;

/// Answers an error inside an aborted `PostgreSQL` transaction and nothing elsewhere.
pub(crate) const PROBE: &str = "SELECT 1";
/// Around a joined save, with [`Dialect::savepoint`], where a failed statement does not end the transaction.
pub(crate) const RELEASE: &str = "RELEASE SAVEPOINT outbox_save";
pub(crate) const ROLLBACK_TO: &str = "ROLLBACK TO SAVEPOINT outbox_save";
/// The driver's on `SQLite`, before its number.
pub(crate) const LEVEL: &str = "SAVEPOINT _sqlx_savepoint_";

/// A program that is frozen inside a transaction which locks lanes would keep them from all others: `PostgreSQL` ends it.
pub(crate) const PATIENCE: &str = "SET LOCAL idle_in_transaction_session_timeout = '10s'";

/// Limits how long a relay session may stay idle in a transaction or wait for a row lock, in seconds.
///
/// `MySQL` has no idle timeout specific to transactions. Its `wait_timeout` also closes idle pooled connections.
#[cfg(feature = "mysql")]
pub(crate) const MYSQL_SESSION_TIMEOUTS: &str =
    "SET /*M! idle_transaction_timeout=10, */ /*!80000 wait_timeout=10, */ innodb_lock_wait_timeout=3";

/// Makes an open `PostgreSQL` transaction fail, so that COMMIT stores nothing of a save that failed half-way.
pub(crate) const POISON: &str = "DO $$ BEGIN RAISE EXCEPTION 'an aggregate was saved half-way: roll back'; END $$";

/// The first words in a `PostgreSQL` transaction behind a pooler that knows no prepared statements: those of other
/// programs on the same server would bear the same names.
pub(crate) fn characteristics(isolation: Option<IsolationLevel>, access: Option<AccessMode>) -> String {
    let isolation = isolation.map(|level| format!("; SET TRANSACTION ISOLATION LEVEL {level}"));
    let access = access.map(|mode| format!("; SET TRANSACTION {mode}"));
    format!("DEALLOCATE ALL{}{}", isolation.unwrap_or_default(), access.unwrap_or_default())
}

/// Statements that differ in their text only. Instants are computed by the database.
#[derive(Debug)]
pub(crate) struct Texts {
    pub(crate) outbox_up: &'static str,
    pub(crate) outbox_down: &'static str,
    pub(crate) inbox_up: &'static str,
    pub(crate) inbox_down: &'static str,
    pub(crate) holds_up: &'static str,
    pub(crate) holds_down: &'static str,
    /// lanes
    pub(crate) fill_meta: &'static str,
    /// first lane after the last
    pub(crate) fill_lanes: &'static str,
    /// → a row with the table's name, or none
    pub(crate) find_meta: &'static str,
    pub(crate) meta: &'static str,
    /// event id
    pub(crate) event_exists: &'static str,

    /// relay, ttl in ms, how long it wants the log kept in ms or null
    pub(crate) heartbeat: &'static str,
    /// relay → live relays beside it
    pub(crate) live_relays: &'static str,
    /// age in ms
    pub(crate) forget_relays: &'static str,
    /// relay
    pub(crate) deregister: &'static str,
    /// relay, ttl in ms, most, lanes not wanted → lane, fence; on `MariaDB` most, lanes not wanted, in a transaction
    pub(crate) claim: &'static str,
    /// relay, ttl in ms, leases → lane, where the database can tell
    pub(crate) renew: &'static str,
    /// relay, leases
    pub(crate) release: &'static str,

    /// consumer, type, id, position to start from → last sequence
    pub(crate) lock_position: &'static str,
    /// consumer, type, id, sequence
    pub(crate) advance_position: &'static str,
    /// consumer, event id
    pub(crate) claim_event: &'static str,
    /// consumer, event id
    pub(crate) is_processed: &'static str,
    /// consumer, type, id → head of what is parked
    pub(crate) first_parked: &'static str,
    /// consumer, event id, type, id, sequence, envelope, reason, attempts, retry in ms or null, error
    pub(crate) park: &'static str,
    /// consumer, event id
    pub(crate) unpark: &'static str,
    /// consumer, event id, reason, attempts, retry in ms or null, error
    pub(crate) park_again: &'static str,
    /// consumer, most → type, id
    pub(crate) due: &'static str,
    /// consumer → ms until the next is due
    pub(crate) next_due: &'static str,
    /// consumer; for [`Dialect::make_due`]
    pub(crate) resume_newer: &'static str,

    /// relay, leases → lane; locked until the transaction ends
    pub(crate) lock_lanes: &'static str,
    /// name, id, lane, event id, sequence, state, attempts, retry in ms or null, error
    pub(crate) hold: &'static str,
    /// event ids
    pub(crate) flag: &'static str,
    /// name, id
    pub(crate) begin_release: &'static str,
    /// name, id, most
    pub(crate) unflag: &'static str,
    /// name, id, most
    pub(crate) advance_release: &'static str,
    /// name, id
    pub(crate) end_release: &'static str,
    /// lanes
    pub(crate) sweep: &'static str,
    /// event id
    pub(crate) retry_hold: &'static str,
    /// aggregate type or null, event type or null
    pub(crate) retry_holds: &'static str,
    /// event id → type and version if the log has it; a row only while it is pending
    pub(crate) stored_event: &'static str,
}

/// The database that a connection talks to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[cfg(feature = "mysql")]
    Mysql,
    #[cfg(feature = "postgres")]
    Postgres,
    #[cfg(feature = "sqlite")]
    Sqlite,
}

/// Calls the function of the dialect's file.
macro_rules! per_dialect {
    ($dialect:expr, $function:ident($($arg:expr),*)) => {
        match $dialect {
            #[cfg(feature = "mysql")]
            Dialect::Mysql => mysql::$function($($arg),*),
            #[cfg(feature = "postgres")]
            Dialect::Postgres => postgres::$function($($arg),*),
            #[cfg(feature = "sqlite")]
            Dialect::Sqlite => sqlite::$function($($arg),*),
        }
    };
    ($dialect:expr, await $function:ident($($arg:expr),*)) => {
        match $dialect {
            #[cfg(feature = "mysql")]
            Dialect::Mysql => mysql::$function($($arg),*).await,
            #[cfg(feature = "postgres")]
            Dialect::Postgres => postgres::$function($($arg),*).await,
            #[cfg(feature = "sqlite")]
            Dialect::Sqlite => sqlite::$function($($arg),*).await,
        }
    };
}

impl Dialect {
    pub(crate) fn of(db: &impl ConnectionTrait) -> Result<Self, StoreError> {
        match db.get_database_backend() {
            #[cfg(feature = "mysql")]
            DbBackend::MySql => Ok(Self::Mysql),
            #[cfg(feature = "postgres")]
            DbBackend::Postgres => Ok(Self::Postgres),
            #[cfg(feature = "sqlite")]
            DbBackend::Sqlite => Ok(Self::Sqlite),
            other => Err(StoreError::Backend(other)),
        }
    }

    pub(crate) fn texts(self) -> &'static Texts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &mysql::TEXTS,
            #[cfg(feature = "postgres")]
            Self::Postgres => &postgres::TEXTS,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &sqlite::TEXTS,
        }
    }

    pub(crate) fn statement(self, text: &str, values: impl IntoIterator<Item = Value>) -> Statement {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::statement(text, values),
            #[cfg(feature = "postgres")]
            Self::Postgres => Statement::from_sql_and_values(DbBackend::Postgres, text, values),
            #[cfg(feature = "sqlite")]
            Self::Sqlite => Statement::from_sql_and_values(DbBackend::Sqlite, text, values),
        }
    }

    /// The heartbeat's statement answers what `live_relays` asks, so that an idle relay sends one less.
    pub(crate) fn heartbeat_counts(self) -> bool {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres => true,
            #[allow(unreachable_patterns, reason = "a build for PostgreSQL alone")]
            _ => false,
        }
    }

    /// A failed statement leaves the transaction as usable as before, so two writes need a savepoint.
    pub(crate) fn goes_on_after_failure(self) -> bool {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => true,
            #[cfg(feature = "postgres")]
            Self::Postgres => false,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => true,
        }
    }

    /// A transaction can be told what it sees of others. Where it cannot, nobody else writes meanwhile.
    pub(crate) fn has_isolation_levels(self) -> bool {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => true,
            #[cfg(feature = "postgres")]
            Self::Postgres => true,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => false,
        }
    }

    /// Sets the savepoint of a joined save. After a deadlock there may be no transaction any more, and then `MariaDB`
    /// takes SAVEPOINT for nothing; going back to it at once fails.
    pub(crate) fn savepoint(self) -> &'static str {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => "SAVEPOINT outbox_save; ROLLBACK TO SAVEPOINT outbox_save",
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => "SAVEPOINT outbox_save",
        }
    }

    /// Where the database may end a transaction by itself after a failed statement: what it refuses while one is
    /// open, and what the driver is given to end where it was not refused.
    #[allow(clippy::unnecessary_wraps, reason = "of PostgreSQL there is none")]
    pub(crate) fn open_probe(self) -> Option<(&'static str, Option<&'static str>)> {
        match self {
            // BEGIN would commit.
            #[cfg(feature = "mysql")]
            Self::Mysql => Some(("SET TRANSACTION READ WRITE", None)),
            #[cfg(feature = "postgres")]
            Self::Postgres => None,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => Some(("BEGIN", Some(sqlite::LEVELS))),
        }
    }

    pub(crate) async fn fill_lanes(self, db: &impl ConnectionTrait, lanes: u16) -> Result<(), DbErr> {
        let lanes = i32::from(lanes);
        db.execute_raw(self.statement(self.texts().fill_meta, [lanes.into()])).await?;
        db.execute_raw(self.statement(self.texts().fill_lanes, [lanes.into()])).await.map(drop)
    }

    /// Numbers and stores the events; their sequences in the order given.
    pub(crate) async fn append(self, tx: &DatabaseTransaction, events: &[NewEvent]) -> Result<Vec<i64>, DbErr> {
        per_dialect!(self, await append(tx, events))
    }

    /// See [`pending::read`](super::outbox::pending::read).
    pub(crate) fn read(self, lanes: &[LaneRead], known: &[Uuid], most: i64, is_short: bool) -> Statement {
        per_dialect!(self, read(lanes, known, most, is_short))
    }

    /// See [`pending::reads_in_one_order`](super::outbox::pending::reads_in_one_order).
    pub(crate) fn reads_in_one_order(self) -> bool {
        match self {
            #[cfg(feature = "sqlite")]
            Self::Sqlite => true,
            #[cfg(any(feature = "mysql", feature = "postgres"))]
            _ => false,
        }
    }

    /// See [`pending::reads_one_snapshot`](super::outbox::pending::reads_one_snapshot).
    pub(crate) fn reads_one_snapshot(self) -> bool {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => false,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => true,
        }
    }

    /// See [`pending::blocked`](super::outbox::pending::blocked).
    pub(crate) fn blocked(self, doubts: &[Doubt]) -> Statement {
        per_dialect!(self, blocked(doubts))
    }

    /// Deletes the pending rows of published events whose lane is still held at its fence; those lanes.
    pub(crate) async fn mark(
        self,
        db: &DatabaseConnection,
        relay: &str,
        leases: &[Lease],
        published: &[Published],
    ) -> Result<Vec<i16>, StoreError> {
        per_dialect!(self, await mark(db, relay, leases, published))
    }

    /// Runs [`Texts::claim`]; its rows.
    pub(crate) async fn claim(
        self,
        db: &DatabaseConnection,
        values: [Value; 4],
    ) -> Result<Vec<QueryResult>, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::claim(db, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => {
                let statement = self.statement(self.texts().claim, values);
                crate::db::autocommit::query_all(db, || statement.clone()).await
            }
        }
    }

    /// Runs [`Texts::renew`]; its rows.
    pub(crate) async fn renew(
        self,
        db: &DatabaseConnection,
        values: [Value; 4],
    ) -> Result<Vec<QueryResult>, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::renew(db, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => {
                let statement = self.statement(self.texts().renew, values);
                crate::db::autocommit::query_all(db, || statement.clone()).await
            }
        }
    }

    /// Runs [`Texts::lock_position`]; the last sequence.
    pub(crate) async fn lock_position(self, tx: &impl ConnectionTrait, values: Vec<Value>) -> Result<i64, DbErr> {
        let statement = self.statement(self.texts().lock_position, values);
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => {
                let last = tx.execute_raw(statement).await?.last_insert_id();
                i64::try_from(last).map_err(|_| DbErr::Custom(format!("consumer_positions holds {last}")))
            }
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => {
                let row = tx.query_one_raw(statement).await?;
                row.ok_or_else(|| DbErr::Custom("consumer_positions returned no row".into()))?
                    .try_get("", "last_sequence")
            }
        }
    }

    /// Two values: lanes and fences.
    pub(crate) fn leases(self, leases: &[Lease]) -> [Value; 2] {
        per_dialect!(self, leases(leases))
    }
    pub(crate) fn lanes(self, lanes: &[i16]) -> Value {
        per_dialect!(self, lanes(lanes))
    }
    pub(crate) fn uuids(self, ids: &[Uuid]) -> Value {
        per_dialect!(self, uuids(ids))
    }
    pub(crate) fn uuid(self, id: Uuid) -> Value {
        per_dialect!(self, uuid(id))
    }
    pub(crate) fn get_uuid(self, row: &QueryResult, column: impl ColIdx) -> Result<Uuid, DbErr> {
        per_dialect!(self, get_uuid(row, column))
    }
    pub(crate) fn get_timestamp(self, row: &QueryResult, column: impl ColIdx) -> Result<DateTime<Utc>, DbErr> {
        per_dialect!(self, get_timestamp(row, column))
    }
}

/// Whole milliseconds, as statements take durations; ten years at most, which every database can add to its clock.
pub(crate) fn millis(duration: Duration) -> i64 {
    const TEN_YEARS: i64 = 10 * 365 * 24 * 3_600 * 1_000;
    i64::try_from(duration.as_millis()).unwrap_or(TEN_YEARS).min(TEN_YEARS)
}
