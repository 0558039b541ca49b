//! Repairs of parked events.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, DomainEvent, EventSet, RetryPolicy, Tx,
    admin::repair::{self, Audit, Reason, RepairError, RepairFilter, Target},
};
use schemars::JsonSchema;
use sea_orm::DatabaseConnection;
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use crate::{
    consumer::fixture::*,
    support::{Kind, TestDb, database_server::DatabaseServer, each_database},
};

/// The same wire name as the ledger's events.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.added", version = 1)]
pub struct LedgerAdded {
    pub amount: i64,
}

/// A replacement is read as this set reads it.
#[derive(Debug, EventSet)]
#[allow(dead_code, reason = "nothing in these tests consumes it")]
enum LedgerEvent {
    Added(LedgerAdded),
}

const BILLING: Target<'static> = Target::Consumer("billing");
const AUDIT: Audit<'static> = Audit { actor: "ada", reason: "it was entered twice" };

/// An event that the handler refuses is quarantined, and one waits behind it; then the handler accepts what is positive.
struct Stage {
    broker: Broker,
    status: tokio::sync::watch::Receiver<outbox_runtime::ConsumerStatus>,
    first: Uuid,
    second: Uuid,
    is_mended: Arc<AtomicBool>,
}

async fn quarantined(db: &DatabaseConnection) -> Stage {
    make_ledger(db).await;
    let is_mended = Arc::new(AtomicBool::new(false));
    let accepts = Arc::clone(&is_mended);
    let policy = RetryPolicy::default().max_attempts(1);
    let consumer = Consumer::builder(db.clone(), "billing").retries(policy).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == 1 && event.amount == 1 && !accepts.load(Ordering::SeqCst) {
                Err("no good")?;
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let (first, second) = (event("a", 1), event("a", 2));
    broker.settle(&first).await;
    broker.settle(&second).await;
    until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!(parked(db, "a").await, ["1 quarantined 1", "2 behind_parked 0"]);
    Stage { broker, status, first: first.context.event_id, second: second.context.event_id, is_mended }
}

/// What became of the event was written down.
async fn noted(db: &TestDb, kind: &str) -> i64 {
    db.count(&format!(
        "SELECT count(*) FROM consumer_repairs WHERE kind = '{kind}' AND actor = 'ada' \
         AND reason = 'it was entered twice'"
    ))
    .await
}

each_database! {
    async fn a_quarantined_event_is_listed_and_retried(db: TestDb) {
        let Stage { first, second, is_mended, mut status, broker: _broker } = quarantined(&db.conn).await;
        let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
        let [event] = &listed[..] else { panic!("{listed:?}") };
        assert_eq!((event.event_id, &event.reason, event.attempts), (first, &Reason::Quarantined, 1));
        assert_eq!((event.event_type.as_str(), &event.payload), ("ledger.added", &json!({ "amount": 1 })));
        assert_eq!(event.error.as_deref(), Some("no good"));
        assert!(repair::list(&db.conn, BILLING, Some(first), 10).await.unwrap().is_empty());
        assert!(repair::list(&db.conn, Target::Consumer("shipping"), None, 10).await.unwrap().is_empty());
        // One that waits behind another is not repaired by itself.
        let refused = repair::retry(&db.conn, BILLING, second).await;
        assert!(matches!(refused, Err(RepairError::NotParked { .. })), "{refused:?}");

        is_mended.store(true, Ordering::SeqCst);
        repair::retry(&db.conn, BILLING, first).await.unwrap();
        until(&mut status, |status| status.applied == 2).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2]);
        let refused = repair::retry(&db.conn, BILLING, first).await;
        assert!(matches!(refused, Err(RepairError::NotParked { .. })), "{refused:?}");
    }
}

each_database! {
    async fn all_quarantined_events_are_retried_with_one_call(db: TestDb) {
        let Stage { is_mended, mut status, broker: _broker, .. } = quarantined(&db.conn).await;
        is_mended.store(true, Ordering::SeqCst);
        let by_event_type = RepairFilter { event_type: Some("ledger.added"), ..RepairFilter::default() };
        let rejected = repair::retry_all(&db.conn, BILLING, &by_event_type).await;
        assert!(matches!(rejected, Err(RepairError::UnsupportedFilter)), "{rejected:?}");
        let of_type = |name| RepairFilter { aggregate_type: Some(name), ..RepairFilter::default() };
        assert_eq!(repair::retry_all(&db.conn, BILLING, &of_type("order")).await.unwrap(), 0);
        let all = RepairFilter::default();
        assert_eq!(repair::retry_all(&db.conn, Target::Consumer("shipping"), &all).await.unwrap(), 0);
        assert_eq!(repair::retry_all(&db.conn, BILLING, &of_type("ledger")).await.unwrap(), 1);
        until(&mut status, |status| status.applied == 2).await;
    }
}

