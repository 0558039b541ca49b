//! Calls handlers with a `Delivery` that the test builds.

use outbox_runtime::{prelude::*, testing::DeliveryBuilder};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, account::Credited, tally::Tally},
};
use uuid::Uuid;

async fn open_tally(event: Credited, delivery: Delivery, fee: EffectOutcome<i64>, tx: &Tx) -> Result<(), HandlerError> {
    let fee = if let EffectOutcome::Completed(fee) = fee { fee } else { 0 };
    Tally::open(delivery.aggregate_id().parse()?, event.cents - fee).save(tx).await?;
    Ok(())
}

#[tokio::test]
async fn handler_runs_in_transact_with_a_built_delivery() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let delivery = DeliveryBuilder::new::<Credited>("account", 7).build().unwrap();
    let call =
        async move |tx: &Tx| open_tally(Credited { cents: 100 }, delivery, EffectOutcome::Completed(5), tx).await;
    transact(&db.conn, call).await.unwrap();
    assert_eq!(db.count("SELECT total FROM tallies WHERE id = 7").await, 95);
}

#[test]
fn built_delivery_returns_its_settings() {
    let default = DeliveryBuilder::new::<Credited>("account", 7).build().unwrap();
    assert_eq!((default.event_type(), default.schema_version()), ("account.credited", 1));
    assert_eq!((default.aggregate_sequence(), default.attempt()), (1, 1));

    let event_id = Uuid::now_v7();
    let instant = chrono::DateTime::UNIX_EPOCH;
    let delivery = DeliveryBuilder::new::<Credited>("seat", ("a/b", 3))
        .event_id(event_id)
        .aggregate_sequence(4)
        .occurred_at(instant)
        .header("class", "first")
        .consumer("billing")
        .attempt(2)
        .build()
        .unwrap();
    assert_eq!((delivery.aggregate_type(), delivery.aggregate_id()), ("seat", "a~1b/3"));
    assert_eq!((delivery.event_id(), delivery.aggregate_sequence(), delivery.occurred_at()), (event_id, 4, instant));
    assert_eq!(delivery.headers()["class"], "first");
    assert_eq!((delivery.consumer(), delivery.attempt()), ("billing", 2));
    assert!(DeliveryBuilder::new::<Credited>("account", 1.5_f64).build().is_err());
}
