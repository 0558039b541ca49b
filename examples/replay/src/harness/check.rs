//! Compares the read models with the input file, and the leaderboard with its rebuild.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use outbox_runtime::{
    Service,
    admin::{Rebuild, RebuildReport},
};
use sea_orm::{DatabaseConnection, EntityTrait as _, QueryOrder as _, sea_query::Expr};

use super::{AUDIT, catch_up};
use crate::{
    input::Purchase,
    leaderboard,
    revenue::{self, NEW, Report},
};

/// Reads the new table as soon as the fixed release may. Fails if it lacks one of the `earlier` purchases, which
/// precede the rollout. Later ones may lag, as in any read model.
pub async fn check_first_read(db: &DatabaseConnection, earlier: &[Purchase]) -> Result<()> {
    revenue::wait_until_filled(db).await?;
    let report = revenue::read(db, NEW).await?;
    for (month, minimum) in &expected_revenue(earlier) {
        let total = report.get(month).copied().unwrap_or_default();
        ensure!(
            total.purchases >= minimum.purchases && total.cents >= minimum.cents,
            "a read of {NEW} saw a partial model: {month} has {total:?}, expected at least {minimum:?}"
        );
    }
    Ok(())
}

pub async fn compare_revenue(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let new = revenue::read(db, NEW).await?;
    let all = expected_revenue(purchases);
    for (name, report) in [(NEW, &new), ("input file", &all)] {
        let cents: i64 = report.values().map(|total| total.cents).sum();
        println!("{name}: {} purchases, ${}.{:02}", count(report), cents / 100, cents % 100);
    }
    ensure!(new == all, "{NEW} differs from the input file: {new:?}, expected {all:?}");
    Ok(())
}

/// Checks that the leaderboard has every purchase, and that another order would have given other points.
pub async fn compare_leaderboard(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let live = read_leaderboard(db).await?;
    let by_date = expected_leaderboard(purchases)?;
    let amount = |row: &leaderboard::Model| (row.customer, row.spent_cents);
    let has_same_amounts = live.iter().map(amount).eq(by_date.iter().map(amount));
    ensure!(has_same_amounts, "the amounts in the leaderboard differ from the input file");
    let changed = live.iter().zip(&by_date).filter(|(one, other)| one.points != other.points).count();
    ensure!(changed > 0, "the order of the writers did not affect the leaderboard");
    println!("leaderboard: all amounts match; in order of date, {changed} customers would have other points");
    Ok(())
}

pub async fn compare_rebuild(db: &DatabaseConnection) -> Result<()> {
    let live = read_leaderboard(db).await?;
    // Otherwise a rebuild that changes nothing would pass.
    leaderboard::Entity::update_many().col_expr(leaderboard::Column::Points, Expr::value(-1_i64)).exec(db).await?;
    let service = Service::builder(db.clone()).projection(leaderboard::NAME, leaderboard::configure_new);
    let service = service.start().await?;
    catch_up(db, leaderboard::NAME).await?;
    let report = service.run_until(Rebuild::new(leaderboard::NAME).run(db, AUDIT)).await??;
    ensure!(report == RebuildReport::default(), "the rebuild did not apply every event as it was saved: {report:?}");

    let rebuilt = read_leaderboard(db).await?;
    ensure!(rebuilt.len() == live.len(), "the rebuild has {} rows, expected {}", rebuilt.len(), live.len());
    for (rebuilt, live) in rebuilt.iter().zip(&live) {
        ensure!(rebuilt == live, "the rebuild has {rebuilt:?}, but live delivery gave {live:?}");
    }
    println!("all {} rows are identical", live.len());
    Ok(())
}

/// Returns whether version 2 has written to the leaderboard. Version 1 writes only whole dollars.
pub async fn has_cents(db: &DatabaseConnection) -> Result<bool> {
    Ok(read_leaderboard(db).await?.iter().any(|row| row.spent_cents % 100 != 0))
}

pub async fn read_leaderboard(db: &DatabaseConnection) -> Result<Vec<leaderboard::Model>> {
    Ok(leaderboard::Entity::find().order_by_asc(leaderboard::Column::Customer).all(db).await?)
}

/// Returns the number of purchases in a revenue table.
pub async fn count_applied(db: &DatabaseConnection, table: &'static str) -> Result<i64> {
    Ok(count(&revenue::read(db, table).await?))
}

fn count(report: &Report) -> i64 {
    report.values().map(|total| total.purchases).sum()
}

fn expected_revenue(purchases: &[Purchase]) -> Report {
    let mut report = Report::new();
    for purchase in purchases {
        let total = report.entry(purchase.date.format("%Y-%m").to_string()).or_default();
        total.purchases += 1;
        total.cents += purchase.cents;
    }
    report
}

/// Computes the leaderboard for the purchases in the given order.
fn expected_leaderboard(purchases: &[Purchase]) -> Result<Vec<leaderboard::Model>> {
    let mut rows: BTreeMap<i32, leaderboard::Model> = BTreeMap::new();
    for &Purchase { customer, cents, .. } in purchases {
        let (before, points) = rows.get(&customer).map_or((0, 0), |row| (row.spent_cents, row.points));
        let after = before + cents;
        let overtaken = rows.values().filter(|row| before < row.spent_cents && row.spent_cents < after).count();
        let points = points + i64::try_from(overtaken)?;
        rows.insert(customer, leaderboard::Model { customer, spent_cents: after, points });
    }
    Ok(rows.into_values().collect())
}
