//! Names that tell databases apart in metrics and reports.
//!
//! They describe where the tables are. An ID in the tables would not do, because a copy of a database has the same one.

use std::sync::Arc;

use sea_orm::{DatabaseConnection, DatabaseConnectionType};

use super::query::fetch;
use crate::db::{Dialect, StoreError};

/// Returns a name for `db` that contains no credentials, without connecting to it.
///
/// The name is `host:port/database`, or the path of a SQLite file. On PostgreSQL, a `search_path` in the URL is
/// appended, as in `db:5432/shop/tenant_7`.
pub fn database_name(db: &DatabaseConnection) -> String {
    let (address, search_path) = locate(db);
    with_schema(address, &search_path)
}

/// Returns the `database` label of metrics. Queries the schema, which a hook or a role's settings may have selected.
pub(crate) async fn label(db: &DatabaseConnection) -> Result<Arc<str>, StoreError> {
    let mut schemas: Vec<String> = Vec::new();
    if Dialect::of(db)? == Dialect::Postgres {
        // Tenants can share an outbox and have separate inboxes.
        let sql = "SELECT DISTINCT CAST(n.nspname AS text) AS name
                   FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                   WHERE c.oid IN (to_regclass('outbox_meta'), to_regclass('outbox_consumer_meta')) ORDER BY 1";
        schemas = fetch(db, sql, &[]).await?;
    }
    Ok(with_schema(locate(db).0, &schemas.join(",")).into())
}

/// Returns whether two pools are connected to the same database, regardless of their addresses, roles and schemas.
pub(crate) async fn is_same(left: &DatabaseConnection, right: &DatabaseConnection) -> Result<bool, StoreError> {
    Ok(locate(left).0 == locate(right).0 || identify(left).await? == identify(right).await?)
}

async fn identify(db: &DatabaseConnection) -> Result<Vec<(i64, String)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let name = match dialect {
        Dialect::Postgres => "current_database()::text",
        Dialect::MySql => "CAST(CONCAT_WS('/', @@hostname, @@port, DATABASE()) AS CHAR)",
        Dialect::Sqlite => "file FROM pragma_database_list WHERE name = 'main'",
    };
    fetch(db, &format!("SELECT {}, {name}", dialect.server()), &[]).await
}

fn with_schema(address: String, schema: &str) -> String {
    if matches!(schema, "" | "public") { address } else { format!("{address}/{schema}") }
}

/// Returns the address of the database, and the search path in its connect options.
#[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
fn locate(db: &DatabaseConnection) -> (String, String) {
    match &db.inner {
        #[cfg(feature = "postgres")]
        DatabaseConnectionType::SqlxPostgresPoolConnection(_) => {
            let options = db.get_postgres_connection_pool().connect_options();
            let host = options.get_socket().map_or(options.get_host().into(), |path| path.to_string_lossy());
            let database = options.get_database().unwrap_or(options.get_username());
            let setting = options.get_options().and_then(|settings| settings.rsplit_once("search_path="));
            let search_path = setting.and_then(|(_, rest)| rest.split(" -").next()).unwrap_or_default();
            (format!("{host}:{}/{database}", options.get_port()), search_path.to_owned())
        }
        #[cfg(feature = "mysql")]
        DatabaseConnectionType::SqlxMySqlPoolConnection(_) => {
            let options = db.get_mysql_connection_pool().connect_options();
            let host = options.get_socket().map_or(options.get_host().into(), |path| path.to_string_lossy());
            (format!("{host}:{}/{}", options.get_port(), options.get_database().unwrap_or_default()), String::new())
        }
        #[cfg(feature = "sqlite")]
        DatabaseConnectionType::SqlxSqlitePoolConnection(_) => {
            (db.get_sqlite_connection_pool().connect_options().get_filename().display().to_string(), String::new())
        }
        _ => (String::new(), String::new()),
    }
}
