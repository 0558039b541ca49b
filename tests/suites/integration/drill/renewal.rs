//! Publishing for longer than one lease, with successful and with blocked renewals.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use outbox_test_support::{
    Kind, TestDb, fixtures,
    proxy::Wiretap,
    publisher::Recorder,
    relay::{fast_relay, pending, save_orders},
};

use super::{SlowPublisher, assert_once_and_in_order};

const RENEWAL: &str = "l SET claim_until";
const LEASE: Duration = Duration::from_secs(1);

/// Returns a publisher that takes 20 ms per event, and the start time of each publish.
fn paced_publisher()
-> (SlowPublisher<impl Fn(&outbox_runtime::Envelope) -> Option<Duration> + Clone>, Arc<Mutex<Vec<Instant>>>) {
    let sent = Arc::new(Mutex::new(Vec::new()));
    let times = Arc::clone(&sent);
    let delay = move |_: &outbox_runtime::Envelope| {
        times.lock().unwrap().push(Instant::now());
        Some(Duration::from_millis(20))
    };
    (SlowPublisher { recorder: Recorder::new(), delay }, sent)
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn busy_relay_renews_all_leases_in_one_statement() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 200).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let (publisher, _) = paced_publisher();
    let pool = tap.pool(&db, 4).await;
    let relay = fast_relay(&pool, publisher.clone()).lease(LEASE).publish_timeout(LEASE / 2).start().await.unwrap();
    // This takes about four seconds, or four leases.
    publisher.recorder.wait_for(400).await;
    let status = relay.status().borrow().clone();
    relay.stop().await.unwrap();
    assert_eq!((status.lost_lanes, status.lanes), (0, 64));
    assert_eq!(assert_once_and_in_order(&publisher.recorder.log()).len(), 2);
    let statements = tap.take();
    let count = |text: &str| statements.iter().filter(|sql| sql.contains(text)).count();
    let renewals = count(RENEWAL);
    let heartbeats = count("INTO outbox_relays");
    assert!(renewals >= 9, "{renewals} renewals in four leases");
    // The relay has no leases to renew at its first heartbeat.
    assert_eq!(renewals + 1, heartbeats, "one statement must renew all 64 lanes");
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 1);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn blocked_renewal_stops_publishing_before_lease_expires() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 200).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let (publisher, sent) = paced_publisher();
    let pool = tap.pool(&db, 8).await;
    let relay = fast_relay(&pool, publisher.clone()).lease(LEASE).publish_timeout(LEASE / 2).start().await.unwrap();
    publisher.recorder.wait_for(40).await;
    tap.take();
    tap.block(Some(RENEWAL));
    let blocked = Instant::now();
    // Each attempt times out after one lease.
    let attempts = |n| move |statements: &[String]| statements.iter().filter(|sql| sql.contains(RENEWAL)).count() >= n;
    tap.wait_until(attempts(3)).await;
    let expired_ms = db
        .count(
            "SELECT CAST(EXTRACT(EPOCH FROM clock_timestamp() - max(claim_until)) * 1000 AS bigint) FROM outbox_lanes",
        )
        .await;
    assert!(expired_ms > 500, "the lease expired {expired_ms} ms ago");
    let expired_at = Instant::now().checked_sub(Duration::from_millis(expired_ms.unsigned_abs())).unwrap();
    let (last, count) = {
        let sent = sent.lock().unwrap();
        (*sent.last().unwrap(), sent.len())
    };
    assert!(last > blocked, "publishing must continue while the lease is valid");
    // The relay stops publishing a fifth of the lease before it expires.
    let margin = LEASE / 5;
    assert!(
        last + margin < expired_at + Duration::from_millis(10),
        "sent {:?} before the lease expired",
        expired_at - last
    );
    assert!(count < 400);
    tap.block(None);
    publisher.recorder.wait_for(400).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!(relay.status().borrow().lost_lanes, 0, "lanes were lost without a competing relay");
    assert_once_and_in_order(&publisher.recorder.log());
    assert_eq!(pending(&db).await, 0);
    drop(relay);
}
