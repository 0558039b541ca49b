//! Whether one event is published: it stands in the log, and no more in the queue.

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    store::dialect::Dialect,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Pending,
    Published,
    /// Neither log nor queue has it.
    Absent,
}

/// The log is asked first: what commits between the two questions is in the queue by the second.
pub(crate) async fn standing(db: &DatabaseConnection, event_id: Uuid) -> Result<Standing, StoreError> {
    let dialect = Dialect::of(db)?;
    let texts = dialect.confirm();
    let id = dialect.uuid(event_id);
    let is_logged = autocommit::query_one(db, &dialect.statement(texts.is_logged, [id.clone()])).await?.is_some();
    let is_pending = autocommit::query_one(db, &dialect.statement(texts.is_pending, [id])).await?.is_some();
    Ok(match (is_pending, is_logged) {
        (true, _) => Standing::Pending,
        (false, true) => Standing::Published,
        (false, false) => Standing::Absent,
    })
}
