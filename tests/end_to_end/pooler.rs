//! Through a pgbouncer in transaction mode, where a connection is another one from transaction to transaction.

use std::time::Duration;

use outbox_runtime::{Consumer, Delivery, LocalBus, Notifications, Notifier, Relay, Tx, TxPolicy, transact};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};

use crate::{
    fixtures,
    fixtures::{
        order::{Order, OrderEvent},
        payload::{Everything, Parcel, ParcelEvent},
    },
    relay::{patient, pending, quick, store_in_silence},
    support::{Failed, Kind, TestDb, pooler::Pooler, publisher::Recorder},
};

const PATIENCE: Duration = Duration::from_secs(30);

async fn behind_a_pooler(servers: u32) -> (TestDb, Pooler) {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let pooler = Pooler::in_transaction_mode(&db, servers);
    (db, pooler)
}

/// N4: it is said by name that notifications do not arrive, and polling delivers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n4_a_listener_that_hears_nothing_says_so_and_polling_delivers() {
    let (db, pooler) = behind_a_pooler(4).await;
    let pool = pooler.connect(&db, 4).await;
    let recorder = Recorder::new();
    let relay = quick(&pool, recorder.clone()).listen(true).start().await.unwrap();
    let mut status = relay.status();
    let reached = status.wait_for(|status| matches!(status.notifications, Notifications::NotArriving(_)));
    let silent = tokio::time::timeout(PATIENCE, reached).await.unwrap().unwrap().notifications.clone();
    assert!(
        matches!(&silent, Notifications::NotArriving(why) if why.contains("pgbouncer") && why.contains("listen_on")),
        "{silent:?}"
    );
    store_in_silence(&db, 1).await;
    tokio::time::timeout(PATIENCE, recorder.wait_for(1)).await.unwrap();
    relay.stop().await.unwrap();

    // A direct connection for listening alone mends it, and a notifier works through the pooler.
    let never = Duration::from_hours(1);
    let builder = quick(&pool, recorder.clone()).lease(never).poll(never, never).listen_on(db.conn.clone());
    let relay = builder.start().await.unwrap();
    let mut status = relay.status();
    let reached = status.wait_for(|status| status.notifications == Notifications::Working && status.caught_up);
    drop(tokio::time::timeout(PATIENCE, reached).await.unwrap().unwrap());
    let notifier = Notifier::start(&pool).unwrap();
    store_in_silence(&db, 2).await;
    Order::place(1).save(&pool).await.unwrap();
    tokio::time::timeout(PATIENCE, recorder.wait_for(3)).await.unwrap();
    notifier.status().wait_for(|status| status.sent == 1).await.unwrap();
    notifier.stop().await.unwrap();
    relay.stop().await.unwrap();
}

/// Whichever processes the pooler has, and gives out in turn: with two, connections that take turns met the same for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n4_a_pooler_of_any_size_is_seen() {
    for servers in [1, 2, 3, 5] {
        let (db, pooler) = behind_a_pooler(servers).await;
        // One is made when all others are taken.
        let pool = pooler.connect(&db, servers).await;
        let mut taken = Vec::new();
        for _ in 0..servers {
            taken.push(pool.begin().await.unwrap());
        }
        for tx in taken {
            tx.rollback().await.unwrap();
        }
        // The relay itself asks nothing of the pooler meanwhile.
        let relay = quick(&db.conn, Recorder::new()).listen_on(pooler.connect(&db, 4).await).start().await.unwrap();
        let mut status = relay.status();
        let reached = status.wait_for(|status| matches!(status.notifications, Notifications::NotArriving(_)));
        let silent = tokio::time::timeout(PATIENCE, reached).await.unwrap().unwrap().notifications.clone();
        assert!(
            matches!(&silent, Notifications::NotArriving(why) if why.contains("pgbouncer")),
            "{servers} server processes: {silent:?}"
        );
        relay.stop().await.unwrap();
    }
}

/// N8: saves, two relays and two consumers at once, each with more connections than the pooler has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n8_the_whole_line_runs_through_a_pooler() {
    const ORDERS: usize = 60;
    let (db, pooler) = behind_a_pooler(5).await;
    db.run("CREATE TABLE effects (consumer text, event_id uuid, cents bigint, PRIMARY KEY (consumer, event_id))").await;
    let bus = LocalBus::new(["billing", "loyalty"]).unwrap();
    let mut consumers = Vec::new();
    for name in ["billing", "loyalty"] {
        let pool = pooler.connect(&db, 4).await;
        let consumer = Consumer::builder(pool, name).on(async move |event: OrderEvent, delivery: Delivery, tx: &Tx| {
            let cents = match event {
                OrderEvent::OrderPlaced(placed) => placed.total_cents,
                OrderEvent::OrderRaised(raised) => raised.by_cents,
                OrderEvent::OrderPaid(_) => 0,
            };
            let id = delivery.event_id();
            tx.execute_unprepared(&format!("INSERT INTO effects VALUES ('{name}', '{id}', {cents})")).await?;
            Ok(())
        });
        let status = consumer.status();
        consumers.push((tokio::spawn(consumer.run(bus.source(name).unwrap())), status));
    }
    let relays = [
        patient(&pooler.connect(&db, 3).await, bus.clone()).start().await.unwrap(),
        patient(&pooler.connect(&db, 3).await, bus.clone()).start().await.unwrap(),
    ];
    let pool = pooler.connect(&db, 8).await;
    let write = |nth: usize| {
        let pool = pool.clone();
        async move {
            let id = Order::place(100).save(&pool).await.unwrap().id;
            transact(&pool, TxPolicy::default(), async |tx: &Tx| {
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
        futures_util::future::join_all((0..6).map(|of| tokio::spawn(write(nth * 6 + of))))
            .await
            .into_iter()
            .for_each(Result::unwrap);
    }
    for (_, status) in &mut consumers {
        let applied =
            tokio::time::timeout(PATIENCE, status.wait_for(|status| status.applied == 2 * ORDERS as u64)).await;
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
async fn n8_payloads_are_the_same_behind_a_pooler() {
    let (db, pooler) = behind_a_pooler(2).await;
    let pool = pooler.connect(&db, 2).await;
    let event = Everything { text: "{\"a\": 'b'}".into(), signed: i64::MIN, double: 0.1, ..Default::default() };
    let mut parcel = Parcel::of(event.clone());
    parcel.emit(event.clone());
    parcel.save(&pool).await.unwrap();
    let recorder = Recorder::new();
    let relay = Relay::builder(pool, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(PATIENCE, recorder.wait_for(2)).await.unwrap();
    relay.stop().await.unwrap();
    for row in db.log().await {
        assert!(matches!(&row.decode()[..], [ParcelEvent::Everything(read)] if *read == event));
    }
    for published in recorder.log() {
        assert_eq!(published.payload, serde_json::to_value(&event).unwrap());
    }
}
