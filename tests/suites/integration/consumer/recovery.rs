//! Failing events that recover without an operator: by the default retries, by a deployment, or by needing no order.

use std::{process::ExitCode, time::Duration};

use checkout::{events::ReserveStock, shop};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    RetryPolicy,
    admin::unstable::{Severity, examine},
    consumer::permanent,
    now,
    prelude::*,
    testing::ProblemKind,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    cli::outbox,
    consumer::{Added, Broker, add, effects, event, make_ledger, parked, run_and_stop, until},
    fixtures::tally::{self, Opened, Tally, TallyEvent},
    saga::saga,
    test_service::{DAY, HOUR, assert_problem, deploy},
};
use tracing_subscriber::util::SubscriberInitExt as _;

fn mail(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "mail")
}

async fn fail<E: Send>(_: E, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    anyhow::bail!("the server is down")
}

async fn succeed<E: Send>(_: E, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

async fn open(db: &TestDb) -> Tally {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 5);
    tally.save(&db.conn).await.unwrap();
    tally
}

fn hourly() -> RetryPolicy {
    RetryPolicy::default().max_attempts(2).backoff(HOUR, HOUR)
}

#[databases(sqlite, postgres, mariadb)]
async fn default_retries_outlast_an_outage(db: TestDb) {
    async fn send(_: TallyEvent, delivery: Delivery, _: &Tx) -> anyhow::Result<()> {
        let is_down = delivery.aggregate_sequence() == 1 && now() < delivery.occurred_at() + 11 * HOUR;
        anyhow::ensure!(!is_down, "the server is down");
        Ok(())
    }
    let app = deploy(&db, [mail(&db).on(send)]).await.unwrap();
    let mut tally = open(&db).await;
    app.advance(7 * DAY).await.unwrap();
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(db.rows("outbox_consumer_processed").await, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn restarts_neither_shorten_nor_extend_the_retries(db: TestDb) {
    let restart = async || deploy(&db, [mail(&db).on(fail::<Opened>)]).await.unwrap();
    let mut app = restart().await;
    drop(open(&db).await);
    // The last of the 27 attempts is due after 11 hours and 38 minutes.
    for _ in 0..34 {
        assert_problem(app.advance(HOUR / 3).await, "mail", ProblemKind::Failing, "down");
        let before = parked(&db.conn, "1").await;
        app = restart().await;
        let transcript = assert_problem(app.settle().await, "mail", ProblemKind::Failing, "down");
        assert_eq!((transcript.deliveries().len(), parked(&db.conn, "1").await), (1, before));
    }
    assert_problem(app.advance(HOUR / 3).await, "mail", ProblemKind::Quarantined, "down");

    let app = deploy(&db, [mail(&db).on(succeed::<Opened>)]).await.unwrap();
    assert_problem(app.settle().await, "mail", ProblemKind::Quarantined, "down");
}

fn listed() -> RetryPolicy {
    RetryPolicy::default().delays([5, 300, 1_800, 7_200].map(Duration::from_secs))
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_consumer_keeps_its_listed_delays_across_restarts(db: TestDb) {
    const SECOND: Duration = Duration::from_secs(1);
    let restart = async || deploy(&db, [mail(&db).unordered().retries(listed()).on(fail::<Opened>)]).await.unwrap();
    let mut app = restart().await;
    drop(open(&db).await);
    assert_problem(app.settle().await, "mail", ProblemKind::Failing, "down");
    for (seconds, next) in
        [(5, "1 failing 2"), (300, "1 failing 3"), (1_800, "1 failing 4"), (7_200, "1 quarantined 5")]
    {
        let waiting = assert_problem(app.advance(SECOND * (seconds - 1)).await, "mail", ProblemKind::Failing, "down");
        app = restart().await;
        let started = assert_problem(app.settle().await, "mail", ProblemKind::Failing, "down");
        assert_eq!((waiting.deliveries().len(), started.deliveries().len()), (0, 0));
        assert!(app.advance(SECOND).await.is_err());
        assert_eq!(parked(&db.conn, "1").await, [next]);
    }
}

#[databases(sqlite)]
async fn ordered_consumer_with_listed_delays_retries_at_startup(db: TestDb) {
    let app = deploy(&db, [mail(&db).retries(listed()).on(fail::<Opened>)]).await.unwrap();
    drop(open(&db).await);
    assert_problem(app.advance(Duration::from_mins(1)).await, "mail", ProblemKind::Failing, "down");
    let fixed = deploy(&db, [mail(&db).retries(listed()).on(succeed::<Opened>)]).await.unwrap();
    fixed.settle().await.unwrap();
    assert_eq!(db.rows("outbox_consumer_processed").await, 1);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn fix_applies_failing_events_at_once_although_the_old_release_is_running(db: TestDb) {
    make_ledger(&db.conn).await;
    for (name, is_unordered) in [("ordered", false), ("unordered", true)] {
        let release = || {
            let consumer = Consumer::builder(db.conn.clone(), name).retries(hourly());
            if is_unordered { consumer.unordered() } else { consumer }
        };
        let (mut broker, source) = Broker::new();
        let failures = if is_unordered { 3 } else { 1 };
        let broken = async move |event: Added, delivery: Delivery, tx: &Tx| {
            anyhow::ensure!(delivery.aggregate_sequence().cast_unsigned() > failures, "no template");
            add(event, delivery, tx).await
        };
        let old = release().on(broken).start(source).await.unwrap();
        for sequence in 1..=3 {
            broker.settle(&event(name, sequence)).await;
        }
        until(&mut old.status(), |status| status.failures == failures).await;
        // SQLite's clock has a resolution of a millisecond.
        tokio::time::sleep(Duration::from_millis(2)).await;

        let (_broker, source) = Broker::new();
        let new = release().on(add::<1>).start(source).await.unwrap();
        until(&mut new.status(), |status| status.applied > 0).await;
        db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
        assert_eq!(effects(&db.conn, name).await.len(), 3);
        assert_eq!(old.status().borrow().failures, failures);
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn failed_attempt_of_a_starting_instance_keeps_the_count_and_the_retry_time(db: TestDb) {
    let release = || {
        mail(&db).retries(hourly()).unordered().effects(async |_: Added, _: Delivery, effects: Effects| {
            Ok(effects.at_least_once::<(), _>("send", async || Err("the server is down".into())).await?)
        })
    };
    run_and_stop(release(), &[event("a", 1)]).await;
    advance_clock(&db.conn, HOUR / 2).await.unwrap();
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let (_broker, source) = Broker::new();
        let consumer = release().start(source).await.unwrap();
        until(&mut consumer.status(), |status| status.failures == 1).await;
        consumer.stop().await.unwrap();
        assert_eq!(parked(&db.conn, "a").await, ["1 failing 1"]);
    }
    assert_eq!(db.count("SELECT CAST(attempt_count AS bigint) FROM outbox_consumer_effects").await, 4);

    advance_clock(&db.conn, HOUR / 2 + Duration::from_secs(1)).await.unwrap();
    let (_broker, source) = Broker::new();
    let consumer = release().start(source).await.unwrap();
    until(&mut consumer.status(), |status| status.quarantined == 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_fails_once_an_event_has_been_failing_for_two_minutes(db: TestDb) {
    let severity = async || {
        let findings = examine(&db.conn).await.unwrap();
        findings.into_iter().find(|finding| finding.found.contains("is retrying 1 event")).unwrap().severity
    };
    run_and_stop(mail(&db).retries(hourly()).on(fail::<Added>), &[event("a", 1)]).await;
    assert_eq!(severity().await, Severity::Warning);
    advance_clock(&db.conn, Duration::from_mins(2)).await.unwrap();
    assert_eq!(severity().await, Severity::Problem);
    assert_eq!(outbox(&db, &["doctor"]).await.code, ExitCode::from(3));
}

#[databases(sqlite)]
async fn doctor_fails_once_a_dependency_has_been_unavailable_for_fifteen_minutes(db: TestDb) {
    let severity = async || {
        let findings = examine(&db.conn).await.unwrap();
        findings.into_iter().find(|finding| finding.found.contains("until a dependency")).unwrap().severity
    };
    let handler = async |_: Added, _: Delivery, _: &Tx| Err(outbox_runtime::consumer::unavailable("down"));
    run_and_stop(mail(&db).on(handler), &[event("a", 1)]).await;
    advance_clock(&db.conn, Duration::from_mins(13)).await.unwrap();
    assert_eq!(severity().await, Severity::Warning);
    advance_clock(&db.conn, Duration::from_mins(2)).await.unwrap();
    assert_eq!(severity().await, Severity::Problem);
}

#[tokio::test]
async fn log_says_that_later_events_wait_only_if_they_do() {
    for is_unordered in [false, true] {
        let db = TestDb::new(Kind::Sqlite).await;
        let log = tempfile::NamedTempFile::new().unwrap();
        let _guard =
            tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false).finish().set_default();
        let consumer = mail(&db).on(async |_: Added, _: Delivery, _: &Tx| Err(permanent("no address")));
        run_and_stop(if is_unordered { consumer.unordered() } else { consumer }, &[event("a", 1)]).await;
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert!(text.contains("event quarantined"), "{text}");
        assert_eq!(text.contains("later events"), !is_unordered, "{text}");
    }
}

#[tokio::test]
async fn eighth_failure_is_logged_as_an_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR).with_ansi(false);
    let _guard = subscriber.with_writer(log.reopen().unwrap()).finish().set_default();
    let retries = RetryPolicy::default().backoff(Duration::from_millis(1), Duration::from_millis(1));
    let consumer = mail(&db).retries(retries).on(fail::<Added>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let _consumer = consumer.start(source).await.unwrap();
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.failures > 8).await;
    let text = std::fs::read_to_string(log.path()).unwrap();
    assert!(
        text.lines().next().is_some_and(|line| line.contains("keeps failing") && line.contains("attempt=8")),
        "{text}"
    );
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_participant_quarantines_a_command_but_an_observer_receives_it(db: TestDb) {
    let named = |name: &str| Consumer::builder(db.conn.clone(), name);
    let consumers = [
        named("shop").saga(saga()),
        named("warehouse").unordered().on(succeed::<ReserveStock>),
        named("audit").unordered().on(succeed::<Envelope>),
    ];
    let app = deploy(&db, consumers).await.unwrap();
    shop::place(&db.conn, 1, 1, 100).await.unwrap();
    assert_problem(app.settle().await, "warehouse", ProblemKind::Quarantined, "remove `ConsumerBuilder::unordered`");
}
