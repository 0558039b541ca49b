//! Privileges of the `outbox_operator` role.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Projection, RetryPolicy, Tx,
    admin::{self, Rebuild},
    admin::{
        Cleanup, IDEMPOTENCY_KEY_RETENTION, Sampler, delete_expired_idempotency_keys, erasure,
        repair::{self, Audit, Change, EventRepair, RepairFilter, Target},
        unstable::{Severity, events},
    },
    replay::{Replay, Selection},
    saga::Repair,
    transport::{PublishError, StartFrom},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, RETRY,
    consumer::{Broker, event_of, until},
    fixtures::order::{Order, OrderEvent, OrderRaised},
    publisher::{Failing, Recorder},
    relay::{fast_relay, save_orders},
    replace, replace_json,
    retention::age,
    saga::{self, Orchestrator},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use serde_json::json;

use super::{Client, RoleFixture, assert_minimal, assert_sufficient};

const HOUR: Duration = Duration::from_hours(1);
const AUDIT: Audit<'static> = Audit::new("ada", "it brings bad luck");

/// Exercises outbox repairs and the inspection queries.
async fn repair_outbox(fixture: &RoleFixture, db: &DatabaseConnection) {
    let owner = &fixture.db;
    save_orders(owner, 5, 15).await;
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: |event: &Envelope| match event.payload["by_cents"].as_i64() {
            Some(13) => Err(PublishError::rejected("unlucky")),
            _ => Ok(()),
        },
    };
    let relay = fast_relay(&owner.conn, publisher).start().await.unwrap();
    let mut status = relay.status();
    within(status.wait_for(|status| status.quarantined == 5)).await.unwrap();
    assert_eq!(admin::unstable::backlog(db).await.unwrap().quarantined, 5);
    let held = repair::list(db, Target::Outbox, None, 10).await.unwrap();
    EventRepair::new(Target::Outbox, held[0].event_id, Change::Retry).apply(db, RETRY).await.unwrap();
    within(status.wait_for(|status| status.quarantined == 6)).await.unwrap();
    EventRepair::new(Target::Outbox, held[1].event_id, replace(&OrderRaised { by_cents: 12 }))
        .apply(db, AUDIT)
        .await
        .unwrap();
    EventRepair::new(Target::Outbox, held[2].event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(db, AUDIT)
        .await
        .unwrap();
    EventRepair::new(Target::Outbox, held[3].event_id, Change::Skip).apply(db, AUDIT).await.unwrap();
    within(status.wait_for(|status| status.published == 65 + 6)).await.unwrap();
    assert_eq!(repair::retry_all(db, Target::Outbox, &RepairFilter::default(), RETRY).await.unwrap(), 2);
    within(status.wait_for(|status| status.quarantined == 8)).await.unwrap();
    EventRepair::new(Target::Outbox, held[0].event_id, Change::Skip).apply(db, AUDIT).await.unwrap();
    EventRepair::new(Target::Outbox, held[4].event_id, Change::Skip).apply(db, AUDIT).await.unwrap();
    within(status.wait_for(|status| status.published == 75)).await.unwrap();
    relay.stop().await.unwrap();
    inspect(db).await;
}

async fn inspect(db: &DatabaseConnection) {
    Sampler::new(db.clone()).sample().await.unwrap();
    assert_eq!(admin::unstable::status(db).await.unwrap().lanes.len(), 64);
    assert!(admin::unstable::aggregate_types(db, admin::Schema::Outbox).await.unwrap().contains("order"));
    let listed = events::list(db, &events::EventFilter::default(), 1).await.unwrap();
    assert!(events::find(db, listed[0].event_id).await.unwrap().is_some());
    let mut orders = events::EventFilter::default();
    orders.aggregate_type = Some("order");
    assert_eq!(events::list(db, &orders, 1).await.unwrap().len(), 1);
    let findings = admin::unstable::examine(db).await.unwrap();
    // MySQL hides some tables from this role, which must not be mistaken for an outdated schema.
    let tables = findings.iter().filter(|finding| finding.subject == "tables");
    assert_eq!(tables.map(|finding| finding.severity).collect::<Vec<_>>(), [Severity::Good], "{findings:?}");
    let mut disk = findings.iter().filter(|finding| finding.subject == "disk");
    assert!(disk.any(|finding| finding.found.contains("outbox_sequences (")), "{findings:?}");
    let unreadable =
        findings.iter().find(|finding| finding.severity == Severity::Problem && finding.subject == "relays");
    assert!(unreadable.is_none_or(|finding| !finding.found.contains("cannot be read")), "{findings:?}");
}

/// Adds a ledger row, or fails if `by_cents` is 13.
async fn handle(event: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    if matches!(event, OrderEvent::OrderRaised(OrderRaised { by_cents: 13 })) {
        anyhow::bail!("unlucky");
    }
    let aggregate = delivery.aggregate_id();
    let sequence = delivery.aggregate_sequence();
    let sql =
        format!("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('x', '{aggregate}', {sequence}, 0)");
    tx.execute_unprepared(&sql).await?;
    Ok(())
}

