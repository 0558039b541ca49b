//! Whether a consumer's state may be changed by its deliveries, or is being built anew.
//!
//! Every delivery shares a lock on the consumer's gate until it ends. A rebuild first says that it wants the gate
//! (`consumer_rebuilds`): deliveries from then on park their events without touching the lock, so that those in work are
//! the last. Then it closes the gate, for which it waits for these, and clears in the same transaction.

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use super::{Aggregate, envelope_of};
use crate::{
    db::{StoreError, Tx, autocommit},
    event::Envelope,
    store::dialect::Dialect,
};

/// The gate of one consumer.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    dialect: Dialect,
    consumer: String,
}

/// What a rebuild finds behind the gate once it is alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Nobody has closed it, or another whose turn is over.
    Uncleared,
    /// This rebuild has closed it before.
    Cleared,
    /// This rebuild has opened it again.
    Finished,
    /// Another wants it.
    Lost,
}

/// What is known of an event that a rebuild applies.
#[derive(Clone, Debug)]
pub(crate) struct History {
    /// Whether the consumer had applied it before its state was cleared; `None`: it is from before the consumer's time.
    pub(crate) was_applied: Option<bool>,
    /// It is behind all that the consumer had applied.
    pub(crate) is_beyond: bool,
    /// What a repair has put in its place.
    pub(crate) replacement: Option<Envelope>,
}

impl Gate {
    pub(crate) fn new(dialect: Dialect, consumer: String) -> Self {
        Self { dialect, consumer }
    }

    /// Makes it, if it is not there.
    pub(crate) async fn ensure(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let texts = self.dialect.rebuild();
        let find = self.dialect.statement(texts.find_gate, [(&self.consumer).into()]);
        if autocommit::query_one(db, &find).await?.is_none() {
            autocommit::execute(db, &self.dialect.statement(texts.make_gate, [(&self.consumer).into()])).await?;
        }
        Ok(())
    }

    /// The rebuild that keeps a delivery from changing anything. `None`: it may, and nobody closes the gate before the
    /// transaction ends.
    pub(crate) async fn shut_by(&self, tx: &impl ConnectionTrait) -> Result<Option<String>, DbErr> {
        for _ in 0..2 {
            if let Some(row) = self.one(tx, self.dialect.rebuild().pass_gate).await? {
                return row.try_get("", "closed_by");
            }
            if let Some(row) = self.one(tx, self.dialect.rebuild().wanted).await? {
                return row.try_get("", "replay_id").map(Some);
            }
            // A rebuild has ended in between; or somebody has deleted the row, and with it what kept rebuilds away.
        }
        Ok(None)
    }

    /// What is known of the event, if this rebuild has closed the gate. Then nobody else does before the transaction ends.
    pub(crate) async fn hold(
        &self,
        tx: &impl ConnectionTrait,
        rebuild: Uuid,
        (aggregate_type, aggregate_id): Aggregate<'_>,
        (sequence, event_id): (i64, Uuid),
    ) -> Result<Option<History>, StoreError> {
        let event = self.dialect.uuid(event_id);
        let values = [(&self.consumer).into(), aggregate_type.into(), aggregate_id.into(), event];
        let found = tx.query_one_raw(self.dialect.statement(self.dialect.rebuild().hold_gate, values)).await?;
        let Some(row) = found else { return Ok(None) };
        if row.try_get::<Option<String>>("", "closed_by")? != Some(rebuild.to_string()) {
            return Ok(None);
        }
        let first: Option<String> = row.try_get("", "first_event")?;
        let former: Option<i64> = row.try_get("", "former")?;
        let was_applied = match former {
            // At or below the mark stand also those that were passed over, and those with a number that was given twice.
            _ if row.try_get("", "was_waiting")? => Some(false),
            Some(former) => Some(sequence <= former),
            // Ids grow with time. What is younger than the consumer, and of an aggregate that it had not seen, was on its way.
            None => first.and_then(|first| first.parse().ok()).filter(|first: &Uuid| event_id > *first).map(|_| false),
        };
        let replacement: Option<serde_json::Value> = row.try_get("", "replacement")?;
        let replacement = replacement.map(envelope_of).transpose();
        let replacement = replacement.map_err(|found| StoreError::Corrupt { table: "consumer_repairs", found })?;
        Ok(Some(History { was_applied, is_beyond: former.is_none_or(|former| sequence > former), replacement }))
    }

    /// The effects outside of what the consumer does next take place now: another rebuild in the place of this one must not
    /// repeat them.
    pub(crate) async fn remember(
        &self,
        tx: &impl ConnectionTrait,
        (aggregate_type, aggregate_id): Aggregate<'_>,
        sequence: i64,
    ) -> Result<(), DbErr> {
        let texts = self.dialect.rebuild();
        let mut values = vec![(&self.consumer).into(), aggregate_type.into(), aggregate_id.into()];
        tx.execute_raw(self.dialect.statement(texts.forget_one, values.clone())).await?;
        values.push(sequence.into());
        tx.execute_raw(self.dialect.statement(texts.remember_one, values)).await.map(drop)
    }

    /// The event is parked anew, and not applied yet: another rebuild in the place of this one must know.
    pub(crate) async fn still_waits(&self, tx: &impl ConnectionTrait, event_id: Uuid) -> Result<(), DbErr> {
        let values = [(&self.consumer).into(), self.dialect.uuid(event_id)];
        tx.execute_raw(self.dialect.statement(self.dialect.rebuild().still_waits, values)).await.map(drop)
    }

