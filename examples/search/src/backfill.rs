//! A one-off job that emits an event for every existing customer, and resumes after a crash.

use std::time::Duration;

use anyhow::{Result, ensure};
use outbox_runtime::{Tx, aggregate::Page};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, EntityTrait as _};

use crate::{
    customer::{self, Customer},
    index::{self, statement},
};

pub const SCHEMA: &str = "CREATE TABLE backfills (name TEXT PRIMARY KEY, last_key INTEGER NOT NULL)";

pub async fn run(db: &DatabaseConnection) -> Result<()> {
    let last_key = stored_key(db).await?;
    let _progress = Customer::modify_each(db, customer::Entity::find(), Customer::emit_snapshot)
        .page_size(50)
        .pause(Duration::from_millis(150))
        .resume_after(last_key)
        .before_commit(store_key)
        .await?;
    Ok(())
}

/// Returns the last key of the last committed page.
pub async fn stored_key(db: &DatabaseConnection) -> Result<Option<i32>> {
    let query = statement("SELECT last_key FROM backfills WHERE name = ?", [index::NAME.into()]);
    let row = db.query_one_raw(query).await?;
    Ok(row.map(|row| row.try_get_by_index::<i32>(0)).transpose()?)
}

/// Stores the key together with the page's events, so that a crash neither repeats nor omits a page.
async fn store_key(page: Page<i32>, tx: &Tx) -> Result<()> {
    // The index needs every customer, and a resumed job would not return to a rejected one.
    ensure!(page.rejections.is_empty(), "failed to emit snapshots: {:?}", page.rejections);
    let sql = "INSERT INTO backfills (name, last_key) VALUES (?, ?)
               ON CONFLICT (name) DO UPDATE SET last_key = excluded.last_key WHERE backfills.last_key = ?";
    let upsert = statement(sql, [index::NAME.into(), page.last_key.into(), page.previous_key.into()]);
    let stored = tx.execute_raw(upsert).await?;
    ensure!(stored.rows_affected() == 1, "another process is running this backfill");
    Ok(())
}
