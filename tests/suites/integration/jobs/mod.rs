//! Jobs: functions that run on a schedule. Most times are given in hours since [`at(0)`](at), which is midnight.

mod calendar;
mod cost;
mod isolation;
mod operations;

use std::{future::pending, time::Duration};

use anyhow::{Result, ensure};
use chrono::{DateTime, TimeDelta, Utc};
use outbox_runtime::{
    ServiceBuilder, ServiceError,
    job::{Run, Schedule, every},
    prelude::*,
    schema::SchemaLock,
    testing::{ProblemKind, TestService, explore},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    test_service::{DAY, HOUR, assert_problem, service},
    wait::within,
};
use tokio::sync::watch;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "yard.swept", version = 1)]
pub struct Swept {}

#[aggregate(name = "yard", key = i64, events(Swept))]
pub struct Yard;

fn at(hour: i64) -> DateTime<Utc> {
    "2080-01-01T00:00:00Z".parse::<DateTime<Utc>>().unwrap() + TimeDelta::hours(hour)
}

/// Records the runs of one job.
#[derive(Clone, Default)]
struct Runs(watch::Sender<Vec<Run>>);

impl Runs {
    fn record(&self, run: Run) {
        self.0.send_modify(|runs| runs.push(run));
    }

    fn add_to(&self, service: ServiceBuilder, name: &str, schedule: Schedule) -> ServiceBuilder {
        let runs = self.clone();
        service.job(name, schedule, async move |run| {
            runs.record(run);
            Ok(())
        })
    }

    fn count(&self) -> usize {
        self.0.borrow().len()
    }

    fn hours(&self) -> Vec<i64> {
        self.0.borrow().iter().map(|run| (run.due_at - at(0)).num_hours()).collect()
    }

    async fn until(&self, count: usize) {
        within(self.0.subscribe().wait_for(|runs| runs.len() >= count)).await.map(drop).unwrap();
    }
}

/// Runs `release` from the hour `start` to the hour `end`.
async fn deploy(release: ServiceBuilder, start: i64, end: i64) -> TestService {
    let app = TestService::builder().service(release).start_at(at(start)).start().await.unwrap();
    app.advance((at(end) - at(start)).to_std().unwrap()).await.unwrap();
    app
}

async fn sweep(db: &sea_orm::DatabaseConnection) -> Result<()> {
    transact(db, async |tx| anyhow::Ok(Yard::append(tx, 1, Swept {}).await?)).await.map(drop)
}

async fn run_now(db: &TestDb, name: &str) {
    outbox_ok(db, &["jobs", "run", name, "--actor", "ada", "--reason", "asked", "--yes"]).await;
}

