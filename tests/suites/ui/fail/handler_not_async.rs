use outbox_runtime::prelude::*;

fn bill(_: Envelope, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
