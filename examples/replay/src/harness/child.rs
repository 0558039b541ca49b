//! The child process, which runs the service and saves the purchases.

use std::{
    collections::BTreeMap,
    env,
    future::pending,
    io,
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::Result;
use outbox_runtime::prelude::*;
use sea_orm::{DatabaseConnection, EntityTrait as _};
use tokio::time::sleep;

use super::{EARLIER_PURCHASES, connect};
use crate::{
    customer::{self, Customer},
    input::{self, Purchase},
    revenue,
};

pub fn spawn(url: &str, has_fix: bool) -> io::Result<Child> {
    Command::new(env::current_exe()?).args(["serve", url, &has_fix.to_string()]).stdin(Stdio::piped()).spawn()
}

/// Sends SIGKILL and waits for the process to end.
pub fn kill(child: &mut Child) -> io::Result<()> {
    child.kill()?;
    child.wait().map(drop)
}

/// Runs until the process is killed, or its parent ends and thereby closes stdin.
pub async fn serve(url: &str, has_fix: bool) -> Result<()> {
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
    let db = connect(url).await?;
    let service = revenue::service(&db, has_fix).start().await?;
    let traffic = async {
        save_remaining(&db, has_fix).await?;
        pending::<Result<()>>().await
    };
    Box::pin(service.run_until(traffic)).await?
}

async fn save_remaining(db: &DatabaseConnection, has_fix: bool) -> Result<()> {
    let last = customer::Entity::find().all(db).await?.iter().map(|row| row.last_purchase).max().unwrap_or(0);
    let mut purchases = input::purchases()?;
    purchases.retain(|purchase| purchase.number > last && (has_fix || i64::from(purchase.number) <= EARLIER_PURCHASES));
    for batch in purchases.chunks(if has_fix { 10 } else { 50 }) {
        Box::pin(save(db, batch)).await?;
        // Make the traffic outlast the catch-up.
        if has_fix && revenue::current_table(db).await? == revenue::OLD {
            sleep(Duration::from_millis(150)).await;
        }
    }
    Ok(())
}

async fn save(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let mut by_customer: BTreeMap<i32, Vec<Purchase>> = BTreeMap::new();
    for purchase in purchases {
        by_customer.entry(purchase.customer).or_default().push(*purchase);
    }
    let by_customer = &by_customer;
    transact(db, TxPolicy::default(), async |tx| {
        let mut customers = Vec::new();
        for (id, purchases) in by_customer {
            let mut customer = Customer::find(tx, *id).await?.unwrap_or_else(|| Customer::register(*id));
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
