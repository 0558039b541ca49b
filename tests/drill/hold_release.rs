//! Letting go what waited behind a head, while more of it is written and read.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope, PublishError,
    admin::repair::{self, Target},
    lane_of,
};

use super::{Filling, assert_once_and_in_order, fill, scale, tell, until};
use crate::{
    fixtures,
    fixtures::tally::Tally,
    relay::{pending, quick},
    support::{
        Kind, TestDb, each_database,
        proxy::Wiretap,
        publisher::{Failing, Recorder},
    },
};

fn refusing_while(is_bad: &Arc<AtomicBool>) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let is_bad = Arc::clone(is_bad);
    let judge = move |event: &Envelope| {
        if event.context.aggregate_id == "1" && is_bad.load(Ordering::SeqCst) {
            Err(PublishError::rejected("poison"))
        } else {
            Ok(())
        }
    };
    Failing { recorder: Recorder::new(), judge }
}

/// The tally whose events were stored by hand, at its row.
async fn tally(db: &TestDb) -> Tally {
    db.run("INSERT INTO tallies (id, total, paid) VALUES (1, 0, false)").await;
    Tally::from(fixtures::tally::Model { id: 1, total: 0, paid: false })
}

each_database! {
    ignore = "load test";
    async fn followers_are_let_go_in_order_while_more_are_written(db: TestDb) {
        fixtures::create_tables(&db).await;
        let followers: i64 = scale(5_000, 100_000);
        let lane = i16::try_from(lane_of("tally", "1", 64).unwrap()).unwrap();
        fill(&db, Filling { lane: Some(lane), ..Filling::new(1, 1, followers + 1) }).await;
        let mut tally = tally(&db).await;
        let is_bad = Arc::new(AtomicBool::new(true));
        let publisher = refusing_while(&is_bad);
        let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        until(&db, Duration::from_mins(1), "SELECT count(*) FROM outbox_pending WHERE NOT held", |free| free == 0).await;

        tell(&format!("{:?}: flagged", db.kind));
        let goes_on = Arc::new(AtomicBool::new(true));
        let (emits, conn) = (Arc::clone(&goes_on), db.connect_with(2).await);
        let writer = tokio::spawn(async move {
            let mut written = 0;
            while emits.load(Ordering::SeqCst) {
                tally.raise(1);
                tally.save(&conn).await.unwrap();
                written += 1;
            }
            written
        });
        is_bad.store(false, Ordering::SeqCst);
        let started = Instant::now();
        let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
        repair::retry(&db.conn, Target::Outbox, head).await.unwrap();
        publisher.recorder.wait_for(usize::try_from(followers).unwrap()).await;
        let elapsed = started.elapsed();
        goes_on.store(false, Ordering::SeqCst);
        let written: i64 = writer.await.unwrap();
        let all = followers + 1 + written;
        publisher.recorder.wait_for(usize::try_from(all).unwrap()).await;
        tell(&format!("{:?}: {followers} followers let go in {elapsed:?} while {written} more were written", db.kind));
        assert!(written > 10);
        assert_eq!(assert_once_and_in_order(&publisher.recorder.log())["1"], all);
        until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
        assert_eq!(pending(&db).await, 0);
        relay.stop().await.unwrap();
    }
}

/// A read whose answer arrives after the release that it knows nothing of.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_read_that_has_seen_a_hold_strands_nothing_when_it_ends_after_the_release() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let lane = i16::try_from(lane_of("tally", "1", 64).unwrap()).unwrap();
    fill(&db, Filling { lane: Some(lane), ..Filling::new(1, 1, 50) }).await;
    let mut tally = tally(&db).await;
    let is_bad = Arc::new(AtomicBool::new(true));
    let publisher = refusing_while(&is_bad);
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = tap.pool(&db, 6).await;
    // The lease is the time after which an answer is given up.
    let relay = quick(&pool, publisher.clone()).lease(Duration::from_secs(20)).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_pending WHERE NOT held", |free| free == 0).await;
    is_bad.store(false, Ordering::SeqCst);

    tap.keep_answers(Some("AS known (event_id)"));
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    // It has seen the new event behind the hold, or nothing; the next one sees it.
    tap.wait_for_kept(1).await;
    let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    repair::retry(&db.conn, Target::Outbox, head).await.unwrap();
    until(&db, Duration::from_secs(10), "SELECT count(*) FROM outbox_holds", |holds| holds == 0).await;
    assert_eq!(publisher.recorder.sequences("1"), [1], "only the head is sent without a read");
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    tap.keep_answers(None);
    publisher.recorder.wait_for(52).await;
    assert_eq!(publisher.recorder.sequences("1"), (1..=52).collect::<Vec<_>>());
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    relay.stop().await.unwrap();
}
