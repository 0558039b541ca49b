//! Neither batching nor an interruption changes what a handler's SQL does, or what the next user of its connection sees.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, RetryPolicy, Tx,
    admin::sagas,
    consumer::{ConsumerBuilder, ConsumerStatus},
    transact,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, event_of, fast_retries, last_errors, last_sequence, make_ledger, until},
    saga::{envelope, placed, saga, sent},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, Statement};
use tokio::{sync::watch, time::sleep};
use tracing_subscriber::util::SubscriberInitExt as _;

use super::procedures::call;

const SERVERS: [Kind; 2] = [Kind::Postgres, Kind::MariaDb];
/// The default, and the opt-in.
const MODES: [fn(ConsumerBuilder) -> ConsumerBuilder; 2] = [|consumer| consumer, |consumer| consumer.batch_size(64)];

/// Delivers 100 events without a handler, and then a backlog of 100 events with the aggregate IDs `0` to `99`.
async fn deliver_backlog(broker: &Broker, status: &mut watch::Receiver<ConsumerStatus>) -> ConsumerStatus {
    for id in 0..100 {
        broker.deliver(&event_of("ledger.nothing", 1, &format!("warm-{id}"), 1)).await;
    }
    until(status, |status| status.applied == 100).await;
    for id in 0..100 {
        broker.deliver(&event(&id.to_string(), 1)).await;
    }
    until(status, |status| status.applied == 200).await
}

async fn create_totals(db: &TestDb) {
    make_ledger(&db.conn).await;
    db.run("CREATE TABLE total (id integer PRIMARY KEY, count bigint NOT NULL)").await;
    db.run("INSERT INTO total VALUES (0, 0), (1, 0), (2, 0)").await;
}

