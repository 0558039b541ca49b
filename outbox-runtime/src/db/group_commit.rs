//! Commits the periodic writes of a process together on SQLite, where every commit waits for the disk.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement};

use super::{
    autocommit,
    batch::{self, Replies, Request},
    error::{StoreError, TxError},
    transaction::guard::{begin, default_options},
};

/// Returns the number of affected rows after the commit, or `None` if the caller must run the statement itself.
///
/// The caller must not hold a connection.
pub(crate) async fn execute(db: &DatabaseConnection, statement: Statement) -> Option<u64> {
    batch::submit(db, GroupedWrite(statement)).await
}

/// Runs a periodic write, on SQLite together with the others. Returns the number of affected rows.
pub(crate) async fn execute_chore(db: &DatabaseConnection, statement: &Statement) -> Result<u64, StoreError> {
    if statement.db_backend == DbBackend::Sqlite
        && let Some(rows) = execute(db, statement.clone()).await
    {
        return Ok(rows);
    }
    autocommit::execute(db, statement).await
}

struct GroupedWrite(Statement);

impl Request for GroupedWrite {
    type Reply = u64;

    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, u64> {
        Box::pin(async move {
            let tx = begin(db, default_options(db)).await?;
            let mut counts = Vec::new();
            for Self(statement) in requests {
                let result = tx.execute_raw(statement.clone()).await;
                match result {
                    Ok(result) => counts.push(Some(result.rows_affected())),
                    Err(error) => {
                        tx.abort().await;
                        return Err(StoreError::Db(error));
                    }
                }
            }
            tx.commit().await.map_err(TxError::from_commit)?;
            Ok(counts)
        })
    }
}