each_database! {
    async fn a_replacement_is_applied_with_the_same_id_and_the_original_is_kept(db: TestDb) {
        let Stage { first, mut status, mut broker, .. } = quarantined(&db.conn).await;
        let refused = repair::replace_json(&db.conn, BILLING, first, json!({ "amount": "x" }), AUDIT).await;
        assert!(matches!(refused, Err(RepairError::Undecodable(_))), "{refused:?}");
        let blank = Audit { reason: " ", ..AUDIT };
        let refused = repair::replace(&db.conn, BILLING, first, &LedgerAdded { amount: 7 }, blank).await;
        assert!(matches!(refused, Err(RepairError::InvalidAudit)), "{refused:?}");
        assert_eq!(db.rows("consumer_repairs").await, 0);
        assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1", "2 behind_parked 0"]);

        repair::replace(&db.conn, BILLING, first, &LedgerAdded { amount: 7 }, AUDIT).await.unwrap();
        until(&mut status, |status| status.applied == 2).await;
        assert_eq!(db.count("SELECT amount FROM ledger WHERE seq = 1").await, 7);
        assert_eq!(noted(&db, "replace").await, 1);
        let original = db.count("SELECT count(*) FROM consumer_repairs WHERE CAST(original AS text) LIKE '%amount%1%'").await;
        assert_eq!(original, 1);
        // The same event again is a duplicate.
        let mut again = event("a", 1);
        again.context.event_id = first;
        broker.settle(&again).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    }
}

each_database! {
    async fn a_skipped_event_never_reaches_the_handler_and_its_followers_go_on(db: TestDb) {
        let Stage { first, mut status, broker: _broker, .. } = quarantined(&db.conn).await;
        repair::skip(&db.conn, BILLING, first, AUDIT).await.unwrap();
        until(&mut status, |status| status.applied == 1).await;
        assert_eq!(effects(&db.conn, "a").await, [2]);
        assert_eq!(mark(&db.conn, "a").await, Some(2));
        assert!(parked(&db.conn, "a").await.is_empty());
        assert_eq!(noted(&db, "skip").await, 1);
    }
}

each_database! {
    async fn a_gap_that_will_never_be_filled_can_be_accepted(db: TestDb) {
        let Stage { first, is_mended, mut status, mut broker, .. } = quarantined(&db.conn).await;
        let refused = repair::accept_gap(&db.conn, "billing", first, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::NoGap(_))), "{refused:?}");
        is_mended.store(true, Ordering::SeqCst);
        repair::retry(&db.conn, BILLING, first).await.unwrap();
        until(&mut status, |status| status.applied == 2).await;

        let late = event("a", 5);
        broker.settle(&late).await;
        broker.settle(&event("a", 6)).await;
        // A marker would wait for the third as it does.
        let refused = repair::skip(&db.conn, BILLING, late.context.event_id, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::BlockedByGap { missing: 3, .. })), "{refused:?}");
        assert_eq!(parked(&db.conn, "a").await, ["5 gap 0", "6 behind_parked 0"]);
        repair::accept_gap(&db.conn, "billing", late.context.event_id, AUDIT).await.unwrap();
        until(&mut status, |status| status.applied == 4).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2, 5, 6]);
        assert_eq!(noted(&db, "accept_gap").await, 1);

        // What was missing comes after all.
        let missing = event("a", 3);
        broker.settle(&missing).await;
        assert_eq!(parked(&db.conn, "a").await, ["3 sequence_conflict 0"]);
        let id = missing.context.event_id;
        let refused = repair::replace(&db.conn, BILLING, id, &LedgerAdded { amount: 7 }, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::SequenceConflict(_))), "{refused:?}");
        let refused = repair::retry(&db.conn, BILLING, id).await;
        assert!(matches!(refused, Err(RepairError::SequenceConflict(_))), "{refused:?}");
        repair::skip(&db.conn, BILLING, id, AUDIT).await.unwrap();
        assert!(parked(&db.conn, "a").await.is_empty());
        broker.settle(&missing).await;
        assert!(parked(&db.conn, "a").await.is_empty());
        assert_eq!(effects(&db.conn, "a").await, [1, 2, 5, 6]);
    }
}

