//! A reader waits for a newer release at an event type that its program does not link.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        RebuildError,
        unstable::{drop_event_type, examine},
    },
    event::DecodeError,
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, Added, add, effects, make_ledger, parked, run_and_stop, run_parked},
    database_transport::{append, envelope, until_read},
    fixtures::tally::{self, Opened, Raised, Tally},
    projection::{Joined, catch_up, caught_up, join, journal::record, rebuild_running, start},
    test_service::{DAY, assert_problem, deploy},
};

const REFUNDED: &str = "tally.refunded";
const BEFORE_DEADLINE: Duration = Duration::from_mins(14);
const PAST_DEADLINE: Duration = Duration::from_mins(20);

/// The events of the next release. They have no `DomainEvent`, so this program does not link their types.
struct Refund(i64);

impl EventSet for Refund {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        match raw.event_type.as_str() {
            REFUNDED | "tally.credited" => Ok(vec![Self(raw.payload["by"].as_i64().unwrap())]),
            other => Err(DecodeError::unknown_type(other)),
        }
    }

    fn event_types(types: &mut Vec<&'static str>) {
        types.extend([REFUNDED, "tally.credited"]);
    }
}

fn consumer(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "totals").start_from(StartFrom::Beginning)
}

fn projection(db: &TestDb) -> ProjectionBuilder {
    Projection::builder(db.conn.clone(), "totals").table("ledger")
}

fn old(reader: impl Into<ConsumerBuilder>) -> ConsumerBuilder {
    let reader: ConsumerBuilder = reader.into();
    reader
        .on(async |event: Opened, delivery: Delivery, tx: &Tx| book(event.total, delivery, tx).await)
        .on(async |event: Raised, delivery: Delivery, tx: &Tx| book(event.by, delivery, tx).await)
}

fn new(reader: impl Into<ConsumerBuilder>) -> ConsumerBuilder {
    old(reader).on(async |event: Refund, delivery: Delivery, tx: &Tx| book(event.0, delivery, tx).await)
}

async fn book(amount: i64, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    add(Added::<1> { amount }, delivery, tx).await
}

async fn prepare(db: &TestDb) {
    db.create_table(tally::Entity).await;
    make_ledger(&db.conn).await;
}

async fn release(db: &TestDb, reader: ConsumerBuilder) -> TestService {
    let service = deploy(db, [reader]).await.unwrap();
    service.settle().await.unwrap();
    service
}

/// Saves an event as the next release would. No reader may be running in the background.
async fn emit(db: &TestDb, tally: &mut Tally, event_type: &str, by: i64) {
    tally.raise(by);
    let saved = tally.save(&db.conn).await.unwrap();
    let id = saved.events.last().unwrap().event_id;
    db.run(&format!("UPDATE outbox_events SET event_type = '{event_type}' WHERE event_id = '{id}'")).await;
}

/// Opens a tally with 100, refunds 40 and then saves an event of an old type.
async fn refund(db: &TestDb, id: i64) -> Tally {
    let mut tally = Tally::open(id, 100);
    emit(db, &mut tally, REFUNDED, -40).await;
    emit(db, &mut tally, "tally.raised", 0).await;
    tally
}

async fn total(db: &TestDb) -> i64 {
    let cast = db.by_kind("integer", "bigint", "signed");
    db.count(&format!("SELECT CAST(COALESCE(sum(amount), 0) AS {cast}) FROM ledger")).await
}

async fn assert_applied_in_order(db: &TestDb) {
    assert_eq!((total(db).await, effects(&db.conn, "1").await), (60, vec![1, 2, 3]));
}

async fn assert_passed(db: &TestDb) {
    assert_eq!((total(db).await, effects(&db.conn, "1").await), (100, vec![1, 3]));
}

