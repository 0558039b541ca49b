//! Work that one does for all: whose turn it is, and when it is due. Only the database's clock decides.
//!
//! The fence rises with every claim, so that whoever slept through the end of its term changes nothing more.

use std::time::Duration;

use sea_orm::{DatabaseConnection, QueryResult, Value};

use crate::{
    db::{StoreError, autocommit},
    store::dialect::{Dialect, cleanup::DutyTexts, millis},
};

/// The name of the duty to clean the log.
pub(crate) const LOG: &str = "cleanup";

/// A duty, seen by one of those who share it.
#[derive(Clone, Debug)]
pub(crate) struct Duty {
    db: DatabaseConnection,
    dialect: Dialect,
    texts: &'static DutyTexts,
    name: String,
    me: String,
    lease: Duration,
}

/// What a look has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Look {
    pub(crate) fence: i64,
    /// Zero: now.
    pub(crate) due_in: Duration,
    /// Somebody is at it, for so long unless renewed. Zero: nobody.
    pub(crate) held_for: Duration,
    /// About how many share it.
    pub(crate) live: u64,
    /// The longest time that one of those who live wants the log kept, in ms.
    pub(crate) retention_ms: Option<i64>,
}

/// The duty is ours until the lease ends.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    duty: Duty,
    pub(crate) owner: String,
    pub(crate) fence: i64,
}

impl Duty {
    /// Cleaning the log.
    pub(crate) fn log(db: &DatabaseConnection, me: String, lease: Duration) -> Result<Self, StoreError> {
        let dialect = Dialect::of(db)?;
        Ok(Self { db: db.clone(), dialect, texts: &dialect.cleanup().log_duty, name: LOG.into(), me, lease })
    }

    /// Cleaning the inbox of a consumer.
    pub(crate) fn inbox(
        db: &DatabaseConnection,
        consumer: &str,
        me: String,
        lease: Duration,
    ) -> Result<Self, StoreError> {
        let dialect = Dialect::of(db)?;
        let texts = &dialect.cleanup().inbox_duty;
        Ok(Self { db: db.clone(), dialect, texts, name: consumer.to_owned(), me, lease })
    }

    pub(crate) fn me(&self) -> &str {
        &self.me
    }

    pub(crate) async fn look(&self) -> Result<Look, StoreError> {
        if let Some(look) = self.seen().await? {
            return Ok(look);
        }
        autocommit::execute(&self.db, &self.dialect.statement(self.texts.ensure, [self.name.as_str().into()])).await?;
        self.seen().await?.ok_or_else(|| StoreError::Corrupt {
            table: "outbox_cleanup_leases",
            found: format!("no row for `{}` after it was written", self.name),
        })
    }

    async fn seen(&self) -> Result<Option<Look>, StoreError> {
        let statement = self.dialect.statement(self.texts.look, [self.name.as_str().into()]);
        autocommit::query_one(&self.db, &statement).await?.map(|row| look(&row)).transpose()
    }

    /// Takes the duty as it was seen. `None`: somebody else has taken it since.
    pub(crate) async fn claim(&self, seen: &Look) -> Result<Option<Term>, StoreError> {
        let values: [Value; 4] =
            [self.name.as_str().into(), self.me.as_str().into(), millis(self.lease).into(), seen.fence.into()];
        let claimed = autocommit::execute(&self.db, &self.dialect.statement(self.texts.claim, values)).await? == 1;
        Ok(claimed.then(|| Term { duty: self.clone(), owner: self.me.clone(), fence: seen.fence + 1 }))
    }
}

impl Term {
    pub(crate) fn db(&self) -> &DatabaseConnection {
        &self.duty.db
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.duty.dialect
    }

    /// After so long it is to be renewed.
    pub(crate) fn renewal(&self) -> Duration {
        self.duty.lease / 3
    }

    /// `false`: it is somebody else's.
    pub(crate) async fn renew(&self) -> Result<bool, StoreError> {
        self.say(self.duty.texts.renew, self.duty.lease).await
    }

    /// Gives the duty back; it is due again after `pause`.
    pub(crate) async fn finish(&self, pause: Duration) -> Result<(), StoreError> {
        self.say(self.duty.texts.finish, pause).await.map(drop)
    }

    async fn say(&self, text: &str, time: Duration) -> Result<bool, StoreError> {
        let Duty { db, dialect, name, .. } = &self.duty;
        let values: [Value; 4] =
            [name.as_str().into(), self.owner.as_str().into(), self.fence.into(), millis(time).into()];
        Ok(autocommit::execute(db, &dialect.statement(text, values)).await? == 1)
    }
}

fn look(row: &QueryResult) -> Result<Look, StoreError> {
    let time = |column: &str| -> Result<Duration, StoreError> {
        let millis: Option<i64> = row.try_get("", column)?;
        Ok(Duration::from_millis(millis.and_then(|millis| u64::try_from(millis).ok()).unwrap_or(0)))
    };
    let live: i64 = row.try_get("", "live")?;
    Ok(Look {
        fence: row.try_get("", "fence")?,
        due_in: time("due_in")?,
        held_for: time("held_for")?,
        live: u64::try_from(live).unwrap_or(0),
        retention_ms: row.try_get("", "retention_ms")?,
    })
}
