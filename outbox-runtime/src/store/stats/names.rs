//! The names of consumers, sagas and aggregate types.

use std::collections::BTreeSet;

use sea_orm::{DatabaseConnection, Value};

use super::{query::fetch, verify::received_names};
use crate::{db::StoreError, event::OrderingKey};

/// Returns the names of all consumers that have an inbox in this database, even if they received no events.
///
/// # Errors
/// Returns [`StoreError`] if the inbox tables are missing or the query fails.
pub async fn consumers(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    Ok(fetch::<String>(db, "SELECT consumer_name FROM outbox_consumer_registry", &[]).await?.into_iter().collect())
}

/// Returns the names of the sagas that have instances. Finds each with one index lookup.
#[cfg(feature = "sagas")]
pub(crate) async fn sagas(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let sql = "SELECT saga_name FROM outbox_consumer_sagas WHERE saga_name > $1 ORDER BY saga_name LIMIT 1";
    let mut names = BTreeSet::new();
    let mut last = String::new();
    while let Some(name) = fetch::<String>(db, sql, &[Value::from(last.as_str())]).await?.pop() {
        last.clone_from(&name);
        names.insert(name);
    }
    Ok(names)
}

/// Returns the aggregate types of which any consumer has applied or parked an event. The new name of a renamed
/// aggregate is included only while an event with that name is quarantined.
pub(crate) async fn inbox_aggregate_types(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let mut types = BTreeSet::new();
    for consumer in consumers(db).await? {
        // Parking an event creates its position.
        types.extend(received_names(db, &consumer).await?.into_iter().map(|(_, name)| name));
        // SQLite needs the redundant condition to use the index `outbox_consumer_parked_heads`.
        let sql = "SELECT DISTINCT aggregate_type FROM outbox_consumer_parked
                   WHERE consumer_name = $1 AND reason = 'quarantined' AND reason <> 'behind_parked'";
        types.extend(fetch::<String>(db, sql, &[Value::from(consumer)]).await?);
    }
    Ok(types)
}

/// Returns whether the ID of a sequence called `name` starts with `prefix`.
pub(crate) async fn has_sequence(db: &DatabaseConnection, name: &str, prefix: &str) -> Result<bool, StoreError> {
    let sql = "SELECT sequence_id FROM outbox_sequences WHERE sequence_name = $1 AND sequence_id >= $2
               ORDER BY sequence_id LIMIT 1";
    let next = fetch::<String>(db, sql, &[name.into(), prefix.into()]).await?;
    Ok(next.iter().any(|id| id.starts_with(prefix)))
}

/// Returns whether any consumer has a position in a sequence whose ID starts with `prefix`.
pub(crate) async fn has_position(db: &DatabaseConnection, prefix: &str) -> Result<bool, StoreError> {
    let sql = "SELECT ordering_key FROM outbox_consumer_positions WHERE consumer_name = $1 AND ordering_key >= $2
               ORDER BY ordering_key LIMIT 1";
    for consumer in consumers(db).await? {
        for (producer_id, name) in received_names(db, &consumer).await? {
            let start = OrderingKey { producer_id: &producer_id, name: &name, id: prefix }.to_string();
            let next = fetch::<String>(db, sql, &[consumer.as_str().into(), start.as_str().into()]).await?;
            if next.iter().any(|key| key.starts_with(&start)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
