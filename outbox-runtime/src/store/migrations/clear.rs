//! Returns the tables to their state after a migration, for tests.

use sea_orm::{ConnectionTrait as _, DatabaseConnection};

use super::{
    schema::{DEFAULT_LANES, Schema},
    script,
};
use crate::db::{Decode as _, Dialect, StoreError, TxError, begin, read_committed};

pub(crate) async fn clear_tables(db: &DatabaseConnection, schemas: &[Schema]) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(db)).await?;
    for &schema in schemas {
        let meta = schema.meta_table();
        // The application's migrations may have declared aggregates that only SQL appends to.
        for &table in schema.tables() {
            if table != meta && table != "outbox_aggregates" {
                tx.execute_unprepared(&format!("DELETE FROM {table}")).await?;
            }
        }
        let mut lanes = DEFAULT_LANES;
        if schema == Schema::Outbox {
            let row = tx.query_one_raw(dialect.statement("SELECT lanes FROM outbox_meta", [])).await?;
            lanes = row.decode::<i32>()?.and_then(|stored| u16::try_from(stored).ok()).unwrap_or(lanes);
            tx.execute_unprepared(&script::lane_rows(lanes)).await?;
        }
        let row = tx.query_one_raw(dialect.statement(format!("SELECT 1 FROM {meta}"), [])).await?;
        if row.is_none() {
            tx.execute_unprepared(&script::current_meta_row(schema, dialect, lanes)).await?;
        }
    }
    tx.commit().await.map_err(|error| StoreError::Tx(TxError::from_commit(error)))
}
