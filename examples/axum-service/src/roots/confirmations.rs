//! A consumer that calls an existing function, which uses the pool.

use outbox_runtime::{outside_transaction, prelude::*};

use super::{OrderPlaced, Shop};

// ANCHOR: existing_function
pub(crate) fn confirmations(consumer: ConsumerBuilder, shop: Shop) -> ConsumerBuilder {
    // The default of 16 calls at once could take all of the pool's connections.
    consumer.concurrency(2).effects(async move |_: OrderPlaced, delivery: Delivery, effects: Effects| {
        let id: i64 = delivery.aggregate_key()?;
        effects.at_least_once("confirm", async move || Ok(outside_transaction(shop.confirm_order(id)).await?)).await?;
        Ok(())
    })
}
// ANCHOR_END: existing_function
