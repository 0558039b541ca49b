//! Deliveries that share a transaction.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Tx,
    consumer::{
        ConsumerBuilder, ConsumerError, Next,
        effects::{EffectOutcome, Effects},
        permanent,
    },
    event::{CAUSATION_HEADER, TENANT_HEADER},
    transport::Incoming,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{
        Added, Broker, add, effects, event, event_of, fast_retries, inbox_rows, last_sequence, make_ledger, parked,
        shop::publish,
    },
    fixtures::{self, order::Order},
    load::report,
    saga::saga,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, Statement, TransactionTrait as _};
use tokio::sync::{mpsc, oneshot};

type Log = Arc<Mutex<Vec<String>>>;

/// Queues all events before the consumer starts, so that it reads them as one batch.
async fn prefilled_source(events: &[Envelope], log: &Log) -> mpsc::Receiver<Incoming> {
    let (deliveries, source) = mpsc::channel(events.len());
    for event in events {
        let log = Arc::clone(log);
        let name = name(event);
        let acknowledge = async move || {
            log.lock().unwrap().push(format!("ack {name}"));
            Ok(())
        };
        deliveries.send(Incoming::new(event.clone(), acknowledge)).await.unwrap();
    }
    source
}

/// Raises PostgreSQL's time limit for a batch, which a loaded machine could otherwise reach.
async fn with_patient_batches(mut db: TestDb) -> TestDb {
    if db.kind == Kind::Postgres {
        db.url.push_str("?options[deadlock_timeout]=1min");
        db.conn = db.connect().await;
    }
    db
}

fn name(event: &Envelope) -> String {
    format!("{}{}", event.context.aggregate_id, event.context.aggregate_sequence)
}

fn record(log: &Log, delivery: &Delivery) {
    log.lock().unwrap().push(format!("{}{}", delivery.aggregate_id(), delivery.aggregate_sequence()));
}

fn counts(log: &Log) -> HashMap<String, usize> {
    let mut counts = HashMap::new();
    log.lock().unwrap().iter().for_each(|line| *counts.entry(line.clone()).or_default() += 1);
    counts
}

