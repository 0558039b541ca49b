//! A monthly revenue report that is replaced in one deployment, without interrupting reads.
//!
//! Fixing a handler does not correct the rows that it has written. The fix is therefore a projection with a new name
//! and a new table, which starts at the beginning of the log while the old release keeps serving.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection,
    sea_query::{ColumnDef, Expr, ExprTrait as _, OnConflict, Query, Table},
};

use crate::customer::PurchaseMade;

/// The name of the faulty projection, and of its table.
pub const OLD: &str = "revenue_v1";
/// The name of its replacement, and of that one's table.
pub const NEW: &str = "revenue_v2";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Total {
    pub purchases: i64,
    pub cents: i64,
}

/// Totals by month, such as `1997-01`.
pub type Report = BTreeMap<String, Total>;

pub fn configure_old(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.table(OLD).on(add_whole_dollars).batch_size(64)
}

/// Configures the replacement. The release with the fix runs only this projection, and reads only its table.
pub fn configure_new(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.table(NEW).on(add_exact_amount).batch_size(64)
}

/// Waits until the new table has been filled for the first time. The fixed release must not read it earlier.
pub async fn wait_until_filled(db: &DatabaseConnection) -> Result<()> {
    while !Projection::has_caught_up_once(db, NEW).await? {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Adds a purchase with a deliberate bug: the cents are dropped.
async fn add_whole_dollars(purchase: PurchaseMade, _: Delivery, tx: &Tx) -> Result<()> {
    add(tx, OLD, PurchaseMade { cents: purchase.cents / 100 * 100, ..purchase }).await
}

async fn add_exact_amount(purchase: PurchaseMade, _: Delivery, tx: &Tx) -> Result<()> {
    add(tx, NEW, purchase).await
}

async fn add(tx: &Tx, table: &'static str, PurchaseMade { date, cents, .. }: PurchaseMade) -> Result<()> {
    let increment = OnConflict::column("month")
        .value("purchases", Expr::col((table, "purchases")).add(1))
        .value("cents", Expr::col((table, "cents")).add(cents))
        .to_owned();
    let upsert = Query::insert()
        .into_table(table)
        .columns(["month", "purchases", "cents"])
        .values([date.format("%Y-%m").to_string().into(), 1_i64.into(), cents.into()])?
        .on_conflict(increment)
        .to_owned();
    tx.execute(&upsert).await?;
    Ok(())
}

pub async fn read(db: &DatabaseConnection, table: &'static str) -> Result<Report> {
    let select = Query::select().columns(["month", "purchases", "cents"]).from(table).to_owned();
    let mut report = Report::new();
    for row in db.query_all(&select).await? {
        let total = Total { purchases: row.try_get("", "purchases")?, cents: row.try_get("", "cents")? };
        report.insert(row.try_get("", "month")?, total);
    }
    Ok(report)
}

/// Creates the table of one version. A real application would use a migration.
pub async fn create_table(db: &DatabaseConnection, table: &'static str) -> Result<()> {
    let create = Table::create()
        .table(table)
        .col(ColumnDef::new("month").string_len(7).not_null().primary_key())
        .col(ColumnDef::new("purchases").big_integer().not_null())
        .col(ColumnDef::new("cents").big_integer().not_null())
        .to_owned();
    db.execute(&create).await?;
    Ok(())
}
