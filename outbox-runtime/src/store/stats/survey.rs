//! One look at the tables, for metrics and for people.

use std::time::Duration;

use sea_orm::{DatabaseConnection, FromQueryResult, Value};

use crate::{
    db::{StoreError, autocommit},
    store::dialect::Dialect,
};

/// Parked events looked at, and so many again that only wait behind one of them.
pub(crate) const PARKED: i64 = 20_000;

/// A table, as the database describes it.
#[derive(Debug, FromQueryResult)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) data_bytes: Option<i64>,
    pub(crate) index_bytes: Option<i64>,
    pub(crate) dead_rows: Option<i64>,
}

/// What one consumer has parked for one reason.
#[derive(Debug)]
pub(crate) struct Parked {
    pub(crate) consumer: String,
    pub(crate) reason: String,
    pub(crate) rows: i64,
    pub(crate) oldest: Duration,
}

/// Those of our tables that are there.
pub(crate) async fn tables(db: &DatabaseConnection) -> Result<Vec<Table>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = ask(db, dialect, dialect.survey().tables, Vec::new()).await?;
    Ok(rows.iter().map(|row| Table::from_query_result(row, "")).collect::<Result<_, _>>()?)
}

/// Live relays, and lanes that none of them holds.
pub(crate) async fn relays(db: &DatabaseConnection) -> Result<(i64, i64), StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = ask(db, dialect, dialect.survey().relays, Vec::new()).await?;
    let row = rows.first().ok_or(StoreError::NotMigrated)?;
    Ok((row.try_get("", "live")?, row.try_get("", "free")?))
}

/// By consumer and reason.
pub(crate) async fn parked(db: &DatabaseConnection) -> Result<Vec<Parked>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = ask(db, dialect, dialect.survey().parked, vec![PARKED.into()]).await?;
    let parked = |row: &sea_orm::QueryResult| {
        let age: i64 = row.try_get("", "age")?;
        Ok(Parked {
            consumer: row.try_get("", "consumer_name")?,
            reason: row.try_get("", "reason")?,
            rows: row.try_get("", "rows")?,
            oldest: Duration::from_millis(u64::try_from(age).unwrap_or(0)),
        })
    };
    rows.iter().map(parked).collect()
}

/// A relay that has said that it lives, and not that it ended.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    pub(crate) relay: String,
    /// In ms; below zero: since its last heartbeat ended.
    pub(crate) fresh_ms: i64,
    pub(crate) age: Duration,
}

/// A lane and whoever had it last.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) lane: i16,
    /// With the ms that the lease is still good for.
    pub(crate) claim: Option<(String, i64)>,
}

pub(crate) async fn heartbeats(db: &DatabaseConnection) -> Result<Vec<Heartbeat>, StoreError> {
    let dialect = Dialect::of(db)?;
    let heartbeat = |row: &sea_orm::QueryResult| {
        let age: i64 = row.try_get("", "age")?;
        let age = Duration::from_millis(u64::try_from(age).unwrap_or(0));
        Ok(Heartbeat { relay: row.try_get("", "relay_id")?, fresh_ms: row.try_get("", "fresh")?, age })
    };
    ask(db, dialect, dialect.survey().heartbeats, Vec::new()).await?.iter().map(heartbeat).collect()
}

pub(crate) async fn owners(db: &DatabaseConnection) -> Result<Vec<Owner>, StoreError> {
    let dialect = Dialect::of(db)?;
    let owner = |row: &sea_orm::QueryResult| {
        let (relay, fresh): (Option<String>, Option<i64>) = (row.try_get("", "claimed_by")?, row.try_get("", "fresh")?);
        Ok(Owner { lane: row.try_get("", "lane")?, claim: relay.zip(fresh) })
    };
    ask(db, dialect, dialect.survey().owners, Vec::new()).await?.iter().map(owner).collect()
}

/// How full the server's queue of notifications is, from 0 to 1. `None`: it has none.
pub(crate) async fn notifications(db: &DatabaseConnection) -> Result<Option<f64>, StoreError> {
    let dialect = Dialect::of(db)?;
    let Some(text) = dialect.survey().notifications else { return Ok(None) };
    Ok(ask(db, dialect, text, Vec::new()).await?.first().map(|row| row.try_get("", "usage")).transpose()?)
}

async fn ask(
    db: &DatabaseConnection,
    dialect: Dialect,
    text: &str,
    values: Vec<Value>,
) -> Result<Vec<sea_orm::QueryResult>, StoreError> {
    let statement = dialect.statement(text, values);
    autocommit::query_all(db, || statement.clone()).await
}
