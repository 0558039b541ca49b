use outbox_runtime::prelude::*;

async fn bill(_: Envelope, delivery: Delivery, _: &Tx) -> Result<(), HandlerError> {
    let _: Option<i64> = delivery.response("charged")?;
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
