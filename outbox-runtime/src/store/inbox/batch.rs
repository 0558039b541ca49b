//! The consumer's tables for many deliveries in one transaction: as many statements as for one.

use sea_orm::{ConnectionTrait, DbErr, QueryResult, Value};
use serde_json::json;
use uuid::Uuid;

use super::{Aggregate, Inbox};

/// An aggregate and a sequence.
pub(crate) type Place<'a> = (Aggregate<'a>, i64);

/// Where an aggregate stands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    /// The last sequence applied.
    pub(crate) mark: i64,
    /// Something of it is parked.
    pub(crate) has_parked: bool,
}

impl Inbox {
    /// Locks the positions until the transaction ends, in this order, which must be the same for all. Those never seen start
    /// at the sequence given.
    ///
    /// Aggregates with something parked are left alone, and said to have it: another run may be at work on that, which would keep all
    /// others waiting.
    pub(crate) async fn lock_all(
        &self,
        tx: &impl ConnectionTrait,
        places: &[Place<'_>],
    ) -> Result<Vec<Standing>, DbErr> {
        let mut standing = self.look_all(tx, places).await?;
        let free: Vec<usize> = (0..).zip(&standing).filter(|(_, one)| !one.has_parked).map(|(nth, _)| nth).collect();
        if free.is_empty() {
            return Ok(standing);
        }
        let locked: Vec<Place<'_>> = free.iter().filter_map(|nth| places.get(*nth).copied()).collect();
        let values = [(&self.consumer).into(), list(&locked)];
        tx.execute_raw(self.dialect.statement(self.dialect.batch().lock, values)).await?;
        // Another statement: this one sees what was committed while the locks were waited for.
        let seen = self.look_all(tx, &locked).await?;
        for (nth, seen) in free.into_iter().zip(seen) {
            if let Some(standing) = standing.get_mut(nth) {
                *standing = seen;
            }
        }
        Ok(standing)
    }

    async fn look_all(&self, tx: &impl ConnectionTrait, places: &[Place<'_>]) -> Result<Vec<Standing>, DbErr> {
        let values = [(&self.consumer).into(), list(places)];
        let rows = tx.query_all_raw(self.dialect.statement(self.dialect.batch().look, values)).await?;
        let standing = |row: &QueryResult| {
            // One that is not locked may have none.
            let mark: Option<i64> = row.try_get("", "mark")?;
            Ok(Standing { mark: mark.unwrap_or_default(), has_parked: row.try_get("", "has_parked")? })
        };
        rows.iter().map(standing).collect()
    }

    /// Writes the inbox rows and the new positions.
    ///
    /// # Errors
    /// Also if one of the events is in the inbox.
    pub(crate) async fn pass_all(
        &self,
        tx: &impl ConnectionTrait,
        events: Vec<Uuid>,
        places: &[Place<'_>],
    ) -> Result<(), DbErr> {
        let ids: Vec<_> = events.into_iter().map(|id| json!([id])).collect();
        let texts = self.dialect.batch();
        let ids = Value::from(serde_json::Value::Array(ids).to_string());
        tx.execute_raw(self.dialect.statement(texts.claim, [(&self.consumer).into(), ids])).await?;
        tx.execute_raw(self.dialect.statement(texts.advance, [(&self.consumer).into(), list(places)])).await?;
        Ok(())
    }
}

fn list(places: &[Place<'_>]) -> Value {
    let places = places.iter().map(|((ty, id), sequence)| json!([ty, id, sequence]));
    serde_json::Value::Array(places.collect()).to_string().into()
}
