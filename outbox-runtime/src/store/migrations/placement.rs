//! Finds the PostgreSQL schemas that contain the library's tables.
//!
//! A save runs on the application's connection and has no configuration, so only the search path can locate the tables.
//! `MigrateOptions::schema` just decides where they are created, and checks that the path finds them. That schema need
//! not be the first of the path. Derive channels and lock keys from a table's OID or namespace, and never from
//! `current_schema()`.
//!
//! Two migrations with different schemas can run at once. The migration lock covers the whole database, so its holder
//! can reliably refuse a second outbox in `public`.
//!
//! The code calls them namespaces, like PostgreSQL's catalog, because a [`Schema`] is a set of tables.

use sea_orm::{DatabaseConnection, Statement};

use super::{error::MigrateError, schema::Schema, session::Session};
use crate::db::{Dialect, FromRow, autocommit};

/// PostgreSQL truncates longer identifiers.
const MAX_NAME_BYTES: usize = 63;

/// An outbox or inbox anywhere in the database.
#[derive(Debug, FromRow)]
struct Installation {
    namespace: String,
    meta_table: String,
    is_visible: bool,
}

impl Installation {
    /// Lists them, the visible ones first. Unlike `information_schema`, this catalog hides nothing from any role.
    fn query() -> Statement {
        let sql = "SELECT n.nspname::text AS namespace, c.relname::text AS meta_table,
                     pg_table_is_visible(c.oid) IS TRUE AS is_visible
                   FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                   JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = 'only_row'
                   WHERE c.relname IN ('outbox_meta', 'outbox_consumer_meta', 'consumer_meta') AND c.relkind = 'r'
                   ORDER BY 3 DESC, 1";
        Dialect::Postgres.statement(sql, [])
    }

    /// Returns whether the connection's statements on `schema` use these tables.
    fn is_used_for(&self, schema: Schema) -> bool {
        let meta = schema.meta_table();
        self.is_visible && [meta, schema.name_in_format_0(meta)].contains(&self.meta_table.as_str())
    }
}

/// Fails if `db` finds one of `schemas` outside the PostgreSQL schema `namespace`. Takes no lock.
pub(crate) async fn check_namespace(
    db: &DatabaseConnection,
    schemas: &[Schema],
    namespace: &str,
) -> Result<(), MigrateError> {
    let installed: Vec<Installation> = autocommit::fetch_all(db, &Installation::query()).await?;
    check_conflicts(&installed, schemas, namespace)
}

fn check_conflicts(installed: &[Installation], schemas: &[Schema], namespace: &str) -> Result<(), MigrateError> {
    for other in installed {
        if other.namespace != namespace && schemas.iter().any(|&schema| other.is_used_for(schema)) {
            return Err(MigrateError::Refused(format!(
                "cannot use schema `{namespace}`: the connection already uses the outbox or inbox in `{existing}`, and \
                 migrations do not move tables; name `{existing}` instead, remove it from the `search_path`, or drop \
                 that outbox and inbox if you do not need their data",
                existing = other.namespace
            )));
        }
    }
    Ok(())
}

/// Refuses to create tables in `public` if another schema has some, because the process may lack its search path.
pub(super) async fn check_default_namespace(session: &Session) -> Result<(), MigrateError> {
    if !session.exists("SELECT 1 WHERE current_schema() = 'public'").await? {
        return Ok(());
    }
    match session
        .fetch::<Installation>(Installation::query())
        .await?
        .into_iter()
        .find(|other| other.namespace != "public")
    {
        Some(other) => Err(MigrateError::Refused(format!(
            "cannot create tables in `public`: schema `{existing}` already has an outbox or inbox; to use that \
             schema, add it to the connection's `search_path`, grant the role `USAGE` on it, and name it with \
             `MigrateOptions::schema` or `--schema`. To create separate tables, name `public` instead",
            existing = other.namespace
        ))),
        None => Ok(()),
    }
}

/// Checks that the connection will find `schemas` in `namespace`, which may not exist yet.
pub(super) async fn check_reachable(
    session: &Session,
    schemas: &[Schema],
    namespace: &str,
) -> Result<(), MigrateError> {
    // The previous holder of the lock may have created the tables elsewhere.
    check_conflicts(&session.fetch(Installation::query()).await?, schemas, namespace)?;
    // `current_schemas` omits a schema that is missing, or on which the role lacks `USAGE`.
    let sql = "SELECT current_setting('search_path'),
                 (SELECT nspname = ANY (current_schemas(false)) FROM pg_namespace WHERE nspname::text = $1)";
    let select = Dialect::Postgres.statement(sql, [namespace.into()]);
    let (search_path, is_searched) = session.fetch::<(String, Option<bool>)>(select).await?.pop().unwrap_or_default();
    if is_searched.unwrap_or_else(|| is_listed(&search_path, namespace)) {
        Ok(())
    } else {
        Err(MigrateError::Refused(format!(
            "cannot use schema `{namespace}`: it is not in the connection's `search_path` ({search_path}), or the \
             role lacks `USAGE` on it; grant that privilege, or add the schema to the path, for example with \
             `?options=-csearch_path%3Dpublic,{namespace}` in the URL"
        )))
    }
}

/// Returns whether `name` needs no escaping in a script or a URL, and means the same with and without quotes.
pub(crate) fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Returns whether the setting `search_path` lists `name`, which must be valid.
fn is_listed(search_path: &str, name: &str) -> bool {
    let quoted = Dialect::Postgres.quote(name);
    search_path.split(',').map(str::trim).any(|entry| entry == quoted || entry.eq_ignore_ascii_case(name))
}
