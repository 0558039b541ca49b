//! Verifying that a consumer has every event, and repairing the missing ones.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, Envelope, Service, Tx,
    admin::{
        self, AdminError, Cleanup, ConsumerProgress,
        verify::{Action, EventState, Report, Verdict, Verify},
    },
    consumer::{ConsumerBuilder, effects::Effects},
    replay::Selection,
    retention::CleanupConfig,
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    consumer::{
        Broker, effects, run_and_stop, run_parked, run_until_empty,
        shop::{book, publish, raise, shop},
        until,
    },
    database_transport::{publish_to_feed, subscribe, until_read},
    fixtures::{
        self,
        ledger::{self, Booked, Wallet},
        order::{OrderEvent, OrderPlaced},
    },
    relay::save_orders,
    retention::age,
    verify::{AUDIT, assert_report, counts, observe, resolve, verification, verify},
    wait::within,
};

const HOUR: Duration = Duration::from_hours(1);

pub fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()))
}

/// Advances the clock by two hours, and lets the consumer delete its inbox rows.
async fn expire(db: &TestDb, consumer: ConsumerBuilder) {
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    let config = CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0);
    let consumer = consumer.inbox_retention(HOUR).cleanup_config(config);
    run_until_empty(db, consumer, "outbox_consumer_processed").await;
}

fn numbered(events: &[Envelope], sequences: &[i64]) -> Vec<Envelope> {
    events.iter().filter(|event| sequences.contains(&event.context.aggregate_sequence)).cloned().collect()
}

async fn repair(db: &TestDb) -> (Report, u64) {
    resolve(&verification(db).outbox(db.conn.clone()), Action::Repair).await
}

async fn accept_loss(db: &TestDb) -> u64 {
    resolve(&verification(db).outbox(db.conn.clone()), Action::AcceptLoss).await.1
}

