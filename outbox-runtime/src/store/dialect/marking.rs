//! CompletionOptions that leaves a trace of the publication, or takes the log row with it.

use sea_orm::DatabaseConnection;

use super::Dialect;
#[cfg(feature = "mysql")]
use super::mysql;
#[cfg(feature = "postgres")]
use super::postgres;
#[cfg(feature = "sqlite")]
use super::sqlite;
use crate::{
    db::StoreError,
    retention::policy::CompletionOptions,
    store::outbox::{lanes::Lease, pending::Published},
};

impl Dialect {
    /// As [`Dialect::mark`], and what `marking` says of each row that was deleted.
    pub(crate) async fn mark_with(
        self,
        db: &DatabaseConnection,
        relay: &str,
        leases: &[Lease],
        published: &[Published],
        marking: CompletionOptions,
    ) -> Result<Vec<i16>, StoreError> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::marking::mark(db, relay, leases, published, marking).await,
            #[cfg(feature = "postgres")]
            Self::Postgres => postgres::marking::mark(db, relay, leases, published, marking).await,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => sqlite::marking::mark(db, relay, leases, published, marking).await,
        }
    }
}