#[databases(sqlite, postgres, mariadb)]
async fn batch_commits_in_one_transaction_before_acknowledging(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let mut events: Vec<_> = (1..=4).flat_map(|sequence| ["b", "a", "c"].map(|id| event(id, sequence))).collect();
    // A duplicate within the batch.
    events.push(events[4].clone());
    let log = Log::default();
    let outside = db.connect().await;
    let source = prefilled_source(&events, &log).await;
    let seen = Arc::clone(&log);
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(50).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            record(&seen, &delivery);
            add(event, delivery, tx).await?;
            let count = Statement::from_string(outside.get_database_backend(), "SELECT count(*) FROM ledger");
            let row = outside.query_one_raw(count).await?.ok_or_else(|| anyhow::anyhow!("no row"))?;
            let committed: i64 = row.try_get_by_index(0)?;
            assert_eq!(committed, 0, "part of the batch was committed early");
            Ok(())
        },
    );
    let status = consumer.status();
    within(consumer.run(source)).await.unwrap();
    for aggregate in ["a", "b", "c"] {
        assert_eq!(effects(&db.conn, aggregate).await, [1, 2, 3, 4]);
        assert_eq!(last_sequence(&db.conn, aggregate).await, Some(4));
    }
    assert_eq!((status.borrow().applied, status.borrow().duplicates, inbox_rows(&db.conn).await), (12, 1, 12));
    let log = log.lock().unwrap();
    assert_eq!(log.iter().position(|line| line.starts_with("ack")), Some(12), "{log:?}");
    assert_eq!(log.len(), 25);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_batch_falls_back_to_individual_deliveries(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=3).flat_map(|sequence| ["a", "b"].map(|id| event(id, sequence))).collect();
    let log = Log::default();
    let source = prefilled_source(&events, &log).await;
    let seen = Arc::clone(&log);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries().max_attempts(1))
        .concurrency(1)
        .batch_size(50)
        .on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            record(&seen, &delivery);
            let fails = delivery.aggregate_id() == "b" && delivery.aggregate_sequence() == 2;
            add(event, delivery, tx).await?;
            assert!(!fails, "injected panic");
            Ok(())
        });
    let status = consumer.status();
    within(consumer.run(source)).await.unwrap();
    assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1, 2, 3], vec![1]));
    assert_eq!(parked(&db.conn, "b").await, ["2 quarantined 1", "3 behind_parked 0"]);
    assert_eq!((status.borrow().applied, status.borrow().failures), (4, 1));
    let counts = counts(&log);
    assert_eq!((counts["a1"], counts["b2"]), (2, 2), "expected one batched and one single attempt: {counts:?}");
    assert!(events.iter().all(|event| counts[&format!("ack {}", name(event))] == 1));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn permanent_error_in_batch_quarantines_only_its_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=3).flat_map(|sequence| ["a", "b"].map(|id| event(id, sequence))).collect();
    let source = prefilled_source(&events, &Log::default()).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(50).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            let fails = delivery.aggregate_id() == "b" && delivery.aggregate_sequence() == 2;
            add(event, delivery, tx).await?;
            if fails { Err(permanent("invalid").context("billing failed")) } else { Ok(()) }
        },
    );
    within(consumer.run(source)).await.unwrap();
    assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1, 2, 3], vec![1]));
    assert_eq!(parked(&db.conn, "b").await, ["2 quarantined 1", "3 behind_parked 0"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_handles_duplicates_and_gaps_individually(db: TestDb) {
    make_ledger(&db.conn).await;
    let log = Log::default();
    let old = [event("old", 1), event("old", 2)];
    let run = |events: Vec<Envelope>| {
        let db = db.conn.clone();
        let log = Arc::clone(&log);
        async move {
            let source = prefilled_source(&events, &log).await;
            let consumer = Consumer::builder(db, "billing").concurrency(1).batch_size(50).on(add::<1>);
            let status = consumer.status();
            within(consumer.run(source)).await.unwrap();
            *status.borrow()
        }
    };
    run(old.to_vec()).await;
    let status = run(vec![
        old[0].clone(),
        event("gap", 1),
        event("gap", 3),
        old[1].clone(),
        event("old", 3),
        event("plain", 1),
        event("gap", 4),
        event("plain", 2),
    ])
    .await;
    assert_eq!((status.applied, status.duplicates, status.parked), (4, 2, 2));
    assert_eq!(parked(&db.conn, "gap").await, ["3 gap 0", "4 behind_parked 0"]);
    let status = run(vec![event("plain", 3), event("gap", 2), event("gap", 5), event("plain", 4)]).await;
    assert!(status.applied >= 3, "{status:?}");
    assert_eq!(effects(&db.conn, "old").await, [1, 2, 3]);
    assert_eq!(effects(&db.conn, "plain").await, [1, 2, 3, 4]);
    assert_eq!(effects(&db.conn, "gap").await, [1, 2, 3, 4, 5]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn batch_without_a_next_event_drops_only_its_duplicates(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let run = async |events: &[Envelope]| {
        let log = Log::default();
        let source = prefilled_source(events, &log).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(50).on(add::<1>);
        let status = consumer.status();
        within(consumer.run(source)).await.unwrap();
        assert_eq!(counts(&log), events.iter().map(|event| (format!("ack {}", name(event)), 1)).collect());
        *status.borrow()
    };
    let mut events = vec![event("old", 1), event("old", 2), event("gap", 1)];
    run(&events).await;

    // Each aggregate starts with a duplicate or a gap.
    events.extend([event("old", 3), event("gap", 3), event("early", 2)]);
    let status = run(&events).await;
    assert_eq!((status.applied, status.duplicates, status.parked), (1, 3, 2));
    assert_eq!((effects(&db.conn, "old").await, effects(&db.conn, "gap").await), (vec![1, 2, 3], vec![1]));
    assert_eq!(parked(&db.conn, "gap").await, ["3 gap 0"]);
    assert_eq!(parked(&db.conn, "early").await, ["2 gap 0"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn competing_batches_apply_each_event_once_in_order(db: TestDb) {
    make_ledger(&db.conn).await;
    let aggregates = ["a", "b", "c", "d", "e"];
    let mut events: Vec<_> = (1..=8).flat_map(|sequence| aggregates.map(|id| event(id, sequence))).collect();
    let mut runs = Vec::new();
    for _ in 0..2 {
        let source = prefilled_source(&events, &Log::default()).await;
        let consumer = Consumer::builder(db.connect().await, "billing").batch_size(7).concurrency(3).on(
            async |event: Added, delivery: Delivery, tx: &Tx| {
                // Lock contended rows in event order.
                let aggregate = delivery.aggregate_id().to_owned();
                add(event, delivery, tx).await?;
                tx.execute_unprepared(&format!("UPDATE total SET count = count + 1 WHERE id = '{aggregate}'")).await?;
                tx.execute_unprepared("UPDATE total SET count = count + 1 WHERE id = 'all'").await?;
                Ok(())
            },
        );
        runs.push((consumer, source));
        // The second instance receives the aggregates in reverse order.
        events.sort_by_key(|event| {
            (event.context.aggregate_sequence, std::cmp::Reverse(event.context.aggregate_id.clone()))
        });
    }
    db.run("CREATE TABLE total (id varchar(9) PRIMARY KEY, count bigint NOT NULL)").await;
    for id in aggregates.into_iter().chain(["all"]) {
        db.run(&format!("INSERT INTO total VALUES ('{id}', 0)")).await;
    }
    let runs: Vec<_> = runs.into_iter().map(|(consumer, source)| tokio::spawn(consumer.run(source))).collect();
    for run in runs {
        within(run).await.unwrap().unwrap();
    }
    for aggregate in aggregates {
        assert_eq!(effects(&db.conn, aggregate).await, (1..=8).collect::<Vec<_>>());
    }
    assert_eq!(db.count("SELECT count FROM total WHERE id = 'all'").await, 40);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancelled_batch_acknowledges_nothing(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=3).map(|sequence| event("a", sequence)).collect();
    let log = Log::default();
    let source = prefilled_source(&events, &log).await;
    let (entered, inside) = oneshot::channel();
    let entered = Arc::new(Mutex::new(Some(entered)));
    let consumer = Consumer::builder(db.connect().await, "billing").concurrency(1).batch_size(9).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            let is_last = delivery.aggregate_sequence() == 3;
            add(event, delivery, tx).await?;
            if is_last {
                entered.lock().unwrap().take().map(|entered| entered.send(()));
                std::future::pending::<()>().await;
            }
            Ok(())
        },
    );
    let run = tokio::spawn(consumer.run(source));
    within(inside).await.unwrap();
    run.abort();
    assert!(within(run).await.expect_err("aborted").is_cancelled());
    assert!(log.lock().unwrap().is_empty());
    let source = prefilled_source(&events, &log).await;
    within(Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(9).on(add::<1>).run(source))
        .await
        .unwrap();
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
    assert_eq!(*log.lock().unwrap(), ["ack a1", "ack a2", "ack a3"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batching_consumer_runs_external_effects(db: TestDb) {
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=3).flat_map(|sequence| ["a", "b"].map(|id| event(id, sequence))).collect();
    let source = prefilled_source(&events, &Log::default()).await;
    let call = async |event: Added, _: Delivery, effects: Effects| {
        Ok(effects.idempotent("count", async |_| Ok(event.amount)).await?)
    };
    let check = async |event: Added, delivery: Delivery, outcome: EffectOutcome<i64>, tx: &Tx| {
        assert_eq!(outcome, EffectOutcome::Completed(event.amount));
        add(event, delivery, tx).await
    };
    within(
        Consumer::builder(db.conn.clone(), "billing")
            .concurrency(1)
            .batch_size(9)
            .on_with_effects(call, check)
            .run(source),
    )
    .await
    .unwrap();
    assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1, 2, 3], vec![1, 2, 3]));
}

/// Applies a backlog of 90 events, of which a third each has the tenant `a`, the tenant `b` or none. Returns the number
/// of transactions, and the number of events that ran as another tenant than their own.
async fn run_as_tenants(configure: fn(ConsumerBuilder) -> ConsumerBuilder) -> (i64, i64) {
    let db = with_patient_batches(TestDb::new(Kind::Postgres).await).await;
    db.run("CREATE TABLE notes (own text, used text DEFAULT current_setting('app.tenant', true))").await;
    let mut events: Vec<_> = (0..90).map(|id| event(&id.to_string(), 1)).collect();
    for (event, tenant) in events.iter_mut().zip([Some("a"), None, Some("b")].into_iter().cycle()) {
        event.context.headers.extend(tenant.map(|tenant| (TENANT_HEADER.to_owned(), tenant.to_owned())));
    }
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(64);
    let consumer = configure(consumer).on(async |_: Added, delivery: Delivery, tx: &Tx| {
        let tenant = delivery.headers().get(TENANT_HEADER).cloned().unwrap_or_default();
        if !tenant.is_empty() {
            tx.execute_unprepared(&format!("SET LOCAL app.tenant = '{tenant}'")).await?;
        }
        tx.execute_unprepared(&format!("INSERT INTO notes (own) VALUES ('{tenant}')")).await?;
        Ok(())
    });
    within(consumer.run(prefilled_source(&events, &Log::default()).await)).await.unwrap();
    assert_eq!(db.rows("notes").await, 90);
    let transactions = db.count("SELECT count(DISTINCT xmin::text) FROM notes").await;
    (transactions, db.count("SELECT count(*) FROM notes WHERE own <> COALESCE(used, '')").await)
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn tenant_is_the_default_batch_key() {
    let (transactions, mistaken) = run_as_tenants(|consumer| consumer).await;
    assert!(transactions < 30 && mistaken == 0, "{transactions} transactions, {mistaken} events of another tenant");
    let (_, mistaken) = run_as_tenants(|consumer| consumer.batch_key(|_| Some(String::new()))).await;
    assert!(mistaken > 0, "a constant key must let tenants share a batch");
}

/// Returns the number of transactions, and the number of those that applied events of both tenants.
async fn count_transactions(configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> (i64, i64) {
    let db = with_patient_batches(TestDb::new(Kind::Postgres).await).await;
    make_ledger(&db.conn).await;
    let events: Vec<_> = (0..400).map(|id| event(&format!("{}{id}", ["a", "b"][id % 2]), 1)).collect();
    let consumer = configure(Consumer::builder(db.conn.clone(), "billing").concurrency(2)).on(add::<1>);
    within(consumer.run(prefilled_source(&events, &Log::default()).await)).await.unwrap();
    assert_eq!(db.rows("ledger").await, 400);
    let tenants = "SELECT count(DISTINCT left(aggregate, 1)) AS tenants FROM ledger GROUP BY xmin::text";
    let count = async |least| db.count(&format!("SELECT count(*) FROM ({tenants}) t WHERE tenants >= {least}")).await;
    (count(1).await, count(2).await)
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn batching_is_opt_in_and_respects_the_key() {
    let (all, mixed) = count_transactions(|consumer| consumer.batch_size(16)).await;
    assert!(all < 400 && mixed > 0, "{all} transactions, {mixed} mixed");
    let by_tenant =
        |consumer: ConsumerBuilder| consumer.batch_size(16).batch_key(|event| Some(event.aggregate_id[..1].to_owned()));
    let (all, mixed) = count_transactions(by_tenant).await;
    assert!(all < 400 && mixed == 0, "{all} transactions, {mixed} mixed");
    assert_eq!(count_transactions(|consumer| consumer).await, (400, 0));
    assert_eq!(count_transactions(|consumer| consumer.batch_size(16).batch_key(|_| None)).await, (400, 0));
    assert_eq!(
        count_transactions(|consumer| consumer.batch_size(16).batch_key(|_| panic!("injected panic"))).await,
        (400, 0)
    );
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn hanging_handler_costs_the_rest_of_its_batch_no_attempt(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let events = ["a", "b", "c", "d"].map(|id| event(id, 1));
    let log = Log::default();
    let source = prefilled_source(&events, &Log::default()).await;
    let seen = Arc::clone(&log);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries().max_attempts(1))
        .handler_timeout(Duration::from_secs(3))
        .concurrency(1)
        .batch_size(4)
        .on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            record(&seen, &delivery);
            if delivery.aggregate_id() == "c" {
                std::future::pending::<()>().await;
            }
            add(event, delivery, tx).await
        });
    let status = consumer.status();
    within(consumer.run(source)).await.unwrap();
    assert_eq!(parked(&db.conn, "c").await, ["1 quarantined 1"]);
    assert_eq!((db.rows("ledger").await, status.borrow().failures, counts(&log)["c1"]), (3, 1, 2));
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn locked_row_delays_only_its_own_event() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run("CREATE TABLE total AS SELECT unnest('{a,b,c,d,e,f}'::text[]) AS id, 0 AS count").await;
    let lock = db.conn.begin().await.unwrap();
    lock.execute_unprepared("UPDATE total SET count = 0 WHERE id = 'b'").await.unwrap();
    let source = prefilled_source(&["a", "b", "c", "d", "e", "f"].map(|id| event(id, 1)), &Log::default()).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(2).batch_size(6).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            let id = delivery.aggregate_id();
            tx.execute_unprepared(&format!("UPDATE total SET count = count + 1 WHERE id = '{id}'")).await?;
            add(event, delivery, tx).await
        },
    );
    let status = consumer.status();
    let run = tokio::spawn(consumer.run(source));
    db.until("SELECT count(*) FROM ledger", 5).await;
    lock.rollback().await.unwrap();
    within(run).await.unwrap().unwrap();
    assert_eq!(db.count("SELECT count(*) FROM total WHERE count = 1").await, 6);
    assert_eq!(status.borrow().failures, 0);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn slow_statement_cannot_keep_a_cancelled_batch_open() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let source = prefilled_source(&["a", "b"].map(|id| event(id, 1)), &Log::default()).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(2);
    let consumer =
        consumer.handler_timeout(Duration::from_hours(1)).on(async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "b" {
                // Only a batch has written the row of the other event in this transaction.
                let sleep = "SELECT pg_sleep(600) FROM ledger WHERE xmin = pg_current_xact_id()::xid";
                tx.execute_unprepared(sleep).await?;
            }
            add(event, delivery, tx).await
        });
    let status = consumer.status();
    within(consumer.run(source)).await.unwrap();
    assert_eq!((db.rows("ledger").await, status.borrow().failures), (2, 0));
}

/// The batch's statement cannot see the parked events, because it takes its snapshot before they are parked.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn batch_skips_aggregates_that_are_parked_during_its_statement() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let source = prefilled_source(&[event("known", 1)], &Log::default()).await;
    within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source)).await.unwrap();
    // Pauses the batch at its first aggregate, before it has locked any position.
    db.run(
        "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           WHILE NEW.ordering_key LIKE '%/a' AND (SELECT count(*) FROM outbox_consumer_parked) < 2 LOOP
             PERFORM pg_sleep(0.01);
           END LOOP;
           RETURN NEW;
         END $$;
         CREATE TRIGGER pause BEFORE INSERT ON outbox_consumer_positions FOR EACH ROW EXECUTE FUNCTION pause()",
    )
    .await;
    let events = [event("a", 1), event("known", 2), event("new", 1)];
    let source = prefilled_source(&events, &Log::default()).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(3).on(add::<1>);
    let batch = tokio::spawn(consumer.run(source));
    let sleeping =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    db.until(sleeping, 1).await;

    let source = prefilled_source(&events[1..], &Log::default()).await;
    let failing = Consumer::builder(db.connect().await, "billing")
        .on(async |_: Added, _: Delivery, _: &Tx| Err(permanent("invalid amount")));
    within(failing.run(source)).await.unwrap();
    within(batch).await.unwrap().unwrap();
    assert_eq!(effects(&db.conn, "a").await, [1]);
    assert_eq!(effects(&db.conn, "known").await, [1]);
    assert_eq!(effects(&db.conn, "new").await, [0; 0]);
    assert_eq!(db.rows("outbox_consumer_parked").await, 2);
}

