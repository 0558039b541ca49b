//! `Missed::Last` at delivery.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use outbox_runtime::{
    RetryPolicy,
    admin::{
        self, Consumption,
        unstable::{Severity, examine_quickly, timers},
        verify::Verify,
    },
    consumer::{permanent, unavailable},
    prelude::*,
    saga::Saga,
    testing::{LocalTransport, TestService},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    consumer::until,
    database_transport::new_transport,
    fixtures::chore::{ChoreDue, Release, Time, due, interval, timer},
    test_service::{DAY, HOUR, service},
    wait::within,
};
use sea_orm::Statement;
use tokio::sync::Semaphore;

use super::{AUDIT, Errand, MopDue, at, run};

const PROCESSED: &str = "SELECT count(*) FROM outbox_consumer_processed";
const SUPERSEDED: &str = "SELECT count(*) FROM outbox_consumer_processed WHERE superseded";

/// The hours of the events that a handler has accepted.
#[derive(Clone, Default)]
struct Runs(Arc<Mutex<Vec<i64>>>);

impl Runs {
    fn push(&self, due_at: Time) {
        self.0.lock().unwrap().push((due_at - at(0)).num_hours());
    }

    /// Returns each hour once, because a test repeats handlers whose transaction it has rolled back.
    fn hours(&self) -> Vec<i64> {
        let mut hours = self.0.lock().unwrap().clone();
        hours.dedup();
        hours
    }

    /// Adds a handler that returns `error` before the hour `until`.
    fn failing(&self, consumer: ConsumerBuilder, until: Time, error: fn() -> HandlerError) -> ConsumerBuilder {
        let runs = self.clone();
        consumer.on(async move |event: ChoreDue, _: Delivery, _: &Tx| {
            if outbox_runtime::now() < until {
                return Err(error());
            }
            runs.push(event.due_at);
            Ok(())
        })
    }

    fn attach(&self, consumer: ConsumerBuilder) -> ConsumerBuilder {
        self.failing(consumer, Time::MIN_UTC, plain)
    }
}

fn plain() -> HandlerError {
    anyhow::anyhow!("no broom")
}

fn hourly(service: Release, name: &str, missed: Missed) -> Release {
    service.recurring(Recurring { aggregate: Errand, name, schedule: interval(1), missed, event: due })
}

