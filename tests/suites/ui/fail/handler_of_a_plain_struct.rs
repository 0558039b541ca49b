use outbox_runtime::prelude::*;

struct OrderPlaced;

async fn bill(_: OrderPlaced, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
