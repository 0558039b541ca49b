//! The connections of the dashboard.

use std::time::Duration;

use sea_orm::DatabaseConnection;

/// Each request runs one query at a time.
pub(super) const MAX_CONCURRENT_REQUESTS: u32 = 2;
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The application's pool, and on PostgreSQL a small copy of it whose statements time out on the server.
#[derive(Debug)]
pub(super) struct Database {
    application: DatabaseConnection,
    #[cfg(feature = "postgres")]
    limited: std::sync::OnceLock<sea_orm::sqlx::PgPool>,
}

impl Database {
    pub(super) fn new(application: DatabaseConnection) -> Self {
        Self {
            application,
            #[cfg(feature = "postgres")]
            limited: std::sync::OnceLock::new(),
        }
    }

    /// Returns the pool for one request.
    pub(super) fn connection(&self) -> DatabaseConnection {
        // Poolers reject settings in the startup message.
        #[cfg(feature = "postgres")]
        if matches!(self.application.inner, sea_orm::DatabaseConnectionType::SqlxPostgresPoolConnection(_))
            && !outbox_runtime::admin::is_behind_pooler(&self.application)
            && !self.application.get_postgres_connection_pool().is_closed()
        {
            let application = self.application.get_postgres_connection_pool();
            let options = application.connect_options().as_ref().clone().application_name("outbox dashboard");
            let options = options.options([("statement_timeout", TIMEOUT.as_millis())]);
            let limited = self.limited.get_or_init(|| {
                let pool = application.options().clone().min_connections(0).max_connections(MAX_CONCURRENT_REQUESTS);
                pool.acquire_timeout(TIMEOUT / 2).connect_lazy_with(options.clone())
            });
            // The options change when credentials rotate.
            limited.set_connect_options(options);
            return sea_orm::SqlxPostgresConnector::from_sqlx_postgres_pool(limited.clone());
        }
        self.application.clone()
    }
}
