//! An outbox's PostgreSQL notification channel and its payloads.

use std::{str::FromStr, time::Duration};

use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DatabaseConnectionType,
    sqlx::{PgPool, postgres::PgPoolOptions},
};
use uuid::Uuid;

use crate::db::{ConnectionRef, Dialect, StoreError, autocommit};

/// Timeout for connecting, subscribing and sending.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// A channel named `outbox_<OID of the schema that contains the tables>`.
///
/// The name is distinct for each outbox in a database and the same for every `search_path` that resolves to its tables.
/// It does not change when the schema is renamed or the tables are recreated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Channel(String);

impl Channel {
    /// Looks up the channel name. Do not pass a [`dedicated_pool`], which may lack the application's `search_path`.
    pub(super) async fn resolve(db: &DatabaseConnection) -> Result<Self, StoreError> {
        let sql = "SELECT relnamespace::bigint AS namespace FROM pg_class WHERE oid = to_regclass('outbox_pending')";
        let namespace: i64 = autocommit::fetch_one(db, &Dialect::of(db)?.statement(sql, [])).await?;
        Ok(Self(format!("outbox_{namespace}")))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) async fn send(&self, db: &DatabaseConnection, notification: Notification) -> Result<(), StoreError> {
        // An unprepared query works behind any pooler, and neither interpolated value contains user input. The commit
        // need not wait for the disk, because notifications do not survive a server crash anyway.
        let name = &self.0;
        let sql =
            format!("SELECT set_config('synchronous_commit', 'off', true), pg_notify('{name}', '{notification}')");
        ConnectionRef::pool(db).execute_unprepared(&sql).await?;
        Ok(())
    }
}

/// The payload of a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Notification {
    /// Events were committed.
    Committed,
    /// Events may be committed soon.
    #[strum(to_string = "soon")]
    Hinted,
    /// A repair changed a hold.
    Repaired,
    /// A listener is testing whether notifications reach it.
    #[strum(to_string = "probe {0}")]
    Probe(Uuid),
}

impl FromStr for Notification {
    type Err = ();

    fn from_str(payload: &str) -> Result<Self, ()> {
        match payload {
            "committed" => Ok(Self::Committed),
            "soon" => Ok(Self::Hinted),
            "repaired" => Ok(Self::Repaired),
            _ => payload.strip_prefix("probe ").ok_or(())?.parse().map(Self::Probe).map_err(drop),
        }
    }
}

/// Creates a lazy pool for a listener with the connect options of `db`, or `None` if `db` is not a PostgreSQL pool.
pub(super) fn dedicated_pool(db: &DatabaseConnection, application_name: &str) -> Option<PgPool> {
    if !matches!(db.inner, DatabaseConnectionType::SqlxPostgresPoolConnection(_)) {
        return None;
    }
    let options = db.get_postgres_connection_pool().connect_options().as_ref().clone();
    let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(TIMEOUT).max_lifetime(None).idle_timeout(None);
    Some(pool.connect_lazy_with(options.application_name(application_name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_unknown_payloads_are_rejected() {
        let probe = Notification::Probe(Uuid::now_v7());
        for notification in [Notification::Committed, Notification::Hinted, Notification::Repaired, probe] {
            assert_eq!(notification.to_string().parse(), Ok(notification));
        }
        for payload in ["", "probe", "probe 7", "committed twice"] {
            assert_eq!(payload.parse::<Notification>(), Err(()), "{payload}");
        }
    }
}
