//! Delivers pending events to consumers without a relay or a broker.

use std::collections::HashSet;

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::error::TestError;
use crate::{
    consumer::{ConsumerBuilder, ConsumerError, Halt},
    store::outbox::{completion::complete_without_lease, pending::first_ready},
    timers::fire_due,
};

/// Delivers the pending events in the outbox of `db` to each of `consumers`, and returns the number of events.
///
/// Events are delivered one at a time, oldest first, through the consumer's inbox, effects and middleware. The call
/// also delivers the events that handlers emit, so it returns only once they stop emitting. A delivered event is no
/// longer pending, so pass all consumers in the same call, and do not run a relay on `db`.
///
/// The timers that are due at the start of the call fire first. For later ones, use
/// [`advance_clock`](super::advance_clock). Saga deadlines are not processed.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{prelude::*, testing::deliver_pending};
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
///
/// async fn placed_order_is_billed(db: &sea_orm::DatabaseConnection) -> anyhow::Result<()> {
///     Order::place(4_200).save(db).await?;
///     assert_eq!(deliver_pending(db, [Consumer::builder(db.clone(), "billing").on(bill)]).await?, 1);
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # Errors
///
/// Stops with [`TestError::Event`] at the first event that a consumer does not apply. That event stays pending, and
/// the next call tries again. Consumers that have already applied it ignore the duplicate.
#[doc(alias("drain", "flush"))]
pub async fn deliver_pending(
    db: &DatabaseConnection,
    consumers: impl IntoIterator<Item = impl Into<ConsumerBuilder>>,
) -> Result<usize, TestError> {
    let consumers = consumers.into_iter().map(|consumer| consumer.into().into_direct());
    let consumers = consumers.collect::<Result<Vec<_>, _>>()?;
    let mut names = HashSet::new();
    for consumer in &consumers {
        if !names.insert(consumer.name()) {
            return Err(ConsumerError::repeated_name(consumer.name()).into());
        }
        if let Err(Halt::Fatal(error)) = consumer.initialize().await {
            return Err(error.into());
        }
    }
    Box::pin(fire_due(db, &CancellationToken::new())).await?;
    let mut delivered = 0;
    while let Some(event) = Box::pin(first_ready(db)).await? {
        let event_id = event.context.event_id;
        for consumer in &consumers {
            if let Err(source) = Box::pin(consumer.apply(event.clone())).await {
                let consumer = consumer.name().to_owned();
                return Err(TestError::Event { consumer, event_type: event.event_type, event_id, source });
            }
        }
        Box::pin(complete_without_lease(db, event_id)).await?;
        delivered += 1;
    }
    Ok(delivered)
}
