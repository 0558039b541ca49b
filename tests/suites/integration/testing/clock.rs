//! One clock per test drives timers, retries, saga deadlines and the times of events.

use std::{thread, time::Duration};

use checkout::{events::ReleaseStock, shop};
use chrono::{DateTime, Datelike as _, Utc};
use outbox_runtime::{
    consumer::unavailable,
    now,
    prelude::*,
    testing::{ProblemKind, TestError, TestService},
};
use outbox_test_support::{
    Kind, TestDb, block_on,
    fixtures::tally::{Closed, Opened, Tally},
    saga::saga,
    test_service::{DAY, HOUR, assert_problem, deploy, service},
};

use super::fixture::*;

const TICK: Duration = Duration::from_micros(1);

fn time_in(year: i32) -> DateTime<Utc> {
    format!("{year}-02-03T04:05:06.123456Z").parse().unwrap()
}

async fn open_until(db: &TestDb, id: i64, due_at: DateTime<Utc>) {
    let mut tally = Tally::open(id, 5);
    tally.schedule_timer("expiry", due_at, Closed { total: id });
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn daily_timer_fires_on_each_of_thirty_days(kind: Kind) {
    async fn repeat(event: Closed, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        Ok(Tally::schedule_timer_for(tx, 1, "expiry", now() + DAY, event).await?)
    }
    let db = database(kind).await;
    let app = deploy(&db, [consumer(&db, "daily").on(repeat)]).await.unwrap();
    let start = now();
    open_until(&db, 1, start + DAY).await;
    let transcript = app.advance(30 * DAY).await.unwrap();
    assert_eq!(transcript.events::<Closed>().len(), 30);
    let times: Vec<_> = transcript.deliveries().iter().map(|next| [next.at, next.event.context.occurred_at]).collect();
    assert_eq!(times, (1..=30_u32).map(|day| [start + day * DAY; 2]).collect::<Vec<_>>());
    assert_eq!(now(), start + 30 * DAY);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_is_delivered_when_due_and_delays_no_event(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [consumer(&db, "expiry").on(note_id::<Closed>)]).await.unwrap();
    let start = now();
    open_until(&db, 1, start + HOUR + TICK).await;
    open_until(&db, 2, start - HOUR).await;
    assert_eq!(app.settle().await.unwrap().events::<Envelope>().len(), 5);
    assert_eq!((db.rows("outbox_pending").await, db.rows("outbox_timers").await, now()), (0, 1, start));
    assert!(app.advance(HOUR).await.unwrap().is_empty());
    assert_eq!(app.advance(TICK).await.unwrap().events::<Closed>(), [Closed { total: 1 }]);
    assert_eq!(notes(&db).await, ["2", "1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn firing_a_timer_delivers_only_the_earlier_events(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [accounts(&db).on(note_id::<Closed>)]).await.unwrap();
    let start = now();
    open_until(&db, 1, start + DAY).await;
    open_until(&db, 2, start + HOUR).await;
    assert_eq!(app.fire_next_timer().await.unwrap().events::<Closed>(), [Closed { total: 2 }]);
    assert_eq!((db.rows("accounts").await, db.rows("notes").await, now()), (2, 0, start + HOUR));
    app.fire_next_timer().await.unwrap();
    assert_eq!(notes(&db).await, ["2"]);
    assert!(matches!(app.fire_next_timer().await, Err(TestError::Invalid(_))));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retries_follow_their_backoff_until_the_quarantine(kind: Kind) {
    let db = database(kind).await;
    let billing = consumer(&db, "billing")
        .on(async |_: Opened, delivery: Delivery, _: &Tx| Err(anyhow::anyhow!("attempt {}", delivery.attempt())));
    let app = deploy(&db, [billing]).await.unwrap();
    let start = now();
    open(&db, 1).await;
    let transcript = assert_problem(app.advance(DAY).await, "billing", ProblemKind::Quarantined, "attempt 27");
    let times: Vec<_> = transcript.deliveries().iter().map(|delivery| delivery.at).collect();
    assert_eq!(times[..8], [0, 1, 3, 7, 15, 31, 63, 127].map(|seconds| start + Duration::from_secs(seconds)));
    assert!(times.windows(2).all(|pair| pair[1] <= pair[0] + HOUR), "{times:?}");
    assert_eq!((times.len(), (times[26] - start).num_minutes()), (27, 11 * 60 + 38));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn long_outage_needs_few_attempts_and_is_no_problem_once_it_has_ended(kind: Kind) {
    let db = database(kind).await;
    let billing = consumer(&db, "billing").on(async |event: Opened, delivery: Delivery, tx: &Tx| {
        if now() < delivery.occurred_at() + 30 * DAY {
            return Err(unavailable("the gateway is down"));
        }
        note_id(event, delivery, tx).await
    });
    let app = deploy(&db, [billing]).await.unwrap();
    open(&db, 1).await;
    let attempts = app.advance(30 * DAY).await.unwrap().deliveries().len();
    assert!((9..200).contains(&attempts), "{attempts}");
    assert_eq!(notes(&db).await, ["1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn saga_compensates_at_its_deadline_and_is_stuck_at_the_next(db: TestDb) {
    let app = deploy(&db, [consumer(&db, "shop").saga(saga())]).await.unwrap();
    shop::place(&db.conn, 1, 1, 100).await.unwrap();
    assert!(app.advance(HOUR.saturating_sub(TICK)).await.unwrap().events::<ReleaseStock>().is_empty());
    assert_eq!(app.advance(TICK).await.unwrap().events::<ReleaseStock>().len(), 1);
    assert_problem(app.advance(HOUR).await, "checkout", ProblemKind::Stuck, "`reserve`");
    app.expect_problem("checkout").advance(365 * DAY).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_have_the_time_of_the_test_in_the_past_and_in_the_future(kind: Kind) {
    async fn note_time(_: Opened, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
        write_note(tx, delivery.occurred_at().to_string()).await
    }
    for start in [time_in(2001), time_in(2101)] {
        let db = database(kind).await;
        let shop = service(&db).projection("report", |report| report.table("notes").on(note_time));
        let scenario = async {
            let app = TestService::builder().service(shop).start_at(start).start().await.unwrap();
            for id in [1, 2] {
                open(&db, id).await;
                app.advance(DAY).await.unwrap();
            }
            assert_eq!(notes(&db).await, [start, start + DAY].map(|time| time.to_string()));
        };
        check_after(&[], scenario).await.unwrap();
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn clock_reaches_spawned_tasks_but_no_parallel_test(kind: Kind) {
    async fn start_in(db: &TestDb, year: i32) -> TestService {
        let app = TestService::builder().service(service(db)).start_at(time_in(year)).start().await.unwrap();
        open_until(db, 1, now() + DAY).await;
        app
    }
    let db = database(kind).await;
    let app = start_in(&db, 2001).await;
    let parallel = thread::spawn(move || {
        block_on(Box::pin(async move {
            assert!(now().year() > 2020);
            let db = database(kind).await;
            let app = start_in(&db, 2011).await;
            assert_eq!(app.advance(DAY).await.unwrap().events::<Closed>().len(), 1);
        }));
    });
    parallel.join().unwrap();
    assert!(app.advance(HOUR).await.unwrap().events::<Closed>().is_empty());
    assert_eq!(tokio::spawn(async { now() }).await.unwrap(), time_in(2001) + HOUR);
    assert_eq!(tokio::task::spawn_blocking(now).await.unwrap(), time_in(2001) + HOUR);
    drop(app);
    assert!(now().year() > 2020);
}

#[tokio::test]
async fn clock_starts_at_a_fraction_of_a_second() {
    let db = TestDb::new(Kind::Sqlite).await;
    let _app = TestService::new(service(&db)).await.unwrap();
    assert_eq!(now().timestamp_subsec_micros(), 678_901);
}

#[tokio::test]
async fn times_out_of_range_are_refused() {
    let db = TestDb::new(Kind::Sqlite).await;
    let result = TestService::builder().service(service(&db)).start_at(DateTime::UNIX_EPOCH).start().await;
    assert!(matches!(result, Err(TestError::Invalid(_))), "{result:?}");
    let app = TestService::new(service(&db)).await.unwrap();
    assert!(matches!(app.advance(Duration::MAX).await, Err(TestError::Invalid(_))));
}
