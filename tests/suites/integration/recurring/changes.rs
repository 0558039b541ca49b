//! Releases that change a schedule or add a job.

use std::time::Duration;

use chrono::Datelike as _;
use outbox_runtime::{
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    fixtures::chore::{ChoreDue, Release, Time, due, interval, release, timer},
    retention::age,
    test_service::{HOUR, assert_problem, service},
};
use sea_orm::ConnectionTrait as _;

use super::{Errand, MopDue, appended, at, multiples_of, run};

/// Returns the hour at which a day of January begins. Later days fall into the next months.
const fn day(number: i64) -> i64 {
    (number - 1) * 24
}

/// Runs deployments one after another, each until an hour. Each of their releases is due on one day of every month.
///
/// Returns the month and day of each occurrence.
async fn monthly(db: &TestDb, deployments: &[(&[u32], i64)]) -> Vec<(u32, u32)> {
    let mut start = day(-15);
    for &(days, end) in deployments {
        let declare = |day| {
            let monthly = outbox_runtime::job::cron(&format!("0 0 {day} * *"), "UTC").unwrap();
            release(db, move |after| monthly.next_after(after))
        };
        if !days.is_empty() {
            drop(run(days.iter().map(declare).collect(), start, end).await);
        }
        start = end;
    }
    appended(db).await.iter().map(|time| (time.month(), time.day())).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn job_that_moves_to_a_later_day_runs_once(db: TestDb) {
    let runs = monthly(&db, &[(&[10], day(35)), (&[10, 11], day(36)), (&[11], day(75))]).await;
    assert_eq!(runs, [(1, 10), (2, 11), (3, 11)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn job_that_moves_to_an_earlier_day_runs_once(db: TestDb) {
    let runs = monthly(&db, &[(&[11], day(35)), (&[11, 10], day(36)), (&[10], day(75))]).await;
    assert_eq!(runs, [(1, 11), (2, 10), (3, 10)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stored_day_is_kept_if_the_new_day_has_just_passed(db: TestDb) {
    let runs = monthly(&db, &[(&[11], day(41) + 12), (&[10], day(75))]).await;
    assert_eq!(runs, [(1, 11), (2, 11), (3, 10)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollbacks_before_the_due_time_restore_the_day(db: TestDb) {
    let deployments: [(&[u32], _); 5] =
        [(&[10], day(3)), (&[11], day(5)), (&[10], day(34)), (&[9], day(36)), (&[10], day(45))];
    assert_eq!(monthly(&db, &deployments).await, [(1, 10), (2, 10)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn any_release_fires_a_postponed_occurrence(db: TestDb) {
    // The rollback has no time left in January, and the third release would postpone February's run again.
    let deployments: [(&[u32], _); 5] =
        [(&[10], day(5)), (&[11], day(10) + 12), (&[10], day(35)), (&[11], day(41) + 12), (&[12], day(45))];
    assert_eq!(monthly(&db, &deployments).await, [(1, 11), (2, 11), (2, 12)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollout_that_spans_the_old_day_loses_no_run(db: TestDb) {
    let deployments: [(&[u32], _); 4] =
        [(&[10], day(9)), (&[10, 11], day(10) + 12), (&[11], day(40)), (&[10, 11], day(41) + 12)];
    // Each running release gets its day. In February, the release for the 10th stays after the other has ended.
    let runs = monthly(&db, &[&deployments[..], &[(&[10], day(75))]].concat()).await;
    assert_eq!(runs, [(1, 10), (1, 11), (2, 10), (3, 10)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn change_during_downtime_runs_once_in_each_month(db: TestDb) {
    let deployments: [(&[u32], _); 5] =
        [(&[10], day(5)), (&[], day(50)), (&[11], day(55)), (&[], day(110)), (&[10], day(111))];
    assert_eq!(monthly(&db, &deployments).await, [(1, 11), (2, 11), (3, 11), (4, 10)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn longer_interval_counts_from_the_previous_occurrence(db: TestDb) {
    drop(run(vec![release(&db, interval(4))], 0, 5).await);
    let app = run(vec![release(&db, interval(24))], 5, 5).await;
    app.fire_next_timer().await.unwrap();
    assert_eq!(appended(&db).await, [4, 28].map(at));
    drop(app);
    // A canary with a shorter interval is rolled back before its first occurrence.
    drop(run(vec![release(&db, interval(2))], 45, 46).await);
    drop(run(vec![release(&db, interval(24))], 46, 52).await);
    assert_eq!(appended(&db).await, [4, 28, 52].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rare_schedule_takes_no_occurrence_from_a_frequent_one(db: TestDb) {
    let (hourly, yearly) = (|| release(&db, multiples_of(1)), || release(&db, interval(8_760)));
    drop(run(vec![hourly(), yearly()], 0, 2).await);
    drop(run(vec![yearly(), hourly()], 2, 4).await);
    drop(run(vec![yearly()], 4, 6).await);
    assert_eq!(timer(&db).await.due_at, at(8_764));
    drop(run(vec![hourly()], 6, 8).await);
    assert_eq!(appended(&db).await, [1, 2, 3, 4, 7, 8].map(at));
}

async fn ignore<E>(_: E, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

fn job<E: outbox_runtime::event::EventOf<Errand> + 'static>(
    service: Release,
    name: &str,
    event: fn(Time) -> E,
) -> Release {
    service.recurring(Recurring { aggregate: Errand, name, schedule: interval(1), missed: Missed::All, event })
}

/// Runs the first job for two hours. Returns the release that adds a second job to the same aggregate.
async fn add_second_job(service: impl Fn() -> Release) -> Release {
    let first = || job(service(), "sweep", due).consumer("sweeper", |consumer| consumer.on(ignore::<ChoreDue>));
    drop(run(vec![first()], 0, 2).await);
    job(first(), "mop", |due_at| MopDue { due_at })
}

async fn assert_second_job_runs(release: Release) {
    let app = run(vec![release], 3, 3).await;
    let transcript = app.advance(2 * HOUR).await.unwrap();
    let runs: Vec<_> =
        transcript.deliveries().iter().filter(|run| run.consumer == "mopper").map(|run| run.at).collect();
    assert_eq!(runs, [4, 5].map(at));
}

fn mopper(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(ignore::<MopDue>)
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_job_needs_no_start(db: TestDb) {
    assert_second_job_runs(add_second_job(|| service(&db)).await.consumer("mopper", mopper)).await;
    let verify = outbox_runtime::admin::verify::Verify::new(db.conn.clone(), "mopper").outbox(db.conn.clone());
    assert_eq!(verify.run().await.unwrap().verdict().to_string(), "complete");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_job_needs_no_start_after_events_of_the_first_have_expired(db: TestDb) {
    let release = add_second_job(|| service(&db)).await.consumer("mopper", mopper);
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    db.run("INSERT INTO outbox_expired SELECT event_type, min(recorded_at) FROM outbox_events GROUP BY event_type")
        .await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 1").await;
    assert_second_job_runs(release).await;
}

#[databases(postgres)]
async fn first_occurrence_waits_until_the_consumers_have_registered(db: TestDb) {
    let lock = db.begin().await;
    lock.execute_unprepared("LOCK TABLE outbox_consumer_registry IN SHARE MODE").await.unwrap();
    let frequent = release(&db, |after| Some(after + Duration::from_millis(20)));
    let starting = tokio::spawn(frequent.consumer("sweeper", |consumer| consumer.on(ignore::<ChoreDue>)).start());
    db.until("SELECT count(*) FROM outbox_timers", 1).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(db.rows("outbox_events").await, 0);

    lock.rollback().await.unwrap();
    let _service = starting.await.unwrap().unwrap();
    db.until("SELECT least(count(*), 1) FROM outbox_consumer_processed", 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_consumer_of_the_first_job_still_needs_a_start(db: TestDb) {
    let both = |consumer| mopper(consumer).on(ignore::<ChoreDue>);
    let release = add_second_job(|| service(&db)).await.consumer("mopper", both);
    let app = TestService::builder().service(release).start_at(at(2)).start().await.unwrap();
    assert_problem(app.settle().await, "mopper", ProblemKind::Waiting, "start_from");
}
