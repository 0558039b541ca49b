//! The consumer's main loop: concurrency, competing instances, shutdown and cancellation.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::{ConsumerError, ConsumerState},
    transport::{ConsumerInfo, LagFuture, Source, SourceError},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, fast_retries, make_ledger, parked, until},
    wait::within,
};
use sea_orm::ConnectionTrait;
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

#[databases(sqlite, postgres, mariadb)]
async fn competing_instances_apply_each_event_once_in_order(db: TestDb) {
    make_ledger(&db.conn).await;
    let mut brokers = Vec::new();
    let mut runs = Vec::new();
    for _ in 0..2 {
        let consumer = Consumer::builder(db.connect().await, "billing").retries(fast_retries().max_attempts(20)).on(
            async |event: Added, delivery: Delivery, tx: &Tx| {
                let fails = delivery.aggregate_sequence() % 3 == 0 && delivery.attempt() == 1;
                add(event, delivery, tx).await?;
                if fails {
                    anyhow::bail!("first attempt failed");
                }
                Ok(())
            },
        );
        let status = consumer.status();
        let (broker, source) = Broker::new();
        runs.push((tokio::spawn(consumer.run(source)), status));
        brokers.push(broker);
    }
    let events: Vec<_> = (1..=10).flat_map(|sequence| ["a", "b", "c"].map(|id| event(id, sequence))).collect();
    for event in &events {
        for broker in &brokers {
            broker.deliver(event).await;
        }
    }
    for broker in &mut brokers {
        for _ in &events {
            broker.acknowledged().await;
        }
    }
    let (_, mut second) = runs.pop().expect("two instances");
    let (_, first) = runs.pop().expect("two instances");
    let mut first_seen = first.clone();
    within(async {
        loop {
            if first.borrow().applied + second.borrow().applied == 30 {
                break;
            }
            tokio::select! { changed = first_seen.changed() => changed, changed = second.changed() => changed }
                .expect("consumer stopped");
        }
    })
    .await;
    for aggregate in ["a", "b", "c"] {
        assert_eq!(effects(&db.conn, aggregate).await, (1..=10).collect::<Vec<_>>());
        assert!(parked(&db.conn, aggregate).await.is_empty());
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn aggregates_run_concurrently_and_keep_their_order(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Arc::new(Semaphore::new(0));
    let started = Arc::new(Mutex::new(Vec::new()));
    let handler_gate = Arc::clone(&gate);
    let log = Arc::clone(&started);
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(2).on(
        async move |_: Added, delivery: Delivery, _: &Tx| {
            log.lock().expect("log").push((delivery.aggregate_id().to_owned(), delivery.aggregate_sequence()));
            if delivery.aggregate_id() == "slow" {
                handler_gate.acquire().await?.forget();
            }
            Ok(())
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    if db.conn.get_database_backend() == sea_orm::DbBackend::Postgres {
        let slow_1 = event("slow", 1);
        let slow_2 = event("slow", 2);
        broker.deliver(&slow_1).await;
        broker.deliver(&slow_2).await;
        broker.settle(&event("quick", 1)).await;
        broker.settle(&event("quick", 2)).await;
        assert!(!started.lock().expect("log").contains(&("slow".into(), 2)), "one aggregate ran concurrently");
        gate.add_permits(2);
        assert_eq!(broker.acknowledged().await, slow_1.context.event_id);
        assert_eq!(broker.acknowledged().await, slow_2.context.event_id);
    } else {
        gate.add_permits(1);
        broker.settle(&event("slow", 1)).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn cancelled_consumer_loses_no_events(db: TestDb) {
    make_ledger(&db.conn).await;
    let one = event("a", 1);
    let (entered, inside) = oneshot::channel();
    let entered = Arc::new(Mutex::new(Some(entered)));
    let stuck =
        Consumer::builder(db.connect().await, "billing").on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            add(event, delivery, tx).await?;
            let entered = entered.lock().expect("entered").take();
            if let Some(entered) = entered {
                let _ = entered.send(());
            }
            std::future::pending().await
        });
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(stuck.run(source));
    broker.deliver(&one).await;
    within(inside).await.expect("handler did not start");
    run.abort();
    assert!(within(run).await.expect_err("aborted").is_cancelled());
    assert!(broker.no_more_acks(), "uncommitted event was acknowledged");

    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
    broker.settle(&one).await;
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn graceful_stop_finishes_only_in_flight_deliveries(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Arc::new(Semaphore::new(0));
    let handler_gate = Arc::clone(&gate);
    let (entered, inside) = oneshot::channel();
    let entered = Arc::new(Mutex::new(Some(entered)));
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            let entered = entered.lock().expect("entered").take();
            if let Some(entered) = entered {
                let _ = entered.send(());
            }
            handler_gate.acquire().await?.forget();
            add(event, delivery, tx).await
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let (stop, stopped) = oneshot::channel::<()>();
    let (confirm_stop, stop_confirmed) = oneshot::channel();
    let stopped = async move {
        let _ = stopped.await;
        let _ = confirm_stop.send(());
    };
    let open_gate = async move {
        stop_confirmed.await.expect("consumer did not observe the stop signal");
        gate.add_permits(5);
    };
    // In the same task, the gate cannot open before the consumer has acted on the signal.
    let run = tokio::spawn(async move { tokio::join!(consumer.run_until(source, stopped), open_gate).0 });
    let one = event("a", 1);
    let two = event("a", 2);
    broker.deliver(&one).await;
    broker.deliver(&two).await;
    within(inside).await.expect("handler did not start");
    assert!(status.borrow_and_update().health().ready);
    stop.send(()).expect("consumer dropped the stop signal");
    within(run).await.expect("task panicked").expect("consumer failed");
    assert_eq!(status.borrow().state(), ConsumerState::Stopped);
    assert_eq!(broker.acknowledged().await, one.context.event_id);
    assert!(broker.no_more_acks());
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unblocked_parked_events_are_applied_after_crash(db: TestDb) {
    make_ledger(&db.conn).await;
    let (entered, inside) = oneshot::channel();
    let entered = Arc::new(Mutex::new(Some(entered)));
    let consumer =
        Consumer::builder(db.connect().await, "billing").on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == 3 {
                let entered = entered.lock().expect("entered").take();
                if let Some(entered) = entered {
                    let _ = entered.send(());
                }
                return std::future::pending().await;
            }
            add(event, delivery, tx).await
        });
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    for sequence in [1, 3, 4, 2] {
        broker.settle(&event("a", sequence)).await;
    }
    within(inside).await.expect("handler did not start");
    run.abort();
    assert!(within(run).await.expect_err("aborted").is_cancelled());
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);

    let next = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = next.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(next.run(source));
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4]);
    assert!(parked(&db.conn, "a").await.is_empty());
}

struct FailingSource(u32);

impl Source for FailingSource {
    async fn next(&mut self) -> Result<Option<outbox_runtime::transport::Incoming>, SourceError> {
        self.0 += 1;
        if self.0 < 3 { Err(SourceError::unavailable("temporary")) } else { Err(SourceError::fatal("permanent")) }
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn source_errors_are_retried_unless_fatal(db: TestDb) {
    let run = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(FailingSource(0)));
    let result = within(run).await.expect("task panicked");
    assert!(matches!(result, Err(ConsumerError::Source(SourceError::Fatal { .. }))));
}

/// Checks at compile time that a returned consumer future can be spawned even if its handlers capture state.
#[allow(dead_code)]
fn audit(
    db: sea_orm::DatabaseConnection,
    source: impl Source + 'static,
) -> impl Future<Output = Result<(), ConsumerError>> + Send {
    let greeting = String::from("seen");
    let counter = Arc::new(Mutex::new(0));
    Consumer::builder(db, "audit")
        .on(add::<1>)
        .on(async |_: Added<2>, _: Delivery, _: &Tx| Ok(()))
        .on(async move |_: Added<3>, _: Delivery, tx: &Tx| {
            *counter.lock().expect("counter") += greeting.len();
            tx.execute_unprepared("SELECT 1").await?;
            "7".parse::<u32>()?;
            Ok(())
        })
        .run(source)
}
#[allow(dead_code)]
fn spawned(db: sea_orm::DatabaseConnection, source: outbox_runtime::testing::LocalSource) {
    tokio::spawn(audit(db, source));
}

/// Mainly a compile-time check that closure handlers keep the caller's async block `Send`.
#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_can_be_spawned_from_async_block(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .on(async |event: Added, delivery: Delivery, tx: &Tx| add(event, delivery, tx).await)
        .on(async |_: Added<2>, _: Delivery, _: &Tx| Ok(()));
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(async move { consumer.run(source).await });
    broker.settle(&event("a", 1)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");

    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .on(async |event: Added, delivery: Delivery, tx: &Tx| add(event, delivery, tx).await);
    let (mut broker, source) = Broker::new();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let run = tokio::spawn(async move { consumer.run_until(source, stopped).await });
    broker.settle(&event("a", 2)).await;
    drop(stop);
    within(run).await.expect("task panicked").expect("consumer failed");
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

/// One aggregate has many parked events, followed by more deliveries than the read-ahead limit.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn parked_backlog_does_not_starve_other_aggregates() {
    const PARKED: i64 = 700;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let conn = db.connect().await;
    let old = Consumer::builder(conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    broker.settle(&event_of("ledger.added", 2, "hot", 1)).await;
    broker.settle(&event("hot", 2)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         SELECT consumer_name, id, ordering_key, aggregate_type, aggregate_id, seq,
                envelope || jsonb_build_object('event_id', id, 'aggregate_sequence', seq), reason
         FROM outbox_consumer_parked, (SELECT seq, gen_random_uuid() AS id
         FROM generate_series(3, {PARKED}) AS seq) AS more
         WHERE aggregate_sequence = 2"
    ))
    .await;

    let (broker, source) = Broker::new();
    let new = Consumer::builder(conn, "billing").on(add::<2>);
    let mut status = new.status();
    tokio::spawn(new.run(source));
    let last = PARKED + 270;
    for sequence in PARKED + 1..=last {
        broker.deliver(&event("hot", sequence)).await;
    }
    broker.deliver(&event("cold", 1)).await;
    until(&mut status, |status| status.applied == u64::try_from(last + 1).unwrap()).await;
    assert_eq!(effects(&db.conn, "hot").await, (1..=last).collect::<Vec<_>>());
    let before =
        db.count("SELECT count(*) FROM ledger WHERE id < (SELECT id FROM ledger WHERE aggregate = 'cold')").await;
    assert!(before < PARKED, "{before} events were applied before the cold aggregate's event");
}

/// A cancelled statement would keep its connection after the shutdown.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn graceful_stop_waits_for_in_flight_query() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let lock = async || {
        let lock = db.begin().await;
        lock.execute_unprepared("LOCK TABLE outbox_consumer_parked IN ACCESS EXCLUSIVE MODE").await.unwrap();
        lock
    };
    // The watch waits for the lock too, but not on a connection of the application.
    let waiting = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock' AND query NOT LIKE '%watch_0%'";
    let conn = db.connect().await;
    let start = || {
        let (stop, stopped) = oneshot::channel::<()>();
        let (broker, source) = Broker::new();
        let consumer = Consumer::builder(conn.clone(), "billing").on(add::<1>);
        (stop, broker, tokio::spawn(consumer.run_until(source, stopped)))
    };
    let grace_period = Duration::from_millis(500);
    // Stop during startup.
    let locked = lock().await;
    let (stop, _broker, mut run) = start();
    db.until(waiting, 1).await;
    drop(stop);
    timeout(grace_period, &mut run).await.expect_err("consumer stopped before its query finished");
    locked.rollback().await.unwrap();
    within(run).await.expect("task panicked").expect("consumer failed");
    // Stop during a poll.
    let (stop, mut broker, mut run) = start();
    broker.settle(&event("a", 1)).await;
    let locked = lock().await;
    db.until(waiting, 1).await;
    drop(stop);
    timeout(grace_period, &mut run).await.expect_err("consumer stopped before its query finished");
    locked.rollback().await.unwrap();
    within(run).await.expect("task panicked").expect("consumer failed");
}
