//! Reads the repairs that a projection repeats when it is rebuilt, from `outbox_consumer_repairs`.
//!
//! A skip without a replacement has discarded a duplicate or a conflict, and does not concern the event in the log.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr};
use uuid::Uuid;

use super::{
    envelope,
    scope::{ConsumerScope, aggregate_key_of},
};
use crate::{
    db::{Decode as _, FromRow, StoreError, autocommit},
    event::{Envelope, Erased, Payload as _, erase_copy},
    sort::CollectMap as _,
};

/// The latest skip or replacement of an event.
#[derive(Clone, Copy, Debug, FromRow)]
pub(crate) struct Repair {
    #[row("repair_id")]
    id: Uuid,
    event_id: Uuid,
    pub(crate) is_skip: bool,
}

/// The repairs of one projection.
#[derive(Debug)]
pub(crate) struct Repeats {
    scope: ConsumerScope,
}

impl Repeats {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    /// Returns the repairs that were made after `since`, by event ID.
    pub(crate) async fn list(
        &self,
        db: &DatabaseConnection,
        since: DateTime<Utc>,
    ) -> Result<BTreeMap<Uuid, Repair>, StoreError> {
        let sql = "SELECT repair_id, event_id, kind = 'skip' AS is_skip FROM outbox_consumer_repairs
                   WHERE consumer_name = $1 AND kind IN ('skip', 'replace') AND replacement IS NOT NULL
                     AND repaired_at > $2 ORDER BY repaired_at, repair_id";
        let statement = self.scope.statement(sql, [self.scope.dialect().timestamp(since)]);
        let repairs: Vec<Repair> = autocommit::fetch_all(db, &statement).await?;
        Ok(repairs.into_iter().map(|repair| (repair.event_id, repair)).collect_map())
    }

    /// Returns the number of skips and replacements that have ever been made.
    pub(crate) async fn count(&self, db: &impl ConnectionTrait) -> Result<i64, DbErr> {
        let sql =
            "SELECT count(*) FROM outbox_consumer_repairs WHERE consumer_name = $1 AND kind IN ('skip', 'replace')";
        Ok(db.query_one_raw(self.scope.statement(sql, [])).await?.decode::<i64>()?.unwrap_or(0))
    }

    /// Returns the repaired event, or `None` if it is corrupt. `markers` are the later erasures in its sequence, which
    /// the projection may not have received.
    pub(crate) async fn load(
        &self,
        db: &DatabaseConnection,
        repair: Repair,
        markers: &[Envelope],
    ) -> Result<Option<Envelope>, StoreError> {
        let dialect = self.scope.dialect();
        let sql = "SELECT replacement AS envelope FROM outbox_consumer_repairs WHERE repair_id = $1";
        let row = autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(repair.id)])).await?;
        let Some(Ok(mut event)) = row.as_ref().map(envelope::from_row) else { return Ok(None) };
        let key = aggregate_key_of(&event.context);
        for marker in markers.iter().filter(|marker| aggregate_key_of(&marker.context) == key) {
            erase_copy(&mut event, &Erased::load(marker).unwrap_or_default());
        }
        Ok(Some(event))
    }

    /// Returns whether the event has had a repair of this kind after `since`.
    pub(crate) async fn contains(
        &self,
        tx: &impl ConnectionTrait,
        event_id: Uuid,
        kind: &str,
        since: DateTime<Utc>,
    ) -> Result<bool, DbErr> {
        let sql = "SELECT 1 FROM outbox_consumer_repairs
                   WHERE consumer_name = $1 AND event_id = $2 AND kind = $3 AND repaired_at > $4 LIMIT 1";
        let values = [kind.into(), self.scope.dialect().timestamp(since)];
        Ok(tx.query_one_raw(self.scope.event_statement(sql, event_id, values)).await?.is_some())
    }
}
