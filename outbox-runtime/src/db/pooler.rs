//! Support for PostgreSQL poolers in transaction mode that do not track prepared statements.
//!
//! sqlx prepares and executes a statement in separate round trips. Such a pooler may route them to different server
//! connections, where the statement is missing or belongs to another client. Every statement must therefore run in a
//! transaction, which pins one server connection.
//!
//! `autocommit` and `ConnectionRef` follow this rule. Do not pass a bare pool to a function that accepts any
//! `ConnectionTrait`.

#[cfg(feature = "postgres")]
use std::sync::{Arc, PoisonError, RwLock, Weak};

use sea_orm::{AccessMode, DatabaseConnection, IsolationLevel};
#[cfg(feature = "postgres")]
use sea_orm::{DatabaseConnectionType::SqlxPostgresPoolConnection, sqlx::postgres::PgConnectOptions};

/// Returns the SQL to run unprepared at the start of each transaction behind a pooler.
///
/// It removes statements prepared by other clients, whose names would collide. It also sets the transaction's
/// characteristics, for which SeaORM would use a prepared statement.
pub(super) fn transaction_preamble(isolation: Option<IsolationLevel>, access: Option<AccessMode>) -> String {
    let isolation = isolation.map(|level| format!("; SET TRANSACTION ISOLATION LEVEL {level}"));
    let access = access.map(|mode| format!("; SET TRANSACTION {mode}"));
    format!("DEALLOCATE ALL{}{}", isolation.unwrap_or_default(), access.unwrap_or_default())
}

/// Remembers whether one pool is behind a pooler, which is too slow to determine for every statement.
#[derive(Debug, Default)]
pub(super) struct PoolerCache {
    /// The result for these options. The `Weak` prevents reuse of their address.
    #[cfg(feature = "postgres")]
    known: RwLock<(Weak<PgConnectOptions>, bool)>,
}

impl PoolerCache {
    #[cfg(feature = "postgres")]
    pub(super) fn is_behind_pooler(&self, db: &DatabaseConnection) -> bool {
        if !matches!(db.inner, SqlxPostgresPoolConnection(_)) {
            return false;
        }
        let options = db.get_postgres_connection_pool().connect_options();
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if std::ptr::eq(known.0.as_ptr(), Arc::as_ptr(&options)) {
            return known.1;
        }
        drop(known);
        let is_behind = has_no_statement_cache(&options);
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = (Arc::downgrade(&options), is_behind);
        is_behind
    }

    #[cfg(not(feature = "postgres"))]
    #[allow(clippy::unused_self, reason = "only PostgreSQL has poolers")]
    pub(super) fn is_behind_pooler(&self, _: &DatabaseConnection) -> bool {
        false
    }
}

/// Inspects the `Debug` output, because sqlx has no getter for the cache capacity.
#[cfg(feature = "postgres")]
fn has_no_statement_cache(options: &PgConnectOptions) -> bool {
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
