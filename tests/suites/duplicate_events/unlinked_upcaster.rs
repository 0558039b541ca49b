//! This program depends on `meter-upcasters` but does not reference it.

use outbox_runtime::{consumer::ConsumerError, event::UpcasterError, prelude::*, testing::LocalTransport};

#[tokio::test]
async fn startup_error_explains_how_to_link_the_crate() {
    let db = sea_orm::Database::connect("sqlite::memory:").await.unwrap();
    let transport = LocalTransport::new(["billing"]).unwrap();
    let consumer = Consumer::builder(db, "billing").on(async |_: meter_events::MeterRead, _: Delivery, _: &Tx| Ok(()));
    let error = consumer.run(transport.source("billing").unwrap()).await.unwrap_err();
    assert!(matches!(error, ConsumerError::Upcaster(UpcasterError::Missing { .. })), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("`meter.read` from version 2 to version 3"), "{text}");
    assert!(text.contains("`use that_crate as _;`"), "{text}");
}
