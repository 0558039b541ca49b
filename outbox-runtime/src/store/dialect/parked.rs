//! Repairs of events that a consumer has parked.

#[cfg(feature = "mysql")]
mod mysql;

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, Value};

use super::Dialect;
use crate::db::StoreError;

/// Statements that begin with consumer and event id.
#[derive(Debug)]
pub(crate) struct ParkedTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    /// An index of those that do not wait behind another: there may be a million of the others.
    pub(crate) heads_up: &'static str,
    pub(crate) heads_down: &'static str,
    /// consumer, after id, most
    pub(crate) list: &'static str,
    pub(crate) get: &'static str,
    pub(crate) retry: &'static str,
    /// consumer, aggregate type or null; for [`Dialect::make_due`]
    pub(crate) retry_all: &'static str,
    /// and envelope
    pub(crate) replace: &'static str,
    /// and repair id, kind, who, why, replacement or null
    pub(crate) note: &'static str,
    /// and type, id, sequence → another event with that number
    pub(crate) twin: &'static str,
}

/// With the last sequence that was applied.
macro_rules! parked {
    () => {
        "SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason, attempt_count, last_error, \
           since, (SELECT p.last_sequence FROM consumer_positions p WHERE p.consumer_name = consumer_parked.consumer_name \
             AND p.aggregate_type = consumer_parked.aggregate_type \
             AND p.aggregate_id = consumer_parked.aggregate_id) AS applied \
         FROM consumer_parked WHERE consumer_name = "
    };
}

/// Parameters, the instant of the statement, and the type of text in a CAST.
macro_rules! texts {
    ($dir:literal, $one:literal, $two:literal, $three:literal, $four:literal, $five:literal, $six:literal, $seven:literal, $now:expr, $text:literal) => {
        ParkedTexts {
            up: include_str!(concat!($dir, "/consumer_repairs_up.sql")),
            down: "DROP TABLE IF EXISTS consumer_repairs",
            heads_up: "CREATE INDEX consumer_parked_heads ON consumer_parked (consumer_name, reason, since) \
                 WHERE reason <> 'behind_parked'",
            heads_down: "DROP INDEX consumer_parked_heads",
            list: concat!(
                parked!(),
                $one,
                " AND reason <> 'behind_parked' AND event_id > ",
                $two,
                " ORDER BY event_id LIMIT ",
                $three
            ),
            get: concat!(
                parked!(),
                $one,
                " AND event_id = ",
                $two,
                " AND reason <> 'behind_parked'"
            ),
            retry: concat!(
                "UPDATE consumer_parked SET attempt_count = 0, retry_at = ",
                $now,
                ", \
                   reason = CASE WHEN reason = 'quarantined' THEN 'failing' ELSE reason END \
                 WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two,
                " AND reason <> 'behind_parked'"
            ),
            retry_all: concat!(
                "UPDATE consumer_parked SET attempt_count = 0, retry_at = ",
                $now,
                ", reason = 'failing' \
                 WHERE consumer_name = ",
                $one,
                " AND reason = 'quarantined' \
                   AND (CAST(",
                $two,
                " AS ",
                $text,
                ") IS NULL OR aggregate_type = ",
                $two,
                ")"
            ),
            replace: concat!(
                "UPDATE consumer_parked SET envelope = ",
                $three,
                ", attempt_count = 0, retry_at = ",
                $now,
                ", \
                   reason = 'failing' WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two
            ),
            note: concat!(
                "INSERT INTO consumer_repairs (repair_id, consumer_name, event_id, kind, original, who, why, replacement) \
                 SELECT ",
                $three,
                ", consumer_name, event_id, ",
                $four,
                ", envelope, ",
                $five,
                ", ",
                $six,
                ", ",
                $seven,
                " FROM consumer_parked WHERE consumer_name = ",
                $one,
                " AND event_id = ",
                $two
            ),
            twin: concat!(
                "SELECT event_id FROM consumer_parked WHERE consumer_name = ",
                $one,
                " AND event_id <> ",
                $two,
                " AND aggregate_type = ",
                $three,
                " AND aggregate_id = ",
                $four,
                " AND aggregate_sequence = ",
                $five,
                " LIMIT 1"
            ),
        }
    };
}

#[cfg(feature = "postgres")]
const POSTGRES: ParkedTexts = texts!("postgres", "$1", "$2", "$3", "$4", "$5", "$6", "$7", "clock_timestamp()", "text");
#[cfg(feature = "sqlite")]
const SQLITE: ParkedTexts = texts!(
    "sqlite",
    "?1",
    "?2",
    "?3",
    "?4",
    "?5",
    "?6",
    "?7",
    "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000",
    "text"
);
#[cfg(feature = "mysql")]
const MYSQL: ParkedTexts = ParkedTexts {
    heads_up: "ALTER TABLE consumer_parked ADD INDEX consumer_parked_heads (reason, consumer_name, since)",
    heads_down: "ALTER TABLE consumer_parked DROP INDEX consumer_parked_heads",
    retry_all: "SELECT event_id FROM consumer_parked WHERE consumer_name = ?1 AND reason = 'quarantined' \
        AND (CAST(?2 AS char) IS NULL OR aggregate_type = ?2) FOR UPDATE SKIP LOCKED",
    ..texts!("mysql", "?1", "?2", "?3", "?4", "?5", "?6", "?7", "UTC_TIMESTAMP(6)", "char")
};

/// Consumer, type, id → a row unless somebody else has locked it; a row if there is one.
macro_rules! position {
    ($one:literal, $two:literal, $three:literal) => {
        [position!($one, $two, $three, " FOR UPDATE SKIP LOCKED"), position!($one, $two, $three, "")]
    };
    ($one:literal, $two:literal, $three:literal, $lock:literal) => {
        concat!(
            "SELECT last_sequence FROM consumer_positions WHERE consumer_name = ",
            $one,
            " AND aggregate_type = ",
            $two,
            " AND aggregate_id = ",
            $three,
            $lock
        )
    };
}

impl Dialect {
    /// Whether another transaction has locked the position of an aggregate: consumer, type, id. If not, this one has.
    pub(crate) async fn is_taken(self, tx: &impl ConnectionTrait, values: Vec<Value>) -> Result<bool, DbErr> {
        let [free, any] = match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => position!("?1", "?2", "?3"),
            #[cfg(feature = "postgres")]
            Self::Postgres => position!("$1", "$2", "$3"),
            // One transaction writes at a time.
            #[cfg(feature = "sqlite")]
            Self::Sqlite => return Ok(false),
        };
        Ok(tx.query_one_raw(self.statement(free, values.clone())).await?.is_none()
            && tx.query_one_raw(self.statement(any, values)).await?.is_some())
    }

    /// Runs [`ParkedTexts::retry_all`] or [`Texts::resume_newer`](super::Texts::resume_newer); how many events are due now.
    pub(crate) async fn make_due(
        self,
        db: &DatabaseConnection,
        text: &str,
        values: Vec<Value>,
    ) -> Result<u64, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::make_due(db, text, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => crate::db::autocommit::execute(db, &self.statement(text, values)).await,
        }
    }

    pub(crate) fn parked(self) -> &'static ParkedTexts {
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
