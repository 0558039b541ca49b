use outbox_runtime::prelude::*;

fn check() -> Result<(), BoxError> {
    Ok(())
}

async fn bill(_: Envelope, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    check()?;
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
