//! Databases and pools with non-default settings.

use std::time::Duration;

use outbox_runtime::{Consumer, Delivery, Projection, Tx, aggregate::TxPolicy, testing::LocalTransport, transact_with};
use outbox_test_support::{
    ConsumerBuilderExt as _, Failed, Kind, TestDb,
    consumer::Broker,
    database_transport::register_projection,
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
    projection::rebuild_on_broker,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use sea_orm::ConnectionTrait as _;

const TIMEOUT: Duration = Duration::from_mins(1);

/// Runs four relays, a consumer and concurrent writers, with localized server errors if available.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn serializable_default_isolation_causes_no_errors() {
    const WRITERS: i64 = 6;
    const ROUNDS: i64 = 25;
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db.run("CREATE TABLE effects (event_id uuid PRIMARY KEY)").await;
    let name = db.texts("SELECT current_database()::text").await.remove(0);
    db.run(&format!("ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'")).await;
    // Fails if the locale is not installed.
    let _ = db.conn.execute_unprepared(&format!("ALTER DATABASE {name} SET lc_messages = 'de_DE.utf8'")).await;

    let transport = LocalTransport::new(["billing"]).unwrap();
    let billing =
        Consumer::builder(db.connect().await, "billing").on(async |_: OrderEvent, delivery: Delivery, tx: &Tx| {
            tx.execute_unprepared(&format!("INSERT INTO effects VALUES ('{}')", delivery.event_id())).await?;
            Ok(())
        });
    let mut applied = billing.status();
    let consumer = tokio::spawn(billing.run(transport.source("billing").unwrap()));
    let mut relays = Vec::new();
    for _ in 0..4 {
        let relay = fast_relay(&db.connect_with(3).await, transport.clone());
        let relay = relay.lease(Duration::from_secs(6)).publish_timeout(Duration::from_secs(4));
        relays.push(relay.start().await.unwrap());
    }
    let pool = db.connect().await;
    assert_eq!(isolation(&pool).await, "serializable");
    let policy = TxPolicy::default().max_attempts(100).backoff(Duration::from_millis(1), Duration::from_millis(50));
    let write = |pool: sea_orm::DatabaseConnection| async move {
        for cents in 0..ROUNDS {
            let placed = transact_with(&pool, policy, async |tx: &Tx| {
                let mut order = Order::place(cents);
                order.raise(1);
                Ok::<_, Failed>(order.save(tx).await?)
            });
            placed.await.unwrap();
        }
    };
    let writers = (0..WRITERS).map(|_| tokio::spawn(write(pool.clone())));
    futures_util::future::join_all(writers).await.into_iter().for_each(Result::unwrap);
    let total = u64::try_from(WRITERS * ROUNDS * 2).unwrap();
    let reached = tokio::time::timeout(TIMEOUT, applied.wait_for(|status| status.applied == total)).await;
    drop(reached.unwrap().unwrap());
    for relay in &relays {
        let mut status = relay.status();
        // Reaching an even share takes several lease renewals.
        let reached = status.wait_for(|status| status.caught_up && status.lanes == 16 && status.live_relays == 4);
        let status = tokio::time::timeout(TIMEOUT, reached).await.unwrap().unwrap().clone();
        // A busy consumer can cause a publish timeout, which is not a database error.
        let error = status.last_error.filter(|error| !error.contains("the broker is unavailable"));
        assert_eq!((error, status.lost_lanes), (None, 0), "the relay reported an error or lost a lane");
    }
    // Stop the relays only after all of them have observed four live relays.
    for relay in relays {
        relay.stop().await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
    assert_eq!(db.count("SELECT count(*) FROM effects").await, WRITERS * ROUNDS * 2);
    consumer.abort();
}

async fn isolation(db: &sea_orm::DatabaseConnection) -> String {
    let sql = sea_orm::Statement::from_string(db.get_database_backend(), "SHOW transaction_isolation");
    db.query_one_raw(sql).await.unwrap().unwrap().try_get_by_index(0).unwrap()
}

/// No component holds a connection while acquiring another.
#[databases(sqlite, extended(postgres, mariadb))]
async fn one_connection_per_component_is_enough(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("CREATE TABLE effects (event_id char(36) PRIMARY KEY)").await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let billing = Consumer::builder(db.connect_with(1).await, "billing").concurrency(4).on(
        async |_: OrderEvent, delivery: Delivery, tx: &Tx| {
            tx.execute_unprepared(&format!("INSERT INTO effects VALUES ('{}')", delivery.event_id())).await?;
            Ok(())
        },
    );
    let mut applied = billing.status();
    let consumer = tokio::spawn(billing.run(transport.source("billing").unwrap()));
    let builder = long_lease_relay(&db.connect_with(1).await, transport);
    // The listener connects outside the pool.
    let builder = if db.kind == Kind::Postgres { builder.listen(true) } else { builder };
    let relay = builder.start().await.unwrap();
    let pool = db.connect_with(1).await;
    let save = |cents: i64| {
        let pool = pool.clone();
        async move {
            Order::place(cents).save(&pool).await.unwrap();
        }
    };
    futures_util::future::join_all((0..40).map(|cents| tokio::spawn(save(cents))))
        .await
        .into_iter()
        .for_each(Result::unwrap);
    let reached = tokio::time::timeout(TIMEOUT, applied.wait_for(|status| status.applied == 40)).await;
    drop(reached.unwrap().unwrap());
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert_eq!(relay.status().borrow().last_error, None);
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    consumer.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn outboxes_in_separate_schemas_are_independent() {
    let db = TestDb::new(Kind::Postgres).await;
    let mut outboxes = Vec::new();
    for (name, orders) in [("shop", 3), ("\"Ware house\"", 5)] {
        let schema = db.schema(name, 4).await;
        fixtures::create_tables(&schema).await;
        let recorder = Recorder::new();
        let relay = fast_relay(&schema.conn, recorder.clone()).start().await.unwrap();
        // Leases are per schema, so each relay owns all lanes.
        relay.status().wait_for(|status| status.lanes == 64 && status.live_relays == 1).await.unwrap();
        outboxes.push((schema, relay, recorder, orders));
    }
    for (schema, _, _, orders) in &outboxes {
        for cents in 0..*orders {
            Order::place(cents).save(&schema.conn).await.unwrap();
        }
    }
    for (schema, relay, recorder, orders) in outboxes {
        let orders = usize::try_from(orders).unwrap();
        tokio::time::timeout(TIMEOUT, recorder.wait_for(orders)).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(recorder.ids().len(), orders);
        assert_eq!(schema.rows("outbox_events").await, i64::try_from(orders).unwrap());
    }
    assert_eq!(db.rows("outbox_events").await, 0, "the outbox in `public` must stay empty");
}

/// Runs `test` with the administrator's database and a pool whose role has every privilege but does not own the tables.
async fn with_ordinary_role(test: impl AsyncFnOnce(&TestDb, sea_orm::DatabaseConnection)) {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db.with_role(async |url| {
        let mut options = sea_orm::ConnectOptions::new(url);
        options.sqlx_logging(false);
        test(&db, sea_orm::Database::connect(options).await.unwrap()).await;
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_is_not_ready_while_row_level_security_hides_events() {
    with_ordinary_role(async |db, pool| {
        save_orders(db, 10, 1).await;
        db.run("ALTER TABLE outbox_pending ENABLE ROW LEVEL SECURITY").await;
        let publisher = Recorder::new();
        let relay = fast_relay(&pool, publisher.clone()).start().await.unwrap();
        let status = relay.status().borrow().clone();
        let reason = status.health().reason.unwrap_or_default();
        assert!(reason.contains("row-level security") && reason.contains("outbox_pending"), "{status:?}");
        assert!(!status.caught_up);
        let findings = outbox_runtime::admin::unstable::examine(&pool).await.unwrap();
        assert!(findings.iter().any(|finding| finding.found.contains("row-level security")), "{findings:?}");

        db.run("CREATE POLICY everything ON outbox_pending USING (true)").await;
        publisher.wait_for(10).await;
        relay.status().wait_for(|status| status.health().ready).await.unwrap();
        // A policy can also appear while the relay is running.
        db.run("CREATE POLICY nothing ON outbox_pending AS RESTRICTIVE USING (false)").await;
        relay.status().wait_for(|status| !status.health().ready).await.unwrap();
        relay.stop().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn row_level_security_stops_cleanup_rebuilds_and_consumers() {
    with_ordinary_role(async |db, pool| {
        let assert_refused = |result: anyhow::Result<()>| {
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.contains("row-level security"), "{error}");
        };
        save_orders(db, 10, 1).await;
        // To this role, every event now appears published.
        db.run("ALTER TABLE outbox_pending ENABLE ROW LEVEL SECURITY").await;
        let cleanup = outbox_runtime::admin::Cleanup::older_than(Duration::ZERO).run(&pool).await;
        assert_eq!(db.rows("outbox_events").await, 10);
        assert_refused(cleanup.map(drop).map_err(Into::into));

        let consumer =
            || Consumer::builder(pool.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
        db.run("ALTER TABLE outbox_events ENABLE ROW LEVEL SECURITY").await;
        register_projection(db, "totals").await;
        let projection =
            Projection::builder(pool.clone(), "totals").unmanaged_tables().order_by_aggregate().outbox(pool.clone());
        let projection = projection.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
        let result = rebuild_on_broker(&db.conn, projection.reset(async |_: &Tx| Ok(()))).await;
        assert_refused(result.map(drop).map_err(Into::into));

        for table in ["outbox_consumer_parked", "outbox_consumer_meta"] {
            db.run(&format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")).await;
            assert_refused(consumer().run(Broker::new().1).await.map_err(Into::into));
        }
    })
    .await;
}

/// History would be added to the rows that the reset cannot see.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn rebuild_fails_if_row_level_security_filters_its_reset() {
    with_ordinary_role(async |db, pool| {
        db.run("CREATE TABLE bills (tenant text); INSERT INTO bills VALUES ('acme'); GRANT ALL ON bills TO PUBLIC")
            .await;
        db.run("CREATE POLICY own ON bills USING (tenant = current_setting('app.tenant', true))").await;
        db.run("ALTER TABLE bills ENABLE ROW LEVEL SECURITY").await;
        register_projection(db, "totals").await;
        let rebuild = async |sql: &'static str| {
            let projection =
                Projection::builder(pool.clone(), "totals").table("bills").order_by_aggregate().outbox(pool.clone());
            let projection = projection.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
            let reset = async move |tx: &Tx| Ok(tx.execute_unprepared(sql).await.map(drop)?);
            rebuild_on_broker(&db.conn, projection.reset(reset)).await
        };
        let error = format!("{:#}", anyhow::Error::from(rebuild("DELETE FROM bills").await.unwrap_err()));
        assert!(error.contains("row-level security") && error.contains("`TRUNCATE`"), "{error}");
        rebuild("TRUNCATE bills").await.unwrap();
        assert_eq!(db.rows("bills").await, 0);
    })
    .await;
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn consumer_that_cannot_record_events_does_not_start() {
    with_ordinary_role(async |db, pool| {
        let current = sea_orm::Statement::from_string(pool.get_database_backend(), "SELECT CAST(current_user AS text)");
        let role: String = pool.query_one_raw(current).await.unwrap().unwrap().try_get_by_index(0).unwrap();
        db.run(&format!("REVOKE INSERT ON outbox_consumer_processed FROM {role}")).await;
        let consumer = Consumer::builder(pool, "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
        let error = consumer.run(Broker::new().1).await.unwrap_err();
        assert!(format!("{:#}", anyhow::Error::from(error)).contains("outbox_consumer_processed"));
    })
    .await;
}

/// An uncommitted write would keep its locks for as long as its connection stays in the pool.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn disabled_autocommit_is_refused_before_any_write() {
    use outbox_runtime::admin::{
        self,
        repair::{Audit, RepairFilter, Target, retry_all},
    };

    let db = TestDb::new(Kind::MariaDb).await;
    let pool = sea_orm::sqlx::mysql::MySqlPoolOptions::new().max_connections(3).after_connect(|connection, _| {
        Box::pin(async move { sea_orm::sqlx::Executor::execute(connection, "SET autocommit = 0").await.map(drop) })
    });
    let pool = sea_orm::SqlxMySqlConnector::from_sqlx_mysql_pool(pool.connect(&db.url).await.unwrap());
    let assert_refused = |result: anyhow::Result<()>| {
        let error = format!("{:#}", result.unwrap_err());
        assert!(error.contains("autocommit"), "{error}");
    };

    let misconfigured = fast_relay(&pool, Recorder::new()).start().await;
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    relay.status().wait_for(|status| status.health().ready).await.unwrap();
    relay.stop().await.unwrap();
    assert_refused(misconfigured.map(drop).map_err(Into::into));

    let consumer = Consumer::builder(pool.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    assert_refused(consumer.run(Broker::new().1).await.map_err(Into::into));
    assert_refused(outbox_runtime::migrate(&pool).await.map(drop).map_err(Into::into));

    let audit = Audit::new("operator", "test");
    let everything = RepairFilter::default();
    assert_refused(admin::Cleanup::older_than(Duration::ZERO).run(&pool).await.map(drop).map_err(Into::into));
    assert_refused(admin::unstable::set_producer_id(&pool, "eu").await.map_err(Into::into));
    assert_refused(admin::unstable::unsubscribe(&pool, "billing", audit).await.map(drop).map_err(Into::into));
    assert_refused(admin::delete_expired_idempotency_keys(&pool, Duration::ZERO).await.map(drop).map_err(Into::into));
    assert_refused(retry_all(&pool, Target::Outbox, &everything, audit).await.map(drop).map_err(Into::into));
    // This would wait for the lock of an uncommitted cleanup lease.
    admin::Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();

    let findings = admin::unstable::examine(&pool).await.unwrap();
    assert!(findings.iter().any(|finding| finding.found.contains("autocommit")), "{findings:?}");
}
