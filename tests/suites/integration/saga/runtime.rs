//! Sagas in a consumer: atomicity, races, starts, deployments and retention.

use std::{sync::OnceLock, time::Duration};

use checkout::{
    events::*,
    payments::Payment,
    shop::{self, Checkout},
    warehouse::Reservation,
};
use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, MigrateOptions, ServiceBuilder,
    admin::{
        repair::{self, Reason, Target},
        sagas,
    },
    consumer::ConsumerError,
    event::{CAUSATION_HEADER, CORRELATION_HEADER},
    in_reply_to,
    prelude::*,
    replay::{Replay, Selection},
    saga::{Repair, Saga},
    testing::LocalTransport,
    transport::StartFrom,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, RETRY, TestDb,
    cli::outbox_ok,
    consumer::{Broker, until},
    relay::fast_relay,
    saga::{HOUR, Orchestrator, builder, charged, envelope, find, placed, saga, sent, wait_for},
    test_service::deploy,
    wait::within,
};

const INSTANCES: &str = "SELECT count(*) FROM outbox_consumer_sagas";

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_starts_create_one_instance_and_one_command(db: TestDb) {
    let mut first = Orchestrator::start(&db.conn, saga()).await;
    let mut second = Orchestrator::start(&db.connect().await, saga()).await;
    assert_eq!((db.count(INSTANCES).await, db.rows("outbox_consumer_saga_definitions").await), (0, 1));
    for order in 1..=40 {
        tokio::join!(first.send(placed(order)), second.send(placed(order)));
    }
    assert_eq!(db.count(INSTANCES).await, 40);
    assert_eq!(db.stored("outbox_consumer_processed").await, [80, 40, 40, 40]);
    let statuses = [*first.status.borrow(), *second.status.borrow()];
    assert_eq!(statuses.map(|status| status.parked), [0, 0]);
    assert_eq!(statuses[0].unhandled + statuses[1].unhandled, 40);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn either_the_reply_or_the_timeout_wins(db: TestDb) {
    const ORDERS: i32 = 60;
    let mut first = Orchestrator::start(&db.conn, saga()).await;
    let mut second = Orchestrator::start(&db.connect().await, saga()).await;
    for order in 1..=ORDERS {
        first.send(placed(order)).await;
    }
    first.send(StockReserved { order: ORDERS }).await;
    db.run("UPDATE outbox_consumer_sagas SET deadline = started_at WHERE step = 'reserve'").await;
    // Start replying as soon as the timers of either consumer start to work through the deadlines.
    within(async {
        while db.count("SELECT count(*) FROM outbox_consumer_sagas WHERE phase = 'compensating'").await == 0 {}
    })
    .await;
    for order in (1..ORDERS).rev() {
        second.send(StockReserved { order }).await;
    }
    let mut outcomes = std::collections::BTreeSet::new();
    for order in 1..=ORDERS {
        let sent = sent(&db, order).await;
        let progress = find(&db.conn, order).await.progress;
        let expected = if progress.cause().is_some() { ReleaseStock::TYPE } else { Charge::TYPE };
        assert_eq!(sent, [ReserveStock::TYPE, expected], "order {order}");
        let changes = progress.history().iter().filter(|entry| !entry.description().starts_with("unhandled"));
        assert_eq!(changes.count(), 2, "order {order}");
        outcomes.insert(expected);
    }
    assert_eq!(outcomes.len(), 2);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn failed_transition_rolls_back_state_deadline_and_inbox(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(placed(2)).await;
    let before = find(&db.conn, 1).await;
    // The last write of each transition fails.
    db.run("ALTER TABLE outbox_pending RENAME TO unavailable").await;
    shop.send(StockReserved { order: 1 }).await;
    shop.send(placed(3)).await;
    until(&mut shop.status, |status| status.quarantined == 2).await;
    assert_eq!(find(&db.conn, 1).await, before);
    db.run("UPDATE outbox_consumer_sagas SET deadline = started_at WHERE saga_key = '2'").await;
    wait_for(&db.conn, 2, "running reserve stuck").await;
    db.run("ALTER TABLE unavailable RENAME TO outbox_pending").await;
    assert_eq!((db.count(INSTANCES).await, db.stored("outbox_consumer_processed").await), (2, [2; 4]));

    repair::retry_all(&db.conn, Target::Consumer("shop"), &repair::RepairFilter::default(), RETRY).await.unwrap();
    advance_clock(&db.conn, Duration::from_mins(1)).await.unwrap();
    until(&mut shop.status, |status| status.applied == 4).await;
    wait_for(&db.conn, 2, "compensating reserve").await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE]);
    assert_eq!(sent(&db, 2).await, [ReserveStock::TYPE, ReleaseStock::TYPE]);
    assert_eq!(sent(&db, 3).await, [ReserveStock::TYPE]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn events_before_the_start_create_no_instance_even_in_a_replay(db: TestDb) {
    let define = |name: &str, start| Consumer::builder(db.conn.clone(), name).saga(saga()).start_from(start);
    shop::place(&db.conn, 1, 1, 100).await.unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    let (_, closed) = Broker::new();
    within(define("shop", StartFrom::At(Utc::now())).run(closed)).await.unwrap();
    shop::place(&db.conn, 2, 1, 100).await.unwrap();

    // Neither a restart nor another name moves the start.
    let transport = LocalTransport::new(["shop"]).unwrap();
    let consumer = define("shop", StartFrom::At(Utc::now()));
    let mut status = consumer.status();
    let service = ServiceBuilder::default()
        .add_relay(fast_relay(&db.conn, transport.clone()))
        .add_consumer(consumer, transport.source("shop").unwrap())
        .start()
        .await
        .unwrap();
    until(&mut status, |status| (status.applied, status.unhandled, status.before_start) == (1, 1, 1)).await;
    service.stop().await.unwrap();
    let transport = LocalTransport::new(["shop"]).unwrap();
    let renamed = define("renamed", StartFrom::Beginning).stored_as("shop");
    let renamed = renamed.start(transport.source("shop").unwrap()).await.unwrap();
    let outcome = within(Replay::publish(db.conn.clone(), Selection::of("purchase"), transport.clone()).run()).await;
    assert_eq!(outcome.unwrap().sent, 2);
    until(&mut renamed.status(), |status| status.before_start + status.duplicates == 2).await;
    renamed.stop().await.unwrap();

    assert_eq!(db.count(INSTANCES).await, 1);
    assert_eq!((sent(&db, 1).await.len(), sent(&db, 2).await.len()), (0, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn fixed_start_is_inclusive(db: TestDb) {
    let at = "2026-01-31T12:00:00.000500Z".parse().unwrap();
    let (mut broker, source) = Broker::new();
    let consumer = Consumer::builder(db.conn.clone(), "shop").saga(saga()).start_from(StartFrom::At(at));
    let _consumer = consumer.start(source).await.unwrap();
    for (order, offset) in [(1, -1), (2, 0)] {
        let mut event = envelope(&placed(order));
        event.context.occurred_at = at + TimeDelta::microseconds(offset);
        broker.settle(&event).await;
    }
    assert_eq!(db.texts("SELECT aggregate_id FROM outbox_events").await, ["2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn release_without_the_saga_parks_its_start_event(db: TestDb) {
    let shop = || Consumer::builder(db.conn.clone(), "shop").upgrade_retry_interval(HOUR);
    let (mut broker, source) = Broker::new();
    let (_broker, idle) = Broker::new();
    let old = shop().on(async |_: Charged, _: Delivery, _: &Tx| Ok(())).start(source).await.unwrap();
    let new = shop().saga(saga()).start(idle).await.unwrap();
    broker.settle(&envelope(&placed(1))).await;
    assert_eq!(old.status().borrow().parked, 1);
    old.stop().await.unwrap();
    until(&mut new.status(), |status| status.applied == 1).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE]);
}

/// A later release of [`Checkout`].
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "checkout.state", version = 2)]
#[changed(in = 2, renamed(cents => total))]
struct NewCheckout {
    order: i32,
    total: i64,
}

/// Returns a saga with the newer state, whose first step has the given name.
fn new_release(step: &'static str) -> Saga {
    Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| (event.order, NewCheckout { order: event.order, total: event.cents }))
        .step(step, HOUR, |state| ReserveStock { order: state.order, discs: 1 })
        .done_on(|event: &StockReserved| event.order)
        .compensate(HOUR, |state| ReleaseStock { order: state.order })
        .compensation_done_on(|event: &StockReleased| event.order)
        .step("charge", HOUR, |state| Charge { order: state.order, cents: state.total })
        .done_on(|event: &Charged| event.order)
        .irreversible()
        .build()
        .unwrap()
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn old_release_waits_for_a_newer_state_or_an_unknown_step(db: TestDb) {
    let mut new = Orchestrator::start(&db.conn, new_release("reserve")).await;
    new.send(placed(1)).await;
    new.send(placed(2)).await;
    new.stop().await;
    let mut renamed = Orchestrator::start(&db.conn, new_release("hold")).await;
    renamed.send(placed(3)).await;
    renamed.stop().await;

    advance_clock(&db.conn, Duration::from_secs(3_570)).await.unwrap();
    let mut old = Orchestrator::start(&db.conn, saga()).await;
    old.send(placed(4)).await;
    old.send(StockReserved { order: 1 }).await;
    // The old release knows this reply, but as the reply to another step.
    old.send(StockReserved { order: 3 }).await;
    let parked = repair::list(&db.conn, Target::Consumer("shop"), None, 10).await.unwrap();
    assert_eq!(parked.iter().map(|event| &event.reason).collect::<Vec<_>>(), [&Reason::NewerVersion; 2]);
    db.run("UPDATE outbox_consumer_sagas SET deadline = started_at WHERE saga_key IN ('1', '2', '3')").await;
    // The timeout must not overtake the parked reply.
    wait_for(&db.conn, 1, "running reserve stuck").await;
    assert!(find(&db.conn, 1).await.progress.stuck_reason().unwrap().contains("is parked"));
    for (order, reason) in [(2, "version 2 is newer"), (3, "step `hold`")] {
        wait_for(&db.conn, order, if order == 2 { "running reserve stuck" } else { "running hold stuck" }).await;
        let instance = find(&db.conn, order).await;
        assert!(instance.progress.stuck_reason().unwrap().contains(reason), "{instance:?}");
        assert!(instance.deadline.is_some());
        let shown = outbox_ok(&db, &["saga", "show", "checkout", &order.to_string()]).await.stdout;
        assert!(shown.contains(reason), "{shown}");
    }
    // A repair that this release cannot carry out must not block another.
    for repair in [Repair::Retry, Repair::Resolve] {
        let audit = repair::Audit::new("ada", "the step was removed");
        sagas::repair(&db.conn, &find(&db.conn, 3).await, repair, audit).await.unwrap();
    }
    old.stop().await;

    let mut new = Orchestrator::start(&db.conn, new_release("reserve")).await;
    advance_clock(&db.conn, Duration::from_mins(1)).await.unwrap();
    wait_for(&db.conn, 1, "running charge").await;
    wait_for(&db.conn, 2, "compensating reserve").await;
    // The state that the old release wrote is upcast.
    new.send(StockReserved { order: 4 }).await;
    let sql = "SELECT CAST(payload AS text) FROM outbox_events WHERE aggregate_id = '4' AND aggregate_sequence = 2";
    assert!(db.texts(sql).await[0].contains("4200"));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn panic_or_corrupt_record_at_a_deadline_affects_only_that_instance(db: TestDb) {
    let saga = Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| (event.order, Checkout::from(event)))
        .step("reserve", HOUR, |state| ReserveStock { order: state.order, discs: 1 })
        .done_on(|event: &StockReserved| event.order)
        .compensate(HOUR, |state| {
            assert_ne!(state.order, 1, "unlucky");
            ReleaseStock { order: state.order }
        })
        .compensation_done_on(|event: &StockReleased| event.order);
    let mut shop = Orchestrator::start(&db.conn, saga.build().unwrap()).await;
    for order in 1..=3 {
        shop.send(placed(order)).await;
    }
    db.run("UPDATE outbox_consumer_sagas SET record = '{' WHERE saga_key = '2'").await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 3, "compensating reserve").await;
    wait_for(&db.conn, 1, "running reserve stuck").await;
    assert!(find(&db.conn, 1).await.progress.stuck_reason().unwrap().contains("unlucky"));
    db.until("SELECT count(*) FROM outbox_consumer_sagas WHERE stuck_reason LIKE '%cannot be decoded%'", 1).await;
    let listed = outbox_ok(&db, &["saga", "list", "--json"]).await.stdout;
    assert!(listed.contains("cannot be decoded") && !listed.contains("unlucky"), "{listed}");
    // One corrupt row must not hide the others from an operator.
    let mut stuck = sagas::SagaFilter::default();
    stuck.stuck = true;
    assert_eq!(sagas::list(&db.conn, &stuck, 10).await.unwrap().len(), 2);
    shop.stop().await;

    // The timeout is not forgotten, so a corrected release compensates the instance.
    let _corrected = Orchestrator::start(&db.conn, builder().build().unwrap()).await;
    advance_clock(&db.conn, Duration::from_mins(1)).await.unwrap();
    wait_for(&db.conn, 1, "compensating reserve").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn retention_deletes_only_finished_instances_and_rejects_their_start_events(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, builder().retention(24 * HOUR).build().unwrap()).await;
    shop.fail_refund(1).await;
    for order in [2, 3] {
        shop.send(placed(order)).await;
        shop.send(OutOfStock { order }).await;
        advance_clock(&db.conn, 13 * HOUR).await.unwrap();
    }
    db.until(INSTANCES, 2).await;
    assert_eq!(db.texts("SELECT saga_key FROM outbox_consumer_sagas ORDER BY saga_key").await, ["1", "3"]);
    assert_eq!(db.texts("SELECT saga_name FROM outbox_consumer_saga_definitions").await, ["checkout"]);

    let mut late = envelope(&placed(2));
    late.context.occurred_at = Utc::now() - 26 * HOUR;
    shop.broker.settle(&late).await;
    assert_eq!(shop.status.borrow().quarantined, 1);
    assert_eq!((db.count(INSTANCES).await, sent(&db, 2).await.len()), (2, 2));
    // A new event can reuse the key.
    shop.send(placed(2)).await;
    assert_eq!(sent(&db, 2).await, [ReserveStock::TYPE, CheckoutCancelled::TYPE, ReserveStock::TYPE]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn removing_the_retention_does_not_restart_a_deleted_instance(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, builder().retention(HOUR).build().unwrap()).await;
    shop.send(placed(1)).await;
    shop.send(OutOfStock { order: 1 }).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    db.until(INSTANCES, 0).await;
    shop.stop().await;

    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    let mut late = envelope(&placed(1));
    late.context.occurred_at = Utc::now() - 2 * HOUR;
    shop.broker.settle(&late).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, CheckoutCancelled::TYPE]);
    assert_eq!(shop.status.borrow().quarantined, 1);
}

/// The second saga would ignore every start event whose key the first has used.
#[databases(sqlite, extended(postgres, mariadb))]
async fn another_consumer_can_run_a_saga_but_not_reuse_its_name(db: TestDb) {
    Orchestrator::start(&db.conn, saga()).await.stop().await;
    let run = async |name: &str, saga: Saga| {
        let (_, closed) = Broker::new();
        within(Consumer::builder(db.conn.clone(), name).saga(saga).run(closed)).await
    };
    let other = || {
        Saga::builder("checkout")
            .starts_on(|event: PurchasePlaced| (event.order, Checkout::from(event)))
            .step("collect", HOUR, |state| Ship { order: state.order })
            .done_on(|event: &Shipped| event.order)
            .irreversible()
            .build()
            .unwrap()
    };
    let error = run("returns", other()).await.unwrap_err();
    assert!(error.to_string().contains("consumer `shop`"), "{error}");
    run("replies", saga()).await.unwrap();
    // A deployment of either consumer can replace every step.
    run("replies", other()).await.unwrap();
    run("shop", saga()).await.unwrap();
}

#[stage(extended)]
#[tokio::test]
async fn failing_retention_does_not_stop_timeouts() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("CREATE TRIGGER denied BEFORE DELETE ON outbox_consumer_sagas BEGIN SELECT RAISE(ABORT, 'denied'); END")
        .await;
    let mut shop = Orchestrator::start(&db.conn, builder().retention(HOUR / 2).build().unwrap()).await;
    shop.send(placed(1)).await;
    shop.send(placed(2)).await;
    shop.send(OutOfStock { order: 2 }).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 1, "compensating reserve").await;
}

