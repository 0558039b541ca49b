//! The names of consumers and aggregate types.

use std::collections::BTreeSet;

use sea_orm::{DatabaseConnection, Value};

use super::query::fetch;
use crate::db::{Dialect, StoreError};

/// Returns all consumers. Each one creates its rebuild lock row at startup, and the row is never deleted.
pub(crate) async fn consumers(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let rows = fetch(db, "SELECT consumer_name FROM consumer_rebuild_locks", &[]).await?;
    rows.iter().map(|row| row.try_get::<String>("", "consumer_name").map_err(StoreError::from)).collect()
}

/// Returns the aggregate types that have recorded an event.
pub(crate) async fn outbox_aggregate_types(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    // Sequences outlive the events that cleanup deletes, but a relay's role cannot read them.
    let sequences = StoreError::unless_denied(distinct_types(db, "outbox_sequences", "", None).await)?;
    let mut types: BTreeSet<String> = sequences.into_iter().flatten().collect();
    // A renamed aggregate has its new name in the log and its former name in holds.
    for table in ["outbox_events", "outbox_holds"] {
        types.extend(distinct_types(db, table, "", None).await?);
    }
    Ok(types)
}

/// Returns the aggregate types of which any consumer has applied or parked an event.
pub(crate) async fn inbox_aggregate_types(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let filter = "AND consumer_name = $2";
    // Match the collation of the index `consumer_parked_order`.
    let is_postgres = Dialect::of(db)? == Dialect::Postgres;
    let parked_filter = if is_postgres { r#"AND consumer_name COLLATE "C" = $2"# } else { filter };
    let mut types = BTreeSet::new();
    for consumer in consumers(db).await? {
        types.extend(distinct_types(db, "consumer_positions", filter, Some(consumer.as_str())).await?);
        types.extend(distinct_types(db, "consumer_parked", parked_filter, Some(consumer.as_str())).await?);
    }
    Ok(types)
}

/// Finds each aggregate type in `table` with one index lookup, whereas `SELECT DISTINCT` can read the whole index.
/// `filter` refers to `consumer` as `$2`.
async fn distinct_types(
    db: &DatabaseConnection,
    table: &str,
    filter: &str,
    consumer: Option<&str>,
) -> Result<Vec<String>, StoreError> {
    let sql = format!(
        "SELECT aggregate_type FROM {table} WHERE aggregate_type > $1 {filter} ORDER BY aggregate_type LIMIT 1"
    );
    let mut types: Vec<String> = Vec::new();
    loop {
        let mut values = vec![Value::from(types.last().map_or("", String::as_str))];
        values.extend(consumer.map(Value::from));
        let Some(row) = fetch(db, &sql, &values).await?.pop() else { return Ok(types) };
        types.push(row.try_get("", "aggregate_type")?);
    }
}
