//! Compares the read models with the input file, and the leaderboard with its rebuild.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use outbox_runtime::{Projection, consumer::RebuildReport};
use sea_orm::{DatabaseConnection, EntityTrait as _, QueryOrder as _, sea_query::Expr};
use tokio::time::sleep;

use super::POLL_INTERVAL;
use crate::{
    input::Purchase,
    leaderboard,
    revenue::{self, NEW, OLD, Report},
};

/// Reads the report continuously, until it comes from the new table and has `all` purchases. Fails if a read lacks one
/// of the `earlier` purchases, which precede the rollout.
pub async fn watch_reads(db: &DatabaseConnection, earlier: &[Purchase], all: &[Purchase]) -> Result<()> {
    let earlier = expected_revenue(earlier);
    let total = i64::try_from(all.len())?;
    let mut previous = OLD;
    let mut reads = 0;
    let mut reads_in_catch_up = 0;
    loop {
        let table = revenue::current_table(db).await?;
        check_complete(table, &revenue::read(db, table).await?, &earlier)?;
        let applied = count_applied(db, NEW).await?;
        reads += 1;
        reads_in_catch_up += u32::from((1..count(&earlier)).contains(&applied));
        if table != previous {
            ensure!(table == NEW, "reads switched back to {OLD}");
            println!("reads switched to {NEW} at {applied} purchases");
            previous = table;
        }
        if table == NEW && applied >= total {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    ensure!(reads_in_catch_up > 0, "no read overlapped the catch-up");
    println!("none of {reads} reads saw a partial model; {reads_in_catch_up} ran during the catch-up");
    Ok(())
}

/// Fails if a month lacks purchases from before the deployment. Later ones may lag, as in any read model.
fn check_complete(table: &str, report: &Report, earlier: &Report) -> Result<()> {
    for (month, minimum) in earlier {
        let total = report.get(month).copied().unwrap_or_default();
        ensure!(
            total.purchases >= minimum.purchases && (table == OLD || total.cents >= minimum.cents),
            "a read of {table} saw a partial model: {month} has {total:?}, expected at least {minimum:?}"
        );
    }
    Ok(())
}

pub async fn compare_revenue(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let old = revenue::read(db, OLD).await?;
    let new = revenue::read(db, NEW).await?;
    let all = expected_revenue(purchases);
    for (name, report) in [(OLD, &old), (NEW, &new), ("input file", &all)] {
        let cents: i64 = report.values().map(|total| total.cents).sum();
        println!("{name}: {} purchases, ${}.{:02}", count(report), cents / 100, cents % 100);
    }
    ensure!(new == all, "{NEW} differs from the input file: {new:?}, expected {all:?}");
    ensure!(count(&old) == count(&all) && old != all, "{OLD} must have every purchase, with wrong amounts");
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
    let projection = leaderboard::configure(Projection::builder(db.clone(), leaderboard::NAME));
    let report = Box::pin(projection.rebuild()).await?;
    ensure!(report == RebuildReport::default(), "the rebuild did not apply every event as it was saved: {report:?}");

    let rebuilt = read_leaderboard(db).await?;
    ensure!(rebuilt.len() == live.len(), "the rebuild has {} rows, expected {}", rebuilt.len(), live.len());
    for (rebuilt, live) in rebuilt.iter().zip(&live) {
        ensure!(rebuilt == live, "the rebuild has {rebuilt:?}, but live delivery gave {live:?}");
    }
    println!("all {} rows are identical", live.len());
    Ok(())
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