/// With statistics of an empty table, a scan of all positions looks about as cheap as a lookup.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn batch_does_not_scan_positions_after_vacuum_of_empty_table() {
    let db = with_patient_batches(TestDb::new(Kind::Postgres).await).await;
    make_ledger(&db.conn).await;
    db.run("ALTER TABLE outbox_consumer_positions SET (autovacuum_enabled = false)").await;
    db.run("VACUUM ANALYZE outbox_consumer_positions").await;
    db.run(
        "INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence)
         SELECT 'billing', '/ledger/' || n, 1 FROM generate_series(1, 10000) n",
    )
    .await;
    let events: Vec<_> = (1..=20).map(|aggregate| event(&aggregate.to_string(), 2)).collect();
    let source = prefilled_source(&events, &Log::default()).await;
    let pool = db.connect_with(1).await;
    let consumer = Consumer::builder(pool.clone(), "billing").concurrency(1).batch_size(20).on(add::<1>);
    within(consumer.run(source)).await.unwrap();
    pool.execute_unprepared("SELECT pg_stat_force_next_flush()").await.unwrap();
    let statistics = "FROM pg_stat_user_tables WHERE relname = 'outbox_consumer_positions'";
    db.until(&format!("SELECT count(*) {statistics} AND n_tup_upd >= 20"), 1).await;
    let read = db.count(&format!("SELECT seq_tup_read + idx_tup_fetch {statistics}")).await;
    assert!(read < 10_000, "{read} positions were read for 20 events");
}

