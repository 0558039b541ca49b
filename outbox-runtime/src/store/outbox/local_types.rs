//! The record of the event types that are withheld from brokers.
//!
//! It covers the events that were not saved as local: earlier ones, those of an older release and those from SQL. The
//! statement that reads an event for a broker also reads this table, so a running relay has no cache to refresh.
//! Programs only add names, because they may be older than the release that added one.
//!
//! The table `outbox_local_types` has the column `event_type`.

use std::collections::BTreeSet;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{debezium, repair::audit_entry};
use crate::{
    db::{Dialect, StoreError, autocommit, execute_audited},
    event::{EventDescriptor, local::linked_types},
};

pub(crate) async fn list(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let select = Dialect::of(db)?.statement("SELECT event_type FROM outbox_local_types", []);
    Ok(autocommit::fetch_all::<String>(db, &select).await?.into_iter().collect())
}

/// Like [`list`], for a database that may have no outbox or grant no access to it.
pub(crate) async fn list_if_visible(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    if autocommit::query_one(db, &Dialect::of(db)?.table_exists("outbox_local_types")).await?.is_none() {
        return Ok(BTreeSet::new());
    }
    Ok(StoreError::unless_denied(list(db).await)?.unwrap_or_default())
}

/// Records this program's local types. Fails if it has any and Debezium publishes the outbox.
pub(crate) async fn declare(db: &DatabaseConnection) -> Result<(), StoreError> {
    refuse_debezium(db).await?;
    let dialect = Dialect::of(db)?;
    let recorded = list(db).await?;
    for event_type in &recorded {
        if !linked_types().contains(event_type.as_str()) && EventDescriptor::find(event_type).is_some() {
            tracing::warn!(
                %event_type,
                "event type is recorded as local and stays withheld from brokers; declare it with `local`, or run \
                 `outbox publish-type TYPE --reason TEXT`"
            );
        }
    }
    for &event_type in linked_types() {
        if !recorded.contains(event_type) {
            let sql = "INSERT INTO outbox_local_types (event_type) VALUES ($1)";
            autocommit::insert_new(db, &dialect.statement(sql, [event_type.into()])).await?;
        }
    }
    // `debezium::enable` locks the table, so a concurrent call either finds the rows or has committed by now.
    refuse_debezium(db).await
}

/// Like [`declare`], for a process whose role may lack the privileges because it publishes nothing.
pub(crate) async fn declare_if_permitted(db: &DatabaseConnection) -> Result<(), StoreError> {
    if StoreError::unless_denied(declare(db).await)?.is_none() && !linked_types().is_empty() {
        tracing::warn!(
            "cannot record local event types, so their earlier events may reach a broker; grant SELECT and INSERT on \
             `outbox_local_types`"
        );
    }
    Ok(())
}

async fn refuse_debezium(db: &DatabaseConnection) -> Result<(), StoreError> {
    if let Some(event_type) = linked_types().first()
        && debezium::slot(db).await?.is_some()
    {
        return Err(StoreError::Setting {
            problem: format!("Debezium would publish the payloads of the local event type `{event_type}`"),
            remedy: "stop the connector, run `outbox debezium disable` and publish with a relay",
        });
    }
    Ok(())
}

/// Deletes a name and appends an audit entry. Returns whether the name was recorded.
pub(crate) async fn remove(
    db: &DatabaseConnection,
    event_type: &str,
    actor: &str,
    reason: &str,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let delete = dialect.statement("DELETE FROM outbox_local_types WHERE event_type = $1", [event_type.into()]);
    let entry =
        audit_entry(dialect, Uuid::nil(), ["publish_type", actor, reason]).value("event_type", event_type).build("");
    execute_audited(db, vec![delete], entry).await
}
