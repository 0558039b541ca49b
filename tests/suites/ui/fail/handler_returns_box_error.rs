use outbox_runtime::prelude::*;

async fn bill(_: Envelope, _: Delivery, _: &Tx) -> Result<(), BoxError> {
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
