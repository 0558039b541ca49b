//! Checks what this role can do, and which roles can use the tables.

use sea_orm::{DatabaseConnection, DbBackend};

use super::finding::{Finding, Severity, finding, not_checked, passed};
use crate::store::{migrations::Schema, stats::doctor};

/// Missing privileges are only a note, because each role should have just those that it needs.
pub(super) async fn check_privileges(db: &DatabaseConnection, schemas: &[Schema]) -> Option<Finding> {
    if db.get_database_backend() == DbBackend::Sqlite {
        return None;
    }
    let mut denied = Vec::new();
    for schema in schemas {
        denied.extend(match schema {
            Schema::Outbox => doctor::denied_outbox_activities(db).await,
            Schema::Inbox => doctor::denied_inbox_activities(db).await,
        });
    }
    let found = format!("this role cannot: {}", denied.join(", "));
    let remedy = "if it needs to, add the grants from \"Database privileges\" in the guide";
    (!denied.is_empty()).then(|| finding("role", Severity::Note, found, remedy))
}

/// Lists the roles that can use the tables on PostgreSQL, where default privileges give access without a `GRANT`.
pub(super) async fn check_access(db: &DatabaseConnection, schemas: &[Schema]) -> Option<Finding> {
    if db.get_database_backend() != DbBackend::Postgres {
        return None;
    }
    let mut tables: Vec<&str> = Vec::new();
    for schema in schemas {
        tables.extend_from_slice(schema.tables());
        tables.extend_from_slice(schema.views());
    }
    let roles = match doctor::roles_with_access(db, &tables).await {
        Ok(roles) => roles,
        Err(error) => return Some(not_checked("access", &error)),
    };
    if roles.is_empty() {
        return Some(passed("access", "only the owner and superusers have privileges to read or write the tables"));
    }
    let readers = format_roles(roles.iter().filter_map(|(name, reads, _)| reads.then_some(name.as_deref())));
    let writers = format_roles(roles.iter().filter_map(|(name, _, writes)| writes.then_some(name.as_deref())));
    let found = format!(
        "besides the owner and superusers, some or all tables can be read by {readers}, and written by {writers}"
    );
    let remedy = "revoke any unintended access. In psql, `\\dp` shows the grants, and `\\ddp` shows the default \
        privileges that new tables get. See \"Database privileges\" in the guide";
    let severity = if roles.iter().any(|(name, ..)| name.is_none()) { Severity::Warning } else { Severity::Note };
    Some(finding("access", severity, found, remedy))
}

/// `None` stands for `PUBLIC`, which includes all other roles.
fn format_roles<'a>(roles: impl Iterator<Item = Option<&'a str>>) -> String {
    match roles.collect::<Option<Vec<_>>>() {
        None => "every role (PUBLIC)".to_owned(),
        Some(names) if names.is_empty() => "no role".to_owned(),
        Some(names) => format!("`{}`", names.join("`, `")),
    }
}
