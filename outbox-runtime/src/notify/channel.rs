//! The channel on which one outbox tells of its commits, and the words that are said on it.

use std::{fmt, str::FromStr, time::Duration};

use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DatabaseConnectionType, DbErr,
    sqlx::{Connection as _, PgPool, postgres::PgPoolOptions},
};
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    store::dialect::{
        Dialect,
        notify::{NAMESPACE, notify},
    },
};

/// `outbox_` and the number of the schema that holds the tables. Whoever reaches the same tables finds the same name,
/// whatever its `search_path` looks like; two outboxes in one database have two. A schema may be renamed, and its tables
/// made anew.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Channel(String);

impl Channel {
    /// Asks an ordinary connection of the program: a connection made by hand may lack the pool's `search_path`.
    pub(crate) async fn of(db: &DatabaseConnection) -> Result<Self, StoreError> {
        let row = autocommit::query_one(db, &Dialect::of(db)?.statement(NAMESPACE, [])).await?;
        let namespace: i64 = row.ok_or(StoreError::NotMigrated)?.try_get("", "namespace")?;
        Ok(Self(format!("outbox_{namespace}")))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) async fn say(&self, db: &DatabaseConnection, word: Word) -> Result<(), DbErr> {
        db.execute_unprepared(&notify(&self.0, &word.to_string())).await.map(drop)
    }
}

/// What is said on a channel. Whoever hears something else takes no notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Word {
    /// Events were committed.
    Committed,
    /// Events may be committed soon.
    Soon,
    /// A hold was changed by a repair.
    Repaired,
    /// A listener asks whether it hears itself.
    Probe(Uuid),
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed => f.write_str("committed"),
            Self::Soon => f.write_str("soon"),
            Self::Repaired => f.write_str("repaired"),
            Self::Probe(id) => write!(f, "probe {id}"),
        }
    }
}

impl FromStr for Word {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once(' ') {
            None if text == "committed" => Ok(Self::Committed),
            None if text == "soon" => Ok(Self::Soon),
            None if text == "repaired" => Ok(Self::Repaired),
            Some(("probe", id)) => id.parse().map(Self::Probe).map_err(drop),
            _ => Err(()),
        }
    }
}

/// One connection beside the pool of `db` and with its settings, opened when it is first needed. `None`: `db` is no
/// pool of `PostgreSQL` connections.
pub(crate) fn connection_of_its_own(db: &DatabaseConnection, name: &str, patience: Duration) -> Option<PgPool> {
    if !matches!(db.inner, DatabaseConnectionType::SqlxPostgresPoolConnection(_)) {
        return None;
    }
    let options = db.get_postgres_connection_pool().connect_options().as_ref().clone().application_name(name);
    let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(patience).max_lifetime(None).idle_timeout(None);
    // One that has just answered need not be asked whether it does.
    let pool = pool.test_before_acquire(false).before_acquire(|connection, metadata| {
        Box::pin(async move {
            if metadata.idle_for >= Duration::from_secs(1) {
                connection.ping().await?;
            }
            Ok(true)
        })
    });
    Some(pool.connect_lazy_with(options))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_is_understood() {
        for word in [Word::Committed, Word::Soon, Word::Repaired, Word::Probe(Uuid::now_v7())] {
            assert_eq!(word.to_string().parse(), Ok(word));
        }
        for noise in ["", "probe", "probe 7", "committed twice"] {
            assert_eq!(noise.parse::<Word>(), Err(()), "{noise}");
        }
    }
}
