//! Deliveries that share a transaction.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use outbox_runtime::{Consumer, Delivery, Effects, Envelope, Incoming, Tx};
use sea_orm::{ConnectionTrait as _, Statement};
use tokio::sync::{mpsc, oneshot};

use super::fixture::*;
use crate::support::{TestDb, each_database};

type Log = Arc<Mutex<Vec<String>>>;

/// All there before the run begins, so that they are taken together.
async fn waiting(events: &[Envelope], log: &Log) -> mpsc::Receiver<Incoming> {
    let (deliveries, source) = mpsc::channel(events.len());
    for event in events {
        let (log, name) = (Arc::clone(log), name(event));
        let acknowledge = async move || {
            log.lock().unwrap().push(format!("ack {name}"));
            Ok(())
        };
        deliveries.send(Incoming::new(event.clone(), acknowledge)).await.unwrap();
    }
    source
}

fn name(event: &Envelope) -> String {
    format!("{}{}", event.context.aggregate_id, event.context.aggregate_sequence)
}

fn note(log: &Log, delivery: &Delivery) {
    log.lock().unwrap().push(format!("{}{}", delivery.aggregate_id(), delivery.aggregate_sequence()));
}

fn times(log: &Log) -> HashMap<String, usize> {
    let mut times = HashMap::new();
    log.lock().unwrap().iter().for_each(|line| *times.entry(line.clone()).or_default() += 1);
    times
}

each_database! {
    async fn what_waits_is_committed_at_once_and_acknowledged_then(db: TestDb) {
        make_ledger(&db.conn).await;
        let mut events: Vec<_> = (1..=4).flat_map(|sequence| ["b", "a", "c"].map(|of| event(of, sequence))).collect();
        // Once more in the same batch.
        events.push(events[4].clone());
        let (log, outside) = (Log::default(), db.connect().await);
        let source = waiting(&events, &log).await;
        let seen = Arc::clone(&log);
        let consumer = Consumer::builder(db.conn.clone(), "billing").batch(50).on(
            async move |event: Added, delivery: Delivery, tx: &Tx| {
                note(&seen, &delivery);
                add(event, delivery, tx).await?;
                let count = Statement::from_string(outside.get_database_backend(), "SELECT count(*) FROM ledger");
                let committed: i64 = outside.query_one_raw(count).await?.ok_or("a row")?.try_get_by_index(0)?;
                assert_eq!(committed, 0, "one transaction");
                Ok(())
            },
        );
        let status = consumer.status();
        within(consumer.run(source)).await.unwrap();
        for aggregate in ["a", "b", "c"] {
            assert_eq!(effects(&db.conn, aggregate).await, [1, 2, 3, 4]);
            assert_eq!(mark(&db.conn, aggregate).await, Some(4));
        }
        assert_eq!((status.borrow().applied, status.borrow().duplicates, inbox_rows(&db.conn).await), (12, 1, 12));
        let log = log.lock().unwrap();
        assert_eq!(log.iter().position(|line| line.starts_with("ack")), Some(12), "{log:?}");
        assert_eq!(log.len(), 25);
    }
}

each_database! {
    async fn one_that_fails_is_parked_and_the_others_are_applied_by_themselves(db: TestDb) {
        make_ledger(&db.conn).await;
        let events: Vec<_> = (1..=3).flat_map(|sequence| ["a", "b"].map(|of| event(of, sequence))).collect();
        let log = Log::default();
        let source = waiting(&events, &log).await;
        let seen = Arc::clone(&log);
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(soon().max_attempts(1)).batch(50).on(
            async move |event: Added, delivery: Delivery, tx: &Tx| {
                note(&seen, &delivery);
                let fails = delivery.aggregate_id() == "b" && delivery.aggregate_sequence() == 2;
                add(event, delivery, tx).await?;
                assert!(!fails, "as told");
                Ok(())
            },
        );
        let status = consumer.status();
        within(consumer.run(source)).await.unwrap();
        assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1, 2, 3], vec![1]));
        assert_eq!(parked(&db.conn, "b").await, ["2 quarantined 1", "3 behind_parked 0"]);
        assert_eq!((status.borrow().applied, status.borrow().failures), (4, 1));
        let times = times(&log);
        assert_eq!((times["a1"], times["b2"]), (2, 2), "once together, once alone: {times:?}");
        assert!(events.iter().all(|event| times[&format!("ack {}", name(event))] == 1));
    }
}

