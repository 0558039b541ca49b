//! Support for PostgreSQL poolers in transaction mode that do not track prepared statements.
//!
//! sqlx prepares and executes a statement in separate round trips. Such a pooler may route them to different server
//! connections, where the statement is missing or belongs to another client. Every statement must therefore run in a
//! transaction, which pins one server connection.
//!
//! `autocommit` and `ConnectionRef` follow this rule. Do not pass a bare pool to a function that accepts any
//! `ConnectionTrait`.

use sea_orm::{AccessMode, DatabaseConnection, IsolationLevel};

/// Returns the SQL to run unprepared at the start of each transaction behind a pooler.
///
/// It removes statements prepared by other clients, whose names would collide. It also sets the transaction's
/// characteristics, for which SeaORM would use a prepared statement.
pub(super) fn transaction_preamble(isolation: Option<IsolationLevel>, access: Option<AccessMode>) -> String {
    let isolation = isolation.map(|level| format!("; SET TRANSACTION ISOLATION LEVEL {level}"));
    let access = access.map(|mode| format!("; SET TRANSACTION {mode}"));
    format!("DEALLOCATE ALL{}{}", isolation.unwrap_or_default(), access.unwrap_or_default())
}

/// Returns whether `db` is configured for a PostgreSQL pooler, that is, whether its statement cache is disabled.
#[cfg(feature = "postgres")]
pub fn is_behind_pooler(db: &DatabaseConnection) -> bool {
    use std::sync::{Arc, PoisonError, RwLock, Weak};

    use sea_orm::{DatabaseConnectionType::SqlxPostgresPoolConnection, sqlx::postgres::PgConnectOptions};

    /// The result for each pool, keyed by the address of its options. The `Weak` prevents reuse of that address.
    static CACHE: RwLock<Vec<(Weak<PgConnectOptions>, bool)>> = RwLock::new(Vec::new());

    if !matches!(db.inner, SqlxPostgresPoolConnection(_)) {
        return false;
    }
    let options = db.get_postgres_connection_pool().connect_options();
    let cached = CACHE.read().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, is_behind)) = cached.iter().find(|(known, _)| known.as_ptr() == Arc::as_ptr(&options)) {
        return *is_behind;
    }
    drop(cached);
    let is_behind = has_no_statement_cache(&options);
    let mut cached = CACHE.write().unwrap_or_else(PoisonError::into_inner);
    cached.retain(|(known, _)| known.strong_count() > 0);
    cached.push((Arc::downgrade(&options), is_behind));
    is_behind
}

/// Returns whether the connection is configured for a PostgreSQL pooler, which requires the `postgres` feature.
#[cfg(not(feature = "postgres"))]
pub fn is_behind_pooler(_: &DatabaseConnection) -> bool {
    false
}

/// Inspects the `Debug` output, because sqlx has no getter for the cache capacity.
#[cfg(feature = "postgres")]
fn has_no_statement_cache(options: &sea_orm::sqlx::postgres::PgConnectOptions) -> bool {
    format!("{options:?}").contains("statement_cache_capacity: 0,")
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn detects_disabled_statement_cache() {
        let options = |url: &str| url.parse().map(|options| has_no_statement_cache(&options)).ok();
        assert_eq!(options("postgres://localhost/db"), Some(false));
        assert_eq!(options("postgres://localhost/db?statement-cache-capacity=10"), Some(false));
        assert_eq!(options("postgres://localhost/db?statement-cache-capacity=0"), Some(true));
    }
}
