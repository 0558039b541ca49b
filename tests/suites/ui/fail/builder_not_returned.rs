use outbox_runtime::prelude::*;

async fn bill(_: Envelope, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

fn configure(db: sea_orm::DatabaseConnection) {
    let _ = Service::builder(db).consumer("billing", |consumer| {
        consumer.on(bill);
    });
}

fn main() {
    let _ = configure;
}
