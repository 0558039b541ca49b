//! Time that passes for the tables only.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::dialect::{Dialect, passing::INSTANTS};
use crate::{
    db::{StoreError, autocommit},
    notify::signal,
};

/// Those who wait for a time look again at once, if they run in this process.
pub(crate) async fn pass(db: &DatabaseConnection, by: Duration) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    for (table, columns) in INSTANTS {
        if autocommit::query_one(db, &dialect.finds_table(table)).await?.is_some() {
            autocommit::execute(db, &dialect.moves_back(table, columns, by)).await?;
        }
    }
    signal::repaired();
    Ok(())
}
