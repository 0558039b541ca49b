//! Saves the quickstart's purchases and checks their results.

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{prelude::*, transport::StartFrom};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement};

use crate::quickstart::{
    domain::{customer::Customer, loyalty, revenue, tiers},
    harness::{
        check::{self, EventKind},
        journal,
        totals::{Table, Totals},
    },
    input::Purchase,
};

/// Makes a consumer process and journal every purchase, including those that precede its first start.
pub fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    journal::attach(consumer).start_from(StartFrom::Beginning)
}

pub async fn count(db: &DatabaseConnection, sql: &str) -> Result<i64> {
    let row = db.query_one_raw(Statement::from_string(DbBackend::Postgres, sql)).await?;
    Ok(row.context("no rows")?.try_get_by_index(0)?)
}

/// Ignores purchases that are already saved.
pub async fn save(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    transact(db, async |tx| {
        for purchase in purchases {
            let id = purchase.customer;
            let mut customer = Customer::load_optional(tx, id).await?.unwrap_or_else(|| Customer::register(id));
            customer.buy(purchase);
            customer.save(tx).await?;
        }
        Ok(())
    })
    .await
}

/// Returns the final length of the journal. Two consumers apply each purchase, and one applies each raised tier.
pub fn expected_effects(purchases: &[Purchase]) -> Result<i64> {
    Ok(i64::try_from(check::expected_events(purchases).len() + purchases.len())?)
}

/// Compares the totals and journals of all consumers with the input, and returns a summary.
pub async fn compare(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<String> {
    let journals = [
        journal::read(db, revenue::NAME, EventKind::Purchase).await?,
        journal::read(db, loyalty::NAME, EventKind::Purchase).await?,
        journal::read(db, tiers::NAME, EventKind::TierRaised).await?,
    ];
    let summary = check::check(&check::expected_events(purchases), &journals);
    let actual = Totals::from_database(db).await?;
    let expected = Totals::from_input(purchases);
    ensure!(summary.is_clean() && actual == expected, "{summary}\n{}", Table { actual: &actual, expected: &expected });
    Ok(summary.to_string())
}
