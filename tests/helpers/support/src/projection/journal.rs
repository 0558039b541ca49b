//! A read model that records the order in which it has applied events.

use outbox_runtime::prelude::*;

use crate::{
    TestDb,
    consumer::{Added, add, fast_retries},
    projection::Activity,
};

pub async fn record<E: Send>(_: E, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    add(Added::<1> { amount: 0 }, delivery, tx).await
}

pub fn without_handlers(db: &TestDb) -> ProjectionBuilder {
    Projection::builder(db.conn.clone(), "journal").table("ledger").retries(fast_retries())
}

pub fn journal(db: &TestDb) -> ProjectionBuilder {
    without_handlers(db).on(record::<Activity>)
}

/// Returns the aggregate ID of each applied event, in order and separated by spaces.
pub async fn applied(db: &TestDb) -> String {
    db.texts("SELECT aggregate FROM ledger ORDER BY id").await.join(" ")
}
