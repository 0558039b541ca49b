use outbox_runtime::prelude::*;

fn configure(consumer: ConsumerBuilder) -> ConsumerBuilder {
    let currency = String::from("EUR");
    consumer.on(async |_: Envelope, _: Delivery, _: &Tx| {
        assert_eq!(currency, "EUR");
        Ok(())
    })
}

fn main() {
    let _ = configure;
}
