//! Verifying that a consumer has every event, and redelivering the missing ones.

use std::{
    cell::Cell,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Service, Tx,
    admin::{
        self, ConsumerProgress,
        verify::{EventState, Report, Verdict, Verify, VerifyError},
    },
    consumer::{ConsumerBuilder, OrderPolicy, effects::Effects},
    replay::Selection,
    testing::advance_clock,
    transport::{DatabaseBus, StartFrom},
};
use serde_json::json;

use crate::{
    bus::fixture::{move_all, subscribe, until_read},
    cli::outbox::outbox,
    consumer::{
        fixture::{Broker, effects, until, within},
        shop::{book, publish, raise, shop},
    },
    fixtures::{
        self,
        ledger::{self, Booked, Wallet},
        order::OrderEvent,
    },
    relay::save_orders,
    support::{Kind, TestDb, publisher::Recorder},
};

const HOUR: Duration = Duration::from_hours(1);

pub fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()))
}

/// Runs the consumer until it has acknowledged `events`.
pub async fn run_and_stop(consumer: ConsumerBuilder, events: &[Envelope]) {
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for event in events {
        broker.settle(event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
}

/// Also deletes the heartbeats, because a stopped consumer's events may still be in its broker.
async fn consume(db: &TestDb, consumer: ConsumerBuilder, events: &[Envelope]) {
    run_and_stop(consumer, events).await;
    db.run("DELETE FROM consumer_instances").await;
}

fn numbered(events: &[Envelope], sequences: &[i64]) -> Vec<Envelope> {
    events.iter().filter(|event| sequences.contains(&event.context.aggregate_sequence)).cloned().collect()
}

fn verification(db: &TestDb) -> Verify {
    Verify::new(db.conn.clone(), "billing").grace(Duration::ZERO)
}

pub async fn verify(db: &TestDb) -> Report {
    verification(db).outbox(db.conn.clone()).run().await.unwrap()
}

/// Returns the report and the redelivered events.
async fn repair(db: &TestDb) -> (Report, Vec<Envelope>) {
    let recorder = Recorder::new();
    let report = within(verification(db).repair_outbox(db.conn.clone(), recorder.clone()).run()).await.unwrap();
    (report, recorder.log())
}

fn counts(report: &Report) -> Vec<String> {
    report.events.iter().map(|(state, count)| format!("{count} {state}")).collect()
}

fn ranges(report: &Report) -> Vec<String> {
    report.ranges.iter().map(|range| format!("{} {}..={}", range.state, range.first, range.last)).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn lost_last_events_are_reported_and_repaired_once(db: TestDb) {
    let (ids, mut live) = shop(&db, 2, 4).await;
    live.retain(|event| event.context.aggregate_id == ids[0].to_string() || event.context.aggregate_sequence < 3);
    let consumer = || Consumer::builder(db.conn.clone(), "billing").on(book);
    consume(&db, consumer(), &live).await;
    let recent = Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone()).run().await.unwrap();
    assert_eq!(counts(&recent), ["2 waiting"]);

    let (report, sent) = repair(&db).await;
    assert_eq!((report.verdict(), report.sequences, report.redelivered, sent.len()), (Verdict::Problems, 2, 2, 2));
    assert_eq!(ranges(&report), ["missing 3..=4"]);
    assert!(report.ranges[0].ordering_key.ends_with(&format!("/order/{}", ids[1])));
    consume(&db, consumer(), &[sent, repair(&db).await.1].concat()).await;
    assert_eq!(effects(&db.conn, &ids[1].to_string()).await, [1, 2, 3, 4]);
    let (report, sent) = repair(&db).await;
    assert_eq!((report.verdict(), report.events.len(), sent.len()), (Verdict::Complete, 0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn repair_does_not_affect_other_consumers(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let mail = || {
        let calls = Arc::clone(&calls);
        let consumer = Consumer::builder(db.conn.clone(), "mail");
        let consumer = consumer.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
        consumer.effects(async move |_: OrderEvent, _: Delivery, _: Effects| {
            calls.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })
    };
    consume(&db, mail(), &numbered(&live, &[1])).await;
    let booking = |name: &str| Consumer::builder(db.conn.clone(), name).on(book);
    consume(&db, booking("billing"), &numbered(&live, &[1])).await;

    let (_, sent) = repair(&db).await;
    consume(&db, mail(), &sent).await;
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    consume(&db, booking("late"), &sent).await;
    assert_eq!(db.rows("consumer_parked").await, 0);
    consume(&db, booking("billing"), &sent).await;
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [1, 2, 3]);
}

#[databases(sqlite, postgres, mariadb)]
async fn parked_and_unpublished_events_are_not_missing(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    consume(&db, billing(&db), &numbered(&live, &[1, 3])).await;
    raise(&db.conn, ids[0], 1).await;
    let (report, sent) = repair(&db).await;
    assert_eq!(counts(&report), ["2 missing", "1 parked", "1 waiting"]);
    assert_eq!(sent.iter().map(|event| event.context.aggregate_sequence).collect::<Vec<_>>(), [2, 4]);

    let now = db.by_kind("0", "now()", "now()");
    db.run(&format!("UPDATE consumer_registry SET paused_at = {now}")).await;
    assert_eq!(counts(&verify(&db).await), ["2 unverified", "1 parked", "1 waiting"]);

    db.run(r#"UPDATE consumer_registry SET record = REPLACE(record, '"live"', '"reading"'), paused_at = NULL"#).await;
    let (report, sent) = repair(&db).await;
    assert_eq!((report.verdict(), sent.len()), (Verdict::Inconclusive, 0));
    assert!(matches!(report.progress, Some(ConsumerProgress::CatchingUp { .. })), "{report:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_is_ahead_of_restored_producer(db: TestDb) {
    let (ids, live) = shop(&db, 3, 3).await;
    consume(&db, billing(&db), &live).await;
    db.run(&format!("DELETE FROM outbox_sequences WHERE sequence_id = '{}'", ids[0])).await;
    assert_eq!(ranges(&verify(&db).await), ["ahead 1..=3"]);
    db.run(&format!("UPDATE outbox_sequences SET last_sequence = 1 WHERE sequence_id = '{}'", ids[1])).await;
    assert_eq!(counts(&verify(&db).await), ["5 ahead"]);
    // The producer has used a number again.
    let mut reused = live[0].clone();
    reused.context.event_id = uuid::Uuid::now_v7();
    consume(&db, billing(&db), &[reused]).await;
    assert_eq!(counts(&verify(&db).await), ["5 ahead", "1 conflict"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn load_and_backlog_cause_no_false_report(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bus = DatabaseBus::new(db.conn.clone());
    subscribe(&db, "billing").await.unwrap();
    let builder = Service::builder(db.conn.clone(), bus)
        .consumer("billing", |consumer| consumer.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(())));
    let service = within(builder.start()).await.unwrap();
    let first = save_orders(&db, 1, 1).await[0];
    let mut status = service.status().consumer("billing").unwrap();
    until(&mut status, |status| status.applied == 1 && status.caught_up).await;
    let is_done = Cell::new(false);
    let load = async {
        for _ in 0..20 {
            save_orders(&db, 3, 2).await;
            raise(&db.conn, first, 1).await;
        }
        is_done.set(true);
    };
    let check = async {
        while !is_done.get() {
            let report = verify(&db).await;
            assert_eq!(report.verdict(), Verdict::Complete, "{report:?}");
        }
    };
    tokio::join!(Box::pin(load), Box::pin(check));
    until(&mut status, |status| status.applied == 141).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    until_read(&db).await;
    within(service.stop()).await.unwrap();

    // An event has been pending for an hour, and then unread for another.
    raise(&db.conn, first, 1).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    move_all(&db).await;
    assert_eq!(counts(&verify(&db).await), ["1 waiting"]);
    advance_clock(&db.conn, HOUR).await.unwrap();
    assert_eq!(counts(&verify(&db).await), ["1 waiting"]);
    db.run("UPDATE outbox_subscriptions SET next_position = next_position + 1").await;
    assert_eq!(counts(&verify(&db).await), ["1 missing"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unread_topics_are_listed_but_not_missing(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    consume(&db, billing(&db), &live).await;
    db.run("INSERT INTO outbox_sequences SELECT 'memo', '', 2, producer_id, NULL FROM outbox_meta").await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), report.events.len(), report.unread_types.len()), (Verdict::Inconclusive, 0, 1));
    let only = |name: &'static str| verification(&db).outbox(db.conn.clone()).aggregate_type(name).run();
    assert_eq!(only("order").await.unwrap().verdict(), Verdict::Complete);
    assert!(matches!(only("typo").await, Err(VerifyError::UnknownAggregateType(_))));
    // The aggregate was renamed.
    db.run("INSERT INTO outbox_aggregates (aggregate_type, sequence_name) VALUES ('jotting', 'memo')").await;
    assert_eq!(ranges(&only("jotting").await.unwrap()), ["unrecoverable 1..=2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_started_from_now_lacks_only_later_events(db: TestDb) {
    let (ids, _) = shop(&db, 2, 2).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    let consumer = || billing(&db).start_from(StartFrom::Now);
    consume(&db, consumer(), &[]).await;
    raise(&db.conn, ids[0], 1).await;
    consume(&db, consumer(), &publish(&db).await).await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), counts(&report)), (Verdict::Complete, vec!["4 before_start".to_owned()]));

    advance_clock(&db.conn, HOUR).await.unwrap();
    raise(&db.conn, ids[1], 1).await;
    save_orders(&db, 1, 2).await;
    consume(&db, consumer(), &numbered(&publish(&db).await, &[2])).await;
    assert_eq!(counts(&verify(&db).await), ["1 missing", "1 passed", "4 before_start"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_published_after_a_join_is_missing_however_old(db: TestDb) {
    let (ids, live) = shop(&db, 1, 1).await;
    save_orders(&db, 1, 1).await;
    // `advance_clock` does not change the time in an ID, which the relay reads too.
    let old_id = "'01900000-0000-7000-8000-000000000000'";
    let is_pending = "event_id IN (SELECT event_id FROM outbox_pending)";
    db.run(&format!("UPDATE outbox_events SET event_id = {old_id} WHERE {is_pending}")).await;
    db.run(&format!("UPDATE outbox_pending SET event_id = {old_id}")).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    consume(&db, billing(&db).join_mid_stream(true), &live).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    let since = Utc::now() - TimeDelta::minutes(1);
    let lost = publish(&db).await;
    assert_ne!(lost[0].context.aggregate_id, ids[0].to_string());
    assert_eq!(counts(&verify(&db).await), ["1 missing"]);
    assert_eq!(Selection::all().published_since(since).count(&db.conn).await.unwrap(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn joined_consumer_is_verified_after_its_inbox_has_expired(db: TestDb) {
    let (ids, _) = shop(&db, 1, 2).await;
    let consumer = || billing(&db).start_from(StartFrom::Now).inbox_retention(HOUR).redelivery_window(HOUR);
    consume(&db, consumer(), &[]).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    raise(&db.conn, ids[0], 1).await;
    consume(&db, consumer(), &publish(&db).await).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    db.run("DELETE FROM consumer_processed").await;
    assert_eq!(counts(&verify(&db).await), ["2 before_start"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_stopped_consumer_may_be_in_its_broker(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    run_and_stop(billing(&db), &numbered(&live, &[1])).await;
    db.run("UPDATE consumer_instances SET state = 'stopped'").await;
    let (report, sent) = repair(&db).await;
    assert_eq!((counts(&report), sent.len()), (vec!["2 unverified".to_owned()], 0));
    let now = db.by_kind("9000000000000000", "now()", "UTC_TIMESTAMP(6)");
    db.run(&format!("UPDATE consumer_instances SET state = 'running', heartbeat_at = {now}")).await;
    assert_eq!(counts(&verify(&db).await), ["2 missing"]);
}

#[tokio::test]
async fn omitted_outbox_is_not_a_success() {
    let (db, inbox) = (TestDb::new(Kind::Sqlite).await, TestDb::new(Kind::Sqlite).await);
    admin::set_producer_id(&db.conn, "orders").await.unwrap();
    let (_, live) = shop(&db, 1, 2).await;
    consume(&inbox, billing(&inbox), &numbered(&live, &[1])).await;
    let report = verify(&inbox).await;
    assert_eq!((report.verdict(), report.sequences, report.other_producers.len()), (Verdict::Inconclusive, 0, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shared_sequence_is_verified_and_repaired_as_a_whole(db: TestDb) {
    db.create_table(ledger::Entity).await;
    for id in 1..=3 {
        Wallet::open(id).book(5).save(&db.conn).await.unwrap();
    }
    let consumer = || billing(&db).on(async |_: Booked, _: Delivery, _: &Tx| Ok(()));
    consume(&db, consumer(), &numbered(&publish(&db).await, &[1])).await;
    let report = verification(&db).outbox(db.conn.clone()).aggregate_type("wallet").run().await.unwrap();
    assert_eq!((report.sequences, ranges(&report)), (1, vec!["missing 2..=3".to_owned()]));
    consume(&db, consumer(), &repair(&db).await.1).await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), report.events.len()), (Verdict::Complete, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_are_unrecoverable(db: TestDb) {
    let (_, live) = shop(&db, 1, 4).await;
    consume(&db, billing(&db), &numbered(&live, &[1])).await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence < 4").await;
    let (report, sent) = repair(&db).await;
    assert_eq!(ranges(&report), ["unrecoverable 2..=3", "missing 4..=4"]);
    assert_eq!(sent.len(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn position_of_unordered_consumer_proves_nothing(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    let consumer = || billing(&db).order(OrderPolicy::Ignore);
    consume(&db, consumer(), &numbered(&live, &[1, 3])).await;
    let (report, sent) = repair(&db).await;
    assert_eq!(ranges(&report), ["missing 2..=2"]);
    consume(&db, consumer(), &sent).await;
    assert_eq!(verify(&db).await.verdict(), Verdict::Complete);

    consume(&db, consumer().inbox_retention(HOUR).redelivery_window(HOUR), &[]).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    db.run("DELETE FROM consumer_processed").await;
    let (report, sent) = repair(&db).await;
    assert_eq!((report.verdict(), report.count(EventState::Unverified), sent.len()), (Verdict::Inconclusive, 3, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outboxes_may_differ_in_database_and_sort_order(db: TestDb) {
    let (inbox, other) = (TestDb::new(Kind::Sqlite).await, TestDb::new(Kind::Sqlite).await);
    consume(&inbox, billing(&inbox), &shop(&other, 1, 1).await.1).await;
    admin::set_producer_id(&db.conn, "notes").await.unwrap();
    if db.kind == Kind::MariaDb {
        db.run("ALTER TABLE outbox_sequences MODIFY sequence_id varchar(255) COLLATE utf8mb4_general_ci NOT NULL")
            .await;
    }
    // More than a page. Only an order by byte separates the letter cases.
    let ids: Vec<String> = (0..6_000_usize).map(|n| format!("{}{n}", ["a", "B", "c", "D/é"][n % 4])).collect();
    let rows = |row: fn(&String) -> String| ids.iter().map(row).collect::<Vec<_>>().join(", ");
    let sequences = rows(|id| format!("('memo', '{id}', 1, 'notes')"));
    let columns = "sequence_name, sequence_id, last_sequence, producer_id";
    db.run(&format!("INSERT INTO outbox_sequences ({columns}) VALUES {sequences}")).await;
    let positions = rows(|id| format!("('billing', 'notes/memo/{id}', 1)"));
    let into = "consumer_positions (consumer_name, ordering_key, last_sequence)";
    inbox.run(&format!("INSERT INTO {into} VALUES {positions}, ('billing', 'notes/memo/z', 1)")).await;
    inbox.run("DELETE FROM consumer_positions WHERE ordering_key = 'notes/memo/c2'").await;

    let one = || verification(&inbox).outbox(db.conn.clone());
    let report = one().outbox(other.conn.clone()).run().await.unwrap();
    assert_eq!((report.sequences, report.other_producers.len()), (6_001, 0));
    assert_eq!(ranges(&report), ["unrecoverable 1..=1", "ahead 1..=1"]);
    assert_eq!(one().run().await.unwrap().other_producers.len(), 1);
    assert!(matches!(one().outbox(db.conn.clone()).run().await, Err(VerifyError::DuplicateProducer(_))));
}

#[tokio::test]
async fn command_reports_through_json_and_exit_codes() {
    let (db, inbox) = (TestDb::new(Kind::Sqlite).await, TestDb::new(Kind::Sqlite).await);
    let (_, live) = shop(&db, 1, 3).await;
    let run = async |extra: &[&str]| {
        let args = ["verify", "--consumer", "billing", "--outbox", db.url.as_str(), "--grace", "0s", "--json"];
        Box::pin(outbox(&inbox, &[&args[..], extra].concat())).await
    };
    assert_eq!(run(&[]).await.code, ExitCode::FAILURE);
    consume(&inbox, billing(&inbox), &[]).await;
    assert_eq!(run(&[]).await.code, ExitCode::from(5));
    consume(&inbox, billing(&inbox), &numbered(&live, &[1])).await;
    let found = run(&[]).await;
    assert_eq!((found.code, &found.json()["events"]), (ExitCode::from(3), &json!({ "missing": 2 })));
    assert_eq!(run(&["--repair"]).await.code, ExitCode::from(2));
    assert_eq!(run(&["--repair", "--to", "bus"]).await.code, ExitCode::from(4));
    assert_eq!(run(&["--repair", "--to", "bus", "--yes"]).await.json()["redelivered"], 2);
    consume(&inbox, billing(&inbox), &live).await;
    assert_eq!(run(&[]).await.code, ExitCode::SUCCESS);
}

#[tokio::test]
async fn unavailable_outbox_makes_the_command_inconclusive_without_hiding_losses() {
    let (db, empty) = (TestDb::new(Kind::Sqlite).await, TestDb::empty(Kind::Sqlite).await);
    let (_, live) = shop(&db, 1, 2).await;
    let args = ["verify", "--consumer", "billing", "--grace", "0s", "--json"];
    let args = [&args[..], &["--outbox", empty.url.as_str(), "--outbox", db.url.as_str()]].concat();
    for (sequence, code) in [(1, 3), (2, 5)] {
        consume(&db, billing(&db), &numbered(&live, &[sequence])).await;
        let output = Box::pin(outbox(&db, &args)).await;
        assert_eq!(output.code, ExitCode::from(code), "{output:?}");
        assert_eq!(output.json()["unavailable_outboxes"][0]["database"], admin::database_name(&empty.conn));
    }
}
