use outbox_runtime::prelude::*;

async fn bill(_: Envelope, _: &Tx, _: Delivery) -> Result<(), HandlerError> {
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