async fn warnings(db: &TestDb) -> Vec<String> {
    let findings = examine(&db.conn).await.unwrap().into_iter();
    findings.filter(|finding| finding.subject == "new handlers").map(|finding| finding.found).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_applies_an_event_that_precedes_its_release(db: TestDb) {
    prepare(&db).await;
    catch_up(&db, old(consumer(&db))).await;
    let _ = refund(&db, 1).await;
    Tally::open(2, 0).save(&db.conn).await.unwrap();

    let running = start(&db, old(consumer(&db))).await;
    until_read(&db).await;
    running.stop().await.unwrap();
    assert_eq!(parked(&db.conn, "1").await, ["2 newer_version 0", "3 behind_parked 0"]);
    assert_eq!((total(&db).await, effects(&db.conn, "2").await), (100, vec![1]));

    let running = start(&db, new(consumer(&db))).await;
    db.until("SELECT count(*) FROM ledger", 4).await;
    running.stop().await.unwrap();
    assert_applied_in_order(&db).await;
    assert_eq!(warnings(&db).await, [""; 0]);
}

/// No aggregate of this program has `changes(…)`.
#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_waits_at_a_change_event_that_its_program_does_not_declare(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(consumer(&db))).await;
    assert_eq!(db.count("SELECT count(*) FROM outbox_local_types WHERE event_type = 'outbox.changed'").await, 0);
    let mut tally = Tally::open(1, 100);
    emit(&db, &mut tally, Changed::TYPE, 0).await;
    emit(&db, &mut tally, "tally.raised", 0).await;
    assert_problem(service.settle().await, "totals", ProblemKind::Parked, "does not link the event type");
    service.advance(PAST_DEADLINE).await.unwrap();
    assert_passed(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_keeps_waiting_through_a_rebuild_until_its_version_is_raised(db: TestDb) {
    prepare(&db).await;
    catch_up(&db, old(projection(&db))).await;
    let _ = refund(&db, 1).await;

    let running = start(&db, old(projection(&db))).await;
    let halts = "SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'newer_version'";
    db.until(halts, 1).await;
    // The rebuild cannot finish, because it halts at the same event.
    let rebuilt = rebuild_running(&db, "totals").await;
    assert!(matches!(rebuilt, Err(RebuildError::Halted { .. })), "{rebuilt:?}");
    db.until("SELECT count(*) FROM ledger WHERE id > 1", 1).await;
    db.until(halts, 1).await;
    running.stop().await.unwrap();
    assert_eq!(effects(&db.conn, "1").await, [1]);

    let running = start(&db, new(projection(&db).version(2))).await;
    db.until("SELECT count(*) FROM ledger", 3).await;
    caught_up(&running).await;
    running.stop().await.unwrap();
    assert_applied_in_order(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_needs_no_rebuild_for_the_types_that_it_has_awaited(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(projection(&db))).await;
    let mut tally = Tally::open(1, 100);
    emit(&db, &mut tally, REFUNDED, -30).await;
    emit(&db, &mut tally, "tally.credited", -10).await;
    assert_problem(service.settle().await, "totals", ProblemKind::Halted, "does not link the event type");
    drop(service);

    let _service = release(&db, new(projection(&db))).await;
    assert_applied_in_order(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_needs_no_rebuild_for_events_that_it_has_not_reached(db: TestDb) {
    prepare(&db).await;
    drop(release(&db, old(projection(&db))).await);
    let _ = refund(&db, 1).await;

    let _service = release(&db, new(projection(&db))).await;
    assert_applied_in_order(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_needs_a_rebuild_once_it_has_passed_the_type(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(projection(&db))).await;
    let _ = refund(&db, 1).await;
    service.advance(PAST_DEADLINE).await.unwrap();
    assert_passed(&db).await;
    drop(service);

    let next = deploy(&db, [new(projection(&db))]).await.unwrap();
    assert_problem(next.settle().await, "totals", ProblemKind::NeedsRebuild, REFUNDED);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_for_a_withdrawn_canary_ends_without_an_operator(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(consumer(&db))).await;
    let _ = refund(&db, 1).await;
    assert_problem(service.advance(BEFORE_DEADLINE).await, "totals", ProblemKind::Parked, REFUNDED);
    service.advance(PAST_DEADLINE).await.unwrap();
    assert_passed(&db).await;

    // The real rollout gets a wait of its own.
    service.advance(DAY).await.unwrap();
    let _ = refund(&db, 2).await;
    assert_problem(service.settle().await, "totals", ProblemKind::Parked, REFUNDED);
    drop(service);
    let _service = release(&db, new(consumer(&db))).await;
    assert_eq!(effects(&db.conn, "2").await, [1, 2, 3]);
    assert!(matches!(&warnings(&db).await[..], [only] if only.contains("passed 1 `tally.refunded` event ")));
}

#[databases(sqlite)]
async fn type_that_no_release_links_delays_a_reader_at_most_three_times(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(projection(&db))).await;
    for id in 1..=5 {
        let _ = refund(&db, id).await;
        assert_eq!(service.settle().await.is_err(), id <= 3, "{id}");
        service.advance(DAY).await.unwrap();
        assert_eq!(total(&db).await, id * 100);
    }
}

#[databases(sqlite)]
async fn dropping_an_unlinked_type_ends_its_wait(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(consumer(&db))).await;
    let _ = refund(&db, 1).await;
    assert_problem(service.settle().await, "totals", ProblemKind::Parked, "`drop_event_type`");
    assert!(drop_event_type(&db.conn, "totals", REFUNDED, AUDIT).await.unwrap().is_some());
    service.settle().await.unwrap();
    assert_passed(&db).await;
}

#[databases(sqlite)]
async fn declared_type_from_sql_never_waits(db: TestDb) {
    prepare(&db).await;
    let service = release(&db, old(projection(&db)).drop_event_type(REFUNDED)).await;
    let _ = refund(&db, 1).await;
    service.settle().await.unwrap();
    assert_passed(&db).await;
}

#[databases(sqlite)]
async fn rollback_does_not_stall_a_reader_that_ignores_the_new_type(db: TestDb) {
    prepare(&db).await;
    drop(release(&db, old(projection(&db))).await);
    // This release links `tally.paid` without handling it. The next one would store its new type in the same way.
    db.run(r#"UPDATE outbox_consumer_registry SET record = REPLACE(record, '"tally.paid"', '"tally.refunded"')"#).await;

    let service = release(&db, old(projection(&db))).await;
    let _ = refund(&db, 1).await;
    service.settle().await.unwrap();
    assert_passed(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn type_that_a_reader_of_format_1_has_passed_never_waits(db: TestDb) {
    prepare(&db).await;
    let readers = || {
        let filtering = Consumer::builder(db.conn.clone(), "users").start_from(StartFrom::Beginning);
        [old(consumer(&db)), filtering.on(record::<Joined>)]
    };
    let earlier = deploy(&db, readers().map(|reader| reader.drop_event_type(REFUNDED))).await.unwrap();
    let _ = refund(&db, 1).await;
    earlier.settle().await.unwrap();
    drop(earlier);
    // The records of that release lack this field.
    db.run(r#"UPDATE outbox_consumer_registry SET record = REPLACE(record, '"unlinked":', '"unknown":')"#).await;

    let service = deploy(&db, readers()).await.unwrap();
    let _ = refund(&db, 2).await;
    service.settle().await.unwrap();
    assert_eq!((total(&db).await, db.rows("outbox_consumer_parked").await), (200, 0));
}

#[databases(sqlite)]
async fn reader_waits_at_an_aggregate_that_it_filters_out_until_a_release_ignores_the_type(db: TestDb) {
    prepare(&db).await;
    let users = |version| -> ConsumerBuilder { projection(&db).version(version).on(record::<Joined>).into() };
    let service = release(&db, users(1)).await;
    let _ = refund(&db, 1).await;
    join(&db, 7..=7).await;
    assert_problem(service.settle().await, "totals", ProblemKind::Halted, REFUNDED);
    assert_eq!(db.rows("ledger").await, 0);
    drop(service);

    drop(release(&db, users(1).drop_event_type(REFUNDED)).await);
    assert_eq!(effects(&db.conn, "7").await, [1]);

    // The aggregate must not count towards the limit of an atomic rebuild.
    let _service = release(&db, users(2)).await;
    let reading = r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"tally"%'"#;
    assert_eq!((db.count(reading).await, effects(&db.conn, "7").await), (0, vec![1]));
}

/// A worker that is a separate program may link only the events that it handles.
#[databases(sqlite)]
async fn program_that_does_not_declare_the_aggregate_never_waits(db: TestDb) {
    prepare(&db).await;
    let reader = || old(consumer(&db)).aggregates(["remote_tally"]);
    catch_up(&db, reader()).await;
    for mut event in stream() {
        event.context.aggregate_type = "remote_tally".into();
        append(&db.conn, &event).await.unwrap();
    }
    let running = start(&db, reader()).await;
    until_read(&db).await;
    running.stop().await.unwrap();
    assert_eq!(effects(&db.conn, "1").await, [1, 3]);
}

fn on_broker(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "totals")
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_of_a_broker_applies_an_event_that_precedes_its_release(db: TestDb) {
    prepare(&db).await;
    run_and_stop(old(on_broker(&db)), &stream()).await;
    assert_eq!(parked(&db.conn, "1").await, ["2 newer_version 0", "3 behind_parked 0"]);

    run_parked(&db, new(on_broker(&db))).await;
    assert_eq!(effects(&db.conn, "1").await, [1, 2, 3]);
}

#[databases(sqlite)]
async fn consumer_of_a_broker_never_waits_at_an_aggregate_that_it_does_not_declare(db: TestDb) {
    prepare(&db).await;
    let mut events = stream();
    for event in &mut events {
        event.context.aggregate_type = "remote_tally".into();
    }
    run_and_stop(old(on_broker(&db)), &events).await;
    assert_eq!(effects(&db.conn, "1").await, [1, 3]);
}

#[databases(sqlite)]
async fn consumer_of_a_broker_never_waits_at_an_aggregate_that_it_filters_out(db: TestDb) {
    prepare(&db).await;
    run_and_stop(old(on_broker(&db)), &stream()[..1]).await;
    db.run("UPDATE outbox_consumer_registry SET record = json_set(record, '$.aggregates', json('[]'))").await;

    let mut event = stream()[1].clone();
    event.context.aggregate_id = "2".into();
    run_and_stop(on_broker(&db).on(record::<Joined>), &[event]).await;
    assert_eq!((db.rows("outbox_consumer_processed").await, db.rows("outbox_consumer_parked").await), (1, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_of_a_broker_never_waits_at_an_old_type_of_its_own_log(db: TestDb) {
    prepare(&db).await;
    run_and_stop(old(on_broker(&db)), &stream()[..1]).await;
    let _ = refund(&db, 2).await;
    let long_ago = db.by_kind("0", "'2020-01-01'", "'2020-01-01'");
    db.run(&format!("UPDATE outbox_events SET recorded_at = {long_ago}")).await;

    run_and_stop(old(on_broker(&db)), &stream()[1..]).await;
    assert_eq!(effects(&db.conn, "1").await, [1, 3]);
}

/// Returns three events of a tally, of which the second has the new type. They follow the start of any reader.
fn stream() -> [Envelope; 3] {
    [1, 2, 3].map(|sequence| {
        let mut event = envelope("1", sequence);
        event.context.occurred_at = chrono::Utc::now() + Duration::from_secs(30);
        if sequence == 2 {
            event.event_type = REFUNDED.into();
        }
        event
    })
}
