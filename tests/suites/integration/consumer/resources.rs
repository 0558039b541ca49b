//! Limits on a consumer's connections and memory.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, Tx, TxError,
    aggregate::{SaveError, TxPolicy, transact_with},
    consumer::Obstacle,
    transport::{ConsumerInfo, Incoming, LagFuture, Source, SourceError},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger, shop::Gate, until},
    wait::within,
};
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DbErr, TransactionTrait as _, sqlx::sqlite::SqliteJournalMode,
};
use tracing_subscriber::util::SubscriberInitExt as _;

/// First attempts fail, so that retries compete for connections too.
#[databases(extended(sqlite, postgres, mariadb))]
async fn consumers_sharing_a_pool_leave_a_connection_free(db: TestDb) {
    let pool = db.connect_with(4).await;
    let mut running = Vec::new();
    for name in ["billing", "loyalty"] {
        let handler_pool = pool.clone();
        let consumer = Consumer::builder(pool.clone(), name).retries(fast_retries()).on(
            async move |_: Added, delivery: Delivery, _: &Tx| {
                if delivery.attempt() == 1 && delivery.aggregate_key::<i64, _>()? == 0 {
                    // On SQLite, heartbeats now wait for this transaction.
                    tokio::time::sleep(Duration::from_millis(1_500)).await;
                }
                handler_pool.execute_unprepared("SELECT 1").await?;
                if delivery.attempt() == 1 {
                    anyhow::bail!("first attempt failed");
                }
                Ok(())
            },
        );
        let (broker, source) = Broker::new();
        for aggregate in 0..25 {
            broker.deliver(&event(&aggregate.to_string(), 1)).await;
        }
        running.push((broker, consumer.status()));
        tokio::spawn(consumer.run(source));
    }
    for (_, status) in &mut running {
        assert_eq!(until(status, |status| status.applied == 25).await.failures, 25);
    }
}

/// Returns a pool of three connections whose writers wait for the lock for longer than a test may take.
async fn patient_sqlite_pool(db: &TestDb, acquire_timeout: Duration) -> sea_orm::DatabaseConnection {
    let mut options = ConnectOptions::new(db.url.as_str());
    options.max_connections(3).acquire_timeout(acquire_timeout).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_mins(10))
    });
    Database::connect(options).await.unwrap()
}

async fn take_write_lock(pool: sea_orm::DatabaseConnection) -> Result<(), SaveError> {
    transact_with(&pool, TxPolicy::default().max_attempts(1), async |_: &Tx| Ok(())).await
}

/// Either the heartbeats or the application's transactions would be enough to fill the pool.
#[databases(extended(sqlite))]
async fn writers_waiting_for_a_handler_leave_a_connection_free(db: TestDb) {
    let pool = patient_sqlite_pool(&db, Duration::from_secs(15)).await;
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
    let mut running = Vec::new();
    for name in ["billing", "loyalty", "search"] {
        let gate = gate.clone();
        let consumer = Consumer::builder(pool.clone(), name).on(async move |_: Added, delivery: Delivery, _: &Tx| {
            gate.pass(&delivery).await;
            Ok(())
        });
        let status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        running.push((broker, status));
    }
    let (broker, status) = &mut running[0];
    broker.deliver(&event("a", 2)).await;
    gate.wait_for_arrivals(1).await;
    let writers: Vec<_> = (0..4).map(|_| tokio::spawn(take_write_lock(pool.clone()))).collect();
    // Let a heartbeat of each consumer become due.
    tokio::time::sleep(Duration::from_secs(3)).await;

    let read = pool.execute_unprepared("SELECT 1").await;
    gate.open();
    read.unwrap();
    for writer in writers {
        within(writer).await.unwrap().unwrap();
    }
    assert_eq!(until(status, |status| status.applied == 2).await.failures, 0);
}

