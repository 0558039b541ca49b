//! Named timers, whose events are appended when they are due.

use std::{cell::Cell, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future::join_all;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    MigrateOptions, ServiceError,
    admin::{
        self, AdminError,
        unstable::{Severity, debezium},
    },
    aggregate::{NotCancelSafe, SaveError, Timer, with_tenant},
    event::EventOf,
    prelude::*,
    testing::{LocalTransport, MockOutbox, TestService},
};
use outbox_test_support::{
    Failed, Kind, RETRY, TestDb, assert_error,
    child::Child,
    cli::outbox_ok,
    fixtures::{
        ledger::{self, Booked, Fee, Wallet},
        tally::{self, Closed, Tally},
    },
    metrics::sampled_gauges,
    publisher::Recorder,
    relay::long_lease_relay,
    test_service::settle,
    wait::within,
};
use sea_orm::{DbBackend, MockDatabase, MockExecResult};
use serde_json::json;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_hours(1);
const YEAR: Duration = Duration::from_hours(365 * 24);
const WAITING: &str = "SELECT count(*) FROM outbox_timers";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "alarm.rang", version = 2, redact(email))]
#[changed(in = 2, renamed(mail => email))]
pub struct Rang {
    number: i64,
    email: String,
}

#[aggregate(name = "alarm", key = i64, formerly = "buzzer", events(Rang))]
pub struct Alarm;

#[aggregate(name = "tenant_alarm", key = i64, events(Rang), tenant)]
pub struct TenantAlarm;

#[aggregate(name = "bell", key = i64, sequence = "tower", formerly = "gong", events(Rang))]
pub struct Bell;

#[aggregate(name = "countdown", events(Rang))]
#[derive(Clone, Debug)]
pub struct Countdown {
    row: tally::Model,
}

#[aggregate(name = "hourglass", events(Rang), tenant = false)]
#[derive(Clone, Debug)]
pub struct Hourglass {
    row: tally::Model,
}

fn rang(number: i64) -> Rang {
    Rang { number, email: "ada@example.com".into() }
}

fn earlier() -> DateTime<Utc> {
    Utc::now() - HOUR
}

fn later() -> DateTime<Utc> {
    Utc::now() + HOUR
}

async fn schedule<A: Append<Key = i64>>(db: &TestDb, id: i64, name: &str, at: DateTime<Utc>, event: impl EventOf<A>) {
    let tx = db.begin().await;
    A::schedule_timer_for(&NotCancelSafe(&tx), id, name, at, event).await.unwrap();
    tx.commit().await.unwrap();
}

async fn cancel<A: Append<Key = i64>>(db: &TestDb, id: i64, name: &str) -> bool {
    let tx = db.begin().await;
    let is_cancelled = A::cancel_timer_for(&NotCancelSafe(&tx), id, name).await.unwrap();
    tx.commit().await.unwrap();
    is_cancelled
}

async fn timers_of<A: Append<Key = i64>>(db: &TestDb, id: i64) -> Vec<Timer> {
    let tx = db.begin().await;
    let timers = A::timers_for(&NotCancelSafe(&tx), id).await.unwrap();
    tx.commit().await.unwrap();
    timers
}

async fn names<A: Append<Key = i64>>(db: &TestDb, id: i64) -> Vec<String> {
    timers_of::<A>(db, id).await.into_iter().map(|timer| timer.name).collect()
}

/// Fires the timers that are due [`later`].
async fn fire(db: &TestDb) {
    advance_clock(&db.conn, HOUR * 2).await.unwrap();
}

/// Returns the sequence number and `field` of each event that has this field, ordered by aggregate and sequence.
async fn logged(db: &TestDb, field: &str) -> Vec<(i64, i64)> {
    db.log().await.iter().filter_map(|event| Some((event.sequence, event.payload[field].as_i64()?))).collect()
}

/// Runs a relay until it has published `count` events.
async fn publish(db: &TestDb, count: usize) -> Vec<Envelope> {
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    within(recorder.wait_for(count)).await;
    relay.stop().await.unwrap();
    recorder.log()
}