each_database! {
    async fn a_damaged_row_and_an_unknown_type_can_be_skipped(db: TestDb) {
        let Stage { first, mut status, mut broker, .. } = quarantined(&db.conn).await;
        db.run(&format!("UPDATE consumer_parked SET envelope = '{{}}' WHERE event_id = '{first}'")).await;
        let refused = repair::replace(&db.conn, BILLING, first, &LedgerAdded { amount: 7 }, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::Corrupt(_))), "{refused:?}");
        let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
        assert_eq!(listed[0].event_type, "");
        repair::skip(&db.conn, BILLING, first, AUDIT).await.unwrap();
        until(&mut status, |status| status.applied == 1).await;

        broker.settle(&event_of("ledger.unknown_to_all", 1, "b", 1)).await;
        broker.settle(&event_of("ledger.unknown_to_all", 1, "c", 3)).await;
        broker.settle(&event_of("ledger.unknown_to_all", 1, "c", 5)).await;
        let listed = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
        let [event] = &listed[..] else { panic!("{listed:?}") };
        let refused = repair::replace_json(&db.conn, BILLING, event.event_id, json!({}), AUDIT).await;
        assert!(matches!(refused, Err(RepairError::UnknownType(_))), "{refused:?}");
        let refused = repair::replace(&db.conn, BILLING, event.event_id, &LedgerAdded { amount: 7 }, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::TypeMismatch { .. })), "{refused:?}");
    }
}

each_database! {
    async fn a_gap_is_accepted_before_the_first_event_that_waits_only(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        let (nine, ten) = (event("a", 9), event("a", 10));
        for delivery in [&event("a", 7), &ten, &nine] {
            broker.settle(delivery).await;
        }
        // The ninth is in hand: it must not be passed over.
        let refused = repair::accept_gap(&db.conn, "billing", ten.context.event_id, AUDIT).await;
        assert!(matches!(refused, Err(RepairError::NotParked { .. })), "{refused:?}");
        assert_eq!((mark(&db.conn, "a").await, db.rows("consumer_repairs").await), (Some(7), 0));
        repair::accept_gap(&db.conn, "billing", nine.context.event_id, AUDIT).await.unwrap();
        until(&mut status, |status| status.applied == 3).await;
        assert_eq!(effects(&db.conn, "a").await, [7, 9, 10]);
    }
}

each_database! {
    async fn of_two_events_with_one_number_either_can_be_skipped(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for (nth, skips_first) in [(1, true), (2, false)] {
            let aggregate = format!("a{nth}");
            let (mut first, second) = (event(&aggregate, 5), event(&aggregate, 5));
            first.payload = json!({ "amount": "x" });
            for delivery in [&event(&aggregate, 4), &first, &second, &event(&aggregate, 6)] {
                broker.settle(delivery).await;
            }
            assert_eq!(parked(&db.conn, &aggregate).await.len(), 3);
            let [gone, stays] = if skips_first { [&first, &second] } else { [&second, &first] };
            repair::skip(&db.conn, BILLING, gone.context.event_id, AUDIT).await.unwrap();
            // A copy of it does not bring it back.
            broker.settle(gone).await;
            assert_eq!(parked(&db.conn, &aggregate).await.len(), 2);
            assert_eq!(effects(&db.conn, &aggregate).await, [4]);
            let stays = stays.context.event_id;
            if skips_first {
                repair::retry(&db.conn, BILLING, stays).await.unwrap();
            } else {
                repair::replace(&db.conn, BILLING, stays, &LedgerAdded { amount: 5 }, AUDIT).await.unwrap();
            }
            until(&mut status, |status| status.applied == 3 * nth).await;
            assert_eq!(effects(&db.conn, &aggregate).await, [4, 5, 6]);
            broker.settle(gone).await;
            assert_eq!(parked(&db.conn, &aggregate).await, [""; 0]);
        }
    }
}

/// `MariaDB` gets their ids as one value, and hangs up if that is too long.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn any_number_is_let_go_at_once() {
    const MANY: u64 = 30_000;
    // Others on the usual one send more.
    let server = DatabaseServer::start(Kind::MariaDb).await;
    let db = TestDb::empty_on(Kind::MariaDb, server.url()).await;
    db.migrate().await;
    // What a connection takes is settled when it is made.
    db.run("SET GLOBAL max_allowed_packet = 1048576").await;
    let narrow = db.connect().await;
    db.run(&format!(
        "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         SELECT 'billing', uuid(), 'ledger', n, 1, '{{}}', 'quarantined' FROM ({}) numbers",
        crate::support::mysql_series(MANY.try_into().unwrap())
    ))
    .await;
    assert_eq!(repair::retry_all(&narrow, BILLING, &RepairFilter::default()).await.unwrap(), MANY);
}
