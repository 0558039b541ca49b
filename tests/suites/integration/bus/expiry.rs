//! Buffered events are read from the log again, so that they do not outlive an erasure.

use std::time::Duration;

use outbox_runtime::{Consumer, Delivery, Tx, admin, transport::StartFrom};

use super::fixture::{bus, consumer, create_tables, open, record, register, until_applied};
use crate::{
    consumer::fixture::until,
    fixtures::tally::TallyEvent,
    support::{RETRY, TestDb},
};

#[databases(drills(sqlite))]
async fn paused_consumer_rereads_its_buffer_within_five_minutes(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    register(&db, "witness").await;
    let billing = Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning).on(
        async |event: TallyEvent, delivery: Delivery, tx: &Tx| {
            anyhow::ensure!(delivery.headers().contains_key("rewritten"), "received the buffered copy");
            record(event, delivery, tx).await
        },
    );
    let bus = bus(&db);
    let billing = billing.start(bus.source()).await.unwrap();
    let _witness = consumer(&db.conn, "witness").start(bus.source()).await.unwrap();
    admin::pause_consumer(&db.conn, "billing", RETRY).await.unwrap();
    until(&mut billing.status(), |status| status.paused).await;
    let _ = open(&db, 1, 3).await;
    // One read fills the buffers of both sources.
    until_applied(&db, "witness", 3).await;
    db.run(r#"UPDATE outbox_events SET headers = '{"rewritten":"true"}'"#).await;

    // The documented bound is the subject of this test.
    tokio::time::sleep(Duration::from_secs(310)).await;
    admin::resume_consumer(&db.conn, "billing", RETRY).await.unwrap();
    until_applied(&db, "billing", 3).await;
}