#[stage(extended)]
#[tokio::test]
async fn correlation_id_continues_across_replies_and_timeouts() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    let mut start = envelope(&placed(1));
    start.context.headers.insert(CORRELATION_HEADER.into(), "request-17".into());
    shop.broker.settle(&start).await;
    // This reply has no correlation ID, as if a webhook had produced it.
    let reply = shop.reply(&StockReserved { order: 1 }).await;
    shop.broker.settle(&reply).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 1, "compensating charge").await;
    let header = async |name| {
        db.texts(&format!("SELECT headers ->> '{name}' FROM outbox_events ORDER BY aggregate_sequence")).await
    };
    assert_eq!(header(CORRELATION_HEADER).await, ["request-17"; 3]);
    assert_eq!(
        header(CAUSATION_HEADER).await,
        [&start, &reply, &reply].map(|event| event.context.event_id.to_string())
    );
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn trace_continues_across_replies_and_timeouts() {
    use opentelemetry::trace::TracerProvider as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
    let provider = opentelemetry_sdk::trace::SdkTracerProvider::builder().build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    let mut start = envelope(&placed(1));
    start.context.headers.insert("traceparent".into(), format!("00-{TRACE_ID}-b7ad6b7169203331-01"));
    shop.broker.settle(&start).await;
    shop.send(StockReserved { order: 1 }).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 1, "compensating charge").await;
    assert_eq!(db.texts("SELECT substr(headers ->> 'traceparent', 4, 32) FROM outbox_events").await, [TRACE_ID; 3]);
}

