//! Starting, renaming and removing consumers, and resetting their positions.

use std::{slice, time::Duration};

use checkout::events::{Ship, Shipped};
use outbox_runtime::{
    Consumer, Delivery, Projection, Tx,
    admin::{
        self, AdminError, ConsumerProgress, Consumption,
        repair::Audit,
        unstable::{InboxPolicy, Severity},
        verify::{Verdict, Verify},
    },
    consumer::ConsumerState,
    saga::Saga,
    transport::StartFrom,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    consumer::{
        Broker, effects, event, last_sequence, parked, run_and_stop,
        shop::{book, expire_inbox, publish, raise, shop},
        until,
    },
    database_transport::subscribe,
    fixtures::order::{OrderPlaced, OrderRaised},
    retention::age,
    verify::verify,
    wait::within,
};

use super::verify::billing;

const AUDIT: Audit<'static> = Audit::new("ada", "maintenance");
const HOUR: Duration = Duration::from_hours(1);

async fn audited(db: &TestDb) -> Vec<String> {
    db.texts("SELECT kind FROM outbox_consumer_repairs WHERE actor = 'ada' ORDER BY repair_id").await
}

/// Returns the numbers of lowered positions and discarded events.
async fn reset(inbox: &TestDb, log: &TestDb) -> (u64, u64) {
    let reset =
        admin::unstable::reset_positions(&inbox.conn, "billing", slice::from_ref(&log.conn), AUDIT).await.unwrap();
    (reset.positions, reset.discarded)
}

