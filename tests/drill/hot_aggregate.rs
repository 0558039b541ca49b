//! One aggregate with a long queue, and many that are not to be published yet, beside those of others in the same lane.

use std::time::{Duration, Instant};

use super::{Filling, Slow, assert_once_and_in_order, fill, scale, tell};
use crate::{
    relay::quick,
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

/// `crowd` pending events of one aggregate at 100 ms each, as many scheduled ones of as many aggregates, then 1,000 others.
async fn others_get_through(kind: Kind, crowd: i64) {
    let db = TestDb::with_one_lane(kind).await;
    fill(&db, Filling::new(1, 1, crowd)).await;
    fill(&db, Filling { is_scheduled: true, ..Filling::new(1_000_000, crowd, 1) }).await;
    fill(&db, Filling::new(2, 250, 4)).await;
    let slow =
        |event: &outbox_runtime::Envelope| (event.context.aggregate_id == "1").then_some(Duration::from_millis(100));
    let others = Recorder::new();
    let count = others.clone();
    let takes = move |event: &outbox_runtime::Envelope| {
        let slow = slow(event);
        if slow.is_none() {
            count.record(event);
        }
        slow
    };
    let publisher = Slow { recorder: Recorder::new(), takes };
    let started = Instant::now();
    let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
    others.wait_for(1_000).await;
    let elapsed = started.elapsed();
    let held = db.rows("outbox_holds").await;
    // A second thousand, while the scheduled ones are being put aside or have been.
    fill(&db, Filling::new(3_000, 250, 4)).await;
    let again = Instant::now();
    others.wait_for(2_000).await;
    tell(&format!(
        "{kind:?}: 1,000 others behind {crowd} pending and {crowd} scheduled after {elapsed:?} ({held} holds by then), 1,000 more after {:?}",
        again.elapsed()
    ));
    // The `overhead` benchmark measures the delay.
    let sent = i64::try_from(publisher.recorder.sequences("1").len()).unwrap();
    assert!(sent < crowd / 10, "the others waited for {sent} events of the slow aggregate");
    assert_once_and_in_order(&others.log());
    assert_once_and_in_order(&publisher.recorder.log());
    assert!(publisher.recorder.sequences("1").len() > 1, "the slow one goes on");
    drop(relay);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_long_queue_and_many_scheduled_events_do_not_delay_others_on_postgres() {
    others_get_through(Kind::Postgres, scale(20_000, 100_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_long_queue_and_many_scheduled_events_do_not_delay_others_on_mariadb() {
    others_get_through(Kind::MariaDb, scale(3_000, 20_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load test"]
async fn a_long_queue_and_many_scheduled_events_do_not_delay_others_on_sqlite() {
    others_get_through(Kind::Sqlite, scale(3_000, 20_000)).await;
}

/// A broker that answers at once takes a whole line while one read is under way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn what_follows_in_a_long_line_is_fetched_by_number_however_fast_the_broker_is() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fill(&db, Filling::new(1, 1, 20_000)).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let recorder = Recorder::new();
    let relay = quick(&tap.pool(&db, 4).await, recorder.clone()).start().await.unwrap();
    recorder.wait_for(20_000).await;
    relay.stop().await.unwrap();
    assert_eq!(assert_once_and_in_order(&recorder.log())["1"], 20_000);
    let statements = tap.take();
    let count = |part: &str| statements.iter().filter(|sql| sql.contains(part)).count();
    let (by_number, walks) = (count("aggregate_sequence > $3"), count("AS known (event_id)"));
    tell(&format!("{by_number} times by number, {walks} reads of the lane"));
    assert!(by_number > 20, "{by_number} times by number, {walks} reads of the lane");
}