/// Starts a service that only fires timers.
async fn start_timers(db: &TestDb) -> Service {
    let service =
        Service::builder(db.conn.clone()).transport(LocalTransport::new(["billing"]).unwrap()).without_relay();
    service.without_timers().add_timers(db.conn.clone()).start().await.unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_does_not_delay_later_events(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 0);
    tally.schedule_timer("close", Utc::now() + YEAR, Closed { total: 0 }).save(&db.conn).await.unwrap();
    tally.pay();
    tally.save(&db.conn).await.unwrap();
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    within(recorder.wait_for(2)).await;
    assert_eq!((db.count(WAITING).await, db.rows("outbox_events").await), (1, 2));

    advance_clock(&db.conn, YEAR + HOUR).await.unwrap();
    within(recorder.wait_for(3)).await;
    relay.stop().await.unwrap();
    let types: Vec<_> = recorder.log().into_iter().map(|event| event.event_type).collect();
    assert_eq!(types, ["tally.opened", "tally.paid", "tally.closed"]);
    assert_eq!((recorder.sequences("1"), db.count(WAITING).await), (vec![1, 2, 3], 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn service_with_the_database_transport_fires_timers(db: TestDb) {
    schedule::<Alarm>(&db, 1, "wake", earlier(), rang(7)).await;
    let service = Service::builder(db.conn.clone()).start().await.unwrap();
    db.until(WAITING, 0).await;
    assert!(service.status().relay().is_none());
    assert_eq!((logged(&db, "number").await, db.rows("outbox_relays").await), (vec![(1, 7)], 0));
    service.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_without_a_relay_fires_timers_unless_they_are_turned_off(db: TestDb) {
    let new = || Service::builder(db.conn.clone());
    schedule::<Alarm>(&db, 1, "wake", earlier(), rang(7)).await;
    for builder in [new(), new().without_relay()] {
        let service = builder.without_timers().start().await.unwrap();
        // A timer task polls as soon as it starts.
        sleep(Duration::from_millis(300)).await;
        service.stop().await.unwrap();
        assert_eq!(db.count(WAITING).await, 1);
    }
    let service = new().without_relay().start().await.unwrap();
    db.until(WAITING, 0).await;
    service.stop().await.unwrap();
    assert_eq!(logged(&db, "number").await, [(1, 7)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn test_service_without_a_relay_fires_timers_but_publishes_nothing(db: TestDb) {
    let new = || Service::builder(db.conn.clone());
    let consuming = || new().transport(LocalTransport::new(["billing"]).unwrap()).without_relay();
    schedule::<Alarm>(&db, 1, "wake", earlier(), rang(7)).await;
    for (builder, fired) in [(new().without_timers(), 0), (consuming().without_timers(), 0), (consuming(), 1)] {
        let app = TestService::new(builder).await.unwrap();
        app.settle().await.unwrap();
        assert_eq!((db.count(WAITING).await, db.rows("outbox_pending").await), (1 - fired, fired));
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn service_without_a_relay_starts_with_only_an_inbox(kind: Kind) {
    let db = TestDb::empty(kind).await;
    MigrateOptions::default().inbox_only().run(&db.conn).await.unwrap();
    let new = || Service::builder(db.conn.clone()).without_relay();
    new().start().await.unwrap().stop().await.unwrap();
    TestService::new(new()).await.unwrap().settle().await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn options_that_contradict_a_relay_are_refused(db: TestDb) {
    let new = || Service::builder(db.conn.clone());
    let broker = || LocalTransport::new(["billing"]).unwrap();
    let cases = || {
        [
            (new().without_relay().publish_to(broker()), "`publish_to`"),
            (new().publish_to(broker()).without_relay(), "`publish_to`"),
            (new().without_timers().transport(broker()), "`without_timers`"),
        ]
    };
    for (builder, option) in cases() {
        let result = builder.start().await;
        assert!(matches!(&result, Err(ServiceError::InvalidConfig(text)) if text.contains(option)), "{result:?}");
    }
    for (builder, option) in cases() {
        let error = anyhow::Error::new(TestService::new(builder).await.unwrap_err());
        assert!(format!("{error:#}").contains(option), "{error:#}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_fires_a_timer_once_it_is_due(db: TestDb) {
    schedule::<Alarm>(&db, 1, "wake", Utc::now() + Duration::from_millis(700), rang(1)).await;
    let due_at = timers_of::<Alarm>(&db, 1).await[0].due_at;
    assert_eq!(publish(&db, 1).await[0].context.aggregate_sequence, 1);
    assert!(Utc::now() >= due_at, "the timer fired early");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancellation_reports_whether_it_won_against_firing(db: TestDb) {
    let mut fired = Vec::new();
    let mut delay = Duration::from_millis(4);
    for id in 10..40 {
        schedule::<Alarm>(&db, id, "wake", later(), rang(id)).await;
        let cancelling = async {
            sleep(delay).await;
            cancel::<Alarm>(&db, id, "wake").await
        };
        let (is_cancelled, ()) = tokio::join!(cancelling, fire(&db));
        // The delay converges on the moment at which the two collide.
        delay = delay.mul_f64(if is_cancelled { 1.4 } else { 0.8 }).min(Duration::from_millis(200));
        fired.extend((!is_cancelled).then_some((1, id)));
    }
    assert_eq!((logged(&db, "number").await, db.count(WAITING).await), (fired, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn payment_between_firing_and_handling_is_kept(db: TestDb) {
    async fn delete_unpaid(_: Closed, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        let id: i64 = delivery.aggregate_key()?;
        let mut tally = Tally::load(tx, id).await?;
        if !tally.paid {
            tally.delete(tx).await?;
        }
        Ok(())
    }
    db.create_table(tally::Entity).await;
    let mut tallies = [1, 2, 3].map(|id| Tally::open(id, 0));
    for tally in &mut tallies {
        tally.schedule_timer("payment", later(), Closed { total: 0 });
    }
    save_all(&mut tallies[..], &db.conn).await.unwrap();
    let [punctual, late, _] = &mut tallies;
    punctual.pay();
    assert_eq!(punctual.cancel_timer("payment").save(&db.conn).await.unwrap().cancelled_timers, ["payment"]);
    fire(&db).await;
    late.pay();
    assert!(late.cancel_timer("payment").save(&db.conn).await.unwrap().cancelled_timers.is_empty());

    let consumer = Consumer::builder(db.conn.clone(), "expiry").on(delete_unpaid);
    // Three openings, two payments and two timers.
    assert_eq!(settle(&db, [consumer]).await.unwrap().events::<Envelope>().len(), 7);
    assert_eq!((db.rows("tallies").await, db.count("SELECT count(*) FROM tallies WHERE paid").await), (2, 2));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn killed_processes_append_one_event_per_timer_without_gaps(db: TestDb) {
    const ALARMS: i64 = 500;
    const TIMERS: i64 = ALARMS * 10;
    let tx = db.begin().await;
    let start = earlier();
    for number in 0..TIMERS {
        let at = start + chrono::TimeDelta::milliseconds(number);
        Alarm::schedule_timer_for(&NotCancelSafe(&tx), number % ALARMS, &number.to_string(), at, rang(number))
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    let mut waiting = TIMERS;
    let mut interruptions = 0;
    while waiting > 0 {
        let mut children = [(); 3].map(|()| Child::start(&[("URL", &db.url), ("LEASE", "500")]));
        within(async {
            while db.count(WAITING).await == waiting {
                sleep(Duration::from_millis(2)).await;
            }
        })
        .await;
        sleep(Duration::from_millis(rand::random::<u64>() % 80)).await;
        join_all(children.iter_mut().map(Child::kill)).await;
        waiting = db.count(WAITING).await;
        interruptions += i32::from(waiting > 0);
    }
    assert!(interruptions > 0, "all timers fired before the first kill");
    let mut events = logged(&db, "number").await;
    events.sort_by_key(|(_, number)| *number);
    assert_eq!(events, (0..TIMERS).map(|number| (number / ALARMS + 1, number)).collect::<Vec<_>>());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_from_before_a_rename_and_a_new_version_is_upcast(db: TestDb) {
    schedule::<Alarm>(&db, 1, "wake", earlier(), rang(0)).await;
    db.run(
        r#"UPDATE outbox_timers SET owner = 'buzzer', sequence_name = 'buzzer', aggregate_type = 'buzzer',
             schema_version = 1, payload = '{"number": 1, "mail": "ada@example.com"}'"#,
    )
    .await;
    schedule::<Alarm>(&db, 1, "snooze", Utc::now(), rang(2)).await;
    assert_eq!(names::<Alarm>(&db, 1).await, ["wake", "snooze"]);
    for (event, number) in publish(&db, 2).await.iter().zip(1_i64..) {
        assert_eq!(event.context.aggregate_sequence, number);
        assert_eq!(<Rang as EventSet>::decode(event).unwrap(), [rang(number)]);
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn erasure_clears_the_payload_of_a_timer(db: TestDb) {
    for id in [1, 2] {
        schedule::<Alarm>(&db, id, "wake", later(), rang(id)).await;
        schedule::<Bell>(&db, id, "wake", later(), rang(id)).await;
    }
    let erased = transact(&db.conn, async |tx: &Tx| {
        let _alarm = Alarm::erase(tx, 1).await?;
        let _bell = Bell::erase(tx, 1).await?;
        Ok::<_, Failed>(())
    });
    erased.await.unwrap();
    let unerased = "SELECT aggregate_id FROM outbox_timers WHERE CAST(payload AS text) LIKE '%ada@%'";
    assert_eq!(db.texts(unerased).await, ["2", "2"]);
    fire(&db).await;
    let cleared = json!({ "number": 1, "email": "" });
    assert_eq!(db.log().await.iter().filter(|event| event.payload == cleared).count(), 2);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn deletion_cancels_earlier_timers_and_keeps_its_own(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 0);
    tally.schedule_timer("close", later(), Closed { total: 1 }).save(&db.conn).await.unwrap();
    schedule::<Tally>(&db, 2, "close", later(), Closed { total: 2 }).await;
    tally.schedule_timer("purge", later(), Closed { total: 3 }).delete(&db.conn).await.unwrap();
    assert_eq!(names::<Tally>(&db, 1).await, ["purge"]);
    fire(&db).await;
    assert_eq!(logged(&db, "total").await, [(1, 0), (2, 3), (1, 2)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn aggregate_moves_only_without_timers(db: TestDb) {
    let target = TestDb::new(Kind::Sqlite).await;
    schedule::<Alarm>(&db, 1, "wake", later(), rang(1)).await;
    for has_timer in [true, false] {
        let from = db.begin().await;
        let to = target.begin().await;
        match admin::copy_sequence::<Alarm>(&NotCancelSafe(&from), &NotCancelSafe(&to), 1).await {
            Err(AdminError::Refused(reason)) if has_timer => assert!(reason.contains("timer `wake`")),
            result => assert!(!has_timer && matches!(result, Ok(Some(1))), "{result:?}"),
        }
        from.commit().await.unwrap();
        to.commit().await.unwrap();
        fire(&db).await;
    }
    let tx = db.begin().await;
    let result = Alarm::schedule_timer_for(&NotCancelSafe(&tx), 1, "wake", later(), rang(2)).await;
    assert!(matches!(result, Err(SaveError::Moved { .. })), "{result:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_that_cannot_be_appended_is_reported_while_others_fire(db: TestDb) {
    for (id, name, number) in [(1, "broken", 1), (1, "wake", 2), (2, "wake", 3)] {
        schedule::<Alarm>(&db, id, name, later(), rang(number)).await;
    }
    if db.kind == Kind::Postgres {
        db.run("ALTER TABLE outbox_events ADD CHECK (schema_version > 0)").await;
    }
    // This violates a constraint of the log.
    db.run("UPDATE outbox_timers SET schema_version = 0 WHERE name = 'broken'").await;
    advance_clock(&db.conn, HOUR + Duration::from_secs(1)).await.unwrap();
    assert_eq!(logged(&db, "number").await, [(1, 2), (1, 3)]);
    let timers = admin::unstable::timers::list(&db.conn, None, None, 10).await.unwrap();
    assert!(matches!(&timers[..], [timer] if timer.name == "broken" && timer.error.is_some()), "{timers:?}");
    assert_eq!(admin::unstable::backlog(&db.conn).await.unwrap().overdue_timers, 1);

    db.run("UPDATE outbox_timers SET schema_version = 2").await;
    admin::unstable::timers::fire(&db.conn, timers[0].timer_id, RETRY).await.unwrap();
    advance_clock(&db.conn, Duration::ZERO).await.unwrap();
    assert_eq!(logged(&db, "number").await, [(1, 2), (2, 1), (1, 3)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn overdue_timers_are_reported_until_they_fire(db: TestDb) {
    for (id, at) in [(1, earlier()), (2, Utc::now()), (3, later())] {
        schedule::<Alarm>(&db, id, "wake", at, rang(id)).await;
    }
    for is_overdue in [true, false] {
        let status = outbox_ok(&db, &["status"]).await.stdout;
        assert_eq!(status.contains("1 timer is overdue"), is_overdue, "{status}");
        let finding =
            admin::unstable::examine(&db.conn).await.unwrap().into_iter().find(|finding| finding.subject == "timers");
        assert_eq!(finding.map(|finding| finding.severity), is_overdue.then_some(Severity::Problem));
        assert_eq!(sampled_gauges(&db).await.get("outbox_overdue_timers{}"), Some(&f64::from(is_overdue)));
        fire(&db).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn timer_is_replaced_by_name_with_or_without_a_root(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 0);
    for name in ["close", "Close", "unwanted"] {
        tally.schedule_timer(name, later(), Closed { total: 1 });
    }
    tally.save(&db.conn).await.unwrap();
    tally.schedule_timer("close", Utc::now() + YEAR, Closed { total: 2 }).save(&db.conn).await.unwrap();
    assert!(tally.pending_timers().is_empty());
    assert!(cancel::<Tally>(&db, 1, "unwanted").await);
    assert!(!cancel::<Tally>(&db, 1, "unwanted").await);
    fire(&db).await;
    assert_eq!(names::<Tally>(&db, 1).await, ["close"]);
    schedule::<Tally>(&db, 1, "close", later(), Closed { total: 3 }).await;
    fire(&db).await;
    assert_eq!((logged(&db, "total").await, db.count(WAITING).await), (vec![(1, 0), (2, 1), (3, 3)], 0));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn rollback_undoes_changes_to_timers(db: TestDb) {
    db.create_table(tally::Entity).await;
    for name in ["cancelled", "replaced"] {
        schedule::<Tally>(&db, 1, name, later(), Closed { total: 1 }).await;
    }
    let before = timers_of::<Tally>(&db, 1).await;
    let rolled_back = transact(&db.conn, async |tx: &Tx| {
        Tally::open(1, 0).schedule_timer("added", later(), Closed { total: 2 }).save(tx).await?;
        Tally::schedule_timer_for(tx, 1, "replaced", earlier(), Closed { total: 3 }).await?;
        assert!(Tally::cancel_timer_for(tx, 1, "cancelled").await?);
        Err::<(), _>(Failed::OnPurpose)
    });
    assert!(matches!(rolled_back.await, Err(Failed::OnPurpose)));
    assert_eq!(timers_of::<Tally>(&db, 1).await, before);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn aggregates_in_a_shared_sequence_have_their_own_timers(db: TestDb) {
    db.create_table(ledger::Entity).await;
    let mut wallets = [1, 2].map(Wallet::open);
    for wallet in &mut wallets {
        wallet.schedule_timer("charge", later(), Booked { cents: 20 }).save(&db.conn).await.unwrap();
    }
    schedule::<Fee>(&db, 1, "charge", later(), Booked { cents: 30 }).await;
    wallets[0].book(10).delete(&db.conn).await.unwrap();
    fire(&db).await;
    assert_eq!(logged(&db, "cents").await, [(3, 30), (1, 10), (2, 20)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn renamed_aggregate_in_a_shared_sequence_keeps_its_timers(db: TestDb) {
    for name in ["kept", "replaced", "cancelled"] {
        schedule::<Bell>(&db, 1, name, later(), rang(1)).await;
    }
    db.run("UPDATE outbox_timers SET owner = 'gong', aggregate_type = 'gong'").await;
    schedule::<Bell>(&db, 1, "replaced", later(), rang(2)).await;
    assert!(cancel::<Bell>(&db, 1, "cancelled").await);
    assert_eq!(names::<Bell>(&db, 1).await, ["kept", "replaced"]);
    fire(&db).await;
    assert_eq!(logged(&db, "number").await, [(2, 2), (1, 1)]);
}

/// The writers queue for the lock, so it is never free. SQLite has no such queue.
#[databases(postgres, extended(mariadb))]
async fn timer_fires_in_a_shared_sequence_that_is_always_locked(db: TestDb) {
    schedule::<Bell>(&db, 1, "wake", earlier(), rang(1)).await;
    let has_fired = Cell::new(false);
    let is_locked = tokio::sync::Notify::new();
    let write = async || {
        while !has_fired.get() {
            let tx = db.begin().await;
            Bell::append(&NotCancelSafe(&tx), 2, rang(0)).await.unwrap();
            is_locked.notify_one();
            sleep(Duration::from_millis(20)).await;
            tx.commit().await.unwrap();
        }
    };
    let firing = async {
        is_locked.notified().await;
        let service = start_timers(&db).await;
        db.until(WAITING, 0).await;
        has_fired.set(true);
        service.stop().await.unwrap();
    };
    tokio::join!(join_all((0..4).map(|_| write())), firing);
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE aggregate_id = '1'").await, 1);
    assert_eq!(db.count("SELECT max(aggregate_sequence) FROM outbox_events").await, db.rows("outbox_events").await);
}

/// The locked aggregate has more than a page of earlier timers. SQLite has only one writer.
#[databases(postgres, extended(mariadb))]
async fn locked_aggregate_does_not_delay_other_timers(db: TestDb) {
    let tx = db.begin().await;
    for number in 0..=300 {
        Alarm::schedule_timer_for(&NotCancelSafe(&tx), 1, &number.to_string(), earlier(), rang(number)).await.unwrap();
    }
    tx.commit().await.unwrap();
    schedule::<Alarm>(&db, 2, "wake", earlier(), rang(-1)).await;
    let tx = db.begin().await;
    assert!(Alarm::cancel_timer_for(&NotCancelSafe(&tx), 1, "0").await.unwrap());
    let service = start_timers(&db).await;
    db.until(WAITING, 301).await;
    assert_eq!(logged(&db, "number").await, [(1, -1)]);
    tx.commit().await.unwrap();
    db.until(WAITING, 0).await;
    service.stop().await.unwrap();
    let expected: Vec<_> = (1..=300).map(|number| (number, number)).chain([(1, -1)]).collect();
    assert_eq!(logged(&db, "number").await, expected);
}

/// Groups of 100 timers have the same due time, so each page of 256 ends inside a group.
#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_fire_in_due_order_across_pages(db: TestDb) {
    let tx = db.begin().await;
    let start = later();
    for number in (0..600).rev() {
        let at = start + chrono::TimeDelta::seconds(number / 100);
        Alarm::schedule_timer_for(&NotCancelSafe(&tx), 1, &number.to_string(), at, rang(number / 100)).await.unwrap();
    }
    tx.commit().await.unwrap();
    fire(&db).await;
    assert_eq!(logged(&db, "number").await, (0..600).map(|number| (number + 1, number / 100)).collect::<Vec<_>>());
}

/// Returns the key of each timer with a number from its payload, ordered by that number.
async fn stored_numbers(db: &TestDb, field: &str) -> Vec<(i64, String)> {
    let keys = db.texts("SELECT aggregate_key FROM outbox_timers ORDER BY timer_id").await;
    let payloads = db.texts("SELECT CAST(payload AS text) FROM outbox_timers ORDER BY timer_id").await;
    let number = |text: &String| serde_json::from_str::<serde_json::Value>(text).unwrap()[field].as_i64().unwrap();
    let mut stored: Vec<_> = payloads.iter().map(number).zip(keys).collect();
    stored.sort();
    stored
}

#[databases(sqlite, postgres, mariadb)]
async fn timers_of_many_roots_change_in_few_statements(db: TestDb) {
    db.create_table(tally::Entity).await;
    let (pool, statements) = db.connect_recording().await;
    let mut tallies: Vec<_> = (0..1_500).map(|id| Tally::open(id, 0)).collect();
    for (total, tally) in (0..).zip(&mut tallies) {
        tally.schedule_timer("close", later(), Closed { total });
    }
    save_all(&mut tallies, &pool).await.unwrap();
    let count = statements.try_iter().count();
    assert!(count < 40, "{count} statements");
    let expected: Vec<_> = (0..1_500).map(|id| (id, id.to_string())).collect();
    assert_eq!(stored_numbers(&db, "total").await, expected);

    for (id, tally) in (0..).zip(&mut tallies) {
        match id % 3 {
            0 => tally.cancel_timer("close"),
            1 => tally.cancel_timer("unknown"),
            _ => tally.schedule_timer("close", later(), Closed { total: id + 2_000 }),
        };
    }
    let saved = save_all(&mut tallies, &pool).await.unwrap();
    let count = statements.try_iter().filter(|statement| statement.sql.contains(" outbox_")).count();
    assert!(count < 15, "{count} statements");
    for (id, saved) in saved.iter().enumerate() {
        assert_eq!(saved.cancelled_timers.join(","), if id % 3 == 0 { "close" } else { "" }, "{id}");
    }
    let kept = (1..1_500).step_by(3).map(|id| (id, id.to_string()));
    let replaced = (2..1_500).step_by(3).map(|id| (id + 2_000, id.to_string()));
    assert_eq!(stored_numbers(&db, "total").await, kept.chain(replaced).collect::<Vec<_>>());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn many_roots_without_a_tenant_replace_their_earlier_timers_in_few_statements(db: TestDb) {
    db.create_table(tally::Entity).await;
    let row = |id| tally::Model { id, total: 0, paid: false };
    let mut countdown = Countdown::new(row(7));
    countdown.schedule_timer("wake", later(), rang(-1)).schedule_timer("kept", later(), rang(-2));
    countdown.emit(rang(0)).save(&db.conn).await.unwrap();
    db.run("DELETE FROM tallies").await;
    db.run(
        "UPDATE outbox_timers SET owner = 'hourglass', aggregate_key = 'acme/7', sequence_name = 'hourglass',
           sequence_id = 'acme/7', aggregate_type = 'hourglass'",
    )
    .await;
    let mut roots: Vec<_> = (0..200).map(|id| Hourglass::new(row(id))).collect();
    for (id, root) in (0..).zip(&mut roots) {
        root.emit(rang(id)).schedule_timer("wake", later(), rang(id));
    }
    let (pool, statements) = db.connect_recording().await;
    save_all(&mut roots, &pool).await.unwrap();
    let count = statements.try_iter().filter(|statement| statement.sql.contains(" outbox_")).count();
    assert!(count < 25, "{count} statements");
    let mut expected = vec![(-2, "acme/7".to_owned())];
    expected.extend((0..200).map(|id| (id, id.to_string())));
    assert_eq!(stored_numbers(&db, "number").await, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancellation_among_many_changes_creates_no_sequence(db: TestDb) {
    db.create_table(tally::Entity).await;
    db.run("INSERT INTO tallies (id, total, paid) VALUES (1, 0, false), (2, 0, false)").await;
    let saved = transact(&db.conn, async |tx: &Tx| {
        let mut tallies = [Tally::load(tx, 1).await?, Tally::load(tx, 2).await?];
        tallies[0].cancel_timer("close");
        tallies[1].schedule_timer("close", later(), Closed { total: 0 });
        anyhow::Ok(save_all(&mut tallies, tx).await?)
    });
    saved.await.unwrap();
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_sequences").await, ["2"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn save_with_events_changes_timers(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut root = Countdown::new(tally::Model { id: 1, total: 0, paid: false });
    root.emit(rang(1)).schedule_timer("kept", later(), rang(3)).schedule_timer("cancelled", later(), rang(4));
    root.save(&db.conn).await.unwrap();
    root.total = 1;
    let saved = root.emit(rang(2)).cancel_timer("cancelled").save(&db.conn).await.unwrap();
    assert_eq!(saved.cancelled_timers, ["cancelled"]);
    fire(&db).await;
    assert_eq!(logged(&db, "number").await, [(1, 1), (2, 2), (3, 3)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn tenants_have_separate_timers_and_sequences(db: TestDb) {
    for tenant in ["acme", "a/b~1", "gone"] {
        with_tenant(tenant, schedule::<TenantAlarm>(&db, 1, "wake", later(), rang(1))).await;
        let timers = with_tenant(tenant, timers_of::<TenantAlarm>(&db, 1)).await;
        assert!(matches!(&timers[..], [timer] if timer.tenant.as_deref() == Some(tenant)), "{timers:?}");
    }
    assert!(!with_tenant("other", cancel::<TenantAlarm>(&db, 1, "wake")).await);
    assert!(with_tenant("gone", cancel::<TenantAlarm>(&db, 1, "wake")).await);
    fire(&db).await;
    assert_eq!(logged(&db, "number").await, [(1, 1), (1, 1)]);
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE sequence_id = 'acme/1'").await, 1);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn header_belongs_to_the_last_event_or_timer(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 0);
    tally.schedule_timer("close", earlier(), Closed { total: 2 }).with_header("actor", "clock");
    tally.emit(Closed { total: 1 }).with_header("actor", "ada");
    tally.save(&db.conn).await.unwrap();
    let events = publish(&db, 3).await;
    let actors: Vec<_> = events.iter().map(|event| event.context.headers.get("actor").map(String::as_str)).collect();
    assert_eq!(actors, [None, Some("ada"), Some("clock")]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn invalid_name_fails_the_whole_save(db: TestDb) {
    db.create_table(tally::Entity).await;
    for name in ["", "a\0b", &"é".repeat(129)] {
        let result = Tally::open(1, 0).schedule_timer(name, later(), Closed { total: 0 }).save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), "invalid timer name");
    }
    assert_eq!(db.stored("tallies").await, [0; 4]);
    let longest = "é".repeat(128);
    schedule::<Alarm>(&db, 1, &longest, later(), rang(1)).await;
    assert_eq!(names::<Alarm>(&db, 1).await, [longest]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn due_time_is_clamped_to_the_years_1970_to_9999(db: TestDb) {
    schedule::<Alarm>(&db, 1, "first", DateTime::<Utc>::MIN_UTC, rang(1)).await;
    schedule::<Alarm>(&db, 1, "last", DateTime::<Utc>::MAX_UTC, rang(2)).await;
    let times: Vec<_> = timers_of::<Alarm>(&db, 1).await.iter().map(|timer| timer.due_at.to_string()).collect();
    assert_eq!(times, ["1970-01-01 00:00:00 UTC", "9999-12-31 23:59:59 UTC"]);
    publish(&db, 1).await;
    assert_eq!(names::<Alarm>(&db, 1).await, ["last"]);
}

#[tokio::test]
async fn mock_accepts_timers_without_numbering_them() {
    for backend in [DbBackend::Postgres, DbBackend::MySql, DbBackend::Sqlite] {
        let mock = MockDatabase::new(backend).append_query_results([[tally::Model { id: 1, total: 0, paid: false }]]);
        let (db, outbox) =
            MockOutbox::connect(mock.append_exec_results([MockExecResult { last_insert_id: 1, rows_affected: 1 }]));
        let mut tally = Tally::open(1, 0);
        tally.cancel_timer("close").schedule_timer("close", earlier(), Closed { total: 0 }).cancel_timer("remind");
        let queued = tally.pending_timers().iter().map(|timer| (timer.name(), timer.event().is_some()));
        assert_eq!(queued.collect::<Vec<_>>(), [("close", true), ("remind", false)]);
        tally.save(&db).await.unwrap();
        let appended = transact(&db, async |tx: &Tx| {
            assert!(Tally::timers_for(tx, 1).await?.is_empty());
            Ok::<_, Failed>(Tally::append(tx, 1, Closed { total: 0 }).await?)
        });
        assert_eq!((appended.await.unwrap().aggregate_sequence, outbox.events().len()), (2, 2));
    }
}

#[databases(postgres)]
async fn service_fires_timers_in_debezium_mode(db: TestDb) {
    schedule::<Alarm>(&db, 1, "before", earlier(), rang(1)).await;
    debezium::enable(&db.conn, "timers").await.unwrap();
    let service = start_timers(&db).await;
    schedule::<Alarm>(&db, 1, "after", Utc::now(), rang(2)).await;
    db.until(WAITING, 0).await;
    service.stop().await.unwrap();
    assert_eq!((logged(&db, "number").await, db.rows("outbox_pending").await), (vec![(1, 1), (2, 2)], 0));
}
