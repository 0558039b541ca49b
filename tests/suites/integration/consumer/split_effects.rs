//! Effects take the stored event, because the parts of a split event would share their idempotency keys.

use outbox_runtime::{consumer::ConsumerError, prelude::*};
use outbox_test_support::{
    TestDb,
    consumer::{Added, Broker, add, event_of, last_errors, make_ledger, parked},
    fixtures::tally::{Closed, Opened, Paid},
    wait::within,
};

#[derive(Debug, EventSet)]
#[event(split(Closed, with = split_closed))]
enum Part {
    Opened(Opened),
    Paid(Paid),
}

#[allow(clippy::unnecessary_wraps, reason = "required signature of a split function")]
fn split_closed(Closed { total }: Closed, _: &EventContext) -> Result<Vec<Part>, BoxError> {
    Ok(vec![Part::Opened(Opened { total }), Part::Paid(Paid { total })])
}

async fn charge<E: Send>(_: E, _: Delivery, effects: Effects) -> Result<(), HandlerError> {
    effects.idempotent("charge", async |_| Ok(7_i64)).await?;
    Ok(())
}

#[databases(sqlite)]
async fn effects_on_a_splitting_set_are_refused_at_startup(db: TestDb) {
    let (_, closed) = Broker::new();
    let consumer = Consumer::builder(db.conn.clone(), "billing").effects(charge::<Part>);
    let error = within(consumer.run(closed)).await.unwrap_err();
    assert!(matches!(&error, ConsumerError::InvalidConfig(problem) if problem.contains("stored event")), "{error:?}");
}

#[databases(sqlite)]
async fn undeclared_split_is_quarantined_before_any_call(db: TestDb) {
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").effects(charge::<Added>).run(source));
    broker.settle(&event_of("ledger.added_twice", 1, "a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("stored event"), "{errors:?}");
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_effects").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn every_part_gets_the_response_of_the_stored_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on_with_effects(
        async |_: Closed, _: Delivery, effects: Effects| Ok(effects.idempotent("charge", async |_| Ok(7_i64)).await?),
        async |_: Closed, delivery: Delivery, outcome: EffectOutcome<i64>, tx: &Tx| {
            let EffectOutcome::Completed(charged) = outcome else { anyhow::bail!("not charged") };
            let parts = Part::decode(delivery.envelope())?;
            for Part::Opened(Opened { total }) | Part::Paid(Paid { total }) in parts {
                add(Added::<1> { amount: total + charged }, delivery.clone(), tx).await?;
            }
            Ok(())
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let mut stored = event_of("tally.closed", 1, "a", 1);
    stored.context.aggregate_type = "tally".into();
    stored.payload = serde_json::json!({ "total": 100 });
    broker.settle(&stored).await;
    assert_eq!(db.count("SELECT count(*) FROM ledger WHERE amount = 107").await, 2);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_effects WHERE attempt_count = 1").await, 1);
}
