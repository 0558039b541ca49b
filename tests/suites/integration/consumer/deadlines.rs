//! Databases and brokers that stop responding without closing their connections.

use std::{future::pending, time::Duration};

use futures_util::future::try_join_all;
use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::Obstacle,
    transport::{DatabaseTransport, Incoming, SourceError},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, make_ledger, until},
    database_transport as feed,
    network::Link,
    wait::within,
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, TransactionTrait as _};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

/// Returns a proxy and a pool of established connections through it. The pool's own timeout cannot help a consumer.
async fn connect(db: &TestDb) -> (Link, DatabaseConnection) {
    let link = Link::to(db.address().to_owned()).await;
    let mut options = ConnectOptions::new(db.url_at(link.address));
    options.max_connections(20).acquire_timeout(Duration::from_mins(10)).sqlx_logging(false);
    let pool = Database::connect(options).await.unwrap();
    use_connections(&pool, 20).await;
    (link, pool)
}

async fn use_connections(pool: &DatabaseConnection, count: usize) {
    for tx in within(try_join_all((0..count).map(|_| pool.begin()))).await.unwrap() {
        tx.rollback().await.unwrap();
    }
}

#[databases(extended(postgres, mariadb))]
async fn idle_consumer_resumes_after_silent_failover(db: TestDb) {
    feed::create_tables(&db).await;
    feed::register(&db, "billing").await;
    let (link, pool) = connect(&db).await;
    let consumer = feed::consumer(&pool, "billing");
    let mut status = consumer.status();
    tokio::spawn(consumer.run(DatabaseTransport::new(pool).source()));
    let mut tally = feed::open(&db, 1, 1).await;
    until(&mut status, |status| status.applied == 1).await;

    link.fail_over();
    until(&mut status, |status| status.obstacle() == Some(Obstacle::DatabaseUnavailable)).await;
    feed::raise(&db, &mut tally).await;
    let status =
        until(&mut status, |status| status.applied == 2 && status.obstacle() != Some(Obstacle::DatabaseUnavailable))
            .await;
    assert_eq!(status.failures, 0);
    assert_eq!(db.count("SELECT count(*) FROM applied").await, 2);
}

#[databases(extended(postgres, mariadb))]
async fn statements_and_commits_in_flight_are_retried_after_silent_failover(db: TestDb) {
    make_ledger(&db.conn).await;
    let (link, pool) = connect(&db).await;
    let (arrive, mut arrivals) = watch::channel(0_usize);
    let (release, gate) = watch::channel(false);
    let handler = async move |event: Added, delivery: Delivery, tx: &Tx| {
        let has_statement = delivery.aggregate_id().starts_with("statement");
        add(event, delivery, tx).await?;
        arrive.send_modify(|count| *count += 1);
        let mut gate = gate.clone();
        gate.wait_for(|is_open| *is_open).await.map(drop)?;
        if has_statement {
            tx.execute_unprepared("SELECT 2").await?;
        }
        Ok(())
    };
    let consumer = Consumer::builder(pool.clone(), "billing").batch_size(1).concurrency(8);
    let consumer = consumer.handler_timeout(Duration::from_secs(10)).on(handler);
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let aggregates: Vec<_> = (0..4).flat_map(|n| [format!("statement-{n}"), format!("commit-{n}")]).collect();
    for aggregate in &aggregates {
        broker.deliver(&event(aggregate, 1)).await;
    }
    within(arrivals.wait_for(|count| *count >= 8)).await.map(drop).unwrap();

    link.fail_over();
    release.send_replace(true);
    let status = until(&mut status, |status| status.applied == 8).await;
    assert_eq!(status.failures, 4, "only the handler timeouts should count");
    for aggregate in &aggregates {
        assert_eq!(effects(&db.conn, aggregate).await, [1]);
    }
    // Neither group of four has kept its places. sqlx may have been releasing the connection of a background query.
    use_connections(&pool, 17).await;
}

/// The statement outlasts its connection, and the first attempt to record the timeout.
#[databases(extended(postgres))]
async fn timeout_counts_although_its_statement_keeps_the_lock(db: TestDb) {
    let consumer = Consumer::builder(db.connect().await, "billing")
        .handler_timeout(Duration::from_secs(2))
        .retries(fast_retries().max_attempts(1))
        .on(async |_: Added, _: Delivery, tx: &Tx| {
            tx.execute_unprepared("SET LOCAL statement_timeout = 0").await?;
            tx.execute_unprepared("SELECT nextval('calls'), pg_sleep(46)").await?;
            Ok(())
        });
    db.run("CREATE SEQUENCE calls").await;
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.deliver(&event("a", 1)).await;
    let quarantined = status.wait_for(|status| status.quarantined == 1);
    timeout(Duration::from_mins(2), quarantined).await.unwrap().map(drop).unwrap();
    assert_eq!(db.count("SELECT last_value FROM calls").await, 1);
}

#[databases(extended(postgres, mariadb))]
async fn statement_of_a_handler_may_take_the_whole_handler_timeout(db: TestDb) {
    let sql = db.by_kind("", "SELECT pg_sleep(22)", "SELECT SLEEP(22)").to_owned();
    let consumer = Consumer::builder(db.connect().await, "billing").handler_timeout(Duration::from_mins(1));
    let consumer = consumer.on(async move |_: Added, _: Delivery, tx: &Tx| {
        tx.execute_unprepared(&sql).await?;
        Ok(())
    });
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.deliver(&event("a", 1)).await;
    let status = until(&mut status, |status| {
        status.applied + status.failures > 0 || status.obstacle() == Some(Obstacle::DatabaseUnavailable)
    })
    .await;
    assert_eq!((status.applied, status.failures), (1, 0));
}

#[databases(extended(sqlite))]
async fn unanswered_acknowledgement_does_not_block_its_aggregate(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (deliveries, source) = mpsc::channel::<Incoming>(1);
    tokio::spawn(consumer.run(source));
    for sequence in 1..=2_i64 {
        deliveries.send(Incoming::new(event("a", sequence), pending::<Result<(), SourceError>>)).await.unwrap();
        until(&mut status, |status| status.applied == sequence.unsigned_abs()).await;
    }
}