/// Inserts the ledger rows of all events with one statement.
async fn add_all(events: Vec<(Added, Delivery)>, tx: &Tx) -> Result<(), HandlerError> {
    let row = |(event, delivery): &(Added, Delivery)| {
        format!("('billing', '{}', {}, {})", delivery.aggregate_id(), delivery.aggregate_sequence(), event.amount)
    };
    let rows = events.iter().map(row).collect::<Vec<_>>().join(", ");
    tx.execute_unprepared(&format!("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES {rows}")).await?;
    Ok(())
}

/// Returns a consumer whose batch handler logs one line per call, such as `a1 a2`. It fails for the event `bad2`, and
/// panics for `worse2`.
fn projection(db: &TestDb, calls: &Log) -> ConsumerBuilder {
    let calls = Arc::clone(calls);
    Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).concurrency(1).on_batch(
        async move |events: Vec<(Added, Delivery)>, tx: &Tx| {
            let mut names = Vec::new();
            for (_, delivery) in &events {
                names.push(format!("{}{}", delivery.aggregate_id(), delivery.aggregate_sequence()));
            }
            let call = names.join(" ");
            calls.lock().unwrap().push(call.clone());
            add_all(events, tx).await?;
            assert!(!call.contains("worse2"), "injected panic");
            anyhow::ensure!(!call.contains("bad2"), "injected failure");
            Ok(())
        },
    )
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_handler_receives_its_events_together_and_in_order(db: TestDb) {
    let db = with_patient_batches(db).await;
    make_ledger(&db.conn).await;
    let types = ["ledger.added", "ledger.unknown", "ledger.added_twice", "ledger.nothing", "ledger.added"];
    let events: Vec<_> =
        (1..).zip(types).flat_map(|(sequence, ty)| ["b", "a"].map(|id| event_of(ty, 1, id, sequence))).collect();
    let calls = Log::default();
    let consumer = projection(&db, &calls);
    let status = consumer.status();
    within(consumer.run(prefilled_source(&events, &Log::default()).await)).await.unwrap();
    assert_eq!(*calls.lock().unwrap(), ["a1 a3 a3 a5 b1 b3 b3 b5"]);
    assert_eq!((db.rows("ledger").await, inbox_rows(&db.conn).await), (8, 10));
    assert_eq!((status.borrow().applied, status.borrow().unhandled), (8, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_batch_handler_parks_only_the_event_at_fault(db: TestDb) {
    make_ledger(&db.conn).await;
    for (healthy, faulty) in [("a", "bad"), ("b", "worse")] {
        let events: Vec<_> = (1..=3).flat_map(|sequence| [healthy, faulty].map(|id| event(id, sequence))).collect();
        let source = prefilled_source(&events, &Log::default()).await;
        within(projection(&db, &Log::default()).run(source)).await.unwrap();
        assert_eq!((effects(&db.conn, healthy).await, effects(&db.conn, faulty).await), (vec![1, 2, 3], vec![1]));
        assert_eq!(parked(&db.conn, faulty).await, ["2 quarantined 1", "3 behind_parked 0"]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_handler_receives_parked_events_separately(db: TestDb) {
    make_ledger(&db.conn).await;
    let events = [event("a", 3), event_of("ledger.added_twice", 1, "a", 2), event("a", 1)];
    let source = prefilled_source(&events, &Log::default()).await;
    let calls = Log::default();
    within(projection(&db, &calls).run(source)).await.unwrap();
    assert_eq!(*calls.lock().unwrap(), ["a1", "a2 a2", "a3"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_handler_runs_after_the_effects_of_its_events(db: TestDb) {
    let source = prefilled_source(&[event("a", 1), event("a", 2)], &Log::default()).await;
    let call = async |event: Added, _: Delivery, effects: Effects| {
        effects.idempotent("count", async |_| Ok(event.amount)).await?;
        Ok(())
    };
    let consumer = Consumer::builder(db.conn.clone(), "billing").effects(call).on_batch(
        async |events: Vec<(Added, Delivery)>, tx: &Tx| {
            for (event, _) in events {
                let sql = format!("SELECT 1 FROM outbox_consumer_effects WHERE response = '{}'", event.amount);
                assert!(tx.query_one_raw(Statement::from_string(tx.get_database_backend(), sql)).await?.is_some());
            }
            Ok(())
        },
    );
    let status = consumer.status();
    within(consumer.run(source)).await.unwrap();
    assert_eq!((status.borrow().applied, status.borrow().failures), (2, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_emitted_by_a_batch_handler_name_their_own_cause(db: TestDb) {
    fixtures::create_tables(&db).await;
    let events: Vec<_> = (1..=3).map(|sequence| event("a", sequence)).collect();
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on_batch(async |events: Vec<(Added, Delivery)>, tx: &Tx| {
            for (event, _) in events {
                Order::place(event.amount).save(tx).await?;
            }
            Ok(())
        });
    within(consumer.run(prefilled_source(&events, &Log::default()).await)).await.unwrap();
    let mut emitted = publish(&db).await;
    emitted.sort_by_key(|event| event.payload["total_cents"].as_i64());
    let causes: Vec<_> = emitted.iter().map(|event| event.context.headers[CAUSATION_HEADER].clone()).collect();
    assert_eq!(causes, events.iter().map(|event| event.context.event_id.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn batch_handler_is_refused_with_middleware_a_saga_or_another_handler() {
    let db = TestDb::new(Kind::Sqlite).await;
    let billing = || Consumer::builder(db.conn.clone(), "billing").on_batch(add_all);
    let wrapped = billing().middleware(async |next: Next, _: Delivery, tx: &Tx| next.run(tx).await);
    let audited = billing().on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()));
    let expected = "`on_batch` cannot be combined";
    for consumer in [wrapped, audited, billing().saga(saga()), billing().on_batch(add_all)] {
        let (_broker, source) = Broker::new();
        let error = within(consumer.run(source)).await.unwrap_err();
        assert!(matches!(&error, ConsumerError::InvalidConfig(problem) if problem.contains(expected)), "{error}");
    }
}

/// Consumes `events` with a handler for `ledger.added` that writes nothing.
async fn consume_without_writes(pool: sea_orm::DatabaseConnection, events: &[Envelope]) {
    let source = prefilled_source(events, &Log::default()).await;
    let consumer = Consumer::builder(pool, "billing").concurrency(1).batch_size(50);
    within(consumer.on(async |_: Added, _: Delivery, _: &Tx| Ok(())).run(source)).await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn row_of_an_unhandled_event_is_written_once(db: TestDb) {
    db.run("CREATE TABLE updates (one integer)").await;
    let body = "BEGIN INSERT INTO updates VALUES (1);";
    let action = if db.kind == Kind::Postgres {
        db.run(&format!("CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS $$ {body} RETURN NEW; END $$"))
            .await;
        "EXECUTE FUNCTION observe()".to_owned()
    } else {
        format!("{body} END")
    };
    db.run(&format!("CREATE TRIGGER observe AFTER UPDATE ON outbox_consumer_processed FOR EACH ROW {action}")).await;
    let batch = [event("a", 1), event_of("ledger.noted", 1, "a", 2), event_of("ledger.read", 1, "a", 3), event("a", 4)];
    consume_without_writes(db.conn.clone(), &batch).await;
    consume_without_writes(db.conn.clone(), &[event_of("ledger.shut", 1, "a", 5)]).await;
    for event_type in ["ledger.noted", "ledger.read", "ledger.shut"] {
        let sql = format!("SELECT count(*) FROM outbox_consumer_processed WHERE unhandled_type = '{event_type}'");
        assert_eq!(db.count(&sql).await, 1, "{event_type}");
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_processed WHERE unhandled_type IS NULL").await, 2);
    assert_eq!(db.rows("updates").await, 0);
    db.run("UPDATE outbox_consumer_processed SET unhandled_type = 'other'").await;
    assert_eq!(db.rows("updates").await, 5);
}

/// Returns the WAL bytes per event of the consumer's transactions, without full-page images.
async fn wal_per_event(event_type: &str) -> i64 {
    let mut db = with_patient_batches(TestDb::new(Kind::Postgres).await).await;
    let pool = db.conn.clone();
    consume_without_writes(db.conn.clone(), &[event("first", 1)]).await;
    db.conn = db.connect_with(1).await;
    // The checkpoints of other tests could otherwise remove the WAL. The slot ends with this connection.
    db.run("SELECT pg_create_physical_replication_slot('wal_' || pg_backend_pid(), true, true)").await;
    let start = db.texts("SELECT pg_current_wal_insert_lsn()::text").await.remove(0);
    let ids = (0..200).map(|n| format!("{n:036}"));
    let events: Vec<_> = ids.flat_map(|id| [1, 2].map(|sequence| event_of(event_type, 1, &id, sequence))).collect();
    consume_without_writes(pool, &events).await;
    assert_eq!(inbox_rows(&db.conn).await, 401);
    // This commit also flushes the WAL.
    db.run("SET synchronous_commit = on; CREATE EXTENSION pg_walinspect").await;
    db.count(&format!(
        "SELECT sum(record_length - fpi_length) / 400
         FROM pg_get_wal_records_info('{start}', pg_current_wal_flush_lsn())
         WHERE xid IN (SELECT xmin FROM outbox_consumer_processed)"
    ))
    .await
}

#[databases(postgres)]
async fn unhandled_event_writes_little_more_wal_than_a_handled_one(db: TestDb) {
    assert!(
        db.count("SELECT current_setting('server_version_num')::bigint").await >= 150_000,
        "requires `pg_walinspect`"
    );
    let handled = wal_per_event("ledger.added").await;
    let unhandled = wal_per_event("ledger.noted").await;
    report(&format!("{unhandled} WAL bytes per unhandled event, {handled} per handled event"));
    assert!(unhandled * 10 <= handled * 13, "{unhandled} bytes per unhandled event, {handled} per handled event");
}
