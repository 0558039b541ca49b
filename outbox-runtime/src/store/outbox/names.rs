//! Resolves aggregate types to the sequence names by which the log is indexed.
//!
//! Each log row stores its ordering key. The log is indexed by sequence name and ID, so a rename is invisible to the
//! relay; only searches resolve aggregate types. A tenant is a header that prefixes the sequence ID, so nothing after
//! the append treats it specially.

use std::collections::{BTreeMap, BTreeSet};

use sea_orm::{DatabaseConnection, Value};

use super::search;
use crate::db::{Dialect, Params, StoreError, autocommit};

/// The content of `outbox_aggregates`.
#[derive(Debug, Default)]
pub(crate) struct Declarations {
    /// The sequence name of each aggregate type.
    pub(crate) sequence_names: BTreeMap<String, String>,
    /// The aggregate types that require a tenant.
    pub(crate) tenant_types: BTreeSet<String>,
}

pub(crate) async fn declarations(db: &DatabaseConnection) -> Result<Declarations, StoreError> {
    let sql = "SELECT aggregate_type, sequence_name, requires_tenant FROM outbox_aggregates";
    let select = Dialect::of(db)?.statement(sql, []);
    let mut found = Declarations::default();
    let rows: Vec<(String, String, bool)> = autocommit::fetch_all(db, &select).await?;
    for (aggregate_type, sequence_name, requires_tenant) in rows {
        if requires_tenant {
            found.tenant_types.insert(aggregate_type.clone());
        }
        found.sequence_names.insert(aggregate_type, sequence_name);
    }
    Ok(found)
}

/// Returns the sequence name of each declared aggregate type.
pub(crate) async fn declared(db: &DatabaseConnection) -> Result<BTreeMap<String, String>, StoreError> {
    Ok(declarations(db).await?.sequence_names)
}

/// Declares one or more aggregate types with their sequence names. Existing declarations are kept.
///
/// The rows are inserted in key order, so concurrent calls cannot deadlock.
pub(crate) async fn declare(
    db: &DatabaseConnection,
    names: &BTreeMap<&str, &str>,
    tenant_types: &BTreeSet<&str>,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut rows = Vec::new();
    let mut params = Params::default();
    for (&aggregate_type, &sequence_name) in names {
        let requires_tenant = tenant_types.contains(aggregate_type);
        rows.push(format!("({}, {}, {requires_tenant})", params.bind(aggregate_type), params.bind(sequence_name)));
    }
    let rows = format!("outbox_aggregates (aggregate_type, sequence_name, requires_tenant) VALUES {}", rows.join(", "));
    let sql = match dialect {
        // A writer may update only one column, which is not enough for `Dialect::keep_existing` on MariaDB.
        Dialect::MySql => format!("INSERT IGNORE INTO {rows}"),
        Dialect::Postgres | Dialect::Sqlite => format!("INSERT INTO {rows} ON CONFLICT DO NOTHING"),
    };
    autocommit::execute(db, &dialect.statement(sql, params.0)).await.map(drop)
}

/// Records that a declared aggregate type requires a tenant.
pub(crate) async fn require_tenant(db: &DatabaseConnection, aggregate_type: &str) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_aggregates SET requires_tenant = true WHERE aggregate_type = $1";
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, [aggregate_type.into()])).await.map(drop)
}

/// Returns the names of all sequences.
pub(crate) async fn sequence_names(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    // Sequences outlive the events that cleanup deletes, but the role may be unable to read them.
    let mut names =
        StoreError::unless_denied(search::sequence_names(db, "outbox_sequences").await)?.unwrap_or_default();
    for table in ["outbox_events", "outbox_holds"] {
        names.extend(search::sequence_names(db, table).await?);
    }
    Ok(names)
}

/// Returns the name of the sequences of `aggregate_type`. It differs only for the new name of a renamed aggregate.
///
/// A new name is undeclared if its service does not call `migrate`. It is then found by index if the aggregate
/// `aggregate_id` has an event with that name. Otherwise the log is read backwards to the name's latest event, or
/// completely if the name is unknown.
pub(crate) async fn resolve(
    db: &DatabaseConnection,
    aggregate_type: &str,
    aggregate_id: Option<&str>,
) -> Result<String, StoreError> {
    const SELECT: &str = "SELECT sequence_name FROM outbox_events WHERE aggregate_type = $1";
    if let Some(name) = resolve_declared(db, aggregate_type).await? {
        return Ok(name);
    }
    if let Some(id) = aggregate_id {
        let sql = format!("{SELECT} AND sequence_name = $2 AND sequence_id = $3 ORDER BY aggregate_sequence DESC");
        for name in sequence_names(db).await? {
            if let Some(name) = first(db, &sql, vec![aggregate_type.into(), name.into(), id.into()]).await? {
                return Ok(name);
            }
        }
    }
    let values = [Value::from(aggregate_type)];
    let latest = search::newest::<String>(db, "e.sequence_name", "e.aggregate_type = $1", &values).await?;
    Ok(latest.unwrap_or_else(|| aggregate_type.to_owned()))
}

/// Like [`resolve`], but returns `None` instead of searching the log.
pub(crate) async fn resolve_declared(
    db: &DatabaseConnection,
    aggregate_type: &str,
) -> Result<Option<String>, StoreError> {
    let mut declarations = StoreError::unless_denied(declared(db).await)?.unwrap_or_default();
    match declarations.remove(aggregate_type) {
        Some(name) => Ok(Some(name)),
        None => Ok(sequence_names(db).await?.take(aggregate_type)),
    }
}

async fn first(db: &DatabaseConnection, sql: &str, values: Vec<Value>) -> Result<Option<String>, StoreError> {
    let statement = Dialect::of(db)?.statement(format!("{sql} LIMIT 1"), values);
    autocommit::fetch_optional(db, &statement).await
}
