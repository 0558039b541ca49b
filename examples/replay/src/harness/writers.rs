//! Saves purchases with concurrent writers, so that their order in the feed differs in every run.

use std::collections::BTreeMap;

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{DatabaseConnection, DbBackend};

use super::sleep_randomly;
use crate::{customer::Customer, input::Purchase};

const PURCHASES_PER_TRANSACTION: usize = 25;

/// Divides the customers among three writers, and returns when all purchases are committed.
pub async fn save(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let write = async |writer: i32| {
        let share: Vec<_> = purchases.iter().copied().filter(|purchase| purchase.customer % 3 == writer).collect();
        for batch in share.chunks(PURCHASES_PER_TRANSACTION) {
            save_batch(db, batch).await?;
            // SQLite's write lock is not fair, so writers without pauses would starve the replicas.
            sleep_randomly(100..250).await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(write(0), write(1), write(2))?;
    Ok(())
}

async fn save_batch(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let mut by_customer: BTreeMap<i32, Vec<Purchase>> = BTreeMap::new();
    for purchase in purchases {
        by_customer.entry(purchase.customer).or_default().push(*purchase);
    }
    let by_customer = &by_customer;
    transact(db, async |tx| {
        let mut customers = Vec::new();
        for (id, purchases) in by_customer {
            let mut customer = Customer::load_optional(tx, *id).await?.unwrap_or_else(|| Customer::register(*id));
            for purchase in purchases {
                customer.buy(purchase);
            }
            customers.push(customer);
        }
        save_all(&mut customers, tx).await?;
        if db.get_database_backend() != DbBackend::Sqlite {
            // Lets a transaction that saves later commit earlier. SQLite has one writer at a time.
            sleep_randomly(0..150).await;
        }
        Ok(())
    })
    .await
}