fn raised(aggregate: &str, sequence: i64, by_cents: i64) -> Envelope {
    let mut event = event_of("order.raised", 1, aggregate, sequence);
    event.payload = json!({ "by_cents": by_cents });
    event
}

/// Exercises repairs of parked events.
async fn repair_inbox(fixture: &RoleFixture, db: &DatabaseConnection) {
    let once = RetryPolicy::default().max_attempts(1);
    let consumer = Consumer::builder(fixture.db.conn.clone(), "billing").retries(once).on(handle);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for aggregate in ["a", "b", "c", "d"] {
        broker.settle(&raised(aggregate, 1, 13)).await;
    }
    until(&mut status, |status| status.quarantined == 4).await;
    assert!(admin::unstable::consumers(db).await.unwrap().contains("billing"));
    let verify = admin::verify::Verify::new(db.clone(), "billing").outbox(db.clone()).aggregate_type("order");
    assert_eq!(verify.run().await.unwrap().progress, None);
    assert!(admin::unstable::aggregate_types(db, admin::Schema::Inbox).await.unwrap().contains("ledger"));
    let listed = repair::list(db, Target::Consumer("billing"), None, 10).await.unwrap();
    let [a, b, c, d] = [0, 1, 2, 3].map(|nth: usize| listed[nth].event_id);
    assert!(!admin::unstable::attempts(db, "billing", a).await.unwrap().is_empty());
    EventRepair::new(Target::Consumer("billing"), a, Change::Retry).apply(db, RETRY).await.unwrap();
    EventRepair::new(Target::Consumer("billing"), b, replace(&OrderRaised { by_cents: 12 }))
        .apply(db, AUDIT)
        .await
        .unwrap();
    EventRepair::new(Target::Consumer("billing"), c, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(db, AUDIT)
        .await
        .unwrap();
    EventRepair::new(Target::Consumer("billing"), d, Change::Skip).apply(db, AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 2 && status.quarantined == 5).await;
    assert_eq!(repair::retry_all(db, Target::Consumer("billing"), &RepairFilter::default(), RETRY).await.unwrap(), 1);
    until(&mut status, |status| status.quarantined == 6).await;

    // Accept the gap at sequence 2, then skip that event when it arrives late.
    broker.settle(&raised("e", 1, 1)).await;
    let third = raised("e", 3, 1);
    broker.settle(&third).await;
    EventRepair::new(Target::Consumer("billing"), third.context.event_id, Change::AcceptGap)
        .apply(db, AUDIT)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 4).await;
    let second = raised("e", 2, 1);
    broker.settle(&second).await;
    EventRepair::new(Target::Consumer("billing"), second.context.event_id, Change::Skip)
        .apply(db, AUDIT)
        .await
        .unwrap();
    drop(broker);
    within(running).await.unwrap().unwrap();
    admin::unstable::start_consumer(db, "billing", StartFrom::Beginning, AUDIT).await.unwrap();
    assert!(admin::unstable::drop_event_type(db, "billing", "order.raised", AUDIT).await.unwrap().is_some());
    admin::unstable::reset_positions(db, "billing", std::slice::from_ref(db), AUDIT).await.unwrap();
    assert!(admin::unstable::pause_consumer(db, "billing", AUDIT).await.unwrap());
    // A removal challenges a quiet instance, and is refused until that has had the time to answer.
    let make_quiet = "UPDATE outbox_consumer_instances
        SET state = 'running', quiet_until = '2100-01-01 00:00:00', expires_at = '2100-01-01 00:00:10'";
    fixture.db.run(make_quiet).await;
    let refused = admin::unstable::remove_consumer(db, "billing", admin::unstable::InboxPolicy::Keep, AUDIT).await;
    assert!(matches!(refused, Err(admin::AdminError::InUse(_))), "{refused:?}");
    age(&fixture.db, "outbox_consumer_instances", "expires_at", 1, "1 = 1").await;
    age(&fixture.db, "outbox_consumer_instances", "heartbeat_at", 1, "1 = 1").await;
    fixture.db.run("DELETE FROM outbox_consumer_parked").await;
    admin::unstable::remove_consumer(db, "billing", admin::unstable::InboxPolicy::Keep, AUDIT).await.unwrap();
}

/// Exercises a replay that waits for pending events, then a rebuild, whose instance also needs the consumer role.
async fn run_replays(fixture: &RoleFixture, operator: &Client) {
    let owner = &fixture.db;
    let db = &operator.db;
    save_orders(owner, 1, 3).await;
    let replay = tokio::spawn(Replay::publish(db.clone(), Selection::of("order"), Recorder::new()).run());
    let relay = fast_relay(&owner.conn, Recorder::new()).start().await.unwrap();
    assert_eq!(within(replay).await.unwrap().unwrap().sent, 78);
    relay.stop().await.unwrap();

    let combined = fixture.login_as(&["outbox_operator", "outbox_consumer"]).await;
    // A new projection waits until its table is empty.
    owner.run("DELETE FROM ledger").await;
    let books = || {
        Projection::builder(combined.db.clone(), "books")
            .table("ledger")
            .allow_log_expiry()
            .order_by_aggregate()
            .outbox(db.clone())
            .on(handle)
    };
    let (_broker, source) = Broker::new();
    let projection = within(books().start(source)).await.unwrap();
    // Three of the events were skipped.
    until(&mut projection.status(), |status| status.applied == 75).await;
    within(Rebuild::new("books").run(db, AUDIT)).await.unwrap();
    projection.stop().await.unwrap();
    assert_eq!(owner.rows("ledger").await, 75);
    operator.merge_statements(&combined, "");
}

