//! Recurring events. Most times are given in hours since [`at(0)`](at), which is midnight.

mod changes;
mod supersession;

use chrono::{DurationRound as _, TimeDelta};
use futures_util::future::join_all;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    ServiceError,
    admin::{repair::Audit, unstable::timers},
    aggregate::{NotCancelSafe, with_tenant},
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    cli::{outbox, outbox_ok},
    fixtures::chore::{Chore, ChoreDue, Release, Time, due, interval, release, store_hourly_timer, timer},
    test_service::{DAY, HOUR, assert_problem, service},
};

const AUDIT: Audit<'static> = Audit::new("ada", "ticket 7");

#[aggregate(name = "tenant_chore", key = String, tenant, events(ChoreDue))]
pub struct TenantChore;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "errand.mop_due", version = 1)]
pub struct MopDue {
    pub due_at: Time,
}

#[aggregate(name = "errand", key = String, events(ChoreDue, MopDue))]
pub struct Errand;

fn at(hour: i64) -> Time {
    "2080-01-01T00:00:00Z".parse::<Time>().unwrap() + TimeDelta::hours(hour)
}

/// Returns a schedule that counts from midnight.
fn multiples_of(hours: i64) -> impl Fn(Time) -> Option<Time> {
    let period = TimeDelta::hours(hours);
    move |after| Some(after.duration_trunc(period).ok()? + period)
}

/// Runs `releases` side by side from the hour `start` to the hour `end`.
async fn run(releases: Vec<Release>, start: i64, end: i64) -> TestService {
    let mut builder = TestService::builder().start_at(at(start));
    for release in releases {
        builder = builder.service(release);
    }
    let app = builder.start().await.unwrap();
    app.advance((at(end) - at(start)).to_std().unwrap()).await.unwrap();
    app
}

