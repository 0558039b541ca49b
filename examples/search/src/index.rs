//! A full-text index with one document per customer, in an SQLite file of its own.
//!
//! Like a search server, it shares no transaction with the application's database.

use std::time::Duration;

use anyhow::Result;
use outbox_runtime::{
    Delivery, Tx,
    aggregate::Aggregate as _,
    consumer::{ExternalIndex, IndexWrite},
};
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, DatabaseConnection, DbBackend, EntityTrait as _, QueryFilter as _,
    QueryOrder as _, QuerySelect as _, QueryTrait as _, Statement, TransactionTrait as _, Value,
};

use crate::customer::{self, Customer, CustomerEvent};

/// Names the index and its file. A new name therefore fills a new index.
pub const NAME: &str = "search-v1";
/// Imitates a slow server, so that kills interrupt the fill.
const LATENCY: Duration = Duration::from_millis(60);

/// A version outlives its document, so that a late write cannot restore an erased customer.
const SCHEMA: &str = "CREATE VIRTUAL TABLE IF NOT EXISTS documents USING fts5 (text);
                      CREATE TABLE IF NOT EXISTS versions (id INTEGER PRIMARY KEY, version INTEGER NOT NULL)";
const ADVANCE_VERSION: &str = "INSERT INTO versions (id, version) VALUES (?, ?)
                               ON CONFLICT (id) DO UPDATE SET version = excluded.version
                               WHERE excluded.version > versions.version";

#[derive(Debug)]
pub struct SearchIndex {
    engine: DatabaseConnection,
}

impl SearchIndex {
    pub async fn open(engine: DatabaseConnection) -> Result<Self> {
        engine.execute_unprepared(SCHEMA).await?;
        Ok(Self { engine })
    }

    /// Returns the IDs of the customers whose documents contain `phrase`, in ascending order.
    pub async fn search(&self, phrase: &str) -> Result<Vec<i32>> {
        // Without quotes, FTS5 would interpret the input as its query language.
        let quoted = format!("\"{}\"", phrase.replace('"', "\"\""));
        let query = statement("SELECT rowid FROM documents WHERE documents MATCH ? ORDER BY rowid", [quoted.into()]);
        let rows = self.engine.query_all_raw(query).await?;
        Ok(rows.iter().map(|row| row.try_get_by_index::<i32>(0)).collect::<Result<_, _>>()?)
    }
}

impl ExternalIndex for SearchIndex {
    type Event = CustomerEvent;
    type Id = i32;
    type Document = String;

    async fn affected(&self, _: CustomerEvent, delivery: &Delivery, _: &Tx) -> Result<Vec<i32>> {
        Ok(vec![delivery.aggregate_key::<i32, _>()?])
    }

    async fn erased(&self, delivery: &Delivery, _: &Tx) -> Result<Vec<i32>> {
        if delivery.aggregate_type() != Customer::NAME {
            return Ok(Vec::new());
        }
        Ok(vec![delivery.aggregate_key::<i32, _>()?])
    }

    /// Lists the existing customers. A new index pages through them, and resumes after a crash.
    async fn ids(&self, after: Option<i32>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i32>> {
        let id = customer::Column::Id;
        let query = customer::Entity::find().apply_if(after, |query, after| query.filter(id.gt(after)));
        Ok(query.select_only().column(id).order_by_asc(id).limit(limit).into_tuple().all(db).await?)
    }

    /// Builds documents from the current rows. The library sends a delete for each ID that has none.
    async fn load(&self, ids: &[i32], db: &DatabaseConnection) -> Result<Vec<(i32, String)>> {
        let query = customer::Entity::find().filter(customer::Column::Id.is_in(ids.to_vec()));
        let customers = Customer::read_all(db, query).await?;
        Ok(customers.iter().map(|customer| (customer.id, customer.search_text())).collect())
    }

    /// Applies the writes that are newer than the stored versions. The library retries after an error.
    async fn send(&self, writes: Vec<IndexWrite<i32, String>>) -> Result<()> {
        tokio::time::sleep(LATENCY).await;
        let tx = self.engine.begin().await?;
        for IndexWrite { id, version, document } in writes {
            let advanced = tx.execute_raw(statement(ADVANCE_VERSION, [id.into(), version.into()])).await?;
            if advanced.rows_affected() == 0 {
                continue;
            }
            let change = match document {
                Some(text) => statement("REPLACE INTO documents (rowid, text) VALUES (?, ?)", [id.into(), text.into()]),
                None => statement("DELETE FROM documents WHERE rowid = ?", [id.into()]),
            };
            tx.execute_raw(change).await?;
        }
        Ok(tx.commit().await?)
    }
}

pub fn statement<const N: usize>(sql: &str, values: [Value; N]) -> Statement {
    Statement::from_sql_and_values(DbBackend::Sqlite, sql, values)
}
