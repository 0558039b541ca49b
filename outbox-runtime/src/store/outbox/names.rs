//! Resolves aggregate types to the sequence names by which the log is indexed.

use std::collections::BTreeSet;

use sea_orm::{DatabaseConnection, Value};

use crate::db::{Dialect, StoreError, autocommit};

/// Returns the names of all sequences.
pub(crate) async fn sequence_names(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    // Sequences outlive the events that cleanup deletes, but a relay's role cannot read them.
    let mut names = StoreError::unless_denied(distinct_names(db, "outbox_sequences").await)?.unwrap_or_default();
    for table in ["outbox_events", "outbox_holds"] {
        names.extend(distinct_names(db, table).await?);
    }
    Ok(names.into_iter().collect())
}

/// Returns the name of the sequences of `aggregate_type`. It differs only for the new name of a renamed aggregate.
///
/// A new name is found by index if the aggregate `aggregate_id` has an event with that name. Otherwise the log is read
/// backwards to the name's latest event, or completely if the name is unknown.
pub(crate) async fn resolve(
    db: &DatabaseConnection,
    aggregate_type: &str,
    aggregate_id: Option<&str>,
) -> Result<String, StoreError> {
    const SELECT: &str = "SELECT sequence_name FROM outbox_events WHERE aggregate_type = $1";
    let names = sequence_names(db).await?;
    if names.contains(aggregate_type) {
        return Ok(aggregate_type.to_owned());
    }
    if let Some(id) = aggregate_id {
        let sql = format!("{SELECT} AND sequence_name = $2 AND sequence_id = $3 ORDER BY aggregate_sequence DESC");
        for name in names {
            if let Some(name) = first(db, &sql, vec![aggregate_type.into(), name.into(), id.into()]).await? {
                return Ok(name);
            }
        }
    }
    let latest = first(db, &format!("{SELECT} ORDER BY event_id DESC"), vec![aggregate_type.into()]).await?;
    Ok(latest.unwrap_or_else(|| aggregate_type.to_owned()))
}

/// Finds each name in `table` with one index lookup, whereas `SELECT DISTINCT` can read the whole index.
async fn distinct_names(db: &DatabaseConnection, table: &str) -> Result<Vec<String>, StoreError> {
    let sql = format!("SELECT sequence_name FROM {table} WHERE sequence_name > $1 ORDER BY sequence_name");
    let mut names: Vec<String> = Vec::new();
    while let Some(name) = first(db, &sql, vec![names.last().cloned().unwrap_or_default().into()]).await? {
        names.push(name);
    }
    Ok(names)
}

async fn first(db: &DatabaseConnection, sql: &str, values: Vec<Value>) -> Result<Option<String>, StoreError> {
    let statement = Dialect::of(db)?.statement(format!("{sql} LIMIT 1"), values);
    Ok(autocommit::query_one(db, &statement).await?.map(|row| row.try_get("", "sequence_name")).transpose()?)
}