async fn lose_events_after(db: &TestDb, sequence: i64) {
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_sequence > {sequence}")).await;
    db.run(&format!("UPDATE outbox_sequences SET last_sequence = {sequence}")).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn saga_consumer_applies_reused_numbers_after_a_reset(db: TestDb) {
    let producer = TestDb::new(db.kind).await;
    let (ids, mut events) = shop(&producer, 1, 1).await;
    let raise_by = async |amounts: &[i64]| {
        for amount in amounts {
            raise(&producer.conn, ids[0], *amount).await;
        }
        publish(&producer).await
    };
    events.extend(raise_by(&[12, 13, 14, 15, 16]).await);
    // Numbers 2 and 3 are applied, and 5 and 6 wait for 4. The producer then loses them all, and reuses 2 to 5.
    events.remove(3);
    lose_events_after(&producer, 1).await;
    events.extend(raise_by(&[22, 23, 24, 25]).await);
    let saga = Saga::builder("shipping")
        .starts_on(|event: OrderRaised| (event.by_cents, event))
        .step("ship", HOUR, |_| Ship { order: 1 })
        .done_on(|event: &Shipped| i64::from(event.order))
        .irreversible();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").saga(saga.build().unwrap()).run(source));
    for event in &events {
        broker.settle(event).await;
    }
    let started = "SELECT saga_key FROM outbox_consumer_sagas ORDER BY saga_key";
    assert_eq!(db.texts(started).await, ["12", "13"]);

    assert_eq!(reset(&db, &producer).await, (1, 2));
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(audited(&db).await, ["reset_positions", "discard", "discard"]);
    // Repeating the reset or a delivery changes nothing.
    assert_eq!(reset(&db, &producer).await, (0, 0));
    for event in &events[..4] {
        broker.settle(event).await;
    }
    broker.settle(&raise_by(&[26]).await[0]).await;
    assert_eq!(db.texts(started).await, ["12", "13", "22", "23", "24", "25", "26"]);
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_consumer_parked").await), (7, 0));
    drop(broker);
    within(running).await.unwrap().unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reset_keeps_expired_and_moved_events_and_other_producers(db: TestDb) {
    let (ids, mut events) = shop(&db, 3, 3).await;
    events.push(event("other", 1));
    run_and_stop(billing(&db), &events).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    expire_inbox(&db, HOUR).await;
    lose_events_after(&db, 2).await;
    db.run(&format!("DELETE FROM outbox_events WHERE sequence_id = '{}'", ids[1])).await;
    db.run(&format!("UPDATE outbox_sequences SET moved_after = 2 WHERE sequence_id = '{}'", ids[2])).await;
    assert_eq!(reset(&db, &db).await, (2, 0));
    for (id, position) in ids.iter().zip([2, 2, 3]) {
        assert_eq!(last_sequence(&db.conn, &id.to_string()).await, Some(position));
    }
    assert_eq!(last_sequence(&db.conn, "other").await, Some(1));
}

#[tokio::test]
async fn start_and_positions_of_a_projection_cannot_be_set() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (_, events) = shop(&db, 1, 1).await;
    let totals = Projection::builder(db.conn.clone(), "totals").table("ledger").order_by_aggregate();
    run_and_stop(totals.on(book).into(), &events).await;
    let reset = admin::unstable::reset_positions(&db.conn, "totals", slice::from_ref(&db.conn), AUDIT).await;
    assert_error!(reset, Err(AdminError::Refused), "start or positions of projection");
    let start = admin::unstable::start_consumer(&db.conn, "totals", StartFrom::Now, AUDIT).await;
    assert_error!(start, Err(AdminError::Refused), "start or positions of projection");
    assert_eq!(severity_of(&db, "completeness unknown").await, Some(Severity::Warning));
}

async fn severity_of(db: &TestDb, text: &str) -> Option<Severity> {
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    findings.iter().find(|finding| finding.found.contains(text)).map(|finding| finding.severity)
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn waiting_consumer_is_reported_until_it_gets_its_start(db: TestDb) {
    let (ids, _) = shop(&db, 1, 2).await;
    let (_broker, source) = Broker::new();
    let builder = Consumer::builder(db.conn.clone(), "billing").outbox(db.conn.clone()).on(book);
    let consumer = within(builder.start(source)).await.unwrap();
    until(&mut consumer.status(), |status| status.state() == ConsumerState::Waiting).await;
    assert_eq!(severity_of(&db, "has no start").await, Some(Severity::Problem));
    assert!(matches!(verify(&db).await.progress, Some(ConsumerProgress::Waiting { .. })));

    admin::unstable::start_consumer(&db.conn, "billing", StartFrom::Beginning, AUDIT).await.unwrap();
    until(&mut consumer.status(), |status| status.caught_up).await;
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [1, 2]);
    assert_eq!((severity_of(&db, "has no start").await, verify(&db).await.verdict()), (None, Verdict::Complete));
    let again = admin::unstable::start_consumer(&db.conn, "billing", StartFrom::Now, AUDIT).await;
    assert_error!(again, Err(AdminError::Refused), "already started");
    assert_eq!(audited(&db).await, ["start"]);

    within(consumer.stop()).await.unwrap();
    db.run(r#"UPDATE outbox_consumer_registry SET record = REPLACE(record, '"live"', '"reading"')"#).await;
    assert_eq!(severity_of(&db, "no instance is reading").await, Some(Severity::Problem));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn dropping_a_type_releases_its_parked_events(db: TestDb) {
    let (ids, events) = shop(&db, 1, 2).await;
    run_and_stop(billing(&db), &events[..1]).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()));
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    broker.settle(&events[1]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["2 newer_version 0"]);
    db.run("UPDATE outbox_consumer_parked SET retry_at = NULL").await;
    for count in [Some(1), None] {
        assert_eq!(admin::unstable::drop_event_type(&db.conn, "billing", "order.raised", AUDIT).await.unwrap(), count);
        db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    }
    assert_eq!(audited(&db).await, ["drop_type"]);
    drop(broker);
    within(running).await.unwrap().unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn removal_ends_reports_and_subscription_and_can_delete_the_inbox(db: TestDb) {
    let (_, events) = shop(&db, 1, 3).await;
    run_and_stop(Consumer::builder(db.conn.clone(), "other").on(book), &events[..1]).await;
    subscribe(&db, "billing").await.unwrap();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(billing(&db).run(source));
    broker.settle(&events[0]).await;
    broker.settle(&events[2]).await;
    let remove = |inbox| admin::unstable::remove_consumer(&db.conn, "billing", inbox, AUDIT);
    assert_error!(remove(InboxPolicy::Delete).await, Err(AdminError::InUse), "cannot remove consumer");
    drop(broker);
    within(running).await.unwrap().unwrap();

    assert_error!(remove(InboxPolicy::Keep).await, Err(AdminError::Refused), "--delete-inbox");
    assert_eq!((db.rows("outbox_subscriptions").await, db.rows("outbox_consumer_parked").await), (1, 1));
    db.run("DELETE FROM outbox_consumer_parked").await;

    for (inbox, kept) in [(InboxPolicy::Keep, 1), (InboxPolicy::Delete, 0)] {
        remove(inbox).await.unwrap();
        let health = admin::consumer_health(&db.conn).await.unwrap();
        assert_eq!(health.iter().map(|consumer| consumer.name.as_str()).collect::<Vec<_>>(), ["other"]);
        assert_eq!(db.rows("outbox_subscriptions").await, 0);
        for table in ["outbox_consumer_registry", "outbox_consumer_positions", "outbox_consumer_processed"] {
            assert_eq!(db.rows(table).await, 1 + kept, "{table}");
        }
    }
    assert_error!(remove(InboxPolicy::Keep).await, Err(AdminError::NotFound), "unknown consumer");
    assert_eq!(audited(&db).await, ["remove", "remove"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_name_of_a_renamed_consumer_is_accepted(db: TestDb) {
    let (_, events) = shop(&db, 1, 1).await;
    run_and_stop(Consumer::builder(db.conn.clone(), "invoicing").stored_as("billing").on(book), &events).await;
    let waited = admin::wait_for_consumer(&db.conn, "invoicing", events[0].context.event_id, Duration::ZERO).await;
    assert_eq!(waited.unwrap(), Consumption::Applied);
    let report = Verify::new(db.conn.clone(), "invoicing").outbox(db.conn.clone()).run().await.unwrap();
    assert_eq!((report.verdict(), report.sequences), (Verdict::Complete, 1));
    assert!(admin::unstable::pause_consumer(&db.conn, "invoicing", AUDIT).await.unwrap());
    let health = admin::consumer_health(&db.conn).await.unwrap().remove(0);
    assert_eq!((health.name.as_str(), health.alias.as_deref()), ("billing", Some("invoicing")));
    assert!(health.paused_for.is_some());
    admin::unstable::remove_consumer(&db.conn, "invoicing", InboxPolicy::Delete, AUDIT).await.unwrap();
    assert_eq!(db.rows("outbox_consumer_registry").await, 0);
}
