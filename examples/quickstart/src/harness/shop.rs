//! The producer: runs each purchase as a command on its `Customer` aggregate.

use std::collections::{BTreeMap, HashMap};

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{DatabaseConnection, DbBackend, EntityTrait as _};
use tokio::task::JoinSet;

use super::counter::PurchaseCounter;
use crate::{
    domain::customer::{self, Customer},
    input::Purchase,
};

/// Returns the purchases that have not been saved yet. Checking the customer rows is sufficient, because a row and its
/// events commit together.
pub async fn remaining_purchases(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<Vec<Purchase>> {
    let customers = customer::Entity::find().all(db).await?;
    let last: HashMap<i32, i32> = customers.into_iter().map(|row| (row.id, row.last_purchase)).collect();
    let is_remaining = |purchase: &&Purchase| last.get(&purchase.customer).is_none_or(|last| purchase.number > *last);
    Ok(purchases.iter().filter(is_remaining).copied().collect())
}

/// Saves the purchases concurrently. Partitioning by customer keeps each customer's purchases in order.
pub async fn run(db: &DatabaseConnection, purchases: &[Purchase], counter: &PurchaseCounter) -> Result<()> {
    // SQLite allows only one writer at a time.
    let writers = if db.get_database_backend() == DbBackend::Sqlite { 1 } else { 4 };
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let partition = purchases.iter().filter(|purchase| purchase.customer % writers == writer).copied().collect();
        tasks.spawn(run_writer(db.clone(), partition, counter.clone()));
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

/// Saves each day's purchases in one transaction, which is cut short if it would exceed `--crash-after`.
async fn run_writer(db: DatabaseConnection, purchases: Vec<Purchase>, counter: PurchaseCounter) -> Result<()> {
    for day in purchases.chunk_by(|previous, next| previous.date == next.date) {
        let mut rest = day;
        while !rest.is_empty() {
            let (batch, tail) = rest.split_at(counter.reserve(rest.len()).await);
            save_batch(&db, batch).await?;
            counter.record_commit(batch.len())?;
            rest = tail;
        }
    }
    Ok(())
}

/// Runs several commands in one transaction. `save_all` inserts their events with a single statement.
async fn save_batch(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let mut by_customer: BTreeMap<i32, Vec<&Purchase>> = BTreeMap::new();
    for purchase in purchases {
        by_customer.entry(purchase.customer).or_default().push(purchase);
    }
    let by_customer = &by_customer;
    transact(db, async |tx| {
        let mut customers = Vec::new();
        // Lock rows in key order to avoid deadlocks.
        for (id, purchases) in by_customer {
            let mut customer = Customer::load_optional(tx, *id).await?.unwrap_or_else(|| Customer::register(*id));
            for purchase in purchases {
                customer.buy(purchase);
            }
            customers.push(customer);
        }
        save_all(&mut customers, tx).await?;
        Ok(())
    })
    .await
}