fn ranges(report: &Report) -> Vec<String> {
    report.ranges.iter().map(|range| format!("{} {}..={}", range.state, range.first, range.last)).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn lost_last_events_are_reported_and_repaired_once(db: TestDb) {
    let (ids, mut live) = shop(&db, 2, 4).await;
    live.retain(|event| event.context.aggregate_id == ids[0].to_string() || event.context.aggregate_sequence < 3);
    let consumer = || Consumer::builder(db.conn.clone(), "billing").on(book);
    run_and_stop(consumer(), &live).await;
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Unknown, &["2 pending"]);

    let check = verification(&db).outbox(db.conn.clone());
    let (report, queued) = resolve(&check, Action::Repair).await;
    assert_eq!((report.verdict(), report.sequences, report.affected(Action::Repair), queued), (Verdict::Lost, 2, 2, 2));
    assert_eq!(ranges(&report), ["missing 3..=4"]);
    assert!(report.ranges[0].ordering_key.ends_with(&format!("/order/{}", ids[1])));
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_repairs WHERE actor = 'ada'").await, 1);
    // A stale report queues nothing, whether its events are parked or applied.
    for _ in 0..2 {
        assert_eq!(check.resolve(&report, Action::Repair, AUDIT).await.unwrap(), 0);
        run_parked(&db, consumer()).await;
    }
    assert_eq!(effects(&db.conn, &ids[1].to_string()).await, [1, 2, 3, 4]);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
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
    run_and_stop(mail(), &numbered(&live, &[1])).await;
    let booking = |name: &str| Consumer::builder(db.conn.clone(), name).on(book);
    run_and_stop(booking("billing"), &numbered(&live, &[1])).await;

    assert_eq!(repair(&db).await.1, 2);
    assert_eq!(db.texts("SELECT consumer_name FROM outbox_consumer_parked").await, ["billing"; 2]);
    run_parked(&db, booking("billing")).await;
    run_and_stop(mail(), &numbered(&live, &[1])).await;
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [1, 2, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_and_unpublished_events_are_not_missing(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    run_and_stop(billing(&db), &numbered(&live, &[1, 3])).await;
    raise(&db.conn, ids[0], 1).await;
    let report = verify(&db).await;
    assert_report(&report, Verdict::Lost, &["2 missing", "2 pending"]);
    assert_eq!(ranges(&report), ["missing 2..=2", "missing 4..=4"]);

    let now = db.by_kind("0", "now()", "now()");
    db.run(&format!("UPDATE outbox_consumer_registry SET paused_at = {now}")).await;
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Unknown, &["4 pending"]);

    db.run(r#"UPDATE outbox_consumer_registry SET record = REPLACE(record, '"live"', '"reading"'), paused_at = NULL"#)
        .await;
    let (report, queued) = repair(&db).await;
    assert_eq!((report.verdict(), queued), (Verdict::Unknown, 0));
    assert!(matches!(report.progress, Some(ConsumerProgress::CatchingUp { .. })), "{report:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_is_ahead_of_restored_producer(db: TestDb) {
    let (ids, live) = shop(&db, 3, 3).await;
    run_and_stop(billing(&db), &live).await;
    db.run(&format!("DELETE FROM outbox_sequences WHERE sequence_id = '{}'", ids[0])).await;
    assert_eq!(ranges(&verify(&db).await), ["unrecoverable 1..=3"]);
    db.run(&format!("UPDATE outbox_sequences SET last_sequence = 1 WHERE sequence_id = '{}'", ids[1])).await;
    assert_eq!(counts(&verify(&db).await), ["5 unrecoverable"]);
    // The producer has used a number again.
    let mut reused = live[0].clone();
    reused.context.event_id = uuid::Uuid::now_v7();
    run_and_stop(billing(&db), &[reused]).await;
    assert_eq!(counts(&verify(&db).await), ["6 unrecoverable"]);
    // Only a reset of the positions resolves these.
    assert_eq!(accept_loss(&db).await, 0);
    assert_report(&verify(&db).await, Verdict::Lost, &["6 unrecoverable"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn load_and_backlog_cause_no_false_report(db: TestDb) {
    fixtures::create_tables(&db).await;
    let transport = DatabaseTransport::new(db.conn.clone());
    subscribe(&db, "billing").await.unwrap();
    let builder = Service::builder(db.conn.clone())
        .transport(transport)
        .consumer("billing", |consumer| consumer.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(())));
    let service = within(builder.start()).await.unwrap();
    let first = save_orders(&db, 1, 1).await[0];
    let mut status = service.status().consumer("billing").unwrap();
    until(&mut status, |status| status.applied == 1 && status.caught_up).await;
    db.until("SELECT count(*) FROM outbox_consumer_instances WHERE state = 'running'", 1).await;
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
            let report = observe(&db, Duration::ZERO).await;
            assert_ne!(report.verdict(), Verdict::Lost, "{report:?}");
            let report = observe(&db, HOUR).await;
            assert_eq!(report.verdict(), Verdict::Complete, "{report:?}");
        }
    };
    tokio::join!(load, check);
    until(&mut status, |status| status.applied == 141).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    until_read(&db).await;
    within(service.stop()).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn dead_consumer_of_the_feed_does_not_pass(db: TestDb) {
    fixtures::create_tables(&db).await;
    let source = DatabaseTransport::new(db.conn.clone()).source();
    let consumer = within(billing(&db).start_from(StartFrom::Beginning).start(source)).await.unwrap();
    until(&mut consumer.status(), |status| status.caught_up).await;
    let first = save_orders(&db, 1, 1).await[0];
    until_read(&db).await;
    within(consumer.stop()).await.unwrap();
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Complete, &[]);

    // The event is pending for 30 days, and then unread for 30 more.
    raise(&db.conn, first, 1).await;
    advance_clock(&db.conn, 720 * HOUR).await.unwrap();
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Unknown, &["1 pending"]);
    publish_to_feed(&db).await;
    advance_clock(&db.conn, 720 * HOUR).await.unwrap();
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Unknown, &["1 pending"]);
    db.run("UPDATE outbox_subscriptions SET next_position = next_position + 1").await;
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Lost, &["1 missing"]);
    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    assert_eq!(observe(&db, Duration::ZERO).await.verdict(), Verdict::Unknown);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unread_topics_are_listed_but_not_missing(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    let catch_all = Consumer::builder(db.conn.clone(), "billing").on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()));
    run_and_stop(catch_all, &live).await;
    db.run("INSERT INTO outbox_sequences SELECT 'memo', '', 2, producer_id, NULL FROM outbox_meta").await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), report.events.len(), report.unread_types.len()), (Verdict::Unknown, 0, 1));
    let only = async |name: &str| verification(&db).outbox(db.conn.clone()).aggregate_type(name).run().await;
    assert_eq!(only("order").await.unwrap().verdict(), Verdict::Complete);
    assert_error!(only("typo").await, Err(AdminError::NotFound), "no outbox has events");
    // The aggregate was renamed.
    db.run("INSERT INTO outbox_aggregates (aggregate_type, sequence_name) VALUES ('jotting', 'memo')").await;
    assert_eq!(ranges(&only("jotting").await.unwrap()), ["unrecoverable 1..=2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_started_from_now_lacks_only_later_events(db: TestDb) {
    let (ids, _) = shop(&db, 2, 2).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    let consumer = || billing(&db).start_from(StartFrom::Now);
    run_and_stop(consumer(), &[]).await;
    raise(&db.conn, ids[0], 1).await;
    run_and_stop(consumer(), &publish(&db).await).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);

    advance_clock(&db.conn, HOUR).await.unwrap();
    raise(&db.conn, ids[1], 1).await;
    save_orders(&db, 1, 2).await;
    run_and_stop(consumer(), &numbered(&publish(&db).await, &[2])).await;
    assert_eq!(counts(&verify(&db).await), ["1 missing", "1 unhandled"]);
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
    run_and_stop(billing(&db).join_mid_stream(true), &live).await;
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
    let consumer = || billing(&db).start_from(StartFrom::Now);
    run_and_stop(consumer(), &[]).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    raise(&db.conn, ids[0], 1).await;
    run_and_stop(consumer(), &publish(&db).await).await;
    expire(&db, consumer()).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expiry_of_the_log_keeps_a_joined_consumer_complete_but_clears_no_loss(db: TestDb) {
    // One aggregate continues after the start, and the other has no further event.
    let (ids, _) = shop(&db, 2, 2).await;
    let start = Utc::now() - TimeDelta::hours(24);
    for column in ["occurred_at", "recorded_at"] {
        age(&db, "outbox_events", column, 48, "1 = 1").await;
    }
    let consumer = || billing(&db).start_from(StartFrom::At(start));
    raise(&db.conn, ids[0], 1).await;
    run_and_stop(consumer(), &publish(&db).await).await;
    expire(&db, consumer()).await;
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 5);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
    assert_eq!(verify(&db).await.unchecked, 4);

    advance_clock(&db.conn, HOUR).await.unwrap();
    save_orders(&db, 1, 1).await;
    publish(&db).await;
    assert_report(&verify(&db).await, Verdict::Lost, &["1 missing"]);
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 1);
    for _ in 0..2 {
        assert_eq!(verify(&db).await.verdict(), Verdict::Unknown);
    }
    accept_loss(&db).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_loss_cannot_be_accepted_while_another_is_still_in_the_log(db: TestDb) {
    let (_, live) = shop(&db, 1, 1).await;
    let start = StartFrom::At(Utc::now() - TimeDelta::hours(24));
    run_and_stop(billing(&db).start_from(start).join_mid_stream(true), &live).await;
    let check = verification(&db).outbox(db.conn.clone());
    for has_expired_loss in [false, true] {
        advance_clock(&db.conn, HOUR).await.unwrap();
        save_orders(&db, 1, 1).await;
        publish(&db).await;
        let report = verify(&db).await;
        assert_eq!(report.count(EventState::Missing), 1);
        let result = check.resolve(&report, Action::AcceptLoss, AUDIT).await;
        if has_expired_loss {
            assert_error!(result, Err(AdminError::Refused), "other events are recoverable");
        } else {
            assert_eq!(result.unwrap(), 0);
        }
        advance_clock(&db.conn, 2 * HOUR).await.unwrap();
        Cleanup::older_than(HOUR).run(&db.conn).await.unwrap();
        assert_eq!(verify(&db).await.verdict(), Verdict::Unknown);
    }
    accept_loss(&db).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn verification_does_not_wait_for_a_due_event_behind_a_gap(db: TestDb) {
    let (_, events) = shop(&db, 1, 3).await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing(&db).run(source));
    for event in numbered(&events, &[2, 3]) {
        broker.settle(&event).await;
    }
    // A repair parks each event as due.
    db.run("UPDATE outbox_consumer_parked SET retry_at = since WHERE aggregate_sequence = 3").await;
    let report = within(verification(&db).outbox(db.conn.clone()).wait(HOUR).run()).await.unwrap();
    assert_eq!(report.count(EventState::Pending), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resolved_loss_does_not_make_expired_history_unknown(db: TestDb) {
    let (ids, _) = shop(&db, 2, 2).await;
    let start = Utc::now() - TimeDelta::hours(24);
    for column in ["occurred_at", "recorded_at"] {
        age(&db, "outbox_events", column, 48, "1 = 1").await;
    }
    let consumer = || billing(&db).start_from(StartFrom::At(start));
    raise(&db.conn, ids[0], 1).await;
    run_and_stop(consumer(), &publish(&db).await).await;
    expire(&db, consumer()).await;
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 5);

    save_orders(&db, 1, 1).await;
    let lost = publish(&db).await;
    for _ in 0..2 {
        assert_report(&verify(&db).await, Verdict::Lost, &["1 missing"]);
    }
    run_and_stop(consumer(), &lost).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_added_after_its_events_have_expired_is_unknown_until_accepted(db: TestDb) {
    let (_, live) = shop(&db, 2, 11).await;
    let old = || Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()));
    run_and_stop(old(), &live).await;
    expire(&db, old()).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);

    run_and_stop(billing(&db), &[]).await;
    let check = verification(&db).outbox(db.conn.clone()).since(Utc::now() - TimeDelta::days(1));
    let (report, queued) = resolve(&check, Action::RunUnhandled).await;
    assert_eq!((report.affected(Action::RunUnhandled), queued), (0, 0));
    assert_report(&verify(&db).await, Verdict::Unknown, &["20 unknown"]);
    assert_eq!(accept_loss(&db).await, 20);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_may_be_in_the_broker_until_the_consumer_has_drained_it(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    run_and_stop(billing(&db), &numbered(&live, &[1])).await;
    db.run("UPDATE outbox_consumer_instances SET state = 'stopped'").await;
    advance_clock(&db.conn, 720 * HOUR).await.unwrap();
    // Nothing can change, so this must return without waiting.
    let check = Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone()).wait(HOUR);
    let (report, queued) = within(resolve(&check, Action::Repair)).await;
    assert_report(&report, Verdict::Unknown, &["2 pending"]);
    assert_eq!(queued, 0);

    let past = db.by_kind("0", "'2000-01-01'", "'2000-01-01'");
    let future = db.by_kind("9000000000000000", "'2255-01-01'", "'2255-01-01'");
    db.run(&format!("UPDATE outbox_consumer_instances SET state = 'running', heartbeat_at = {future}")).await;
    for (drained_at, expected) in [("NULL", "2 pending"), (past, "2 pending"), (future, "2 missing")] {
        db.run(&format!("UPDATE outbox_consumer_instances SET drained_at = {drained_at}")).await;
        assert_eq!(counts(&observe(&db, Duration::ZERO).await), [expected], "{drained_at}");
    }
}

