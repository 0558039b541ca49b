//! Compares the tables with the input file, and the index with the tables.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use outbox_runtime::Payload as _;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, EntityTrait as _, QueryOrder as _};

use crate::{
    customer::Snapshot,
    index::{SearchIndex, statement},
    purchase,
};

pub async fn compare_input(db: &DatabaseConnection, expected: &[purchase::Model]) -> Result<()> {
    let stored = read_purchases(db).await?;
    ensure!(stored == expected, "the `purchases` table differs from the input file");
    println!("the table has all {} purchases of the remaining customers", stored.len());
    Ok(())
}

/// Fails if the backfill has repeated or omitted a customer.
pub async fn compare_snapshots(db: &DatabaseConnection, customers: usize) -> Result<()> {
    let sql = "SELECT aggregate_id FROM outbox_events WHERE event_type = ? GROUP BY aggregate_id HAVING count(*) = 1";
    let found = db.query_all_raw(statement(sql, [Snapshot::TYPE.into()])).await?.len();
    ensure!(found == customers, "{found} of {customers} customers have exactly one snapshot");
    println!("the backfill emitted exactly one snapshot for each of {customers} customers");
    Ok(())
}

/// Fails if a document is missing, is out of date or has no rows.
pub async fn compare_documents(db: &DatabaseConnection, engine: &DatabaseConnection) -> Result<()> {
    let mut table: BTreeMap<i32, String> = BTreeMap::new();
    for purchase in read_purchases(db).await? {
        table.entry(purchase.customer_id).or_default().push_str(&purchase.describe());
    }
    let documents = read_documents(engine).await?;
    for id in table.keys().chain(documents.keys()) {
        let found = documents.get(id);
        let expected = table.get(id);
        ensure!(found == expected, "the index has {found:?} for customer {id}, expected {expected:?}");
    }
    println!("all {} documents equal their rows", documents.len());
    Ok(())
}

/// Fails unless a search for each month, such as `June 1998`, finds exactly that month's buyers.
pub async fn compare_searches(db: &DatabaseConnection, search: &SearchIndex) -> Result<()> {
    let mut buyers: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for purchase in read_purchases(db).await? {
        buyers.entry(purchase.date.format("%B %Y").to_string()).or_default().insert(purchase.customer_id);
    }
    for (month, expected) in &buyers {
        let found = search.search(month).await?;
        ensure!(found.iter().eq(expected), "a search for `{month}` found {found:?}, expected {expected:?}");
    }
    println!("a search for each of {} months finds exactly its buyers", buyers.len());
    Ok(())
}

pub async fn read_documents(engine: &DatabaseConnection) -> Result<BTreeMap<i32, String>> {
    let rows = engine.query_all_raw(statement("SELECT rowid, text FROM documents", [])).await?;
    rows.iter().map(|row| anyhow::Ok((row.try_get_by_index::<i32>(0)?, row.try_get_by_index::<String>(1)?))).collect()
}

async fn read_purchases(db: &DatabaseConnection) -> Result<Vec<purchase::Model>> {
    Ok(purchase::Entity::find().order_by_asc(purchase::Column::Number).all(db).await?)
}

#[cfg(test)]
mod tests {
    use outbox_runtime::consumer::{ExternalIndex as _, IndexWrite};

    use super::*;
    use crate::{SHOP, backfill, connect, harness::load_rows, index};

    const TEXT: &str = "18 January 1997: 2 CD for $29.73\n";

    async fn load_one_purchase(db: &DatabaseConnection) -> Result<usize> {
        let row = purchase::Model { customer_id: 1, number: 1, date: "1997-01-18".parse()?, discs: 2, cents: 2_973 };
        Box::pin(load_rows(db, &[row])).await
    }

    #[tokio::test]
    async fn checks_detect_missing_stale_and_extra_documents() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let db = connect(directory.path(), SHOP).await?;
        let engine = connect(directory.path(), index::NAME).await?;
        let search = SearchIndex::open(engine.clone()).await?;
        load_one_purchase(&db).await?;
        for (case, id, version, text, is_equal) in [
            ("missing", 1, 1, None, false),
            ("stale", 1, 2, Some("another text"), false),
            ("current", 1, 3, Some(TEXT), true),
            ("extra", 2, 4, Some(TEXT), false),
            ("deleted", 2, 5, None, true),
            ("late upsert", 2, 4, Some(TEXT), true),
            ("late delete", 1, 1, None, true),
        ] {
            search.send(vec![IndexWrite { id, version, document: text.map(str::to_owned) }]).await?;
            assert_eq!(compare_documents(&db, &engine).await.is_ok(), is_equal, "{case}");
            assert_eq!(compare_searches(&db, &search).await.is_ok(), is_equal, "{case}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn check_detects_omitted_and_repeated_snapshots() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let db = connect(directory.path(), SHOP).await?;
        let customers = load_one_purchase(&db).await?;
        Box::pin(outbox_runtime::migrate(&db)).await?;
        db.execute_unprepared(backfill::SCHEMA).await?;
        assert!(compare_snapshots(&db, customers).await.is_err());

        // The second run resumes after the stored key.
        for _ in 0..2 {
            backfill::run(&db).await?;
            compare_snapshots(&db, customers).await?;
        }

        db.execute_unprepared("DELETE FROM backfills").await?;
        backfill::run(&db).await?;
        assert!(compare_snapshots(&db, customers).await.is_err());
        Ok(())
    }
}
