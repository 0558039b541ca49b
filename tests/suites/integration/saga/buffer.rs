//! Outside events in a consumer: buffering, races, tenants, erasure and deployments.

use checkout::{events::*, shop::Checkout};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Envelope, Payload as _,
    admin::{
        self, AdminError,
        erasure::{self, EraseOptions},
        repair::Audit,
        sagas,
        unstable::InboxPolicy,
    },
    event::{CAUSATION_HEADER, TENANT_HEADER},
    saga::Repair,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::outbox_ok,
    consumer::Broker,
    saga::{
        self, HOUR, Orchestrator, envelope, find, placed,
        prepaid::{Paid, RefundDue, paid, pay, refund_due, reserve, saga, ship, start},
        sent, wait_for,
    },
    wait::within,
};
use serde_json::{Value, json};

const AUDIT: Audit<'static> = Audit::new("ada", "ticket 7");
const BUFFERED: &str = "SELECT count(*) FROM outbox_consumer_saga_buffer";

fn payment(order: i32, receipt: &str) -> Envelope {
    envelope(&paid(order, receipt))
}

/// Returns a JSON column of each `RefundDue` of an order.
async fn refund_column(db: &TestDb, order: i32, column: &str) -> Vec<Value> {
    let sql = format!(
        "SELECT CAST({column} AS text) FROM outbox_events
         WHERE event_type = 'prepaid.refund_due' AND aggregate_id = '{order}' ORDER BY aggregate_sequence"
    );
    db.texts(&sql).await.iter().map(|text| serde_json::from_str(text).unwrap()).collect()
}

async fn refunds(db: &TestDb, order: i32) -> Vec<String> {
    let payloads = refund_column(db, order, "payload").await.into_iter();
    let events = payloads.map(|payload| serde_json::from_value::<RefundDue>(payload).unwrap());
    events.map(|due| format!("{} {}", due.receipt, due.reason)).collect()
}

async fn used_receipt(db: &TestDb, order: i32) -> Option<String> {
    Checkout::load(&find(&db.conn, order).await.progress.state().unwrap()).unwrap().receipt
}