#[tokio::test]
async fn omitted_outbox_is_not_a_success() {
    let db = TestDb::new(Kind::Sqlite).await;
    let inbox = TestDb::new(Kind::Sqlite).await;
    admin::unstable::set_producer_id(&db.conn, "orders").await.unwrap();
    let (_, live) = shop(&db, 1, 2).await;
    run_and_stop(billing(&inbox), &numbered(&live, &[1])).await;
    let report = verify(&inbox).await;
    assert_eq!((report.verdict(), report.sequences, report.other_producers.len()), (Verdict::Unknown, 0, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shared_sequence_is_verified_and_repaired_as_a_whole(db: TestDb) {
    db.create_table(ledger::Entity).await;
    for id in 1..=3 {
        Wallet::open(id).book(5).save(&db.conn).await.unwrap();
    }
    let consumer = || billing(&db).on(async |_: Booked, _: Delivery, _: &Tx| Ok(()));
    run_and_stop(consumer(), &numbered(&publish(&db).await, &[1])).await;
    let report = verification(&db).outbox(db.conn.clone()).aggregate_type("wallet").run().await.unwrap();
    assert_eq!((report.sequences, ranges(&report)), (1, vec!["missing 2..=3".to_owned()]));
    assert_eq!(repair(&db).await.1, 2);
    run_parked(&db, consumer()).await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), report.events.len()), (Verdict::Complete, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_are_unrecoverable_until_accepted(db: TestDb) {
    let (_, live) = shop(&db, 1, 4).await;
    run_and_stop(billing(&db), &numbered(&live, &[1])).await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence < 4").await;
    let (report, queued) = repair(&db).await;
    assert_eq!(ranges(&report), ["unrecoverable 2..=3", "missing 4..=4"]);
    assert_eq!((queued, accept_loss(&db).await), (1, 2));
    run_parked(&db, billing(&db)).await;
    assert_eq!(db.rows("outbox_consumer_processed").await, 2);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn position_of_unordered_consumer_proves_nothing(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    let consumer = || billing(&db).unordered();
    run_and_stop(consumer(), &numbered(&live, &[1, 3])).await;
    let (report, queued) = repair(&db).await;
    assert_eq!(ranges(&report), ["missing 2..=2"]);
    assert_eq!(queued, 1);
    run_parked(&db, consumer()).await;
    assert_eq!(verify(&db).await.verdict(), Verdict::Complete);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_evidence_is_unknown_until_accepted(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    let consumer = || billing(&db).unordered();
    run_and_stop(consumer(), &live).await;
    expire(&db, consumer()).await;
    let (report, queued) = repair(&db).await;
    assert_eq!((report.verdict(), report.count(EventState::Unknown), queued), (Verdict::Unknown, 3, 0));
    accept_loss(&db).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn accepting_expired_evidence_is_refused_while_an_event_is_missing(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    let consumer = || billing(&db).unordered();
    run_and_stop(consumer(), &live).await;
    expire(&db, consumer()).await;
    raise(&db.conn, ids[0], 1).await;
    publish(&db).await;
    let report = verify(&db).await;
    let refused = verification(&db).outbox(db.conn.clone()).resolve(&report, Action::AcceptLoss, AUDIT).await;
    assert_error!(refused, Err(AdminError::Refused), "other events are recoverable");
    assert_report(&verify(&db).await, Verdict::Lost, &["1 missing", "3 unknown"]);

    assert_eq!(repair(&db).await.1, 1);
    run_parked(&db, consumer()).await;
    assert_eq!(accept_loss(&db).await, 3);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn regular_verification_stays_complete_across_both_cleanups(db: TestDb) {
    let (ids, mut live) = shop(&db, 1, 1).await;
    let consumer = || billing(&db).unordered();
    for _ in 0..2 {
        run_and_stop(consumer(), &live).await;
        assert_report(&verify(&db).await, Verdict::Complete, &[]);
        expire(&db, consumer()).await;
        assert_report(&verify(&db).await, Verdict::Complete, &[]);
        assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 1);
        assert_report(&verify(&db).await, Verdict::Complete, &[]);
        raise(&db.conn, ids[0], 1).await;
        live = publish(&db).await;
    }
    assert_report(&verify(&db).await, Verdict::Lost, &["1 missing"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outboxes_may_differ_in_database_and_sort_order(db: TestDb) {
    let inbox = TestDb::new(Kind::Sqlite).await;
    let other = TestDb::new(Kind::Sqlite).await;
    run_and_stop(billing(&inbox), &shop(&other, 1, 1).await.1).await;
    admin::unstable::set_producer_id(&db.conn, "notes").await.unwrap();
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
    let into = "outbox_consumer_positions (consumer_name, ordering_key, last_sequence)";
    inbox.run(&format!("INSERT INTO {into} VALUES {positions}, ('billing', 'notes/memo/z', 1)")).await;
    inbox.run("DELETE FROM outbox_consumer_positions WHERE ordering_key = 'notes/memo/c2'").await;

    let one = || verification(&inbox).outbox(db.conn.clone());
    let report = one().outbox(other.conn.clone()).run().await.unwrap();
    assert_eq!((report.sequences, report.other_producers.len()), (6_001, 0));
    assert_eq!(ranges(&report), ["unrecoverable 1..=1"; 2]);
    let keys: Vec<_> = report.ranges.iter().map(|range| range.ordering_key.as_str()).collect();
    assert_eq!((keys, report.affected(Action::AcceptLoss)), (vec!["notes/memo/z", "notes/memo/c2"], 1));
    assert_eq!(one().run().await.unwrap().other_producers.len(), 1);
    assert_error!(one().outbox(db.conn.clone()).run().await, Err(AdminError::Invalid), "two outboxes");
}
