//! Events that keep failing do not block other events on the same route.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{Envelope, transport::PublishError};
use outbox_test_support::{
    TestDb,
    fixtures::{self, order::Order},
    publisher::{Failing, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};

/// Aggregates whose events fail to publish until `recovered` is set.
#[derive(Clone)]
struct FailingAggregates {
    ids: Arc<HashSet<String>>,
    recovered: Arc<AtomicBool>,
    attempts: tokio::sync::watch::Sender<usize>,
}

impl FailingAggregates {
    fn new(ids: &[uuid::Uuid]) -> Self {
        let ids = Arc::new(ids.iter().map(ToString::to_string).collect());
        Self { ids, recovered: Arc::default(), attempts: tokio::sync::watch::Sender::new(0) }
    }

    fn publisher(
        &self,
        error: fn() -> PublishError,
    ) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
        let failing = self.clone();
        let decide = move |event: &Envelope| {
            if failing.recovered.load(Ordering::SeqCst) || !failing.ids.contains(&event.context.aggregate_id) {
                return Ok(());
            }
            failing.attempts.send_modify(|attempts| *attempts += 1);
            Err(error())
        };
        Failing { recorder: Recorder::new(), decide }
    }
}

fn unavailable() -> PublishError {
    PublishError::unavailable("no such topic")
}

#[databases(sqlite, postgres, mariadb)]
async fn unavailable_event_does_not_block_other_aggregates(db: TestDb) {
    fixtures::create_tables(&db).await;
    let failing = FailingAggregates::new(&save_orders(&db, 1, 2).await);
    let publisher = failing.publisher(unavailable);
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.broker_unavailable).await.unwrap();
    for nth in 1..=20 {
        Order::place(nth).save(&db.conn).await.unwrap();
        publisher.recorder.wait_for(usize::try_from(nth).unwrap()).await;
    }
    // The relay keeps retrying with backoff, without counting towards `max_attempts`.
    let attempts = *failing.attempts.borrow();
    failing.attempts.subscribe().wait_for(|n| *n >= attempts + 3).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_holds WHERE attempt_count > 0").await, 0);
    failing.recovered.store(true, Ordering::SeqCst);
    publisher.recorder.wait_for(22).await;
    for id in &*failing.ids {
        assert_eq!(publisher.recorder.sequences(id), [1, 2]);
    }
    status.wait_for(|status| status.published == 22 && status.rejected == 0).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn other_successes_do_not_reset_backoff_of_unavailable_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let failing = FailingAggregates::new(&save_orders(&db, 1, 1).await);
    let publisher = failing.publisher(unavailable);
    let relay = fast_relay(&db.conn, publisher.clone())
        .backoff(Duration::from_millis(100), Duration::from_secs(20))
        .start()
        .await
        .unwrap();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        save_orders(&db, 10, 1).await;
    }
    let attempts = *failing.attempts.borrow();
    assert!((3..=15).contains(&attempts), "{attempts} attempts within 3 s");
    drop(relay);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn many_rejected_events_do_not_starve_healthy_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let failing = FailingAggregates::new(&save_orders(&db, 30, 1).await);
    let publisher = failing.publisher(|| PublishError::rejected("too large"));
    let relay =
        long_lease_relay(&db.conn, publisher.clone()).rejection_threshold(5).max_in_flight(3).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.broker_unavailable).await.unwrap();
    let mut good = 0;
    // Each success rules out an outage, which lets the relay quarantine a few more events.
    while status.borrow().quarantined < 30 {
        Order::place(1).save(&db.conn).await.unwrap();
        good += 1;
        publisher.recorder.wait_for(good).await;
    }
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 30);
}

/// The failing aggregates have enough events to fill the buffer.
#[databases(sqlite, extended(postgres, mariadb))]
async fn long_failing_backlogs_do_not_starve_healthy_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let failing = FailingAggregates::new(&save_orders(&db, 6, 150).await);
    let publisher = failing.publisher(unavailable);
    // Each attempt trims the aggregate queues. The pause leaves time to observe the full buffer.
    let pause = Duration::from_millis(200);
    let relay =
        long_lease_relay(&db.conn, publisher.clone()).fetch_size(200).backoff(pause, pause).start().await.unwrap();
    relay.status().wait_for(|status| status.broker_unavailable && status.in_memory > 150).await.unwrap();
    for nth in 1..=3 {
        Order::place(1).save(&db.conn).await.unwrap();
        let published = tokio::time::timeout(Duration::from_secs(20), publisher.recorder.wait_for(nth)).await;
        published.unwrap_or_else(|_| panic!("{nth}: {:?}", *relay.status().borrow()));
    }
    failing.recovered.store(true, Ordering::SeqCst);
    publisher.recorder.wait_for(903).await;
    for id in &*failing.ids {
        assert_eq!(publisher.recorder.sequences(id), (1..=150).collect::<Vec<i64>>());
    }
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

/// There are more failing aggregates than the relay tracks at once.
#[databases(sqlite, extended(postgres, mariadb))]
async fn rejections_treated_as_outage_do_not_starve_healthy_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let failing = FailingAggregates::new(&save_orders(&db, 150, 1).await);
    let publisher = failing.publisher(|| PublishError::rejected("too large"));
    let relay = fast_relay(&db.conn, publisher.clone())
        .rejection_threshold(1)
        .backoff(Duration::from_millis(1), Duration::from_millis(5))
        .start()
        .await
        .unwrap();
    relay.status().wait_for(|status| status.broker_unavailable).await.unwrap();
    Order::place(1).save(&db.conn).await.unwrap();
    let published = tokio::time::timeout(Duration::from_secs(20), publisher.recorder.wait_for(1)).await;
    published.unwrap_or_else(|_| panic!("{:?}", *relay.status().borrow()));
    drop(relay);
}
