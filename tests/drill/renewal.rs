//! Publishing for longer than the lease: with renewals, and without.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::{Slow, assert_once_and_in_order};
use crate::{
    fixtures,
    relay::{orders, pending, quick},
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

const RENEWAL: &str = "l SET claim_until";
const LEASE: Duration = Duration::from_secs(1);

/// Two aggregates whose events take 20 ms each; when each was sent.
fn paced() -> (Slow<impl Fn(&outbox_runtime::Envelope) -> Option<Duration> + Clone>, Arc<Mutex<Vec<Instant>>>) {
    let sent = Arc::new(Mutex::new(Vec::new()));
    let times = Arc::clone(&sent);
    let takes = move |_: &outbox_runtime::Envelope| {
        times.lock().unwrap().push(Instant::now());
        Some(Duration::from_millis(20))
    };
    (Slow { recorder: Recorder::new(), takes }, sent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn publishing_longer_than_the_lease_renews_it_in_one_statement_for_all_lanes() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 2, 200).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let (publisher, _) = paced();
    let pool = tap.pool(&db, 4).await;
    let relay = quick(&pool, publisher.clone()).lease(LEASE).publish_timeout(LEASE / 2).start().await.unwrap();
    // Four seconds of it.
    publisher.recorder.wait_for(400).await;
    let status = relay.status().borrow().clone();
    relay.stop().await.unwrap();
    assert_eq!((status.lost_lanes, status.lanes), (0, 64));
    assert_eq!(assert_once_and_in_order(&publisher.recorder.log()).len(), 2);
    let statements = tap.take();
    let of = |text: &str| statements.iter().filter(|sql| sql.contains(text)).count();
    let (renewals, beats) = (of(RENEWAL), of("INTO outbox_relays"));
    assert!(renewals >= 9, "{renewals} renewals in four leases");
    // The first round has nothing to renew.
    assert_eq!(renewals + 1, beats, "one statement renews all 64 lanes");
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_lane_that_cannot_be_renewed_stops_before_the_next_send() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 2, 200).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let (publisher, sent) = paced();
    let pool = tap.pool(&db, 8).await;
    let relay = quick(&pool, publisher.clone()).lease(LEASE).publish_timeout(LEASE / 2).start().await.unwrap();
    publisher.recorder.wait_for(40).await;
    tap.take();
    tap.block(Some(RENEWAL));
    let blocked = Instant::now();
    // Each try is given up after one lease.
    let tries = |n| move |statements: &[String]| statements.iter().filter(|sql| sql.contains(RENEWAL)).count() >= n;
    tap.wait_until(tries(3)).await;
    let until = db
        .count(
            "SELECT CAST(EXTRACT(EPOCH FROM clock_timestamp() - max(claim_until)) * 1000 AS bigint) FROM outbox_lanes",
        )
        .await;
    assert!(until > 500, "the lease ended {until} ms ago");
    let ended = Instant::now().checked_sub(Duration::from_millis(until.unsigned_abs())).unwrap();
    let (last, count) = {
        let sent = sent.lock().unwrap();
        (*sent.last().unwrap(), sent.len())
    };
    assert!(last > blocked, "it went on while the lease lasted");
    // The lease is longer by the margin, a fifth, than the time in which it may send.
    let margin = LEASE / 5;
    assert!(last + margin < ended + Duration::from_millis(10), "sent {:?} before the end of the lease", ended - last);
    assert!(count < 400);
    tap.block(None);
    publisher.recorder.wait_for(400).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!(relay.status().borrow().lost_lanes, 0, "nobody else wanted them");
    assert_once_and_in_order(&publisher.recorder.log());
    assert_eq!(pending(&db).await, 0);
    drop(relay);
}
