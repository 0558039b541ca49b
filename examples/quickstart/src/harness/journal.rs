//! An append-only record of the events that each consumer applied, written in the handler's transaction.
//!
//! The table deliberately has no unique constraint on events, so that [`super::check`] can detect duplicates.

use anyhow::Result;
use outbox_runtime::{
    Delivery, Payload as _, Tx,
    consumer::{ConsumerBuilder, Handled, Next, ProjectionBuilder},
};
use sea_orm::{ActiveValue::NotSet, DatabaseConnection, QueryOrder as _, Set, entity::prelude::*};

use super::check::{EventKind, EventRecord, Journal};
use crate::domain::{customer::PurchaseMade, loyalty::TierRaised, revenue, tiers};

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "journal")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub consumer: String,
    pub customer: i32,
    pub number: i32,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// Adds middleware that writes the journal.
pub fn attach(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.middleware(record_event)
}

/// Like [`attach`], for the `revenue` projection.
pub fn attach_to_revenue(projection: ProjectionBuilder) -> ProjectionBuilder {
    // Middleware turns the default batches off. The journal can share a transaction, so turn them on again.
    projection.middleware(record_event).batch_size(64).reset(reset_revenue)
}

/// Also clears the projection's part of the journal, which a rebuild writes again.
async fn reset_revenue(tx: &Tx) -> Result<()> {
    revenue::Entity::delete_many().exec(tx).await?;
    Entity::delete_many().filter(Column::Consumer.eq(revenue::NAME)).exec(tx).await?;
    Ok(())
}

async fn record_event(next: Next, delivery: Delivery, tx: &Tx) -> Result<Handled> {
    let handled = next.run(tx).await?;
    let record = if delivery.consumer() == tiers::NAME {
        let TierRaised { customer, tier, spent_cents } = TierRaised::load(delivery.envelope())?;
        EventRecord::tier_raised(customer, tier, spent_cents)
    } else {
        let PurchaseMade { number, customer, cents, .. } = PurchaseMade::load(delivery.envelope())?;
        EventRecord::purchase(customer, number, cents)
    };
    append(tx, delivery.consumer(), record).await?;
    Ok(handled)
}

/// Records that `consumer` applied an event.
pub async fn append<C: ConnectionTrait>(db: &C, consumer: &str, record: EventRecord) -> Result<(), DbErr> {
    let EventRecord { customer, number, cents, .. } = record;
    let row = ActiveModel {
        id: NotSet,
        consumer: Set(consumer.to_owned()),
        customer: Set(customer),
        number: Set(number),
        cents: Set(cents),
    };
    Entity::insert(row).exec_without_returning(db).await.map(drop)
}

/// Returns a consumer's entries in insertion order.
pub async fn read(db: &DatabaseConnection, consumer: &str, kind: EventKind) -> Result<Journal> {
    let rows = Entity::find().filter(Column::Consumer.eq(consumer)).order_by_asc(Column::Id).all(db).await?;
    let to_record = |row: Model| EventRecord { kind, customer: row.customer, number: row.number, cents: row.cents };
    Ok(Journal { kind, effects: rows.into_iter().map(to_record).collect() })
}
