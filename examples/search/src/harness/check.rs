//! Compares the tables with the input file, and the index with the tables.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, EntityTrait as _, QueryOrder as _, QueryResult};

use crate::{
    index::{SearchIndex, statement},
    purchase,
};

/// The version of each document, by customer.
pub type Versions = BTreeMap<i32, i64>;

pub async fn compare_input(db: &DatabaseConnection, expected: &[purchase::Model]) -> Result<()> {
    let stored = read_purchases(db).await?;
    ensure!(stored == expected, "the `purchases` table differs from the input file");
    println!("the table has all {} purchases of the remaining customers", stored.len());
    Ok(())
}

/// Records the customers whose rows are written from now on, even if no value changes.
pub async fn record_writes(db: &DatabaseConnection) -> Result<()> {
    db.execute_unprepared("CREATE TABLE written (id INTEGER NOT NULL)").await?;
    for (table, id) in [("customers", "id"), ("purchases", "customer_id")] {
        for (action, row) in [("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")] {
            let sql = format!(
                "CREATE TRIGGER {table}_{action} AFTER {action} ON {table}
                 BEGIN INSERT INTO written VALUES ({row}.{id}); END"
            );
            db.execute_unprepared(&sql).await?;
        }
    }
    Ok(())
}

/// Fails unless only the rows of the `changed` customers were written, and the log has exactly `events` events.
pub async fn compare_writes(db: &DatabaseConnection, changed: &BTreeSet<i32>, events: usize) -> Result<()> {
    let rows = db.query_all_raw(statement("SELECT DISTINCT id FROM written", [])).await?;
    let written = rows.iter().map(|row| row.try_get_by_index(0)).collect::<Result<BTreeSet<i32>, _>>()?;
    let differences: Vec<_> = written.symmetric_difference(changed).collect();
    ensure!(differences.is_empty(), "unexpected or missing writes to the rows of the customers {differences:?}");
    let found = db.query_all_raw(statement("SELECT 1 FROM outbox_events", [])).await?.len();
    ensure!(found == events, "the log has {found} events, expected {events}");
    println!("the fill wrote no row and emitted no event");
    Ok(())
}

/// Fails if a `filled` document was sent again, unless its customer has `changed`.
pub async fn compare_versions(engine: &DatabaseConnection, filled: &Versions, changed: &BTreeSet<i32>) -> Result<()> {
    let versions = read_versions(engine).await?;
    let unchanged: Vec<_> = filled.iter().filter(|(id, _)| !changed.contains(*id)).collect();
    ensure!(!unchanged.is_empty(), "the fill finished no document before a kill");
    for &(id, version) in &unchanged {
        ensure!(versions.get(id) == Some(version), "the fill sent customer {id} again after a kill");
    }
    println!("the fill resumed after each kill, and repeated none of {} unchanged documents", unchanged.len());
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

pub async fn read_versions(engine: &DatabaseConnection) -> Result<Versions> {
    let rows = engine.query_all_raw(statement("SELECT id, version FROM versions", [])).await?;
    Ok(rows.iter().map(QueryResult::try_get_many_by_index::<(i32, i64)>).collect::<Result<_, _>>()?)
}

async fn read_documents(engine: &DatabaseConnection) -> Result<BTreeMap<i32, String>> {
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
    use crate::{SHOP, connect, customer::Customer, harness::load_rows, index};

    const TEXT: &str = "18 January 1997: 2 CD for $29.73\n";

    async fn load_one_purchase(db: &DatabaseConnection) -> Result<()> {
        let row = purchase::Model { customer_id: 1, number: 1, date: "1997-01-18".parse()?, discs: 2, cents: 2_973 };
        load_rows(db, &[row]).await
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
    async fn check_detects_written_rows_and_emitted_events() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let db = connect(directory.path(), SHOP).await?;
        load_one_purchase(&db).await?;
        record_writes(&db).await?;
        outbox_runtime::migrate(&db).await?;
        let no_changes = BTreeSet::new();
        compare_writes(&db, &no_changes, 0).await?;

        for sql in ["UPDATE customers SET spent_cents = spent_cents", "UPDATE purchases SET cents = cents"] {
            db.execute_unprepared(sql).await?;
            assert!(compare_writes(&db, &no_changes, 0).await.is_err(), "{sql}");
            db.execute_unprepared("DELETE FROM written").await?;
        }

        let row = purchase::Model { customer_id: 1, number: 2, date: "1998-01-18".parse()?, discs: 1, cents: 999 };
        Customer::modify(&db, 1, |customer| customer.buy(row.clone())).await?;
        db.execute_unprepared("DELETE FROM written").await?;
        assert!(compare_writes(&db, &no_changes, 0).await.is_err());
        compare_writes(&db, &no_changes, 1).await
    }

    #[tokio::test]
    async fn check_detects_a_repeated_fill() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let engine = connect(directory.path(), index::NAME).await?;
        let search = SearchIndex::open(engine.clone()).await?;
        let write = |id, version| IndexWrite { id, version, document: Some(TEXT.to_owned()) };
        search.send(vec![write(1, 1), write(2, 1)]).await?;
        let filled = read_versions(&engine).await?;
        search.send(vec![write(2, 2)]).await?;
        compare_versions(&engine, &filled, &BTreeSet::from([2])).await?;
        assert!(compare_versions(&engine, &filled, &BTreeSet::new()).await.is_err());
        Ok(())
    }
}
