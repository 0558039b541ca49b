//! Taking old rows away: whose turn it is, which rows may go, and how they go.

use sea_orm::{DatabaseConnection, DbErr, QueryResult, Value};
use uuid::Uuid;

use super::Dialect;
#[cfg(feature = "mysql")]
use super::mysql;
#[cfg(feature = "postgres")]
use super::postgres;
#[cfg(feature = "sqlite")]
use super::sqlite;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use crate::db::autocommit;
use crate::{db::StoreError, store::cleanup::lease::Term};

/// Work that one does for all, kept in a table of duties.
#[derive(Debug)]
pub(crate) struct DutyTexts {
    /// duty; makes its row if there is none
    pub(crate) ensure: &'static str,
    /// duty → fence, `due_in` and `held_for` in ms, live, `retention_ms`; not due, held or said: negative or null
    pub(crate) look: &'static str,
    /// duty, owner, ttl in ms, fence that was seen
    pub(crate) claim: &'static str,
    /// duty, owner, fence, ttl in ms
    pub(crate) renew: &'static str,
    /// duty, owner, fence, ms until it is due again
    pub(crate) finish: &'static str,
}

#[derive(Debug)]
pub(crate) struct CleanupTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    pub(crate) inbox_up: &'static str,
    pub(crate) inbox_down: &'static str,
    pub(crate) log_duty: DutyTexts,
    pub(crate) inbox_duty: DutyTexts,
    /// keeps in ms, cursor (two values), most → event id, at, tie, goes
    pub(crate) log_window: &'static str,
    /// event ids → the columns of the log, then those of publication and repair
    pub(crate) log_rows: &'static str,
    /// consumer, horizon in ms, cursor (two values), most → event id, at, tie, goes
    pub(crate) inbox_window: &'static str,
    /// consumer, horizon in ms, event ids, owner, fence
    pub(crate) inbox_delete: &'static str,
}

/// A place between two rows of one age.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    pub(crate) at: Value,
    pub(crate) tie: Value,
}

impl Dialect {
    pub(crate) fn cleanup(self) -> &'static CleanupTexts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &mysql::cleanup::TEXTS,
            #[cfg(feature = "postgres")]
            Self::Postgres => &postgres::cleanup::TEXTS,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &sqlite::cleanup::TEXTS,
        }
    }

    /// Before every row.
    pub(crate) fn first_cursor(self) -> Cursor {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::cleanup::first_cursor(),
            #[cfg(feature = "postgres")]
            Self::Postgres => postgres::cleanup::first_cursor(),
            #[cfg(feature = "sqlite")]
            Self::Sqlite => sqlite::cleanup::first_cursor(),
        }
    }

    /// Behind this row of a window.
    pub(crate) fn cursor(self, row: &QueryResult) -> Result<Cursor, DbErr> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::cleanup::cursor(row),
            #[cfg(feature = "postgres")]
            Self::Postgres => postgres::cleanup::cursor(row),
            #[cfg(feature = "sqlite")]
            Self::Sqlite => sqlite::cleanup::cursor(row),
        }
    }

    /// Deletes those of these inbox rows that may go, and what became of their events' calls, if the duty is still this
    /// one's; how many.
    pub(crate) async fn delete_inbox(
        self,
        db: &DatabaseConnection,
        consumer: &str,
        horizon_ms: i64,
        ids: &[Uuid],
        term: &Term,
    ) -> Result<u64, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::cleanup::delete_inbox(db, consumer, horizon_ms, ids, term).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => {
                let owner = term.owner.as_str();
                let values: [Value; 5] =
                    [consumer.into(), horizon_ms.into(), self.uuids(ids), owner.into(), term.fence.into()];
                // First: without its inbox row nobody would find what belongs to an event.
                autocommit::execute(db, &self.statement(self.effects().forget, values.clone())).await?;
                autocommit::execute(db, &self.statement(self.cleanup().inbox_delete, values)).await
            }
        }
    }

    /// Deletes those of these events that may go, with what was written beside them, if the duty is still this one's;
    /// how many. One statement decides which.
    pub(crate) async fn delete_log(
        self,
        db: &DatabaseConnection,
        retention_ms: i64,
        ids: &[Uuid],
        term: &Term,
    ) -> Result<u64, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::cleanup::delete_log(db, retention_ms, ids, term).await,
            #[cfg(feature = "postgres")]
            Self::Postgres => postgres::cleanup::delete_log(db, retention_ms, ids, term).await,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => sqlite::cleanup::delete_log(db, retention_ms, ids, term).await,
        }
    }
}
