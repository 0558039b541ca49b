//! Tests through pgbouncer in transaction mode, where each transaction may use a different server connection.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, Projection, Relay, Service, Tx,
    admin::{self, Rebuild, erasure::EraseOptions, repair::Audit},
    notify::{Notifications, Notifier},
    testing::LocalTransport,
    transact,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Failed, Kind, TestDb,
    fixtures::{
        self,
        order::{Order, OrderEvent},
        payload::{Everything, Parcel, ParcelEvent},
    },
    notify::{insert_without_notification, next_payload, subscribe},
    pooler::Pooler,
    proxy::Wiretap,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, Database, DbBackend, Statement, TransactionTrait as _};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn setup(servers: u32) -> (TestDb, Pooler) {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let pooler = Pooler::in_transaction_mode(&db, servers);
    (db, pooler)
}

/// The status names the pooler as the reason for missing notifications, and polling still delivers events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn listener_reports_pooler_and_falls_back_to_polling() {
    let (db, pooler) = setup(4).await;
    let pool = pooler.connect(&db, 4).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).listen(true).start().await.unwrap();
    let mut status = relay.status();
    let reached = status.wait_for(|status| matches!(status.notifications, Notifications::NotArriving(_)));
    let notifications = tokio::time::timeout(TIMEOUT, reached).await.unwrap().unwrap().notifications.clone();
    assert!(
        matches!(&notifications, Notifications::NotArriving(reason)
            if reason.contains("pgbouncer") && reason.contains("listen_on")),
        "{notifications:?}"
    );
    insert_without_notification(&db, 1).await;
    tokio::time::timeout(TIMEOUT, recorder.wait_for(1)).await.unwrap();
    relay.stop().await.unwrap();

    // A direct connection for the listener restores notifications. The notifier works through the pooler.
    let never = Duration::from_hours(1);
    let builder =
        fast_relay(&pool, recorder.clone()).lease(never).poll_interval(never, never).listen_on(db.conn.clone());
    let relay = builder.start().await.unwrap();
    let mut status = relay.status();
    let reached = status.wait_for(|status| status.notifications == Notifications::Working && status.caught_up);
    drop(tokio::time::timeout(TIMEOUT, reached).await.unwrap().unwrap());
    let mut notifications = subscribe(&db).await;
    let notifier = Notifier::start(&pool);
    insert_without_notification(&db, 2).await;
    Order::place(1).save(&pool).await.unwrap();
    tokio::time::timeout(TIMEOUT, recorder.wait_for(3)).await.unwrap();
    assert_eq!(next_payload(&mut notifications).await, "committed");
    notifier.stop().await;
    relay.stop().await.unwrap();
}

/// Detection must not depend on the pool size. With round-robin over two server connections, two alternating
/// clients each keep getting the same one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn pooler_of_any_size_is_detected() {
    for servers in [1, 2, 3, 5] {
        let (db, pooler) = setup(servers).await;
        // The pooler only opens a server connection when all others are busy.
        let pool = pooler.connect(&db, servers).await;
        let mut transactions = Vec::new();
        for _ in 0..servers {
            transactions.push(pool.begin().await.unwrap());
        }
        for tx in transactions {
            tx.rollback().await.unwrap();
        }
        // Only the listener uses the pooler, so other queries do not affect the rotation.
        let relay =
            fast_relay(&db.conn, Recorder::new()).listen_on(pooler.connect(&db, 4).await).start().await.unwrap();
        let mut status = relay.status();
        let reached = status.wait_for(|status| matches!(status.notifications, Notifications::NotArriving(_)));
        let notifications = tokio::time::timeout(TIMEOUT, reached).await.unwrap().unwrap().notifications.clone();
        assert!(
            matches!(&notifications, Notifications::NotArriving(reason) if reason.contains("pgbouncer")),
            "{servers} server processes: {notifications:?}"
        );
        relay.stop().await.unwrap();
    }
}

/// A pooler fails only some of the statements that are prepared outside a transaction, and background work retries
/// those. This therefore inspects the protocol instead.
#[databases(extended(postgres))]
async fn every_statement_is_prepared_in_a_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("CREATE TABLE totals (id bigint PRIMARY KEY)").await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = Database::connect(format!("{}&statement-cache-capacity=0", db.url_at(tap.address))).await.unwrap();
    let audit = Audit::new("ada", "a test");
    outbox_runtime::migrate(&pool).await.unwrap();
    let service = Service::builder(pool.clone())
        .consumer("mail", |mail| mail.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(())))
        .projection("totals", |totals| totals.table("totals").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(())));
    let service = within(service.start()).await.unwrap();

    let id = Order::place(1).save(&pool).await.unwrap().id;
    assert_eq!(Order::read(&pool, id).await.unwrap().id, id);
    assert_eq!(Order::history(&pool, id, None, 10).await.unwrap().entries.len(), 1);
    let event_id = db.log().await[0].event_id.parse().unwrap();
    assert_eq!(admin::wait_for_consumer(&pool, "mail", event_id, TIMEOUT).await.unwrap(), admin::Consumption::Applied);
    admin::wait_until_caught_up(&pool, "totals", TIMEOUT).await.unwrap();
    within(Rebuild::new("totals").run(&pool, audit)).await.unwrap();
    Projection::is_caught_up(&pool, "totals", TIMEOUT).await.unwrap();
    assert!(Projection::has_caught_up_once(&pool, "totals").await.unwrap());
    admin::unstable::status(&pool).await.unwrap();
    admin::unstable::examine(&pool).await.unwrap();
    admin::erasure::erase(&pool, "unknown", "1", audit, EraseOptions::default()).await.unwrap_err();
    within(service.stop()).await.unwrap();

    // The application's own query shows that the proxy detects such statements.
    pool.query_one_raw(Statement::from_string(DbBackend::Postgres, "SELECT 'own'")).await.unwrap();
    assert_eq!(Vec::from_iter(tap.prepared_outside_transactions()), ["SELECT 'own'"]);
}

