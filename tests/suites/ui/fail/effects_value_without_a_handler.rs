use outbox_runtime::prelude::*;

async fn charge(_: Envelope, _: Delivery, _: Effects) -> Result<i64, HandlerError> {
    Ok(7)
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.effects(charge)
}

fn main() {
    let _ = configure;
}