#[databases(extended(sqlite))]
async fn writer_without_a_connection_fails_after_the_acquire_timeout(db: TestDb) {
    let pool = patient_sqlite_pool(&db, Duration::from_secs(3)).await;
    let holder = pool.begin().await.unwrap();
    holder.execute_unprepared("DELETE FROM outbox_events").await.unwrap();
    let mut writers: tokio::task::JoinSet<_> = (0..2).map(|_| take_write_lock(pool.clone())).collect();

    let refused = within(writers.join_next()).await.unwrap().unwrap();
    assert!(matches!(refused, Err(SaveError::Tx(TxError::Begin(DbErr::ConnectionAcquire(_))))), "{refused:?}");
    holder.rollback().await.unwrap();
    within(writers.join_next()).await.unwrap().unwrap().unwrap();
    take_write_lock(pool).await.unwrap();
}

/// Either the handler timeout or the pool's timeout can expire first.
#[databases(sqlite, extended(postgres, mariadb))]
async fn error_with_pool_of_one_tells_handler_to_use_tx(db: TestDb) {
    let mut options = ConnectOptions::new(db.url.as_str());
    options.max_connections(1).acquire_timeout(Duration::from_secs(2)).connect_lazy(true).sqlx_logging(false);
    let pool = Database::connect(options).await.unwrap();
    for (name, limit) in [("short", Duration::from_millis(100)), ("long", Duration::MAX)] {
        let handler_pool = pool.clone();
        let consumer = Consumer::builder(pool.clone(), name)
            .handler_timeout(limit)
            .retries(fast_retries().max_attempts(1))
            .on(async move |_: Added, _: Delivery, _: &Tx| {
                handler_pool.execute_unprepared("SELECT 1").await?;
                Ok(())
            });
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event(name, 1)).await;
        let errors = last_errors(&db.conn, name).await;
        assert!(errors[0].contains("run queries on `tx` instead of the pool"), "{errors:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_is_recorded_before_queued_handlers_run(db: TestDb) {
    let is_first = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let consumer = Consumer::builder(db.connect_with(1).await, "billing").handler_timeout(Duration::MAX).on(
        async move |_: Added, _: Delivery, _: &Tx| {
            if is_first.swap(false, std::sync::atomic::Ordering::SeqCst) {
                anyhow::bail!("handler failed");
            }
            std::future::pending::<()>().await;
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    broker.deliver(&event("a", 1)).await;
    broker.deliver(&event("b", 1)).await;
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.failures > 0).await;
    run.abort();
    let _ = run.await;
}

/// On SQLite, a single hanging handler holds the write lock.
#[databases(postgres, extended(mariadb))]
async fn hanging_consumer_leaves_connections_to_others(db: TestDb) {
    make_ledger(&db.conn).await;
    let pool = db.connect_with(10).await;
    let (mut healthy, source) = Broker::new();
    tokio::spawn(Consumer::builder(pool.clone(), "loyalty").on(add::<1>).run(source));
    healthy.settle(&event("a", 1)).await;

    let gate = Gate::new(|_| true);
    let handler_gate = gate.clone();
    let consumer = Consumer::builder(pool, "billing").handler_timeout(Duration::MAX).on(
        async move |_: Added, delivery: Delivery, _: &Tx| {
            handler_gate.pass(&delivery).await;
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (hanging, source) = Broker::new();
    for aggregate in 0..20 {
        hanging.deliver(&event(&aggregate.to_string(), 1)).await;
    }
    tokio::spawn(consumer.run(source));
    gate.wait_for_arrivals(7).await;
    healthy.settle(&event("a", 2)).await;
    gate.open();
    until(&mut status, |status| status.applied == 20).await;
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn excessive_concurrency_and_handler_timeout_log_warnings() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let _guard = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false).finish().set_default();
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = Consumer::builder(db.connect_with(4).await, "billing")
        .concurrency(4)
        .handler_timeout(Duration::from_millis(10))
        .on(async |_: Added, _: Delivery, _: &Tx| std::future::pending().await);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let output = std::fs::read_to_string(log.path()).unwrap();
    for message in ["would exhaust the connection pool", "handler timed out"] {
        assert!(output.lines().any(|line| line.contains("WARN") && line.contains(message)), "{output}");
    }
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[tokio::test]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn nine_consumers_on_a_default_pool_name_the_size_that_they_need() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let db = TestDb::new(kind).await;
        for (size, handlers) in [(10, 1), (25, 16)] {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false);
            let _guard = subscriber.finish().set_default();
            let pool = db.connect_with(size).await;
            let gate = Gate::new(|_| true);
            let mut builder = outbox_runtime::ServiceBuilder::default();
            let mut brokers = Vec::new();
            for index in 0..9 {
                let gate = gate.clone();
                let (broker, source) = Broker::new();
                let consumer = Consumer::builder(pool.clone(), format!("consumer-{size}-{index}")).batch_size(1);
                let consumer = consumer.on(async move |_: Added, delivery: Delivery, _: &Tx| {
                    gate.pass(&delivery).await;
                    Ok(())
                });
                builder = builder.add_consumer(consumer, source);
                brokers.push(broker);
            }
            let service = within(builder.start()).await.unwrap();
            let output = std::fs::read_to_string(log.path()).unwrap();
            assert_eq!(output.contains("needed_connections=25"), size == 10, "{output}");
            for aggregate in 0..handlers {
                brokers[0].deliver(&event(&aggregate.to_string(), 1)).await;
            }
            within(gate.wait_for_arrivals(handlers)).await;
            gate.open();
            within(service.stop()).await.unwrap();
        }
    }
}

/// Supplies events of 100 KB, and panics if it is read while `limit` of them are unacknowledged.
struct LargeEvents {
    sequences: std::vec::IntoIter<i64>,
    /// Each unacknowledged delivery holds a clone.
    token: Arc<()>,
    limit: usize,
}

impl Source for LargeEvents {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        assert!(Arc::strong_count(&self.token) <= self.limit, "consumer read beyond its byte budget");
        let Some(sequence) = self.sequences.next() else { return Ok(None) };
        let mut large = event("a", sequence);
        large.payload["note"] = "x".repeat(100_000).into();
        let token = Arc::clone(&self.token);
        Ok(Some(Incoming::new(large, async move || {
            drop(token);
            Ok(())
        })))
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

/// The events that follow the gap exceed the budget, which must not keep the missing event from being read.
#[databases(sqlite, extended(postgres, mariadb))]
async fn byte_budget_limits_reading_without_deadlock(db: TestDb) {
    make_ledger(&db.conn).await;
    for (bytes, batch, limit) in [(250_000, 1, 3), (250_000, 8, 3), (1_000, 1, 2), (0, 1, 1)] {
        let sequences = vec![1, 3, 4, 5, 6, 2, 7, 8].into_iter();
        let source = LargeEvents { sequences, token: Arc::default(), limit };
        let name = format!("billing-{bytes}-{batch}");
        let consumer = Consumer::builder(db.conn.clone(), name).max_buffer_bytes(bytes).batch_size(batch).on(add::<1>);
        within(tokio::spawn(consumer.run(source))).await.expect("task panicked").expect("consumer failed");
        assert_eq!(effects(&db.conn, "a").await, (1..=8).collect::<Vec<_>>());
        db.run("DELETE FROM ledger").await;
    }
}

/// Each consumer starts after the previous one has taken every connection that it can get.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn consumer_gets_a_connection_next_to_two_that_hang() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let db = TestDb::new(kind).await;
        make_ledger(&db.conn).await;
        let pool = db.connect_with(10).await;
        let mut brokers = Vec::new();
        for (name, handlers) in [("billing", 7), ("loyalty", 1)] {
            let gate = Gate::new(|_| true);
            let handler_gate = gate.clone();
            let consumer = Consumer::builder(pool.clone(), name).handler_timeout(Duration::MAX).on(
                async move |_: Added, delivery: Delivery, _: &Tx| {
                    handler_gate.pass(&delivery).await;
                    Ok(())
                },
            );
            let (broker, source) = Broker::new();
            for aggregate in 0..20 {
                broker.deliver(&event(&aggregate.to_string(), 1)).await;
            }
            tokio::spawn(consumer.run(source));
            within(gate.wait_for_arrivals(handlers)).await;
            brokers.push(broker);
        }
        let consumer = Consumer::builder(pool.clone(), "search").on(add::<1>);
        let (broker, source) = Broker::new();
        let mut status = consumer.status();
        tokio::spawn(consumer.run(source));
        for aggregate in 0..100 {
            broker.deliver(&event(&aggregate.to_string(), 1)).await;
        }
        until(&mut status, |status| status.applied == 100).await;
        within(pool.execute_unprepared("SELECT 1")).await.unwrap();
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn consumer_is_not_ready_while_others_hold_a_pool_that_is_too_small() {
    let db = TestDb::new(Kind::Postgres).await;
    let pool = db.connect_with(2).await;
    let [(_idle, mut waiting), (hanging, _)] = ["search", "billing"].map(|name| {
        let consumer = Consumer::builder(pool.clone(), name).handler_timeout(Duration::MAX);
        let consumer = consumer.on(async |_: Added, _: Delivery, _: &Tx| std::future::pending().await);
        let (broker, source) = Broker::new();
        let status = consumer.status();
        tokio::spawn(consumer.run(source));
        (broker, status)
    });
    until(&mut waiting, |status| status.health().ready).await;
    hanging.deliver(&event("a", 1)).await;
    until(&mut waiting, |status| status.obstacle() == Some(Obstacle::BlockedByHandler)).await;
}

#[tokio::test]
async fn excessive_concurrency_is_a_configuration_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(usize::MAX).on(add::<1>);
    let error = consumer.run(Broker::new().1).await.unwrap_err();
    assert!(
        matches!(&error, outbox_runtime::consumer::ConsumerError::InvalidConfig(text) if text.contains("concurrency"))
    );
}

/// Nine of the ten connections are idle. The consumer must either use one or report that it is blocked.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn one_hung_handler_does_not_silently_stop_a_consumer_among_idle_ones() {
    let db = TestDb::new(Kind::Postgres).await;
    let pool = db.connect_with(10).await;
    let started = std::sync::Arc::new(tokio::sync::Notify::new());
    let mut consumers = Vec::new();
    for index in 0..9 {
        let started = std::sync::Arc::clone(&started);
        let consumer = Consumer::builder(pool.clone(), format!("consumer-{index}")).on(
            async move |_: Added, delivery: Delivery, _: &Tx| {
                if delivery.aggregate_id() == "hung" {
                    started.notify_one();
                    std::future::pending::<()>().await;
                }
                Ok(())
            },
        );
        let (mut broker, source) = Broker::new();
        let status = consumer.status();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("warm", 1)).await;
        consumers.push((broker, status));
    }
    let (broker, status) = &mut consumers[0];
    broker.deliver(&event("hung", 1)).await;
    within(started.notified()).await;
    broker.deliver(&event("other", 1)).await;
    let noticed = until(status, |status| status.applied == 2 || status.obstacle() == Some(Obstacle::BlockedByHandler));
    tokio::time::timeout(Duration::from_secs(20), noticed).await.expect("neither applied nor reported as blocked");
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[stage(extended)]
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn read_on_a_pool_of_one_is_diagnosed_early_and_not_reported_as_an_outage() {
    use outbox_test_support::fixtures::tally::{self, Opened, Tally};

    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false);
    let _guard = subscriber.with_env_filter("outbox_runtime=warn").finish().set_default();
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(tally::Entity).await;
    let pool = Database::connect(db.url.as_str()).await.unwrap();
    let service = outbox_runtime::Service::builder(pool.clone()).consumer("mail", |consumer| {
        consumer.on(async move |_: Opened, delivery: Delivery, _: &Tx| {
            if delivery.attempt() == 1 {
                pool.execute_unprepared("SELECT 1").await?;
            }
            Ok(())
        })
    });
    let _service = service.start().await.unwrap();
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    outbox_test_support::wait::eventually(&db, "SELECT count(*) = 1 FROM outbox_consumer_processed").await;
    let output = std::fs::read_to_string(log.path()).unwrap();
    let lines: Vec<_> = output.lines().collect();
    assert!(lines[0].contains("handler is holding") && lines[0].contains("`outside_transaction`"), "{output}");
    // The others report the timeout and the retry.
    assert!(lines.len() <= 3, "{output}");
}
