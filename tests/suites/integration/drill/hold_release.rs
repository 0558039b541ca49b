//! Releasing a hold while events of the same aggregate are written and read.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope,
    admin::repair::{self, Change, EventRepair, Target},
    relay::lane_of,
    transport::PublishError,
};
use outbox_test_support::{
    Kind, RETRY, TestDb,
    fixtures::{self, tally::Tally},
    load::{FillSpec, fill, report, scale},
    proxy::Wiretap,
    publisher::{Failing, Recorder},
    relay::{fast_relay, pending},
    wait::until,
};

use super::assert_once_and_in_order;

fn rejecting_while(
    is_rejecting: &Arc<AtomicBool>,
) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let is_rejecting = Arc::clone(is_rejecting);
    let decide = move |event: &Envelope| {
        if event.context.aggregate_id == "1" && is_rejecting.load(Ordering::SeqCst) {
            Err(PublishError::rejected("poison"))
        } else {
            Ok(())
        }
    };
    Failing { recorder: Recorder::new(), decide }
}

/// Inserts the aggregate row for the events created by [`fill`].
async fn insert_tally(db: &TestDb) -> Tally {
    db.run("INSERT INTO tallies (id, total, paid) VALUES (1, 0, false)").await;
    outbox_runtime::testing::loaded(Tally::open(1, 0)).unwrap()
}

#[databases(drills(sqlite, postgres, mariadb))]
async fn blocked_events_are_released_in_order_during_writes(db: TestDb) {
    fixtures::create_tables(&db).await;
    let blocked: i64 = scale(5_000, 100_000);
    let lane = i16::try_from(lane_of("tally", "1", 64).unwrap()).unwrap();
    fill(&db, FillSpec { lane: Some(lane), ..FillSpec::new(1, 1, blocked + 1) }).await;
    let mut tally = insert_tally(&db).await;
    let is_rejecting = Arc::new(AtomicBool::new(true));
    let publisher = rejecting_while(&is_rejecting);
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    until(&db, Duration::from_mins(1), "SELECT count(*) FROM outbox_pending WHERE NOT held", |n| n == 0).await;

    report(&format!("{:?}: all rows are held", db.kind));
    let is_writing = Arc::new(AtomicBool::new(true));
    let keep_writing = Arc::clone(&is_writing);
    let conn = db.connect_with(2).await;
    let writer = tokio::spawn(async move {
        let mut written = 0;
        while keep_writing.load(Ordering::SeqCst) {
            tally.raise(1);
            tally.save(&conn).await.unwrap();
            written += 1;
        }
        written
    });
    is_rejecting.store(false, Ordering::SeqCst);
    let started = Instant::now();
    let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    EventRepair::new(Target::Outbox, head, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.recorder.wait_for(usize::try_from(blocked).unwrap()).await;
    let elapsed = started.elapsed();
    is_writing.store(false, Ordering::SeqCst);
    let written: i64 = writer.await.unwrap();
    let total = blocked + 1 + written;
    publisher.recorder.wait_for(usize::try_from(total).unwrap()).await;
    report(&format!("{:?}: released {blocked} events in {elapsed:?} while {written} more were written", db.kind));
    assert!(written > 10);
    assert_eq!(assert_once_and_in_order(&publisher.recorder.log())["1"], total);
    until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!(pending(&db).await, 0);
    relay.stop().await.unwrap();
}

/// A read runs while the hold exists, but its response arrives after the release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn stale_read_after_hold_release_strands_no_events() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let lane = i16::try_from(lane_of("tally", "1", 64).unwrap()).unwrap();
    fill(&db, FillSpec { lane: Some(lane), ..FillSpec::new(1, 1, 50) }).await;
    let mut tally = insert_tally(&db).await;
    let is_rejecting = Arc::new(AtomicBool::new(true));
    let publisher = rejecting_while(&is_rejecting);
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = tap.pool(&db, 6).await;
    // Queries time out after one lease, so it must outlast the delayed response.
    let relay = fast_relay(&pool, publisher.clone()).lease(Duration::from_secs(20)).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_pending WHERE NOT held", |unheld| unheld == 0)
        .await;
    is_rejecting.store(false, Ordering::SeqCst);

    tap.withhold_replies(Some("AS known (event_id)"));
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    // The delayed read either saw the new event as blocked or ran before its commit. The next read must find it.
    tap.wait_for_withheld(1).await;
    let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    EventRepair::new(Target::Outbox, head, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
    assert_eq!(publisher.recorder.sequences("1"), [1], "only the held event can be published without a read");
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    tap.withhold_replies(None);
    publisher.recorder.wait_for(52).await;
    assert_eq!(publisher.recorder.sequences("1"), (1..=52).collect::<Vec<_>>());
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    relay.stop().await.unwrap();
}