    /// The rebuild that wants it.
    pub(crate) async fn wanted_by(&self, db: &DatabaseConnection) -> Result<Option<Uuid>, StoreError> {
        let wanted = self.dialect.statement(self.dialect.rebuild().wanted, [(&self.consumer).into()]);
        let Some(row) = autocommit::query_one(db, &wanted).await? else { return Ok(None) };
        let text: String = row.try_get("", "replay_id")?;
        let id = text.parse().map_err(|error| DbErr::Type(format!("consumer_rebuilds holds no UUID: {error}")))?;
        Ok(Some(id))
    }

    /// This rebuild was the last to come to its end.
    pub(crate) async fn was_last(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<bool, StoreError> {
        let last = self.dialect.statement(self.dialect.rebuild().last, [(&self.consumer).into()]);
        let Some(row) = autocommit::query_one(db, &last).await? else { return Ok(false) };
        Ok(row.try_get::<Option<String>>("", "last_rebuild")? == Some(rebuild.to_string()))
    }

    /// From now on live events are parked. Somebody else's claim stands: its id.
    pub(crate) async fn want(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<Option<Uuid>, StoreError> {
        if self.wanted_by(db).await?.is_none() {
            let values = [(&self.consumer).into(), rebuild.to_string().into()];
            autocommit::execute(db, &self.dialect.statement(self.dialect.rebuild().want, values)).await?;
        }
        Ok(self.wanted_by(db).await?.filter(|other| *other != rebuild))
    }

    /// Takes over the claim of another rebuild; what that has built is cleared again.
    pub(crate) async fn want_instead(
        &self,
        db: &DatabaseConnection,
        rebuild: Uuid,
        former: Uuid,
    ) -> Result<(), StoreError> {
        let values = [(&self.consumer).into(), rebuild.to_string().into(), former.to_string().into()];
        autocommit::execute(db, &self.dialect.statement(self.dialect.rebuild().want_instead, values)).await.map(drop)
    }

    /// Wants it no longer, unless something is cleared behind it.
    pub(crate) async fn give_back(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<(), StoreError> {
        let values = [(&self.consumer).into(), rebuild.to_string().into()];
        autocommit::execute(db, &self.dialect.statement(self.dialect.rebuild().give_back, values)).await.map(drop)
    }

    /// Waits until no delivery is in work, and keeps all away until the transaction ends.
    pub(crate) async fn lock(&self, tx: &Tx, rebuild: Uuid) -> Result<Found, DbErr> {
        let Some(row) = self.one(tx, self.dialect.rebuild().lock_gate).await? else { return Ok(Found::Lost) };
        let wanted = self.one(tx, self.dialect.rebuild().wanted).await?;
        let wanted: Option<String> = wanted.map(|row| row.try_get("", "replay_id")).transpose()?;
        let me = Some(rebuild.to_string());
        Ok(if row.try_get::<Option<String>>("", "closed_by")? == me {
            Found::Cleared
        } else if row.try_get::<Option<String>>("", "last_rebuild")? == me {
            Found::Finished
        } else if wanted == me {
            Found::Uncleared
        } else {
            Found::Lost
        })
    }

    /// Under [`lock`](Self::lock): the types of the aggregates that the consumer knows.
    pub(crate) async fn known_types(&self, tx: &Tx) -> Result<Vec<String>, DbErr> {
        let types = self.dialect.statement(self.dialect.rebuild().types, [(&self.consumer).into()]);
        tx.query_all_raw(types).await?.iter().map(|row| row.try_get("", "aggregate_type")).collect()
    }

    /// Under [`lock`](Self::lock): closes the gate and clears inbox and positions, of which the latter are kept
    /// aside. What is parked stays, and waits.
    pub(crate) async fn close(&self, tx: &Tx, rebuild: Uuid) -> Result<(), DbErr> {
        let texts = self.dialect.rebuild();
        for text in texts.remember {
            tx.execute_raw(self.dialect.statement(text, [(&self.consumer).into()])).await?;
        }
        tx.execute_raw(self.dialect.statement(texts.close_gate, [(&self.consumer).into(), rebuild.to_string().into()]))
            .await?;
        for text in texts.clear {
            tx.execute_raw(self.dialect.statement(text, [(&self.consumer).into()])).await?;
        }
        Ok(())
    }

    /// Under [`lock`](Self::lock): opens the gate. What is parked is due.
    pub(crate) async fn open(&self, tx: &Tx, rebuild: Uuid) -> Result<(), DbErr> {
        let texts = self.dialect.rebuild();
        let values = [(&self.consumer).into(), rebuild.to_string().into()];
        tx.execute_raw(self.dialect.statement(texts.open_gate, values)).await?;
        tx.execute_raw(self.dialect.statement(texts.forget, [(&self.consumer).into()])).await?;
        tx.execute_raw(self.dialect.statement(texts.unwant, [(&self.consumer).into()])).await.map(drop)
    }

    async fn one(&self, db: &impl ConnectionTrait, text: &str) -> Result<Option<QueryResult>, DbErr> {
        db.query_one_raw(self.dialect.statement(text, [(&self.consumer).into()])).await
    }
}
