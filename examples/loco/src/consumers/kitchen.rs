use outbox_runtime::prelude::*;
use sea_orm::{ActiveModelTrait, Set};

use crate::models::{
    orders::{OrderChanged, OrderEvent, OrderPlaced},
    tickets,
};

// ANCHOR: consumer
pub const NAME: &str = "kitchen";

pub fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(create_ticket)
}

async fn create_ticket(event: OrderEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let (OrderEvent::OrderPlaced(OrderPlaced { dish }) | OrderEvent::OrderChanged(OrderChanged { dish })) = event;
    let order_id: i64 = delivery.aggregate_key()?;
    tickets::ActiveModel { order_id: Set(order_id), dish: Set(dish), ..Default::default() }.insert(tx).await?;
    Ok(())
}
// ANCHOR_END: consumer