#[tokio::test]
async fn invalid_key_quarantines_a_start_but_not_a_reply() {
    let db = TestDb::new(Kind::Sqlite).await;
    let saga = Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| ("", Checkout::from(event)))
        .step("charge", HOUR, |state| Charge { order: state.order, cents: 1 })
        .done_on(|_: &Charged| "")
        .irreversible();
    let mut shop = Orchestrator::start(&db.conn, saga.build().unwrap()).await;
    shop.send(placed(1)).await;
    shop.send(charged(1)).await;
    let status = *shop.status.borrow();
    assert_eq!((status.quarantined, status.unhandled, db.count(INSTANCES).await), (1, 1, 0));
}

#[tokio::test]
async fn participant_replies_through_a_chain_of_events_or_from_another_transaction() {
    static CHARGE: OnceLock<uuid::Uuid> = OnceLock::new();
    async fn reserve(ReserveStock { order, .. }: ReserveStock, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        // Any event type serves as the link in the chain.
        Reservation::append(tx, order, StockReleased { order }).await?;
        Ok(())
    }
    async fn confirm(StockReleased { order }: StockReleased, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        Reservation::append(tx, order, StockReserved { order }).await?;
        Ok(())
    }
    let db = TestDb::new(Kind::Sqlite).await;
    let participant = Consumer::builder(db.conn.clone(), "participant").on(reserve).on(confirm);
    let participant = participant.on(async |_: Charge, delivery: Delivery, _: &Tx| {
        CHARGE.set(delivery.saga_command().unwrap()).unwrap();
        Ok(())
    });
    let app = deploy(&db, [Consumer::builder(db.conn.clone(), "shop").saga(saga()), participant]).await.unwrap();
    shop::place(&db.conn, 1, 1, 100).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(find(&db.conn, 1).await.progress.step(), "charge");

    let webhook = transact(&db.conn, async move |tx: &Tx| {
        Payment::append(tx, 1, charged(1)).await?;
        Ok::<_, sea_orm::DbErr>(())
    });
    in_reply_to(*CHARGE.get().unwrap(), webhook).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE]);
}

#[tokio::test]
async fn projection_with_a_saga_is_refused() {
    let db = TestDb::new(Kind::Sqlite).await;
    let projection: ConsumerBuilder =
        Projection::builder(db.conn.clone(), "shop").unmanaged_tables().order_by_aggregate().into();
    let error = within(projection.saga(saga()).run(Broker::new().1)).await.unwrap_err();
    assert!(matches!(&error, ConsumerError::InvalidConfig(text) if text.contains("use a consumer")), "{error}");
}

#[tokio::test]
async fn startup_fails_without_an_outbox_or_with_a_repeated_saga() {
    let db = TestDb::empty(Kind::Sqlite).await;
    MigrateOptions::default().inbox_only().run(&db.conn).await.unwrap();
    let consumer = || Consumer::builder(db.conn.clone(), "shop").saga(saga());
    let error = consumer().run(Broker::new().1).await.unwrap_err();
    assert!(error.to_string().contains("outbox tables"), "{error}");
    let error = consumer().saga(saga()).run(Broker::new().1).await.unwrap_err();
    assert!(matches!(error, ConsumerError::InvalidConfig(_)), "{error}");
}