each_database! {
    async fn what_is_not_the_next_is_settled_by_itself_beside_a_batch(db: TestDb) {
        make_ledger(&db.conn).await;
        let log = Log::default();
        let old = [event("old", 1), event("old", 2)];
        let run = |events: Vec<Envelope>| {
            let (db, log) = (db.conn.clone(), Arc::clone(&log));
            async move {
                let source = waiting(&events, &log).await;
                let consumer = Consumer::builder(db, "billing").batch(50).on(add::<1>);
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
}

each_database! {
    async fn two_runs_with_the_same_batches_apply_each_event_once_in_order(db: TestDb) {
        make_ledger(&db.conn).await;
        let aggregates = ["a", "b", "c", "d", "e"];
        let mut events: Vec<_> = (1..=8).flat_map(|sequence| aggregates.map(|of| event(of, sequence))).collect();
        let mut runs = Vec::new();
        for _ in 0..2 {
            let source = waiting(&events, &Log::default()).await;
            let consumer = Consumer::builder(db.connect().await, "billing").batch(7).concurrency(3).on(
                async |event: Added, delivery: Delivery, tx: &Tx| {
                    // Rows that all want, in the order of the events.
                    let aggregate = delivery.aggregate_id().to_owned();
                    add(event, delivery, tx).await?;
                    tx.execute_unprepared(&format!("UPDATE total SET count = count + 1 WHERE id = '{aggregate}'")).await?;
                    tx.execute_unprepared("UPDATE total SET count = count + 1 WHERE id = 'all'").await?;
                    Ok(())
                },
            );
            runs.push((consumer, source));
            // The other run gets the aggregates the other way round.
            events.sort_by_key(|event| (event.context.aggregate_sequence, std::cmp::Reverse(event.context.aggregate_id.clone())));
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
        assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
    }
}

each_database! {
    async fn a_run_that_is_dropped_in_the_middle_has_acknowledged_nothing(db: TestDb) {
        make_ledger(&db.conn).await;
        let events: Vec<_> = (1..=3).map(|sequence| event("a", sequence)).collect();
        let log = Log::default();
        let source = waiting(&events, &log).await;
        let (entered, inside) = oneshot::channel();
        let entered = Arc::new(Mutex::new(Some(entered)));
        let consumer = Consumer::builder(db.connect().await, "billing").batch(9).on(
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
        let source = waiting(&events, &log).await;
        within(Consumer::builder(db.conn.clone(), "billing").batch(9).on(add::<1>).run(source)).await.unwrap();
        assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
        assert_eq!(*log.lock().unwrap(), ["ack a1", "ack a2", "ack a3"]);
    }
}

each_database! {
    async fn events_that_need_calls_are_not_held_up_by_a_batch(db: TestDb) {
        make_ledger(&db.conn).await;
        let events: Vec<_> = (1..=3).flat_map(|sequence| ["a", "b"].map(|of| event(of, sequence))).collect();
        let source = waiting(&events, &Log::default()).await;
        let call = async |event: Added, _: Delivery, effects: Effects| {
            effects.idempotent("count", async |_| Ok(event.amount)).await?;
            Ok(())
        };
        let check = async |event: Added, delivery: Delivery, tx: &Tx| {
            assert_eq!(delivery.response("count")?, Some(event.amount));
            add(event, delivery, tx).await
        };
        within(Consumer::builder(db.conn.clone(), "billing").batch(9).effects(call).on(check).run(source)).await.unwrap();
        assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1, 2, 3], vec![1, 2, 3]));
    }
}
