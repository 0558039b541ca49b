//! Connections of a relay's own, beside those that the program works with.

#[cfg(any(feature = "postgres", feature = "mysql"))]
use std::{sync::Arc, time::Duration};

#[cfg(any(feature = "postgres", feature = "mysql"))]
use futures_util::future::{BoxFuture, FutureExt as _};
use sea_orm::DatabaseConnection;
#[cfg(feature = "mysql")]
use sea_orm::sqlx::Executor as _;
#[cfg(any(feature = "postgres", feature = "mysql"))]
use sea_orm::{
    DatabaseConnectionType,
    sqlx::{self, Connection, Database, Pool},
};
use tokio::{sync::watch, task::JoinHandle};

#[cfg(feature = "mysql")]
use crate::store::dialect::MYSQL_SESSION_TIMEOUTS;

/// Enough to read, to mark and to renew at once. In a larger pool more would open and do nothing: the driver gives a connection
/// back only after a ping.
#[cfg(any(feature = "postgres", feature = "mysql"))]
const MOST: u32 = 3;

/// After a statement that was given up, the driver would wait for the connection as long as the server does, and nobody could have its
/// place.
#[cfg(any(feature = "postgres", feature = "mysql"))]
const SILENCE: Duration = Duration::from_secs(3);

/// Idle time after which a connection is checked before use. Must be below the `wait_timeout` set on `MySQL`.
#[cfg(any(feature = "postgres", feature = "mysql"))]
const CHECK_AFTER_IDLE: Duration = Duration::from_secs(8);

/// How soon new settings of the program's pool are followed: passwords may expire.
#[cfg(any(feature = "postgres", feature = "mysql"))]
const FOLLOWS: Duration = Duration::from_secs(1);

#[cfg(any(feature = "postgres", feature = "mysql"))]
type Options<DB> = <<DB as Database>::Connection as Connection>::Options;

/// Asks whether a connection lives.
#[cfg(any(feature = "postgres", feature = "mysql"))]
type Ping<DB> = fn(&mut <DB as Database>::Connection) -> BoxFuture<'_, Result<(), sqlx::Error>>;

/// What a relay works with.
pub(crate) struct Connections {
    pub(crate) db: DatabaseConnection,
    /// Kept by whoever works with them.
    pub(crate) in_use: watch::Receiver<()>,
    /// Ends when they are closed. `None`: they are the program's.
    pub(crate) closing: Option<JoinHandle<()>>,
}

impl Connections {
    /// At most three, with the settings of the pool in `db`. They are closed when they are in use no more, and when that pool is.
    ///
    /// A pool that has no more than three is used itself: it was made for the relay, or the server has none to spare. So is
    /// `SQLite`'s, where writers wait for each other anyway, and where another one may be another database.
    pub(crate) fn beside(db: &DatabaseConnection) -> Self {
        let own = match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::own(
                db.get_postgres_connection_pool(),
                |options| options.application_name("outbox relay"),
                |connection| connection.ping().boxed(),
                sea_orm::SqlxPostgresConnector::from_sqlx_postgres_pool,
            ),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::own(
                db.get_mysql_connection_pool(),
                |options| options,
                |connection| async move { connection.execute(MYSQL_SESSION_TIMEOUTS).await.map(drop) }.boxed(),
                sea_orm::SqlxMySqlConnector::from_sqlx_mysql_pool,
            ),
            _ => None,
        };
        own.unwrap_or_else(|| Self { db: db.clone(), in_use: watch::channel(()).1, closing: None })
    }

    #[cfg(any(feature = "postgres", feature = "mysql"))]
    fn own<DB: Database>(
        pool: &Pool<DB>,
        named: fn(Options<DB>) -> Options<DB>,
        ping: Ping<DB>,
        connection: fn(Pool<DB>) -> DatabaseConnection,
    ) -> Option<Self> {
        let settings = pool.options();
        if settings.get_max_connections() <= MOST {
            return None;
        }
        // Each answers when it is given back. To ask again before its next use would cost each event a round trip.
        let settings = settings.clone().min_connections(0).max_connections(MOST).test_before_acquire(false);
        let settings = settings.after_release(move |connection, _| {
            Box::pin(async move {
                match tokio::time::timeout(SILENCE, ping(connection)).await {
                    Ok(answer) => answer.map(|()| true),
                    // It is closed at once.
                    Err(_) => Err(sqlx::Error::PoolTimedOut),
                }
            })
        });
        let settings = settings.before_acquire(move |connection, metadata| {
            Box::pin(async move {
                if metadata.idle_for < CHECK_AFTER_IDLE {
                    return Ok(true);
                }
                let reply = tokio::time::timeout(SILENCE, ping(connection)).await;
                reply.map(|reply| reply.is_ok()).map_err(|_| sqlx::Error::PoolTimedOut)
            })
        });
        let mut followed = pool.connect_options();
        let own = settings.connect_lazy_with(named(followed.as_ref().clone()));
        let (using, in_use) = watch::channel(());
        let (db, theirs) = (connection(own.clone()), pool.clone());
        let closing = tokio::spawn(async move {
            let mut looks = tokio::time::interval(FOLLOWS);
            loop {
                tokio::select! {
                    () = theirs.close_event() => break,
                    () = using.closed() => break,
                    _ = looks.tick() => {
                        let options = theirs.connect_options();
                        if !Arc::ptr_eq(&options, &followed) {
                            own.set_connect_options(named(options.as_ref().clone()));
                            followed = options;
                        }
                    }
                }
            }
            own.close().await;
        });
        Some(Self { db, in_use, closing: Some(closing) })
    }
}