async fn assert_refused(release: ServiceBuilder, part: &str) {
    let error = release.start().await.unwrap_err();
    assert!(matches!(&error, ServiceError::InvalidConfig(text) if text.contains(part)), "{error:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn job_runs_at_each_due_time_and_may_save_on_the_pool(db: TestDb) {
    let (pool, runs) = (db.conn.clone(), Runs::default());
    let release = service(&db).job("sweep", every(HOUR), async move |_| sweep(&pool).await);
    let app = deploy(runs.add_to(release, "report", every(2 * HOUR)), 0, 0).await;
    let transcript = app.advance(4 * HOUR).await.unwrap();
    assert_eq!(transcript.events::<Swept>().len(), 4, "{transcript}");
    assert_eq!(runs.hours(), [2, 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn restarts_keep_the_interval_and_downtime_runs_the_chosen_occurrences(db: TestDb) {
    let (last, all) = (Runs::default(), Runs::default());
    for (start, end) in [(0, 1), (2, 4), (13, 15)] {
        let release = last.add_to(service(&db), "last", every(3 * HOUR));
        drop(deploy(all.add_to(release, "all", every(3 * HOUR).missed(Missed::All)), start, end).await);
    }
    assert_eq!(last.hours(), [3, 12, 15]);
    assert_eq!(all.hours(), [3, 6, 9, 12, 15]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn added_job_needs_no_start_and_does_not_run_for_the_past(db: TestDb) {
    let (first, second) = (Runs::default(), Runs::default());
    let base = || service(&db).consumer("yards", |consumer| consumer.on(async |_: Swept, _: Delivery, _: &Tx| Ok(())));
    let app = deploy(base(), 0, 0).await;
    sweep(&db.conn).await.unwrap();
    app.advance(HOUR).await.unwrap();
    drop(app);
    drop(deploy(first.add_to(base(), "first", every(HOUR)), 2, 4).await);
    drop(deploy(second.add_to(first.add_to(base(), "first", every(HOUR)), "second", every(HOUR)), 5, 7).await);
    assert_eq!(first.hours(), [3, 4, 5, 6, 7]);
    assert_eq!(second.hours(), [6, 7]);
}

#[databases(sqlite, postgres, mariadb)]
async fn replicas_never_overlap_a_run_that_outlasts_its_interval(db: TestDb) {
    let (started, ended) = (Runs::default(), Runs::default());
    let gate = watch::Sender::new(false);
    let replica = || {
        let (started, ended, mut gate) = (started.clone(), ended.clone(), gate.subscribe());
        let work = async move |run| {
            // An overlapping run would leave a second unfinished entry.
            started.record(run);
            gate.wait_for(|is_open| *is_open).await.map(drop)?;
            ended.record(run);
            Ok(())
        };
        service(&db).job("slow", every(Duration::from_millis(500)), work).start()
    };
    let mut replicas = vec![replica().await.unwrap()];
    started.until(1).await;
    // Each further replica takes over a part of the feed, which may have the running occurrence.
    replicas.extend([replica().await.unwrap(), replica().await.unwrap()]);
    db.until("SELECT count(DISTINCT instance_id) FROM outbox_subscribers", 3).await;
    let later = db.rows("outbox_events").await + 5;
    db.until(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_sequence = {later}"), 1).await;
    assert_eq!(started.count(), 1);

    gate.send_replace(true);
    ended.until(3).await;
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    let runs = ended.0.borrow().clone();
    assert_eq!(*started.0.borrow(), runs);
    assert!(runs.is_sorted_by(|earlier, later| earlier.due_at < later.due_at), "{runs:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn run_of_a_crashed_replica_is_repeated(db: TestDb) {
    let (lost, repeated) = (Runs::default(), Runs::default());
    let runs = lost.clone();
    let hang = async move |run| {
        runs.record(run);
        pending().await
    };
    let crashing = service(&db).job("sweep", every(DAY).timeout(HOUR), hang).start().await.unwrap();
    run_now(&db, "sweep").await;
    lost.until(1).await;
    drop(crashing);
    let _service = repeated.add_to(service(&db), "sweep", every(DAY)).start().await.unwrap();
    repeated.until(1).await;
    assert_eq!(*lost.0.borrow(), *repeated.0.borrow());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn run_of_a_crashed_replica_is_superseded_before_its_timeout(db: TestDb) {
    let often = || every(Duration::from_secs(1)).timeout(HOUR);
    let (lost, next) = (Runs::default(), Runs::default());
    let runs = lost.clone();
    let hang = async move |run| {
        runs.record(run);
        pending().await
    };
    let crashing = service(&db).job("sweep", often(), hang).start().await.unwrap();
    lost.until(1).await;
    drop(crashing);
    let _service = next.add_to(service(&db), "sweep", often()).start().await.unwrap();
    next.until(2).await;
    assert!(next.0.borrow()[1].due_at > lost.0.borrow()[0].due_at);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn quarantined_runs_are_superseded_if_each_service_has_other_jobs(db: TestDb) {
    let all: Vec<Runs> = (0..8).map(|_| Runs::default()).collect();
    let mut services = Vec::new();
    for (group, own) in all.chunks(4).enumerate() {
        let mut release = service(&db);
        for (index, runs) in own.iter().cloned().enumerate() {
            release = release.job(&format!("job-{group}-{index}"), every(Duration::from_secs(2)), async move |run| {
                runs.record(run);
                Err(outbox_runtime::consumer::permanent("no broom"))
            });
        }
        services.push(release.start().await.unwrap());
    }
    for runs in all {
        // A failed run may be repeated, so this counts due times instead of runs.
        let has_four = |runs: &Vec<Run>| runs.chunk_by(|one, next| one.due_at == next.due_at).count() >= 4;
        within(runs.0.subscribe().wait_for(has_four)).await.map(drop).unwrap();
        assert!(runs.0.borrow().is_sorted_by_key(|run| run.due_at));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timeout_cancels_a_run_and_its_error_names_the_option(db: TestDb) {
    let schedule = every(HOUR).timeout(Duration::from_millis(20));
    let app = deploy(service(&db).job("slow", schedule, async |_| pending().await), 0, 0).await;
    let error = "job `slow` timed out after 20ms; raise the limit with `Schedule::timeout`";
    assert_problem(app.advance(HOUR).await, "outbox.jobs", ProblemKind::Failing, error);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn long_timeout_keeps_other_replicas_away_for_that_long(db: TestDb) {
    let app = deploy(Runs::default().add_to(service(&db), "slow", every(HOUR).timeout(HOUR / 6)), 0, 1).await;
    let seconds = db.by_kind(
        "(busy_until - started_at) / 1000000",
        "CAST(EXTRACT(EPOCH FROM busy_until - started_at) AS bigint)",
        "TIMESTAMPDIFF(SECOND, started_at, busy_until)",
    );
    assert_eq!(db.count(&format!("SELECT {seconds} FROM outbox_consumer_effects")).await, 610);
    drop(app);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_run_is_retried_until_the_next_one_and_delays_no_other_job(db: TestDb) {
    let (flaky, other) = (Runs::default(), Runs::default());
    let runs = flaky.clone();
    let work = async move |run: Run| {
        runs.record(run);
        assert!(runs.count() > 1, "no broom");
        ensure!(run.due_at != at(2), "no bucket");
        Ok(())
    };
    let app = deploy(other.add_to(service(&db).job("flaky", every(2 * HOUR), work), "other", every(HOUR)), 0, 1).await;
    let transcript = assert_problem(app.advance(2 * HOUR).await, "outbox.jobs", ProblemKind::Failing, "no bucket");
    assert!(transcript.to_string().contains("panicked: no broom"), "{transcript}");
    let parked = outbox_ok(&db, &["parked", "list", "--consumer", "outbox.jobs"]).await.stdout;
    assert!(parked.contains("no bucket"), "{parked}");
    app.advance(HOUR).await.unwrap();
    assert!(flaky.count() > 3 && flaky.hours().ends_with(&[2, 4]), "{:?}", flaky.hours());
    assert_eq!(other.hours(), [1, 2, 3, 4]);
}

#[databases(sqlite)]
async fn faults_of_an_exploration_neither_lose_nor_repeat_a_run(db: TestDb) {
    explore(async || {
        let (db, runs) = (TestDb::new(db.kind).await, Runs::default());
        let app = TestService::new(runs.add_to(service(&db), "sweep", every(HOUR))).await?;
        app.advance(HOUR).await?;
        assert_eq!(runs.count(), 1);
        Ok(db)
    })
    .seeds(5)
    .await
    .unwrap();
}

#[databases(sqlite)]
async fn invalid_jobs_prevent_the_start(db: TestDb) {
    let add = |service, name: &str, schedule| Runs::default().add_to(service, name, schedule);
    for (release, part) in [
        (add(service(&db), "", every(HOUR)), "invalid job name \"\""),
        (add(service(&db), "two words", every(HOUR)), "invalid job name \"two words\""),
        (add(service(&db), &"x".repeat(65), every(HOUR)), "1 to 64"),
        (add(add(service(&db), "sweep", every(HOUR)), "sweep", every(DAY)), "job `sweep` is declared twice"),
        (add(service(&db), "sweep", every(Duration::ZERO)), "job `sweep`: the interval"),
        (add(service(&db), "sweep", every(HOUR).timeout(Duration::ZERO)), "job `sweep`: `timeout`"),
        (add(service(&db), "sweep", every(HOUR).timeout(Duration::MAX)), "at most 23 hours"),
        (add(ServiceBuilder::default(), "sweep", every(HOUR)), "`job` needs the service's database"),
    ] {
        assert_refused(release, part).await;
    }
    assert_eq!(db.rows("outbox_timers").await, 0);
    drop(deploy(add(service(&db), &"x".repeat(64), every(HOUR)), 0, 1).await);
}

#[test]
fn schema_lock_is_the_same_with_and_without_a_job() {
    let directory = tempfile::tempdir().unwrap();
    let lock = || SchemaLock::new(directory.path()).within(module_path!());
    let base = || {
        let service = Service::builder(sea_orm::DatabaseConnection::default());
        service.consumer("yards", |consumer| consumer.on(async |_: Swept, _: Delivery, _: &Tx| Ok(())))
    };
    assert!(!lock().service(&base()).add_missing(true).check().unwrap().is_empty());
    assert_eq!(lock().service(&Runs::default().add_to(base(), "sweep", every(HOUR))).check().unwrap(), [""; 0]);
}
