//! A missing topic blocks only the aggregates that publish to it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{Envelope, aggregate::save_all, transport::PublishError};
use outbox_test_support::{
    TestDb,
    fixtures::{self, order::Order, tally::Tally},
    publisher::{Failing, Recorder},
    relay::{long_lease_relay, pending, save_orders},
};
use tokio::sync::watch;

/// Exceeds the relay's buffer capacity.
const TALLIES: i64 = 120;

async fn with_timeout<F: Future>(step: &str, future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(25), future)
        .await
        .unwrap_or_else(|_| panic!("{step}: timed out after 25 s"))
}

/// Both aggregate types fail during the outage. Afterwards, the type without a topic still fills the buffer.
#[databases(sqlite, postgres, mariadb)]
async fn missing_topic_does_not_block_recovery_from_outage(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tallies: Vec<Tally> = (0..TALLIES).map(|id| Tally::open(id, 1)).collect();
    save_all(&mut tallies, &db.conn).await.unwrap();
    save_orders(&db, 30, 1).await;
    let is_down = Arc::new(AtomicBool::new(true));
    let failures = watch::Sender::new(0);
    let down = Arc::clone(&is_down);
    let count = failures.clone();
    let decide = move |event: &Envelope| {
        if event.context.aggregate_type == "tally" || down.load(Ordering::SeqCst) {
            count.send_modify(|failures| *failures += usize::from(event.context.aggregate_type == "order"));
            return Err(PublishError::unavailable("broker down or topic missing"));
        }
        Ok(())
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = long_lease_relay(&db.conn, publisher.clone())
        .fetch_size(20)
        .backoff(Duration::from_millis(10), Duration::from_millis(50));
    let running = relay.start().await.unwrap();
    with_timeout("failed orders", failures.subscribe().wait_for(|failures| *failures >= 3)).await.unwrap();
    is_down.store(false, Ordering::SeqCst);
    with_timeout("all orders", publisher.recorder.wait_for(30)).await;
    running.stop().await.unwrap();
}

/// The first relay finds the failing events at the front of the queue. The second finds them held and due.
#[databases(extended(sqlite, postgres, mariadb))]
async fn aggregates_without_topic_do_not_starve_others(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tallies: Vec<Tally> = (0..TALLIES).map(|id| Tally::open(id, 1)).collect();
    save_all(&mut tallies, &db.conn).await.unwrap();
    let has_topic = Arc::new(AtomicBool::new(false));
    let topic_exists = Arc::clone(&has_topic);
    let decide = move |event: &Envelope| {
        if event.context.aggregate_type == "tally" && !topic_exists.load(Ordering::SeqCst) {
            return Err(PublishError::unavailable("no such topic"));
        }
        Ok(())
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = || {
        long_lease_relay(&db.conn, publisher.clone())
            .fetch_size(20)
            .backoff(Duration::from_millis(10), Duration::from_secs(1))
    };
    let mut sent = 0;
    for _ in 0..2 {
        let running = relay().start().await.unwrap();
        with_timeout("open circuit", running.status().wait_for(|status| status.broker_unavailable)).await.unwrap();
        let mut orders = 0;
        // Each published order proves that the broker is up. Continue until every tally has its own hold.
        while orders < 5 || db.rows("outbox_holds").await < TALLIES {
            Order::place(1).save(&db.conn).await.unwrap();
            (orders, sent) = (orders + 1, sent + 1);
            with_timeout("new order", publisher.recorder.wait_for(sent)).await;
        }
        running.stop().await.unwrap();
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_holds WHERE attempt_count > 0").await, 0);
    has_topic.store(true, Ordering::SeqCst);
    let running = relay().start().await.unwrap();
    with_timeout("all events", publisher.recorder.wait_for(sent + tallies.len())).await;
    running.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}
