//! Lists the aggregate types in a database, and looks up tenants.

use std::collections::BTreeSet;

use sea_orm::DatabaseConnection;

use crate::{
    db::StoreError,
    event::headers::tenant_prefix,
    store::{migrations::Schema, outbox::names as outbox_names, stats::names},
};

/// Returns the aggregate types that have recorded events in the outbox, or whose events have reached the inbox.
///
/// The outbox lists a renamed aggregate under its original name and each name that `migrate` has declared. A type
/// remains listed after cleanup has deleted all its events, unless the role cannot read `outbox_sequences`.
///
/// The inbox also lists the new name while an event with that name is quarantined. The cost depends on the number of
/// types, consumers and quarantined events.
///
/// # Errors
/// Returns [`StoreError`] if the tables of `schema` are missing or a query fails.
pub async fn aggregate_types(db: &DatabaseConnection, schema: Schema) -> Result<BTreeSet<String>, StoreError> {
    match schema {
        Schema::Outbox => {
            let used = outbox_names::sequence_names(db).await?;
            let mut declared = StoreError::unless_denied(outbox_names::declared(db).await)?.unwrap_or_default();
            declared.retain(|_, sequence_name| used.contains(sequence_name.as_str()));
            Ok(declared.into_keys().chain(used).collect())
        }
        Schema::Inbox => names::inbox_aggregate_types(db).await,
    }
}

/// Returns the aggregate types that `migrate` has declared with `tenant`, or none if the role cannot read them.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn tenant_types(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    Ok(StoreError::unless_denied(outbox_names::declarations(db).await)?.unwrap_or_default().tenant_types)
}

/// Returns whether `tenant` has a sequence in the outbox, or a position in the inbox. Neither expires.
///
/// The cost depends on the number of aggregate types and consumers.
///
/// # Errors
/// Returns [`StoreError`] if the tables of `schema` are missing or a query fails.
pub async fn has_tenant(db: &DatabaseConnection, schema: Schema, tenant: &str) -> Result<bool, StoreError> {
    let prefix = tenant_prefix(tenant);
    if schema == Schema::Inbox {
        return names::has_position(db, &prefix).await;
    }
    for name in outbox_names::sequence_names(db).await? {
        if names::has_sequence(db, &name, &prefix).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
