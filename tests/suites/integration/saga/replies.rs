//! Which events start a saga or count as its replies, and what a deadline does while a reply is parked.

use checkout::events::*;
use chrono::Utc;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Payload as _,
    admin::{
        repair::{Audit, Change, EventRepair, Target},
        sagas,
    },
    event::CAUSATION_HEADER,
    saga::Repair,
};
use outbox_test_support::{
    Kind, TestDb,
    saga::{HOUR, Orchestrator, builder, charged, envelope, find, placed, saga, sent, wait_for},
};
use serde_json::json;
use uuid::Uuid;

#[databases(sqlite, postgres, mariadb)]
async fn unrelated_event_with_the_key_is_not_the_reply(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    let before = find(&db.conn, 1).await;
    let plain = envelope(&charged(1));
    let mut caused = envelope(&charged(1));
    caused.context.headers.insert(CAUSATION_HEADER.into(), Uuid::now_v7().to_string());
    for event in [&plain, &caused] {
        shop.broker.settle(event).await;
        let after = find(&db.conn, 1).await;
        assert_eq!((after.progress.step(), after.deadline), ("charge", before.deadline));
        let entry = after.progress.history().last().unwrap().description();
        assert_eq!(entry, format!("unhandled event {}: unrelated_reply", event.context.event_id));
    }
    shop.send(charged(1)).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn webhook_without_the_command_does_not_compensate_a_paid_order(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    let webhook = envelope(&charged(1));
    shop.broker.settle(&webhook).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 1, "running charge stuck").await;
    let progress = find(&db.conn, 1).await.progress;
    assert!(progress.stuck_reason().unwrap().contains(&webhook.context.event_id.to_string()), "{progress:?}");
    shop.send(charged(1)).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE]);
}

#[stage(extended)]
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn log_shows_that_a_late_reply_has_resumed_the_instance() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).init();
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    shop.send(charged(1)).await;
    advance_clock(&db.conn, 48 * HOUR).await.unwrap();
    wait_for(&db.conn, 1, "running ship stuck").await;
    let resumptions = || std::fs::read_to_string(log.path()).unwrap().matches("has resumed the stuck saga").count();
    assert_eq!(resumptions(), 0);
    shop.send(Shipped { order: 1 }).await;
    assert_eq!(resumptions(), 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn parked_reply_holds_the_timeout_until_it_is_resolved(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    let mut replies = Vec::new();
    for order in 1..=5 {
        shop.send(placed(order)).await;
        shop.send(StockReserved { order }).await;
        replies.push(shop.reply(&charged(order)).await);
    }
    replies[0].schema_version = 2;
    replies[1].context.aggregate_sequence = 2;
    replies[2].payload = json!({});
    let blocked = replies[0].context.aggregate_id.clone();
    replies[3].context.aggregate_id = blocked;
    replies[3].context.aggregate_sequence = 2;
    // A parked event that is not the reply holds nothing.
    replies[4].schema_version = 2;
    replies[4].context.headers.clear();
    for reply in &replies {
        shop.broker.settle(reply).await;
    }
    assert_eq!(db.rows("outbox_consumer_parked").await, 5);
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 5, "compensating charge").await;
    for (order, reply) in (1..=4).zip(&replies) {
        wait_for(&db.conn, order, "running charge stuck").await;
        let progress = find(&db.conn, order).await.progress;
        assert!(progress.stuck_reason().unwrap().contains(&reply.context.event_id.to_string()), "{progress:?}");
        assert_eq!(sent(&db, order).await, [ReserveStock::TYPE, Charge::TYPE]);
    }

    // The wait ends when the reply is applied or skipped, or with a repair.
    let mut missing = envelope(&Ship { order: 2 });
    missing.context.aggregate_id.clone_from(&replies[1].context.aggregate_id);
    shop.broker.settle(&missing).await;
    wait_for(&db.conn, 2, "running ship").await;
    let audit = Audit::new("ada", "ticket 7");
    let malformed = replies[2].context.event_id;
    EventRepair::new(Target::Consumer("shop"), malformed, Change::Skip).apply(&db.conn, audit).await.unwrap();
    sagas::repair(&db.conn, &find(&db.conn, 1).await, Repair::Abort, audit).await.unwrap();
    wait_for(&db.conn, 1, "compensating charge").await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 0).await;
    advance_clock(&db.conn, HOUR / 30).await.unwrap();
    wait_for(&db.conn, 3, "compensating charge").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn start_event_that_was_delayed_beyond_the_retention_starts_one_instance(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, builder().retention(HOUR).build().unwrap()).await;
    let delayed = || {
        let mut event = envelope(&placed(1));
        event.context.occurred_at = Utc::now() - 48 * HOUR;
        event
    };
    shop.broker.settle(&delayed()).await;
    shop.broker.settle(&delayed()).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE]);
    shop.send(OutOfStock { order: 1 }).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_sagas WHERE saga_key = '1'", 0).await;
    shop.broker.settle(&delayed()).await;
    assert_eq!((db.rows("outbox_consumer_parked").await, sent(&db, 1).await.len()), (1, 2));

    // A recent event is not a duplicate, so it can reuse the key.
    let mut recent = delayed();
    recent.context.occurred_at = Utc::now();
    shop.broker.settle(&recent).await;
    assert_eq!(sent(&db, 1).await[2..], [ReserveStock::TYPE]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn operator_can_start_a_used_key_with_a_delayed_event(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, builder().retention(HOUR).build().unwrap()).await;
    shop.send(placed(1)).await;
    shop.send(OutOfStock { order: 1 }).await;
    db.run("DELETE FROM outbox_consumer_sagas WHERE saga_key = '1'").await;
    let mut held = envelope(&placed(1));
    held.context.occurred_at = Utc::now() - 48 * HOUR;
    shop.broker.settle(&held).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 1);
    let audit = Audit::new("ada", "it was held");
    let event_id = held.context.event_id;
    EventRepair::new(Target::Consumer("shop"), event_id, Change::Retry).apply(&db.conn, audit).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(sent(&db, 1).await[2..], [ReserveStock::TYPE]);
}
