//! Repairs of parked events.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx,
    admin::{
        AdminError,
        repair::{self, Audit, Change, EventRepair, Reason, RepairFilter, Replacement, Target},
    },
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, RETRY, TestDb, assert_error,
    consumer::{Added, Broker, LedgerAdded, add, effects, event, event_of, last_sequence, make_ledger, parked, until},
    database_server::DatabaseServer,
    mysql_series,
};
use sea_orm::DatabaseConnection;
use serde_json::json;
use uuid::Uuid;

const BILLING: Target<'static> = Target::Consumer("billing");
const AUDIT: Audit<'static> = Audit::new("ada", "it was entered twice");

/// A running consumer with `first` quarantined and `second` parked behind it. The handler fails on the original payload
/// of `first` until `is_fixed` is set.
struct Fixture {
    broker: Broker,
    status: tokio::sync::watch::Receiver<outbox_runtime::consumer::ConsumerStatus>,
    first: Uuid,
    second: Uuid,
    is_fixed: Arc<AtomicBool>,
}

async fn setup_quarantine(db: &DatabaseConnection) -> Fixture {
    make_ledger(db).await;
    let is_fixed = Arc::new(AtomicBool::new(false));
    let accepts = Arc::clone(&is_fixed);
    let policy = RetryPolicy::default().max_attempts(1);
    let consumer = Consumer::builder(db.clone(), "billing").retries(policy).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == 1 && event.amount == 1 && !accepts.load(Ordering::SeqCst) {
                anyhow::bail!("no good");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let first = event("a", 1);
    let second = event("a", 2);
    broker.settle(&first).await;
    broker.settle(&second).await;
    until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!(parked(db, "a").await, ["1 quarantined 1", "2 behind_parked 0"]);
    Fixture { broker, status, first: first.context.event_id, second: second.context.event_id, is_fixed }
}

/// Counts the repairs of `kind` that were recorded with [`AUDIT`].
async fn count_repairs(db: &TestDb, kind: &str) -> i64 {
    db.count(&format!(
        "SELECT count(*) FROM outbox_consumer_repairs WHERE kind = '{kind}' AND actor = 'ada' \
         AND reason = 'it was entered twice'"
    ))
    .await
}

#[databases(sqlite, postgres, mariadb)]
async fn quarantined_event_is_listed_and_retried(db: TestDb) {
    let Fixture { first, second, is_fixed, mut status, broker: _broker } = setup_quarantine(&db.conn).await;
    let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
    let [event] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((event.event_id, &event.reason, event.attempts), (first, &Reason::Quarantined, 1));
    let stored = repair::envelope(&db.conn, BILLING, first).await.unwrap().unwrap();
    assert_eq!((event.event_type.as_str(), &stored.payload), ("ledger.added", &json!({ "amount": 1 })));
    assert_eq!(event.error.as_deref(), Some("no good"));
    assert!(repair::list(&db.conn, BILLING, Some(first), 10).await.unwrap().is_empty());
    assert!(repair::list(&db.conn, Target::Consumer("shipping"), None, 10).await.unwrap().is_empty());
    // An event that is only blocked by an earlier one cannot be repaired.
    let result = EventRepair::new(BILLING, second, Change::Retry).apply(&db.conn, RETRY).await;
    assert_error!(result, Err(AdminError::NotFound), "has not parked it");

    is_fixed.store(true, Ordering::SeqCst);
    EventRepair::new(BILLING, first, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    let result = EventRepair::new(BILLING, first, Change::Retry).apply(&db.conn, RETRY).await;
    assert_error!(result, Err(AdminError::NotFound), "has not parked it");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn retry_all_retries_matching_quarantined_events(db: TestDb) {
    let Fixture { is_fixed, mut status, broker: _broker, .. } = setup_quarantine(&db.conn).await;
    is_fixed.store(true, Ordering::SeqCst);
    let mut by_event_type = RepairFilter::default();
    by_event_type.event_type = Some("ledger.removed");
    assert_eq!(repair::retry_all(&db.conn, BILLING, &by_event_type, RETRY).await.unwrap(), 0);
    let of_type = |name| {
        let mut filter = RepairFilter::default();
        filter.aggregate_type = Some(name);
        filter
    };
    assert_eq!(repair::retry_all(&db.conn, BILLING, &of_type("order"), RETRY).await.unwrap(), 0);
    let all = RepairFilter::default();
    assert_eq!(repair::retry_all(&db.conn, Target::Consumer("shipping"), &all, RETRY).await.unwrap(), 0);
    assert_eq!(repair::retry_all(&db.conn, BILLING, &of_type("ledger"), RETRY).await.unwrap(), 1);
    until(&mut status, |status| status.applied == 2).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn replace_keeps_event_id_and_records_original(db: TestDb) {
    let Fixture { first, mut status, mut broker, .. } = setup_quarantine(&db.conn).await;
    let result = Replacement::from_json("ledger.added", 1, &json!({ "amount": "x" }));
    assert!(matches!(result, Err(AdminError::Undecodable(_))), "{result:?}");
    let blank = Audit::new(AUDIT.actor, " ");
    let result = EventRepair::new(BILLING, first, outbox_test_support::replace(&LedgerAdded { amount: 7 }))
        .apply(&db.conn, blank)
        .await;
    assert_error!(result, Err(AdminError::Invalid), "actor and reason");
    assert_eq!(db.rows("outbox_consumer_repairs").await, 0);
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1", "2 behind_parked 0"]);

    EventRepair::new(BILLING, first, outbox_test_support::replace(&LedgerAdded { amount: 7 }))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(db.count("SELECT amount FROM ledger WHERE seq = 1").await, 7);
    assert_eq!(count_repairs(&db, "replace").await, 1);
    let original =
        db.count("SELECT count(*) FROM outbox_consumer_repairs WHERE CAST(original AS text) LIKE '%amount%1%'").await;
    assert_eq!(original, 1);
    // A redelivery of the original is a duplicate.
    let mut duplicate = event("a", 1);
    duplicate.context.event_id = first;
    broker.settle(&duplicate).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn skip_bypasses_handler_and_unblocks_later_events(db: TestDb) {
    let Fixture { first, mut status, broker: _broker, .. } = setup_quarantine(&db.conn).await;
    EventRepair::new(BILLING, first, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(effects(&db.conn, "a").await, [2]);
    assert_eq!(last_sequence(&db.conn, "a").await, Some(2));
    assert!(parked(&db.conn, "a").await.is_empty());
    assert_eq!(count_repairs(&db, "skip").await, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn accept_gap_unblocks_later_events(db: TestDb) {
    let Fixture { first, is_fixed, mut status, mut broker, .. } = setup_quarantine(&db.conn).await;
    let result = EventRepair::new(Target::Consumer("billing"), first, Change::AcceptGap).apply(&db.conn, AUDIT).await;
    assert_error!(result, Err(AdminError::Refused), "no event is missing");
    is_fixed.store(true, Ordering::SeqCst);
    EventRepair::new(BILLING, first, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    until(&mut status, |status| status.applied == 2).await;

    let late = event("a", 5);
    broker.settle(&late).await;
    broker.settle(&event("a", 6)).await;
    // Skipping would not help: the skip marker would also wait for sequence 3.
    let result = EventRepair::new(BILLING, late.context.event_id, Change::Skip).apply(&db.conn, AUDIT).await;
    assert_error!(result, Err(AdminError::Refused), "cannot remove event", "sequence 3 of");
    assert_eq!(parked(&db.conn, "a").await, ["5 gap 0", "6 behind_parked 0"]);
    EventRepair::new(Target::Consumer("billing"), late.context.event_id, Change::AcceptGap)
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 4).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 5, 6]);
    assert_eq!(count_repairs(&db, "accept_gap").await, 1);

    // A missing event arrives after the gap was accepted.
    let missing = event("a", 3);
    broker.settle(&missing).await;
    assert_eq!(parked(&db.conn, "a").await, ["3 sequence_conflict 0"]);
    let id = missing.context.event_id;
    let result = EventRepair::new(BILLING, id, outbox_test_support::replace(&LedgerAdded { amount: 7 }))
        .apply(&db.conn, AUDIT)
        .await;
    assert_error!(result, Err(AdminError::Refused), "past its sequence");
    let result = EventRepair::new(BILLING, id, Change::Retry).apply(&db.conn, RETRY).await;
    assert_error!(result, Err(AdminError::Refused), "past its sequence");
    EventRepair::new(BILLING, id, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    assert!(parked(&db.conn, "a").await.is_empty());
    broker.settle(&missing).await;
    assert!(parked(&db.conn, "a").await.is_empty());
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 5, 6]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn corrupt_or_unknown_event_cannot_be_replaced(db: TestDb) {
    let Fixture { first, mut status, mut broker, .. } = setup_quarantine(&db.conn).await;
    db.run(&format!("UPDATE outbox_consumer_parked SET envelope = '{{}}' WHERE event_id = '{first}'")).await;
    let result = EventRepair::new(BILLING, first, outbox_test_support::replace(&LedgerAdded { amount: 7 }))
        .apply(&db.conn, AUDIT)
        .await;
    assert_error!(result, Err(AdminError::Refused), "envelope is corrupt");
    let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
    assert_eq!(listed[0].event_id, first);
    assert!(repair::envelope(&db.conn, BILLING, first).await.unwrap().is_none());
    EventRepair::new(BILLING, first, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 1).await;

    broker.settle(&event_of("ledger.unknown_to_all", 1, "b", 1)).await;
    broker.settle(&event_of("ledger.unknown_to_all", 1, "c", 1)).await;
    broker.settle(&event_of("ledger.unknown_to_all", 1, "c", 5)).await;
    let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
    let [event] = &listed[..] else { panic!("{listed:?}") };
    let result = Replacement::from_json(&event.event_type, 1, &json!({}));
    assert_error!(result, Err(AdminError::Invalid), "unknown to this program");
    let change = outbox_test_support::replace(&LedgerAdded { amount: 7 });
    let checked = repair::check(&db.conn, BILLING, event.event_id, &change).await;
    assert_error!(checked, Err(AdminError::Invalid), "but the replacement is");
    let result = EventRepair::new(BILLING, event.event_id, change).apply(&db.conn, AUDIT).await;
    assert_error!(result, Err(AdminError::Invalid), "but the replacement is");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn accept_gap_requires_earliest_parked_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let nine = event("a", 9);
    let ten = event("a", 10);
    for delivery in [&event("a", 7), &ten, &nine] {
        broker.settle(delivery).await;
    }
    // Accepting a gap before sequence 10 would lose the parked sequence 9.
    let result = EventRepair::new(Target::Consumer("billing"), ten.context.event_id, Change::AcceptGap)
        .apply(&db.conn, AUDIT)
        .await;
    assert_error!(result, Err(AdminError::NotFound), "has not parked it");
    assert_eq!((last_sequence(&db.conn, "a").await, db.rows("outbox_consumer_repairs").await), (Some(7), 0));
    EventRepair::new(Target::Consumer("billing"), nine.context.event_id, Change::AcceptGap)
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [7, 9, 10]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn either_event_of_a_sequence_conflict_can_be_skipped(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for (nth, skips_first) in [(1, true), (2, false)] {
        let aggregate = format!("a{nth}");
        let mut first = event(&aggregate, 5);
        let second = event(&aggregate, 5);
        first.payload = json!({ "amount": "x" });
        for delivery in [&event(&aggregate, 4), &first, &second, &event(&aggregate, 6)] {
            broker.settle(delivery).await;
        }
        assert_eq!(parked(&db.conn, &aggregate).await.len(), 3);
        let [skipped, kept] = if skips_first { [&first, &second] } else { [&second, &first] };
        EventRepair::new(BILLING, skipped.context.event_id, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
        // A redelivery of the skipped event is not parked again.
        broker.settle(skipped).await;
        assert_eq!(parked(&db.conn, &aggregate).await.len(), 2);
        assert_eq!(effects(&db.conn, &aggregate).await, [4]);
        let kept = kept.context.event_id;
        if skips_first {
            EventRepair::new(BILLING, kept, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
        } else {
            EventRepair::new(BILLING, kept, outbox_test_support::replace(&LedgerAdded { amount: 5 }))
                .apply(&db.conn, AUDIT)
                .await
                .unwrap();
        }
        until(&mut status, |status| status.applied == 3 * nth).await;
        assert_eq!(effects(&db.conn, &aggregate).await, [4, 5, 6]);
        broker.settle(skipped).await;
        assert_eq!(parked(&db.conn, &aggregate).await, [""; 0]);
    }
}

/// MariaDB receives event IDs as one value and closes the connection if it exceeds `max_allowed_packet`.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn retry_all_stays_within_max_allowed_packet() {
    const EVENTS: u64 = 30_000;
    // Use a dedicated server, because other tests need larger packets.
    let server = DatabaseServer::start(Kind::MariaDb).await;
    let db = TestDb::empty_on(Kind::MariaDb, server.url()).await;
    db.migrate().await;
    // The limit only applies to new connections.
    db.run("SET GLOBAL max_allowed_packet = 1048576").await;
    let limited_conn = db.connect().await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         SELECT 'billing', uuid(), CONCAT('/ledger/', n), 'ledger', n, 1, '{{}}', 'quarantined' FROM ({}) numbers",
        mysql_series(EVENTS.try_into().unwrap())
    ))
    .await;
    assert_eq!(repair::retry_all(&limited_conn, BILLING, &RepairFilter::default(), RETRY).await.unwrap(), EVENTS);
}