async fn appended(db: &TestDb) -> Vec<Time> {
    db.log().await.iter().map(|event| event.payload["due_at"].as_str().unwrap().parse().unwrap()).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn aborted_replicas_append_each_occurrence_once(db: TestDb) {
    let replicas = || join_all([(); 3].map(|()| release(&db, interval(1)).without_relay().without_timers().start()));
    for replica in replicas().await {
        replica.unwrap().stop().await.unwrap();
    }
    advance_clock(&db.conn, 40 * HOUR).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 0, "only a declaring process may fire the timer");
    let first = timer(&db).await.due_at;
    for count in [5, 20, 40] {
        let _running: Vec<_> = replicas().await.into_iter().map(Result::unwrap).collect();
        db.until(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_sequence = {count}"), 1).await;
    }
    assert_eq!(appended(&db).await, (0..40_u32).map(|hour| first + hour * HOUR).collect::<Vec<_>>());
    assert_eq!(timer(&db).await.due_at, first + 40 * HOUR);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn restarts_neither_postpone_nor_overwrite_an_occurrence(db: TestDb) {
    for (start, end) in [(0, 1), (2, 4), (10, 12)] {
        drop(run(vec![release(&db, interval(3))], start, end).await);
    }
    assert_eq!(appended(&db).await, [3, 6, 9, 12].map(at));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn downtime_can_yield_only_the_last_occurrence(db: TestDb) {
    for (start, end) in [(0, 4), (5_001, 5_002)] {
        drop(
            run(
                vec![service(&db).recurring(Recurring {
                    aggregate: Chore,
                    name: "sweep",
                    schedule: interval(2),
                    missed: Missed::Last,
                    event: due,
                })],
                start,
                end,
            )
            .await,
        );
    }
    assert_eq!(appended(&db).await, [2, 4, 5_000, 5_002].map(at));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn changed_schedule_counts_from_its_deployment(db: TestDb) {
    drop(run(vec![release(&db, interval(8_760))], 0, 1).await);
    drop(run(vec![release(&db, multiples_of(2))], 101, 104).await);
    assert_eq!(appended(&db).await, [102, 104].map(at));
    // The stored occurrence is postponed unless the new schedule yields it. Downtime loses no period.
    drop(run(vec![release(&db, multiples_of(24))], 105, 121).await);
    drop(run(vec![release(&db, multiples_of(1))], 147, 148).await);
    assert_eq!(appended(&db).await, [102, 104, 120, 144, 145, 146, 147, 148].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn two_releases_append_the_times_of_both_once(db: TestDb) {
    drop(run(vec![release(&db, multiples_of(2)), release(&db, multiples_of(3)), service(&db)], 0, 6).await);
    drop(run(vec![service(&db), release(&db, multiples_of(3)), release(&db, multiples_of(2))], 7, 14).await);
    assert_eq!(appended(&db).await, [2, 3, 4, 6, 8, 9, 10, 12, 14].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_schedule_stops_and_a_rollback_resumes_it(db: TestDb) {
    drop(run(vec![release(&db, interval(2))], 0, 2).await);
    drop(run(vec![service(&db)], 3, 6).await);
    assert_eq!(appended(&db).await, [at(2)]);
    drop(run(vec![release(&db, interval(2))], 7, 8).await);
    assert_eq!(appended(&db).await, [2, 4, 6, 8].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_schedule_is_reported_until_it_is_cancelled(db: TestDb) {
    let id = store_hourly_timer(&db).await.timer_id.to_string();
    advance_clock(&db.conn, DAY).await.unwrap();
    assert!(outbox_ok(&db, &["timers", "list"]).await.stdout.contains("sweep (recurring)"));
    assert_eq!(outbox_ok(&db, &["timers", "list", "--json"]).await.json()[0]["recurring"], true);
    assert!(outbox(&db, &["doctor"]).await.stdout.contains("1 overdue timer"));
    let fired = outbox_ok(&db, &["timers", "fire", &id, "--actor", "ada", "--reason", "late", "--yes"]).await;
    assert!(fired.stdout.contains("only once a service that declares it is running"));
    outbox_ok(&db, &["timers", "cancel", &id, "--actor", "ada", "--reason", "removed", "--yes"]).await;
    assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["overdue_timers"], 0);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn firing_adds_an_occurrence_and_cancelling_restarts_the_schedule(db: TestDb) {
    let app = run(vec![release(&db, interval(4))], 0, 1).await;
    timers::fire(&db.conn, timer(&db).await.timer_id, AUDIT).await.unwrap();
    app.advance(4 * HOUR).await.unwrap();
    timers::cancel(&db.conn, timer(&db).await.timer_id, AUDIT).await.unwrap();
    app.fire_next_timer().await.unwrap();
    assert_eq!(appended(&db).await, [1, 4, 9].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn ended_schedule_leaves_no_timer_and_does_not_restart(db: TestDb) {
    for (start, end) in [(0, 5), (6, 9)] {
        drop(run(vec![release(&db, |after| (after < at(2)).then_some(after + HOUR))], start, end).await);
    }
    assert_eq!(appended(&db).await, [1, 2].map(at));
    assert_eq!(db.rows("outbox_timers").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_occurrence_is_visible_and_a_corrected_release_appends_it(db: TestDb) {
    let broken = service(&db).recurring(Recurring {
        aggregate: Chore,
        name: "sweep",
        schedule: interval(1),
        missed: Missed::All,
        event: |due_at| {
            assert!(due_at != at(2), "no broom");
            due(due_at)
        },
    });
    let app = run(vec![broken], 0, 1).await;
    assert_problem(app.advance(HOUR).await, "sweep", ProblemKind::Failing, "no broom");
    assert!(timer(&db).await.error.unwrap().contains("no broom"));
    drop(app);
    drop(run(vec![release(&db, interval(1))], 3, 4).await);
    assert_eq!(appended(&db).await, [1, 2, 3, 4].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_handler_does_not_end_the_schedule(db: TestDb) {
    async fn fail(_: ChoreDue, _: Delivery, _: &Tx) -> anyhow::Result<()> {
        anyhow::bail!("no broom")
    }
    let app = run(vec![release(&db, interval(1)).consumer("cleaner", |consumer| consumer.on(fail))], 0, 0).await;
    app.expect_problem("cleaner").advance(3 * HOUR).await.unwrap();
    assert_eq!(appended(&db).await, [1, 2, 3].map(at));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn schedule_is_independent_of_the_callers_tenant_and_the_aggregates_timers(db: TestDb) {
    drop(with_tenant("acme", run(vec![release(&db, interval(1))], 0, 1)).await);
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_events").await, ["sweep"]);
    let tx = db.begin().await;
    assert!(!Chore::cancel_timer_for(&NotCancelSafe(&tx), "sweep".to_owned(), "sweep").await.unwrap());
    tx.commit().await.unwrap();
}

#[databases(sqlite)]
async fn invalid_declarations_prevent_the_start(db: TestDb) {
    async fn assert_refused(start: impl Future<Output = Result<Service, ServiceError>>, part: &str) {
        let error = start.await.unwrap_err();
        assert!(matches!(&error, ServiceError::InvalidConfig(text) if text.contains(part)), "{error:?}");
    }
    let cases = vec![
        (release(&db, Some), "must return a later time"),
        (release(&db, |after| Some(after + TimeDelta::nanoseconds(1))), "must return a later time"),
        (release(&db, |_| panic!("no calendar")), "the schedule panicked: no calendar"),
        (
            release(&db, interval(1)).recurring(Recurring {
                aggregate: Chore,
                name: "sweep",
                schedule: interval(2),
                missed: Missed::Last,
                event: due,
            }),
            "declared twice",
        ),
        (
            service(&db).recurring(Recurring {
                aggregate: Chore,
                name: "",
                schedule: interval(1),
                missed: Missed::All,
                event: due,
            }),
            "name",
        ),
        (
            service(&db).recurring(Recurring {
                aggregate: TenantChore,
                name: "sweep",
                schedule: interval(1),
                missed: Missed::All,
                event: due,
            }),
            "requires a tenant",
        ),
    ];
    for (release, part) in cases {
        assert_refused(release.start(), part).await;
    }
    assert_eq!(db.rows("outbox_timers").await, 0);
}