/// Checks that 100 ledger rows increment the totals 100 times, although the SQL that does so ignores errors.
///
/// With several rows, concurrent batches deadlock, although no two single events can.
async fn assert_no_error_is_swallowed(kind: Kind, rows: u32) {
    for configure in MODES {
        let db = TestDb::new(kind).await;
        create_totals(&db).await;
        let increment = |id| format!("UPDATE total SET count = count + 1 WHERE id = {id} % 7 % {rows}");
        if kind == Kind::Postgres {
            db.run(&format!(
                "CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                   {}; PERFORM pg_sleep(0.003); RETURN NEW;
                 EXCEPTION WHEN OTHERS OR query_canceled THEN RETURN NEW; END $$;
                 CREATE TRIGGER bump AFTER INSERT ON ledger FOR EACH ROW EXECUTE FUNCTION bump()",
                increment("NEW.aggregate::integer")
            ))
            .await;
        } else {
            db.run(&format!(
                "CREATE PROCEDURE bump(n integer) BEGIN
                   DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END; {}; DO SLEEP(0.003); END",
                increment("n")
            ))
            .await;
        }
        let consumer = configure(Consumer::builder(db.connect_with(5).await, "billing")).on(
            async move |event: Added, delivery: Delivery, tx: &Tx| {
                let sql = format!("CALL bump({})", delivery.aggregate_id());
                add(event, delivery, tx).await?;
                if kind == Kind::MariaDb {
                    call(tx, &sql).await?;
                }
                Ok(())
            },
        );
        let (broker, source) = Broker::new();
        let mut status = consumer.status();
        tokio::spawn(consumer.run(source));
        assert_eq!(deliver_backlog(&broker, &mut status).await.failures, 0);
        assert_eq!(db.count("SELECT CAST(sum(count) AS bigint) FROM total").await, 100, "{rows} rows");
        assert_eq!((db.rows("ledger").await, db.rows("outbox_consumer_processed").await), (100, 200));
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn trigger_that_ignores_errors_counts_every_event_on_postgres() {
    for rows in [1, 3] {
        assert_no_error_is_swallowed(Kind::Postgres, rows).await;
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_ignores_errors_counts_every_event_on_mariadb() {
    for rows in [1, 3] {
        assert_no_error_is_swallowed(Kind::MariaDb, rows).await;
    }
}

/// A lock that belongs to the session and survives a rollback. MySQL's names are server-wide.
fn session_lock(kind: Kind) -> [&'static str; 2] {
    match kind {
        Kind::Postgres => ["SELECT pg_advisory_lock(7)", "SELECT pg_advisory_unlock(7)"],
        _ => ["DO GET_LOCK(DATABASE(), 600)", "DO RELEASE_LOCK(DATABASE())"],
    }
}

async fn wait_for_session_lock(db: &TestDb, holders: i64) {
    let postgres = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    db.until(db.by_kind("", postgres, "SELECT count(IS_USED_LOCK(DATABASE()))"), holders).await;
}

async fn assert_session_lock_is_released(kind: Kind) {
    for configure in MODES {
        let db = TestDb::new(kind).await;
        create_totals(&db).await;
        let consumer = configure(Consumer::builder(db.connect_with(5).await, "billing")).on(
            async move |_: Added, _: Delivery, tx: &Tx| {
                let [lock, unlock] = session_lock(kind);
                for sql in [lock, "UPDATE total SET count = count + 1 WHERE id = 0", unlock] {
                    tx.execute_unprepared(sql).await?;
                }
                Ok(())
            },
        );
        let (broker, source) = Broker::new();
        let mut status = consumer.status();
        tokio::spawn(consumer.run(source));
        let other = db.begin().await;
        other.execute_unprepared("UPDATE total SET count = 0 WHERE id = 0").await.unwrap();
        let release = async {
            wait_for_session_lock(&db, 1).await;
            sleep(Duration::from_millis(300)).await;
            other.commit().await.unwrap();
        };
        assert_eq!(tokio::join!(deliver_backlog(&broker, &mut status), release).0.failures, 0);
        assert_eq!(db.count("SELECT count FROM total WHERE id = 0").await, 100);
        wait_for_session_lock(&db, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn handler_with_a_session_lock_survives_a_locked_row_on_postgres() {
    assert_session_lock_is_released(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn handler_with_a_session_lock_survives_a_locked_row_on_mariadb() {
    assert_session_lock_is_released(Kind::MariaDb).await;
}

/// The second attempt runs in a savepoint, whose transaction commits the failure.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn connection_of_an_interrupted_handler_is_closed() {
    for kind in SERVERS {
        let db = TestDb::new(kind).await;
        let pool = db.connect_with(3).await;
        for interruption in ["timeout", "panic", "drop"] {
            let limit = if interruption == "drop" { Duration::MAX } else { Duration::from_secs(1) };
            let consumer = Consumer::builder(pool.clone(), interruption)
                .handler_timeout(limit)
                .retries(fast_retries().max_attempts(2))
                .on(async move |_: Added, _: Delivery, tx: &Tx| lock_and_stop(kind, interruption, tx).await);
            let (broker, source) = Broker::new();
            let mut status = consumer.status();
            let run = tokio::spawn(consumer.run(source));
            broker.deliver(&event(interruption, 1)).await;
            if interruption == "drop" {
                wait_for_session_lock(&db, 1).await;
            } else {
                assert_eq!(until(&mut status, |status| status.quarantined == 1).await.failures, 2);
            }
            run.abort();
            wait_for_session_lock(&db, 0).await;
        }
    }
}

async fn lock_and_stop(kind: Kind, interruption: &str, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared(session_lock(kind)[0]).await?;
    assert!(interruption != "panic", "injected panic");
    std::future::pending().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn local_setting_does_not_reach_other_events() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("CREATE TABLE notes (id integer, tenant text DEFAULT current_setting('app.tenant', true))").await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |_: Added, delivery: Delivery, tx: &Tx| {
        let id: i32 = delivery.aggregate_id().parse()?;
        if id % 2 == 0 {
            tx.execute_unprepared("SET LOCAL app.tenant = 'acme'").await?;
        }
        tx.execute_unprepared(&format!("INSERT INTO notes (id) VALUES ({id})")).await?;
        Ok(())
    });
    let (broker, source) = Broker::new();
    let mut status = consumer.status();
    tokio::spawn(consumer.run(source));
    deliver_backlog(&broker, &mut status).await;
    let with_tenant = "SELECT count(*) FROM notes WHERE tenant = 'acme' AND id % 2 =";
    assert_eq!((db.count(&format!("{with_tenant} 0")).await, db.count(&format!("{with_tenant} 1")).await), (50, 0));
}

/// Runs `statement` in a handler and in `transact`, on a pool with one connection. Checks that the pool's next query
/// sees no setting of theirs, and returns how many of the two have replaced the connection.
async fn replaced_connections(db: &TestDb, statement: Statement) -> usize {
    let pool = db.connect_with(1).await;
    let session = async || {
        let sql = "SELECT pg_backend_pid(),
                     concat(current_setting('app.tenant', true), current_user, current_setting('TimeZone'),
                       current_setting('search_path'))";
        let row = pool.query_one_raw(Statement::from_string(DbBackend::Postgres, sql)).await.unwrap().unwrap();
        (row.try_get_by_index::<i32>(0).unwrap(), row.try_get_by_index::<String>(1).unwrap())
    };
    let initial = session().await;
    let own = statement.clone();
    let consumer = Consumer::builder(pool.clone(), "billing").on(async move |_: Added, _: Delivery, tx: &Tx| {
        tx.execute_raw(own).await?;
        Ok(())
    });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let consumer = consumer.start(source).await.unwrap();
    broker.settle(&event(&initial.0.to_string(), 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    consumer.stop().await.unwrap();
    let after_handler = session().await;
    let set = async |tx: &Tx| -> Result<(), DbErr> { tx.execute_raw(statement.clone()).await.map(drop) };
    transact(&pool, set).await.unwrap();
    let after_transact = session().await;
    assert_eq!([&after_handler.1, &after_transact.1], [&initial.1; 2], "{statement}");
    usize::from(after_handler.0 != initial.0) + usize::from(after_transact.0 != after_handler.0)
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn session_setting_does_not_reach_the_next_user_of_the_pool() {
    let db = TestDb::new(Kind::Postgres).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let _guard = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false).finish().set_default();
    let warnings = || std::fs::read_to_string(log.path()).unwrap().matches("use `SET LOCAL`").count();
    let plain = |sql: &str| Statement::from_string(DbBackend::Postgres, sql);
    let bound = |is_local: bool| {
        let values = ["app.tenant".into(), "a".into(), is_local.into()];
        Statement::from_sql_and_values(DbBackend::Postgres, "SELECT set_config($1, $2, $3)", values)
    };
    let local = ["SET LOCAL app.tenant = 'a'", "SET CONSTRAINTS ALL DEFERRED", "SET LOCAL search_path = public"];
    for statement in local.map(plain).into_iter().chain([bound(true)]) {
        assert_eq!(replaced_connections(&db, statement.clone()).await, 0, "{statement}");
    }
    assert_eq!(warnings(), 0);
    let lasting = ["SET app.tenant = 'a'", "SET TIME ZONE 'Asia/Tokyo'", "DO $$ BEGIN SET app.tenant = 'a'; END $$"];
    for statement in lasting.map(plain).into_iter().chain([bound(false)]) {
        assert_eq!(replaced_connections(&db, statement.clone()).await, 2, "{statement}");
    }
    // Only a consumer knows the path to restore.
    assert_eq!(replaced_connections(&db, plain("SET search_path = public")).await, 1);
    assert_eq!(warnings(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn each_event_has_its_own_transaction_by_default(db: TestDb) {
    make_ledger(&db.conn).await;
    let outside = std::sync::Arc::new(db.share());
    let consumer = Consumer::builder(db.connect().await, "billing").concurrency(1).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            assert_eq!(outside.rows("ledger").await.to_string(), delivery.aggregate_id());
            add(event, delivery, tx).await
        },
    );
    let (broker, source) = Broker::new();
    let mut status = consumer.status();
    tokio::spawn(consumer.run(source));
    assert_eq!(deliver_backlog(&broker, &mut status).await.failures, 0);
}

const TO_TENANT: &str = "SET LOCAL search_path = tenant";

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn saga_does_not_follow_a_handler_into_another_schema() {
    let db = TestDb::new(Kind::Postgres).await;
    let tenant = db.schema("tenant", 2).await;
    let consumer =
        Consumer::builder(db.conn.clone(), "shop").retries(RetryPolicy::default().max_attempts(1)).saga(saga());
    let consumer = consumer.on(async |_: checkout::events::PurchasePlaced, _: Delivery, tx: &Tx| {
        Ok(tx.execute_unprepared(TO_TENANT).await.map(drop)?)
    });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&envelope(&placed(1))).await;
    assert_eq!(tenant.stored("outbox_consumer_sagas").await, [0; 4]);
    assert!(sagas::find(&db.conn, "checkout", "1").await.unwrap().is_some());
    assert_eq!((sent(&db, 1).await.len(), db.rows("outbox_consumer_parked").await), (1, 0));
}

/// Without `LOCAL`, the setting would outlive the transaction.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn next_event_does_not_use_the_schema_that_a_handler_left_selected() {
    let db = TestDb::new(Kind::Postgres).await;
    let tenant = db.schema("tenant", 2).await;
    // The other schema has a consumer of the same name.
    let other = Consumer::builder(tenant.conn.clone(), "billing").on(add::<1>);
    let (_, closed) = Broker::new();
    within(other.run(closed)).await.unwrap();
    let consumer = Consumer::builder(db.connect_with(1).await, "billing").on(async |_: Added, _: Delivery, tx: &Tx| {
        Ok(tx.execute_unprepared("SET search_path = tenant").await.map(drop)?)
    });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for sequence in 1..=3 {
        broker.settle(&event("a", sequence)).await;
    }
    assert_eq!((last_sequence(&db.conn, "a").await, tenant.rows("outbox_consumer_parked").await), (Some(3), 0));
}

/// No two single events can deadlock, but two batches can. The write after the call must be rolled back too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn write_after_a_swallowed_batch_deadlock_is_not_repeated() {
    let db = TestDb::new(Kind::MariaDb).await;
    make_ledger(&db.conn).await;
    db.run("CREATE TABLE total (id integer PRIMARY KEY, count bigint NOT NULL)").await;
    db.run("INSERT INTO total VALUES (0, 0), (1, 0), (2, 0)").await;
    db.run(
        "CREATE PROCEDURE bump(n integer) BEGIN
           DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END;
           UPDATE total SET count = count + 1 WHERE id = n % 7 % 3; DO SLEEP(0.003); END",
    )
    .await;
    let consumer = Consumer::builder(db.connect_with(8).await, "billing").batch_size(64).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            call(tx, &format!("CALL bump({})", delivery.aggregate_id())).await?;
            add(event, delivery, tx).await
        },
    );
    let (broker, source) = Broker::new();
    let mut status = consumer.status();
    tokio::spawn(consumer.run(source));
    for id in 0..200 {
        broker.deliver(&event(&id.to_string(), 1)).await;
    }
    until(&mut status, |status| status.applied == 200).await;
    assert_eq!(db.rows("ledger").await, 200);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn handler_may_select_a_tenant_for_an_event_that_the_saga_ignores() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("CREATE SCHEMA acme; CREATE TABLE acme.notes (id integer)").await;
    let consumer =
        Consumer::builder(db.conn.clone(), "shop").retries(RetryPolicy::default().max_attempts(1)).saga(saga());
    let consumer = consumer.on(async |_: Added, _: Delivery, tx: &Tx| {
        tx.execute_unprepared("SET LOCAL search_path = acme; INSERT INTO notes VALUES (1)").await?;
        Ok(())
    });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(last_errors(&db.conn, "a").await, Vec::<String>::new());
    assert_eq!(db.count("SELECT count(*) FROM acme.notes").await, 1);
}