fn sweep(db: &TestDb, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Release {
    hourly(service(db), "sweep", Missed::Last).consumer("sweeper", configure)
}

/// Appends an event that has the type and the aggregate of the occurrences.
async fn append(db: &TestDb, hour: i64) {
    let work = async |tx: &Tx| anyhow::Ok(Errand::append(tx, "sweep".to_owned(), due(at(hour))).await?);
    transact(&db.conn, work).await.unwrap();
}

/// Pauses these consumers for three hours.
async fn pause(db: &TestDb, app: &TestService, names: &[&str]) {
    for name in names {
        admin::unstable::pause_consumer(&db.conn, name, AUDIT).await.unwrap();
    }
    app.advance(3 * HOUR).await.unwrap();
    for name in names {
        admin::unstable::resume_consumer(&db.conn, name, AUDIT).await.unwrap();
    }
}

/// Fails from the first occurrence until just before the 49th, which must be the only one to run.
async fn assert_runs_once(db: &TestDb, error: fn() -> HandlerError, configure: fn(ConsumerBuilder) -> ConsumerBuilder) {
    let runs = Runs::default();
    let app = run(vec![sweep(db, |consumer| runs.failing(configure(consumer), at(49), error))], 0, 0).await;
    app.expect_problem("sweeper").advance(48 * HOUR).await.unwrap();
    drop(app);
    // The corrected release starts after the next occurrence is due.
    drop(run(vec![sweep(db, |consumer| runs.attach(configure(consumer)))], 49, 50).await);
    assert_eq!(runs.hours(), [49, 50]);
    assert_eq!((db.count(SUPERSEDED).await, db.rows("outbox_consumer_parked").await), (48, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn job_continues_after_failing_for_ten_minutes(db: TestDb) {
    let runs = Runs::default();
    // These attempts end within the ten minutes, so the first occurrence is quarantined.
    let retries = RetryPolicy::default().max_attempts(8);
    let until = at(1) + Duration::from_mins(10);
    drop(run(vec![sweep(&db, |consumer| runs.failing(consumer.retries(retries), until, plain))], 0, 3).await);
    assert_eq!(runs.hours(), [2, 3]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn job_runs_once_after_failing_for_two_days(db: TestDb) {
    let runs = Runs::default();
    let release = sweep(&db, |consumer| runs.failing(consumer, at(49) + Duration::from_mins(1), plain));
    drop(run(vec![release], 0, 50).await);
    assert_eq!(runs.hours(), [49, 50]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn quarantined_occurrence_is_superseded_and_is_no_loss(db: TestDb) {
    assert_runs_once(&db, || permanent("no broom"), |consumer| consumer).await;
    let report = Verify::new(db.conn.clone(), "sweeper").outbox(db.conn.clone()).run().await.unwrap();
    assert_eq!(report.verdict().to_string(), "complete");

    let log = db.log().await;
    let id = |index: usize| log[index].event_id.parse().unwrap();
    let state = |index| admin::wait_for_consumer(&db.conn, "sweeper", id(index), Duration::ZERO);
    assert_eq!(format!("{:?}", state(0).await.unwrap()), "Superseded");
    assert_eq!(state(48).await.unwrap(), Consumption::Applied);
    let shown = outbox_ok(&db, &["events", "show", &log[0].event_id]).await;
    assert!(shown.stdout.contains("superseded  by a newer occurrence in sweeper"), "{}", shown.stdout);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn unordered_consumer_supersedes_a_quarantined_occurrence(db: TestDb) {
    assert_runs_once(&db, || permanent("no broom"), ConsumerBuilder::unordered).await;
}

#[databases(extended(sqlite))]
async fn occurrence_that_awaits_a_dependency_is_superseded(db: TestDb) {
    let runs = Runs::default();
    let release = sweep(&db, |consumer| runs.failing(consumer, at(3) + Duration::from_mins(1), || unavailable("down")));
    drop(run(vec![release], 0, 4).await);
    assert_eq!(runs.hours(), [3, 4]);
}

/// Returns the problems that `doctor` reports with the events of consumers.
async fn problems(db: &TestDb) -> Vec<String> {
    let mut findings = examine_quickly(&db.conn).await.unwrap();
    findings.retain(|finding| finding.subject == "consumers" && finding.severity == Severity::Problem);
    findings.into_iter().map(|finding| finding.found).collect()
}

/// Runs a job every 30 seconds, which fails except in the sixth minute.
async fn assert_is_reported(
    db: &TestDb,
    error: fn() -> HandlerError,
    configure: fn(ConsumerBuilder) -> ConsumerBuilder,
) {
    const MINUTE: Duration = Duration::from_mins(1);
    let schedule = |after: Time| Some(after + MINUTE / 2);
    let job = Recurring { aggregate: Errand, name: "sweep", schedule, missed: Missed::Last, event: due };
    let release =
        service(db).recurring(job).consumer("sweeper", |consumer| {
            configure(consumer).on(async move |_: ChoreDue, _: Delivery, _: &Tx| {
                if (outbox_runtime::now() - at(0)).num_minutes() == 5 { Ok(()) } else { Err(error()) }
            })
        });
    let app = run(vec![release], 0, 0).await;
    app.expect_problem("sweeper").advance(2 * MINUTE).await.unwrap();
    assert_eq!(problems(db).await, [""; 0]);
    app.expect_problem("sweeper").advance(MINUTE).await.unwrap();
    assert_eq!(problems(db).await, ["job `sweep` of consumer `sweeper` has been failing for 2m 30s"]);
    // The success has ended the report, so the next failures start another two minutes.
    app.expect_problem("sweeper").advance(4 * MINUTE).await.unwrap();
    assert_eq!(problems(db).await, [""; 0]);
    app.expect_problem("sweeper").advance(2 * MINUTE).await.unwrap();
    assert_eq!(problems(db).await.len(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_a_frequent_job_that_keeps_failing(db: TestDb) {
    assert_is_reported(&db, plain, |consumer| consumer).await;
}

#[databases(sqlite)]
async fn doctor_reports_an_unordered_job_whose_dependency_stays_down(db: TestDb) {
    assert_is_reported(&db, || unavailable("down"), ConsumerBuilder::unordered).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_after_a_pause_runs_once_even_in_batches(db: TestDb) {
    let (single, batched) = (Runs::default(), Runs::default());
    let runs = batched.clone();
    let release = sweep(&db, |consumer| single.attach(consumer)).consumer("batches", |consumer| {
        consumer.on_batch(async move |events: Vec<(ChoreDue, Delivery)>, _: &Tx| {
            for (event, _) in events {
                runs.push(event.due_at);
            }
            Ok(())
        })
    });
    let app = run(vec![release], 0, 1).await;
    pause(&db, &app, &["sweeper", "batches"]).await;
    app.advance(HOUR).await.unwrap();
    assert_eq!([single.hours(), batched.hours()], [[1, 4, 5]; 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_occurrence_is_superseded_by_a_backlog(db: TestDb) {
    let runs = Runs::default();
    let app = run(vec![sweep(&db, |consumer| runs.failing(consumer, at(2), plain))], 0, 0).await;
    app.expect_problem("sweeper").advance(HOUR).await.unwrap();
    drop(app);
    // Another process keeps appending while the consumer is down.
    drop(run(vec![hourly(service(&db), "sweep", Missed::Last)], 1, 4).await);
    drop(run(vec![sweep(&db, |consumer| runs.attach(consumer))], 4, 4).await);
    assert_eq!(runs.hours(), [4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_events_and_schedules_are_never_superseded(db: TestDb) {
    let runs = Runs::default();
    let release =
        hourly(hourly(sweep(&db, |consumer| runs.attach(consumer)), "dust", Missed::Last), "bill", Missed::All);
    let app = run(vec![release], 0, 0).await;
    admin::unstable::pause_consumer(&db.conn, "sweeper", AUDIT).await.unwrap();
    // The application's events lie before, between and after them.
    for hour in 101..=103 {
        append(&db, hour).await;
        app.advance(if hour < 103 { HOUR } else { Duration::ZERO }).await.unwrap();
    }
    admin::unstable::resume_consumer(&db.conn, "sweeper", AUDIT).await.unwrap();
    let transcript = app.settle().await.unwrap();
    let applied = |name: &str| -> Vec<i64> {
        let events = transcript.deliveries().into_iter().map(|delivery| &delivery.event.context);
        events.filter(|event| event.aggregate_id == name).map(|event| event.aggregate_sequence).collect()
    };
    assert_eq!([applied("sweep"), applied("dust"), applied("bill")], [vec![1, 3, 4, 5], vec![2], vec![1, 2]]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn quarantined_continuation_stays_and_then_one_occurrence_runs(db: TestDb) {
    let runs = Runs::default();
    let handler = runs.clone();
    let release = sweep(&db, |consumer| {
        consumer
            .on(async move |event: ChoreDue, _: Delivery, tx: &Tx| {
                handler.push(event.due_at);
                Errand::append(tx, "sweep".to_owned(), MopDue { due_at: event.due_at }).await?;
                Ok(())
            })
            .on(
                async |_: MopDue, _: Delivery, _: &Tx| {
                    if outbox_runtime::now() < at(4) { Err(permanent("no mop")) } else { Ok(()) }
                },
            )
    });
    let app = run(vec![release], 0, 0).await;
    app.expect_problem("sweeper").advance(4 * HOUR).await.unwrap();
    let continuation = db.log().await.remove(1).event_id;
    let retry = ["parked", "retry", &continuation, "--consumer", "sweeper", "--actor", "ada", "--reason", "fixed"];
    outbox_ok(&db, &retry).await;
    let transcript = app.settle().await.unwrap();
    let types: Vec<_> = transcript.deliveries().iter().map(|delivery| delivery.event.event_type.as_str()).collect();
    assert_eq!((runs.hours(), types), (vec![1, 4], vec![MopDue::TYPE, ChoreDue::TYPE, MopDue::TYPE]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projections_sagas_and_envelope_handlers_receive_every_occurrence(db: TestDb) {
    db.run("CREATE TABLE sweeps (id integer PRIMARY KEY)").await;
    let saga = Saga::builder("round")
        .starts_on(|event: ChoreDue| (event.due_at.timestamp(), event))
        .wait_for("mop", 30 * DAY, |event: &MopDue| event.due_at.timestamp())
        .read_only()
        .ignore_unused::<MopDue>();
    let release = hourly(service(&db), "sweep", Missed::Last)
        .projection("report", |report| report.table("sweeps").on(async |_: ChoreDue, _: Delivery, _: &Tx| Ok(())))
        .consumer("rounds", |consumer| consumer.saga(saga.build().unwrap()))
        .consumer("archive", |consumer| {
            Runs::default().attach(consumer).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()))
        });
    let names = ["report", "rounds", "archive"];
    let app = run(vec![release], 0, 0).await;
    pause(&db, &app, &names).await;
    let transcript = app.settle().await.unwrap();
    let count = |name| transcript.deliveries().iter().filter(|delivery| delivery.consumer == name).count();
    assert_eq!(names.map(count), [3; 3]);
}

#[databases(sqlite)]
async fn consumer_on_a_broker_receives_every_occurrence(db: TestDb) {
    let runs = Runs::default();
    let release = sweep(&db, |consumer| runs.attach(consumer)).transport(LocalTransport::new(["sweeper"]).unwrap());
    let app = run(vec![release], 0, 0).await;
    pause(&db, &app, &["sweeper"]).await;
    app.settle().await.unwrap();
    assert_eq!(runs.hours(), [1, 2, 3]);
}

/// Where the attempt of the first occurrence waits for the test.
#[derive(Clone, Copy, PartialEq)]
enum Stop {
    InCall,
    BetweenCalls,
    /// The call then fails permanently.
    InFailingCall,
}

/// A job with two calls, whose real instances run a first and a second occurrence.
#[derive(Clone)]
struct Export {
    stop: Stop,
    /// The sequence number and name of each finished call.
    calls: Arc<Mutex<Vec<(i64, &'static str)>>>,
    reached: Arc<Semaphore>,
    released: Arc<Semaphore>,
}

impl Export {
    /// Returns once the first occurrence has stopped on an instance, and the second one is appended.
    async fn begin(db: &TestDb, stop: Stop) -> (Self, Consumer) {
        let (reached, released) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let export = Self { stop, calls: Arc::default(), reached, released };
        let instance = export.start(db, db.connect().await).await;
        until(&mut instance.status(), |status| status.caught_up).await;
        let schedule = hourly(service(db), "sweep", Missed::Last).start().await.unwrap();
        timers::fire(&db.conn, timer(db).await.timer_id, AUDIT).await.unwrap();
        within(export.reached.acquire()).await.unwrap().forget();
        timers::fire(&db.conn, timer(db).await.timer_id, AUDIT).await.unwrap();
        db.until("SELECT count(*) FROM outbox_events", 2).await;
        within(schedule.stop()).await.unwrap();
        (export, instance)
    }

    async fn start(&self, db: &TestDb, pool: sea_orm::DatabaseConnection) -> Consumer {
        let export = self.clone();
        let consumer = Consumer::builder(pool, "sweeper").lease(HOUR).handler_timeout(HOUR).shutdown_timeout(HOUR);
        let consumer = consumer.effects(move |_: ChoreDue, delivery: Delivery, effects: Effects| {
            export.run(delivery.aggregate_sequence(), effects.timeout(HOUR))
        });
        within(consumer.start(new_transport(db).source())).await.unwrap()
    }

    async fn run(self, sequence: i64, effects: Effects) -> anyhow::Result<()> {
        let wait = |stops: bool| {
            let export = &self;
            async move {
                if stops && sequence == 1 {
                    export.reached.add_permits(1);
                    export.released.acquire().await.unwrap().forget();
                }
            }
        };
        let call = |name, stops| {
            let (waiting, calls) = (wait(stops), &self.calls);
            async move {
                waiting.await;
                calls.lock().unwrap().push((sequence, name));
                Ok(())
            }
        };
        let dump = call("dump", self.stop != Stop::BetweenCalls);
        effects.idempotent("dump", async move |_| dump.await).await?;
        if self.stop == Stop::InFailingCall && sequence == 1 {
            return Err(permanent("the dump is corrupt"));
        }
        wait(self.stop == Stop::BetweenCalls).await;
        let upload = call("upload", false);
        effects.idempotent("upload", async move |_| upload.await).await?;
        Ok(())
    }

    fn calls(&self) -> Vec<(i64, &'static str)> {
        self.calls.lock().unwrap().clone()
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn running_attempt_is_completed(db: TestDb) {
    let (export, _instance) = Export::begin(&db, Stop::InCall).await;
    export.released.add_permits(1);
    db.until(PROCESSED, 2).await;
    assert_eq!(export.calls(), [(1, "dump"), (1, "upload"), (2, "dump"), (2, "upload")]);
    assert_eq!(db.count(SUPERSEDED).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn attempt_that_fails_after_the_next_occurrence_is_superseded(db: TestDb) {
    let (export, _instance) = Export::begin(&db, Stop::InFailingCall).await;
    export.released.add_permits(1);
    db.until(PROCESSED, 2).await;
    assert_eq!(export.calls(), [(1, "dump"), (2, "dump"), (2, "upload")]);
    assert_eq!((db.count(SUPERSEDED).await, db.rows("outbox_consumer_parked").await), (1, 0));
}

/// Waits until an instance has looked for the running calls of an occurrence twice, and so has not superseded it.
async fn until_checked_twice(statements: mpsc::Receiver<Statement>) {
    let mut checks = 0;
    while checks < 2 {
        checks += statements.try_iter().filter(|statement| statement.sql.contains("AND state = 'started'")).count();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn another_instance_waits_for_a_running_call(db: TestDb) {
    let (export, old) = Export::begin(&db, Stop::InFailingCall).await;
    let stopping = tokio::spawn(old.stop());
    let (pool, statements) = db.connect_recording().await;
    let _new = export.start(&db, pool).await;
    within(until_checked_twice(statements)).await;
    assert_eq!((export.calls(), db.rows("outbox_consumer_processed").await), (vec![], 0));
    export.released.add_permits(1);
    db.until(PROCESSED, 2).await;
    within(stopping).await.unwrap().unwrap();
    assert_eq!(export.calls(), [(1, "dump"), (2, "dump"), (2, "upload")]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn superseded_attempt_makes_no_further_call(db: TestDb) {
    let (export, old) = Export::begin(&db, Stop::BetweenCalls).await;
    let stopping = tokio::spawn(old.stop());
    let _new = export.start(&db, db.connect().await).await;
    db.until(PROCESSED, 2).await;
    export.released.add_permits(1);
    within(stopping).await.unwrap().unwrap();
    assert_eq!(export.calls(), [(1, "dump"), (2, "dump"), (2, "upload")]);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_effects WHERE state = 'started'").await, 0);
}

#[databases(postgres, extended(mariadb))]
async fn consumer_that_stays_behind_still_runs_the_job(db: TestDb) {
    let (applied, mut sequences) = tokio::sync::mpsc::unbounded_channel();
    let released = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&released);
    let consumer = Consumer::builder(db.connect().await, "sweeper").handler_timeout(HOUR).on(
        async move |event: ChoreDue, delivery: Delivery, _: &Tx| {
            applied.send(delivery.aggregate_sequence())?;
            if event.due_at == at(0) {
                gate.acquire().await?.forget();
            }
            Ok(())
        },
    );
    let instance = within(consumer.start(new_transport(&db).source())).await.unwrap();
    until(&mut instance.status(), |status| status.caught_up).await;
    let _schedule = hourly(service(&db), "sweep", Missed::Last).start().await.unwrap();
    let fire = async |sequence| {
        timers::fire(&db.conn, timer(&db).await.timer_id, AUDIT).await.unwrap();
        db.until("SELECT count(*) FROM outbox_events", sequence).await;
    };
    // Slow events keep the consumer behind, so the log has a newer occurrence whenever it reaches 2 or 4.
    append(&db, 0).await;
    fire(2).await;
    append(&db, 0).await;
    fire(4).await;
    released.add_permits(1);
    assert_eq!([within(sequences.recv()).await, within(sequences.recv()).await], [Some(1), Some(3)]);
    fire(5).await;
    released.add_permits(1);
    assert_eq!([within(sequences.recv()).await, within(sequences.recv()).await], [Some(4), Some(5)]);
}
