//! Loads the old rows, and then fills the index during live writes, random kills and an erasure.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

mod check;
pub mod process;

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail};
use chrono::Datelike as _;
use outbox_runtime::{
    Projection, admin,
    consumer::{ExternalIndex as _, IndexWrite},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, EntityTrait as _, Schema};
use tokio::time::{sleep, timeout};

use self::{check::Versions, process::Process};
use crate::{
    SHOP, connect,
    customer::{self, Customer},
    index::{self, SearchIndex, statement},
    input::{self, Purchase},
    purchase,
};

/// A customer without purchases in 1998.
const ERASED_CUSTOMER: i32 = 601;
const KILLS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_mins(4);

pub async fn run() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let steps = run_steps(directory.path());
    timeout(TIMEOUT, steps).await.with_context(|| format!("timed out after {TIMEOUT:?}"))?
}

async fn run_steps(directory: &Path) -> Result<()> {
    let all: Vec<_> = input::purchases()?.into_iter().map(to_row).collect();
    let (old, live) = all.split_at(all.partition_point(|purchase| purchase.date.year() < 1998));
    let db = connect(directory, SHOP).await?;

    println!("1. Load the {} purchases of 1997, without events", old.len());
    load_rows(&db, old).await?;
    check::record_writes(&db).await?;

    println!("\n2. Add the outbox and the index, while saving the {} purchases of 1998", live.len());
    outbox_runtime::migrate(&db).await?;
    let engine = connect(directory, index::NAME).await?;
    let search = SearchIndex::open(engine.clone()).await?;
    let ((service, filled), late_write) =
        tokio::try_join!(fill_with_kills(directory, &db, &engine, live), erase_once_indexed(&db, &engine))?;
    let waited = admin::wait_until_caught_up(&db, index::NAME, TIMEOUT / 2).await;
    service.kill()?;
    waited?;

    println!("\n3. Repeat a write of customer {ERASED_CUSTOMER} from before the erasure");
    search.send(vec![late_write]).await?;

    println!("\n4. Compare the index with the tables");
    let kept: Vec<_> = all.iter().filter(|purchase| purchase.customer_id != ERASED_CUSTOMER).cloned().collect();
    check::compare_input(&db, &kept).await?;
    let changed = live.iter().map(|purchase| purchase.customer_id).chain([ERASED_CUSTOMER]).collect();
    // Each purchase has one event. The erasure has two: `Deleted` and the library's `Erased`.
    check::compare_writes(&db, &changed, live.len() + 2).await?;
    check::compare_versions(&engine, &filled, &changed).await?;
    check::compare_documents(&db, &engine).await?;
    check::compare_searches(&db, &search).await
}

fn to_row(Purchase { number, customer, date, discs, cents }: Purchase) -> purchase::Model {
    purchase::Model { customer_id: customer, number, date, discs, cents }
}

/// Creates and fills the tables with plain SeaORM.
async fn load_rows(db: &DatabaseConnection, purchases: &[purchase::Model]) -> Result<()> {
    let schema = Schema::new(DbBackend::Sqlite);
    db.execute(&schema.create_table_from_entity(customer::Entity)).await?;
    db.execute(&schema.create_table_from_entity(purchase::Entity)).await?;
    let mut totals: BTreeMap<i32, i64> = BTreeMap::new();
    for purchase in purchases {
        *totals.entry(purchase.customer_id).or_default() += purchase.cents;
    }
    let customers = totals.iter().map(|(&id, &spent_cents)| customer::Model { id, spent_cents });
    customer::Entity::insert_many(customers.map(customer::ActiveModel::from)).exec_without_returning(db).await?;
    for chunk in purchases.chunks(1_000) {
        let rows = chunk.iter().cloned().map(purchase::ActiveModel::from);
        purchase::Entity::insert_many(rows).exec_without_returning(db).await?;
    }
    Ok(())
}

/// Saves the purchases while killing the service during the fill.
///
/// Returns a running service, and the versions of the documents that the fill had finished before a kill.
async fn fill_with_kills(
    directory: &Path,
    db: &DatabaseConnection,
    engine: &DatabaseConnection,
    purchases: &[purchase::Model],
) -> Result<(Process, Versions)> {
    let kills = async {
        let mut filled = Versions::new();
        let mut documents = 0;
        for _ in 0..KILLS {
            let mut service = Process::start(directory)?;
            // An earlier kill would only interrupt the wait for the previous process's lease.
            while filled_documents(db).await? <= documents {
                service.ensure_running()?;
                sleep(POLL_INTERVAL).await;
            }
            sleep(Duration::from_millis(rand::random_range(0..300))).await;
            service.kill()?;
            documents = filled_documents(db).await?;
            println!("killed the service after it had filled {documents} documents");
            for (id, version) in check::read_versions(engine).await?.into_iter().take(documents) {
                filled.entry(id).or_insert(version);
            }
        }
        anyhow::Ok((Process::start(directory)?, filled))
    };
    let ((), result) = tokio::try_join!(save(db, purchases), kills)?;
    Ok(result)
}

/// Returns the stored progress of the fill. Fails if the fill has ended, because a kill would then not interrupt it.
async fn filled_documents(db: &DatabaseConnection) -> Result<usize> {
    let has_caught_up = Projection::has_caught_up_once(db, index::NAME).await?;
    let query = index::statement("SELECT record ->> '$.fill.documents' FROM outbox_consumer_registry", []);
    let stored = db.query_one_raw(query).await?.map(|row| row.try_get_by_index::<Option<i64>>(0)).transpose()?;
    match stored.flatten() {
        Some(documents) => Ok(documents.try_into()?),
        None if has_caught_up => bail!("the fill ended before the last kill"),
        None => Ok(0),
    }
}

async fn save(db: &DatabaseConnection, purchases: &[purchase::Model]) -> Result<()> {
    for purchase in purchases {
        Customer::modify(db, purchase.customer_id, |customer| customer.buy(purchase.clone())).await?;
        // SQLite's write lock is not fair, so a writer without pauses would starve the other processes.
        sleep(Duration::from_millis(7)).await;
    }
    Ok(())
}

/// Erases a customer as soon as the index contains it. Returns the write that added its document.
async fn erase_once_indexed(db: &DatabaseConnection, engine: &DatabaseConnection) -> Result<IndexWrite<i32, String>> {
    let id = ERASED_CUSTOMER;
    let sql = "SELECT version, text FROM versions JOIN documents ON documents.rowid = id WHERE id = ?";
    loop {
        if let Some(row) = engine.query_one_raw(statement(sql, [id.into()])).await? {
            customer::forget(db, id).await?;
            println!("erased customer {id}");
            return Ok(IndexWrite { id, version: row.try_get_by_index(0)?, document: row.try_get_by_index(1)? });
        }
        sleep(POLL_INTERVAL).await;
    }
}
