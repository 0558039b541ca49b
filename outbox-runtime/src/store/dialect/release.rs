//! Letting go what waits behind a published head, or behind nothing.

use sea_orm::{DatabaseTransaction, DbErr, Value};

use super::Dialect;
#[cfg(feature = "mysql")]
use super::mysql;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use crate::db::plans;

impl Dialect {
    /// Name, id, most: the next of the flagged rows are not held any more.
    pub(crate) async fn unflag(self, tx: &DatabaseTransaction, values: Vec<Value>) -> Result<(), DbErr> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::release::unflag(tx, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => plans::execute(tx, self.statement(self.texts().unflag, values)).await.map(drop),
        }
    }

    /// Lanes: flagged rows that no hold stands for are not held any more; their number.
    pub(crate) async fn sweep(self, tx: &DatabaseTransaction, values: Vec<Value>) -> Result<u64, DbErr> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::release::sweep(tx, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => Ok(plans::execute(tx, self.statement(self.texts().sweep, values)).await?.rows_affected()),
        }
    }

    /// Name, id: the hold is gone, unless rows behind it are flagged. Whether it is.
    pub(crate) async fn end_release(self, tx: &DatabaseTransaction, values: Vec<Value>) -> Result<bool, DbErr> {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => mysql::release::end(tx, values).await,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => Ok(plans::execute(tx, self.statement(self.texts().end_release, values)).await?.rows_affected() > 0),
        }
    }
}