#[databases(sqlite, postgres, mariadb)]
async fn first_payment_is_used_whenever_it_arrives_and_the_second_is_refunded(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for order in 0..3 {
        // The first to arrive has the later ID, and must be upcast.
        let second = payment(order, "second");
        let mut first = payment(order, "");
        first.schema_version = 1;
        first.payload = json!({ "order": order, "reference": "first", "payer": "Ada" });
        for moment in 0..3 {
            if moment == order {
                for event in [&first, &second, &first] {
                    shop.broker.settle(event).await;
                }
            }
            match moment {
                0 => shop.send(placed(order)).await,
                1 => shop.send(StockReserved { order }).await,
                _ => {}
            }
        }
        assert_eq!(sent(&db, order).await, [ReserveStock::TYPE, Ship::TYPE, RefundDue::TYPE]);
        assert_eq!(used_receipt(&db, order).await.unwrap(), "first");
        assert_eq!(refunds(&db, order).await, ["second not_needed"]);
    }
    assert_eq!(db.count(BUFFERED).await, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn buffered_payment_is_refunded_once_no_instance_can_use_it(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for order in 0..=4 {
        shop.broker.settle(&payment(order, "a")).await;
        if order > 0 {
            shop.send(placed(order)).await;
        }
    }
    let listed = outbox_ok(&db, &["saga", "buffered", "--name", "checkout", "--key", "0", "--json"]).await.json();
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert_eq!(listed[0]["event_type"], Paid::TYPE);
    shop.send(OutOfStock { order: 1 }).await;
    assert_eq!(db.count(BUFFERED).await, 4);
    for (order, repair) in [(2, Repair::Abort), (3, Repair::Abandon)] {
        sagas::repair(&db.conn, &find(&db.conn, order).await, repair, AUDIT).await.unwrap();
    }
    db.until(BUFFERED, 2).await;
    advance_clock(&db.conn, 25 * HOUR).await.unwrap();
    db.until(BUFFERED, 1).await;
    // The event of the running instance gets a new deadline.
    let renewed = format!("{BUFFERED} WHERE deadline > (SELECT max(started_at) FROM outbox_consumer_sagas)");
    db.until(&renewed, 1).await;
    shop.send(StockReserved { order: 4 }).await;
    assert_eq!(sent(&db, 4).await, [ReserveStock::TYPE, Ship::TYPE]);
    assert_eq!(refunds(&db, 0).await, ["a no_instance"]);
    for order in 1..=3 {
        assert_eq!(refunds(&db, order).await, ["a not_needed"]);
    }
}

/// Delivers two payments at the same time as the event that begins the wait, each through another replica.
async fn race(db: &TestDb) {
    for (is_first_step, orders) in [(true, 0..15), (false, 15..30)] {
        let definition = if is_first_step { ship(pay(start(), "pay")) } else { saga() };
        let mut shop = Orchestrator::start(&db.connect_with(4).await, definition.clone()).await;
        let mut second = Orchestrator::start(&db.connect_with(4).await, definition.clone()).await;
        let mut third = Orchestrator::start(&db.connect_with(4).await, definition).await;
        for order in orders {
            let mut trigger = envelope(&placed(order));
            if !is_first_step {
                shop.broker.settle(&trigger).await;
                trigger = shop.reply(&StockReserved { order }).await;
            }
            let payments = [payment(order, "a"), payment(order, "b")];
            tokio::join!(
                shop.broker.settle(&trigger),
                second.broker.settle(&payments[0]),
                third.broker.settle(&payments[1])
            );
            db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
            let unused = if used_receipt(db, order).await.unwrap() == "a" { "b" } else { "a" };
            assert_eq!(refunds(db, order).await, [format!("{unused} not_needed")]);
        }
        for replica in [shop, second, third] {
            replica.stop().await;
        }
    }
    assert_eq!(db.count(BUFFERED).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn payments_race_with_the_start_and_the_previous_reply(db: TestDb) {
    race(&db).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn payments_race_under_repeatable_read() {
    let db = TestDb::new(Kind::Postgres).await;
    let name = db.texts("SELECT current_database()::text").await.remove(0);
    db.run(&format!("ALTER DATABASE {name} SET default_transaction_isolation = 'repeatable read'")).await;
    race(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn payment_that_races_with_a_deadline_is_either_used_or_refunded(db: TestDb) {
    let mut first = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
    let mut second = Orchestrator::start(&db.connect().await, ship(pay(start(), "pay"))).await;
    // Even orders race with the deadline of the step, and odd ones with that of the buffer.
    let event = |order: i32, is_start: bool| if is_start { envelope(&placed(order)) } else { payment(order, "a") };
    for order in 0..60 {
        first.broker.settle(&event(order, order % 2 == 0)).await;
    }
    advance_clock(&db.conn, 25 * HOUR).await.unwrap();
    within(async {
        while db.count("SELECT count(*) FROM outbox_consumer_sagas WHERE phase = 'compensated'").await == 0 {}
    })
    .await;
    for order in (0..60).rev() {
        second.broker.settle(&event(order, order % 2 != 0)).await;
    }
    for order in 0..60 {
        let is_used = find(&db.conn, order).await.progress.step() == "ship";
        assert_eq!(sent(&db, order).await, [if is_used { Ship::TYPE } else { RefundDue::TYPE }], "order {order}");
    }
    assert_eq!(db.count(BUFFERED).await, 0);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn other_tenant_can_neither_pay_nor_fill_the_buffer(db: TestDb) {
    let of = |tenant: &str, mut event: Envelope| {
        event.context.headers.insert(TENANT_HEADER.into(), tenant.into());
        event
    };
    let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
    for _ in 0..16 {
        shop.broker.settle(&of("other", payment(1, "a"))).await;
    }
    let excess = of("other", payment(1, "b"));
    shop.broker.settle(&excess).await;
    shop.broker.settle(&of("acme", payment(1, "own"))).await;
    assert_eq!(refunds(&db, 1).await, ["b buffer_full"]);
    shop.broker.settle(&of("acme", envelope(&placed(1)))).await;
    assert_eq!(used_receipt(&db, 1).await.unwrap(), "own");
    assert_eq!(refunds(&db, 1).await[1..], ["a other_tenant"; 16]);
    let headers = refund_column(&db, 1, "headers").await;
    assert!(headers.iter().all(|headers| headers[TENANT_HEADER] == "other"), "{headers:?}");
    assert_eq!(headers[0][CAUSATION_HEADER], excess.context.event_id.to_string());
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn buffered_payment_is_erased_with_its_aggregate_and_still_used(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
    let erased = payment(1, "a");
    let mut marker = Envelope::new("outbox.erased", 1, json!({}));
    marker.context.clone_from(&erased.context);
    marker.context.event_id = uuid::Uuid::now_v7();
    marker.context.aggregate_sequence = 2;
    for event in [erased, payment(2, "b"), marker] {
        shop.broker.settle(&event).await;
    }
    let stored = db.texts("SELECT CAST(envelope AS text) FROM outbox_consumer_saga_buffer ORDER BY saga_key").await;
    assert!(!stored[0].contains("Lovelace") && stored[1].contains("Lovelace"), "{stored:?}");
    shop.send(placed(1)).await;
    assert_eq!(used_receipt(&db, 1).await.unwrap(), "a");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn parked_payment_holds_only_the_deadline_of_its_instance(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
    let mut parked = payment(1, "a");
    parked.context.aggregate_sequence = 2;
    let mut malformed = payment(2, "b");
    malformed.payload = json!({});
    let mut missing = envelope(&Charge { order: 1, cents: 1 });
    missing.context.aggregate_id.clone_from(&parked.context.aggregate_id);
    for event in [envelope(&placed(1)), envelope(&placed(2)), parked, malformed] {
        shop.broker.settle(&event).await;
    }
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 1, "running pay stuck").await;
    wait_for(&db.conn, 2, "compensated pay").await;
    shop.broker.settle(&missing).await;
    wait_for(&db.conn, 1, "running ship").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rollback_or_panic_delays_a_refund_without_losing_it(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    for order in [1, 2] {
        shop.broker.settle(&payment(order, "a")).await;
    }
    shop.stop().await;
    let mut old = Orchestrator::start(&db.conn, ship(reserve(start()))).await;
    old.send(OutOfStock { order: 1 }).await;
    old.stop().await;
    advance_clock(&db.conn, 25 * HOUR).await.unwrap();

    let faulty =
        start().wait_for("pay", HOUR, |event: &Paid| event.order).read_only().on_unused(|event: Paid, reason| {
            assert_ne!(event.order, 1, "{}", event.payer);
            refund_due(event, reason)
        });
    let faulty = Orchestrator::start(&db.conn, ship(faulty)).await;
    db.until(&format!("{BUFFERED} WHERE last_error IS NULL"), 0).await;
    faulty.stop().await;
    assert_eq!(refunds(&db, 2).await, ["a no_instance"]);
    let error = sagas::buffered(&db.conn, None, None, 10).await.unwrap().remove(0).last_error.unwrap();
    assert!(error.contains("panic") && !error.contains("Lovelace"), "{error}");
    assert_eq!(admin::unstable::status(&db.conn).await.unwrap().sagas[0].overdue, 1);

    advance_clock(&db.conn, HOUR).await.unwrap();
    let _corrected = Orchestrator::start(&db.conn, saga()).await;
    db.until(BUFFERED, 0).await;
    assert_eq!(refunds(&db, 1).await, ["a not_needed"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_start_event_does_not_restart_a_deleted_instance_that_began_with_a_wait(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay").retention(HOUR))).await;
    for parked in [0, 1] {
        let mut event = envelope(&placed(1));
        event.context.occurred_at -= 48 * HOUR;
        shop.broker.settle(&event).await;
        assert_eq!(db.rows("outbox_consumer_parked").await, parked);
        db.run("DELETE FROM outbox_consumer_sagas WHERE saga_key = '1'").await;
    }
}

#[tokio::test]
async fn second_consumer_cannot_run_a_saga_that_waits() {
    let db = TestDb::new(Kind::Sqlite).await;
    Orchestrator::start(&db.conn, saga()).await.stop().await;
    let other = |name: &str| Consumer::builder(db.conn.clone(), name).saga(saga());
    let (_, closed) = Broker::new();
    let error = within(other("second").run(closed)).await.unwrap_err();
    assert!(error.to_string().contains("through consumer `shop`"), "{error}");
    let (_, closed) = Broker::new();
    within(other("renamed").stored_as("shop").run(closed)).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn saga_moves_once_its_consumer_has_dropped_the_types_or_is_removed(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(paid(1, "a")).await;
    shop.stop().await;
    let run = async |name: &str| {
        let (_, closed) = Broker::new();
        within(Consumer::builder(db.conn.clone(), name).saga(saga()).run(closed)).await
    };
    for event_type in [Paid::TYPE, Declined::TYPE] {
        let error = run("second").await.unwrap_err().to_string();
        assert!(error.contains("drop-type shop") && error.contains(event_type), "{error}");
        admin::unstable::drop_event_type(&db.conn, "shop", event_type, AUDIT).await.unwrap();
    }
    run("second").await.unwrap();
    assert_eq!(db.count(&format!("{BUFFERED} WHERE consumer_name = 'second'")).await, 1);
    assert!(run("shop").await.unwrap_err().to_string().contains("through consumer `second`"));

    admin::unstable::remove_consumer(&db.conn, "second", InboxPolicy::Delete, AUDIT).await.unwrap();
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    assert_eq!(used_receipt(&db, 1).await.unwrap(), "a");
}

#[tokio::test]
async fn payment_is_used_if_only_it_or_its_instance_has_a_tenant() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for (order, with_tenant) in [(1, 0), (2, 1)] {
        let mut events = [envelope(&placed(order)), payment(order, "a")];
        let event: &mut Envelope = &mut events[with_tenant];
        event.context.headers.insert(TENANT_HEADER.into(), "acme".into());
        for event in &events {
            shop.broker.settle(event).await;
        }
        shop.send(StockReserved { order }).await;
        assert_eq!(used_receipt(&db, order).await.unwrap(), "a");
    }
}

#[stage(extended)]
#[tokio::test]
async fn parked_payments_with_unknown_keys_hold_the_deadline() {
    for (count, version, reason) in [(1, 3, "is parked"), (257, 2, "too many events")] {
        let db = TestDb::new(Kind::Sqlite).await;
        let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
        shop.send(placed(count)).await;
        for order in 1..=count {
            let mut parked = payment(order, "a");
            parked.schema_version = version;
            parked.context.aggregate_sequence = 2;
            shop.broker.settle(&parked).await;
        }
        advance_clock(&db.conn, HOUR).await.unwrap();
        wait_for(&db.conn, count, "running pay stuck").await;
        assert!(find(&db.conn, count).await.progress.stuck_reason().unwrap().contains(reason));
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn parked_start_event_keeps_its_payment_in_the_buffer(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, ship(pay(start(), "pay"))).await;
    let mut parked = envelope(&placed(1));
    parked.context.aggregate_sequence = 2;
    let mut missing = envelope(&Charge { order: 1, cents: 1 });
    missing.context.aggregate_id.clone_from(&parked.context.aggregate_id);
    for event in [&parked, &payment(1, "a"), &payment(2, "b")] {
        shop.broker.settle(event).await;
    }
    advance_clock(&db.conn, 25 * HOUR).await.unwrap();
    db.until(&format!("{BUFFERED} WHERE last_error IS NULL"), 0).await;
    assert_eq!(refunds(&db, 2).await, ["b no_instance"]);
    let error = sagas::buffered(&db.conn, None, None, 10).await.unwrap().remove(0).last_error.unwrap();
    assert!(error.contains(&parked.context.event_id.to_string()), "{error}");
    // Another arrival must not expire the first payment either.
    shop.send(paid(1, "c")).await;
    shop.broker.settle(&missing).await;
    db.until(BUFFERED, 0).await;
    assert_eq!(used_receipt(&db, 1).await.unwrap(), "a");
    assert_eq!(refunds(&db, 1).await, ["c not_needed"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn key_cannot_be_erased_while_it_has_buffered_events(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(paid(1, "a")).await;
    let erase = || erasure::erase(&db.conn, "checkout", "1", AUDIT, EraseOptions::default());
    assert_error!(erase().await, Err(AdminError::InUse), "cannot erase saga");
    shop.send(placed(1)).await;
    shop.send(OutOfStock { order: 1 }).await;
    erase().await.unwrap();
}

#[tokio::test]
async fn saga_without_a_wait_uses_neither_keys_nor_the_buffer() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga::saga()).await;
    db.run("DROP TABLE outbox_consumer_saga_keys; DROP TABLE outbox_consumer_saga_buffer").await;
    shop.fail_refund(1).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE, Refund::TYPE]);
}
