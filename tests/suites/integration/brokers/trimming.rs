//! Finding and repairing the events that a broker has trimmed.

use std::time::Duration;

use outbox_brokers::redis;
use outbox_runtime::{
    admin::verify::{EventState, Verdict, Verify},
    testing::conformance::Broker as _,
    transport::Publisher as _,
};

use super::{adapters::Redis, from_beginning};
use crate::{
    consumer::{
        fixture::{until, within},
        shop::{book, shop},
    },
    support::{ConsumerBuilderExt as _, Kind, TestDb},
};

/// Each aggregate has one event, so the consumer sees no gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn events_trimmed_while_consumer_was_stopped_are_repaired() {
    let (broker, db) = (Redis::start().await, TestDb::new(Kind::Sqlite).await);
    let publisher = broker.publisher().await.unwrap();
    let (_, events) = shop(&db, 200, 1).await;
    let (trimmed, kept) = events.split_at(180);
    for event in trimmed {
        publisher.publish(event).await.unwrap();
    }
    let mut connection = broker.connection().await;
    for partition in 0..32 {
        let mut trim = redis::cmd("XTRIM");
        trim.arg(format!("{{outbox}}:{partition}")).arg("MAXLEN").arg(0);
        trim.query_async::<i64>(&mut connection).await.unwrap();
    }
    for event in kept {
        publisher.publish(event).await.unwrap();
    }
    let consumer = from_beginning(db.conn.clone(), "billing").on(book);
    let mut status = consumer.status();
    tokio::spawn(consumer.run(broker.source("billing").await.unwrap()));
    until(&mut status, |status| status.applied == 20).await;
    db.until("SELECT count(*) FROM consumer_instances WHERE state = 'running'", 1).await;

    let verify = || Verify::new(db.conn.clone(), "billing").grace(Duration::ZERO);
    let report = within(verify().repair_outbox(db.conn.clone(), publisher).run()).await.unwrap();
    assert_eq!((report.count(EventState::Missing), report.ranges.len(), report.redelivered), (180, 180, 180));
    assert_eq!(until(&mut status, |status| status.applied == 200).await.duplicates, 0);
    assert_eq!(db.count("SELECT count(*) FROM ledger").await, 200);
    assert_eq!(verify().outbox(db.conn.clone()).run().await.unwrap().verdict(), Verdict::Complete);
}
