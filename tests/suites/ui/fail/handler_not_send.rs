use outbox_runtime::prelude::*;

async fn bill(_: Envelope, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    let cents = std::rc::Rc::new(1);
    std::future::ready(()).await;
    drop(cents);
    Ok(())
}

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(bill)
}

fn main() {
    let _ = configure;
}
