use outbox_runtime::prelude::*;

async fn charge(_: Envelope, _: Delivery, _: Effects) -> Result<i64, HandlerError> {
    Ok(7)
}

async fn bill(_: Envelope, _: Delivery, _: EffectOutcome<String>, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on_with_effects(charge, bill)
}

fn main() {
    let _ = configure;
}