async fn repair_saga(fixture: &RoleFixture, db: &DatabaseConnection) {
    let mut shop = Orchestrator::start(&fixture.db.conn, saga::saga()).await;
    shop.fail_refund(1).await;
    shop.stop().await;
    admin::sagas::repair(db, &saga::find(db, 1).await, Repair::Retry, AUDIT).await.unwrap();
    admin::sagas::repair(db, &saga::find(db, 1).await, Repair::Abandon, AUDIT).await.unwrap();
}

async fn change_timer(fixture: &RoleFixture, db: &DatabaseConnection) {
    let mut order = Order::place(1);
    order.schedule_timer("raise", chrono::Utc::now() + HOUR, OrderRaised { by_cents: 1 });
    order.save(&fixture.db.conn).await.unwrap();
    let timer_id = admin::unstable::timers::list(db, None, None, 1).await.unwrap()[0].timer_id;
    admin::unstable::timers::fire(db, timer_id, AUDIT).await.unwrap();
    admin::unstable::timers::cancel(db, timer_id, AUDIT).await.unwrap();
}

async fn report_erasure(fixture: &RoleFixture, db: &DatabaseConnection) {
    let owner = &fixture.db.conn;
    let id = uuid::Uuid::now_v7();
    Order::place_as(id, 1).save(owner).await.unwrap();
    let id = id.to_string();
    let key = "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response) VALUES ('new', '', '1')";
    fixture.db.run(key).await;
    erasure::erase(owner, "order", &id, AUDIT, erasure::EraseOptions::default()).await.unwrap();
    let reports = erasure::history(db, "order", &id, None, std::slice::from_ref(db)).await.unwrap();
    assert!(!reports[0].consumers.is_empty());
    assert!(reports[0].newest_response.is_some());
}

async fn run_cleanup(fixture: &RoleFixture, db: &DatabaseConnection) {
    let owner = &fixture.db;
    age(owner, "outbox_events", "recorded_at", 2, "1 = 1").await;
    assert_eq!(Cleanup::older_than(HOUR).run(db).await.unwrap().deleted, 78);
    owner
        .run("INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response) VALUES ('old', '', 'null')")
        .await;
    age(owner, "outbox_idempotency_keys", "recorded_at", 7 * 24 + 1, "1 = 1").await;
    assert_eq!(delete_expired_idempotency_keys(db, IDEMPOTENCY_KEY_RETENTION).await.unwrap(), 1);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn operator_privileges_are_sufficient_and_minimal() {
    let repairs = async |fixture: &RoleFixture, operator: &Client| {
        repair_outbox(fixture, &operator.db).await;
        repair_inbox(fixture, &operator.db).await;
    };
    let denied = ["DELETE FROM outbox_events", "DELETE FROM outbox_repairs", "DELETE FROM outbox_consumer_processed"];
    assert_sufficient("outbox_operator", repairs, &denied).await;
    let full_workload = async |fixture: &RoleFixture, operator: &Client| {
        repairs(fixture, operator).await;
        run_replays(fixture, operator).await;
        admin::unstable::remove_consumer(&operator.db, "billing", admin::unstable::InboxPolicy::Delete, AUDIT)
            .await
            .unwrap();
        assert_eq!(
            fixture.db.count("SELECT count(*) FROM outbox_consumer_attempts WHERE consumer_name = 'billing'").await,
            0
        );
        run_cleanup(fixture, &operator.db).await;
        repair_saga(fixture, &operator.db).await;
        change_timer(fixture, &operator.db).await;
        report_erasure(fixture, &operator.db).await;
    };
    let denied = [
        "UPDATE outbox_events SET payload = NULL",
        "INSERT INTO outbox_events (event_id) SELECT event_id FROM outbox_events",
        "INSERT INTO outbox_pending (lane, event_id) SELECT 1, event_id FROM outbox_events",
        "DELETE FROM outbox_pending",
        "UPDATE outbox_timers SET payload = '{}'",
        "UPDATE outbox_sequences SET last_sequence = 0",
        "UPDATE outbox_lanes SET claimed_by = 'x'",
        "DELETE FROM outbox_consumer_repairs",
        "UPDATE outbox_consumer_repairs SET actor = 'x'",
        "DROP TABLE outbox_events",
    ];
    assert_minimal("outbox_operator", full_workload, &denied).await;
}