/// Writers, two relays and two consumers together use more connections than the pooler has.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn pipeline_works_through_pooler() {
    const ORDERS: usize = 60;
    let (db, pooler) = setup(5).await;
    db.run("CREATE TABLE effects (consumer text, event_id uuid, cents bigint, PRIMARY KEY (consumer, event_id))").await;
    let transport = LocalTransport::new(["billing", "loyalty"]).unwrap();
    let mut consumers = Vec::new();
    for name in ["billing", "loyalty"] {
        let pool = pooler.connect(&db, 4).await;
        let consumer = Consumer::builder(pool, name).batch_size(16).on(
            async move |event: OrderEvent, delivery: Delivery, tx: &Tx| {
                let cents = match event {
                    OrderEvent::OrderPlaced(placed) => placed.total_cents,
                    OrderEvent::OrderRaised(raised) => raised.by_cents,
                    OrderEvent::OrderPaid(_) => 0,
                };
                let id = delivery.event_id();
                tx.execute_unprepared(&format!("INSERT INTO effects VALUES ('{name}', '{id}', {cents})")).await?;
                Ok(())
            },
        );
        let status = consumer.status();
        consumers.push((tokio::spawn(consumer.run(transport.source(name).unwrap())), status));
    }
    let relays = [
        long_lease_relay(&pooler.connect(&db, 3).await, transport.clone()).start().await.unwrap(),
        long_lease_relay(&pooler.connect(&db, 3).await, transport.clone()).start().await.unwrap(),
    ];
    let pool = pooler.connect(&db, 8).await;
    let write = |nth: usize| {
        let pool = pool.clone();
        async move {
            let id = Order::place(100).save(&pool).await.unwrap().id;
            transact(&pool, async |tx: &Tx| {
                let mut order = Order::load(tx, id).await?;
                order.raise(i64::try_from(nth).unwrap());
                order.save(tx).await?;
                Ok::<_, Failed>(())
            })
            .await
            .unwrap();
        }
    };
    for nth in 0..ORDERS / 6 {
        futures_util::future::join_all((0..6).map(|offset| tokio::spawn(write(nth * 6 + offset))))
            .await
            .into_iter()
            .for_each(Result::unwrap);
    }
    for (_, status) in &mut consumers {
        let applied =
            tokio::time::timeout(TIMEOUT, status.wait_for(|status| status.applied == 2 * ORDERS as u64)).await;
        drop(applied.unwrap().unwrap());
    }
    for relay in relays {
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
        assert_eq!(relay.status().borrow().last_error, None);
        relay.stop().await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
    let sum = (0..ORDERS).sum::<usize>() + ORDERS * 100;
    assert_eq!(db.count("SELECT CAST(sum(cents) AS bigint) FROM effects").await, 2 * i64::try_from(sum).unwrap());
    for (task, _) in consumers {
        task.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn payloads_round_trip_through_pooler() {
    let (db, pooler) = setup(2).await;
    let pool = pooler.connect(&db, 2).await;
    let event = Everything { text: "{\"a\": 'b'}".into(), signed: i64::MIN, double: 0.1, ..Default::default() };
    let mut parcel = Parcel::of(event.clone());
    parcel.emit(event.clone());
    parcel.save(&pool).await.unwrap();
    let recorder = Recorder::new();
    let relay = Relay::builder(pool, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(TIMEOUT, recorder.wait_for(2)).await.unwrap();
    relay.stop().await.unwrap();
    for row in db.log().await {
        assert!(matches!(&row.decode()[..], [ParcelEvent::Everything(read)] if *read == event));
    }
    for published in recorder.log() {
        assert_eq!(published.payload, serde_json::to_value(&event).unwrap());
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn missing_settings_cause_errors_that_name_the_remedy() {
    // A failed client can take the server connection with it, so each case has its own pooler.
    for case in ["migrate", "relay", "save"] {
        let (db, pooler) = setup(1).await;
        let url = db.url_at(pooler.address());
        // Every client numbers its statements from 1, and the only server connection keeps these.
        let other = Database::connect(url.as_str()).await.unwrap();
        let tx = other.begin().await.unwrap();
        for number in 0..50 {
            tx.query_one_raw(Statement::from_string(DbBackend::Postgres, format!("SELECT {number}"))).await.unwrap();
        }
        tx.commit().await.unwrap();
        let pool = Database::connect(url.as_str()).await.unwrap();
        let error: anyhow::Error = match case {
            "migrate" => outbox_runtime::migrate(&pool).await.unwrap_err().into(),
            "relay" => Relay::builder(pool, Recorder::new()).start().await.map(drop).unwrap_err().into(),
            _ => Order::place(1).save(&pool).await.map(drop).unwrap_err().into(),
        };
        let message = format!("{error:#}");
        assert!(message.contains("max_prepared_statements") && message.contains("statement-cache"), "{message}");
    }

    let (db, pooler) = setup(1).await;
    let url = db.url_at(pooler.address());
    let refused = Database::connect(format!("{url}&options[jit]=off")).await.unwrap_err();
    let message = outbox_runtime::StoreError::from(refused).to_string();
    assert!(message.contains("ignore_startup_parameters"), "{message}");
}
