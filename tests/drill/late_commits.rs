//! Transactions that take their time between the number and the commit.

use std::{collections::HashSet, time::Duration};

use outbox_runtime::{TxPolicy, transact};
use rand::Rng as _;

use super::{assert_once_and_in_order, scale};
use crate::{
    fixtures,
    fixtures::order::Order,
    relay::{orders, patient, pending, quick},
    support::{Failed, Kind, TestDb, each_database, publisher::Recorder},
};

each_database! {
    /// O4: sequences are drawn in one order and committed in another, while a relay reads all the time.
    async fn o4_events_of_transactions_that_commit_late_are_each_published_once(db: TestDb) {
        fixtures::create_tables(&db).await;
        let (writers, events, longest) = match db.kind {
            // One writes at a time.
            Kind::Sqlite => (scale(8, 16), scale(10, 50), 5),
            Kind::Postgres | Kind::MariaDb => (scale(16, 64), scale(40, 500), 50),
        };
        // Fewer connections than writers: the server is shared.
        let pool = db.connect_with(scale(16, 40)).await;
        let recorder = Recorder::new();
        let relay = quick(&db.conn, recorder.clone()).poll(Duration::from_millis(1), Duration::from_millis(2)).start().await.unwrap();
        let shared = orders(&db, 4, 1).await;
        let tasks = (0..writers).map(|nth| {
            let (pool, shared) = (pool.clone(), shared.clone());
            tokio::spawn(async move {
                let mut ids = Vec::new();
                for event in 0..events {
                    let wait = Duration::from_millis(rand::rng().random_range(0..=longest));
                    // Every fifth on an aggregate of several writers, else of its own.
                    let of = (event % 5 == 0).then(|| shared[nth % shared.len()]);
                    let saved = transact(&pool, TxPolicy::default(), async |tx| {
                        let mut order = match of {
                            Some(id) => Order::load(tx, id).await?,
                            None => Order::place(0),
                        };
                        if of.is_some() {
                            order.raise(1);
                        }
                        let saved = order.save(tx).await?;
                        // The number is drawn, the commit is late.
                        tokio::time::sleep(wait).await;
                        Ok::<_, Failed>(saved.events[0].event_id)
                    })
                    .await
                    .unwrap();
                    ids.push(saved);
                }
                ids
            })
        });
        let tasks: Vec<_> = tasks.collect();
        let mut committed = HashSet::new();
        for task in tasks {
            committed.extend(task.await.unwrap());
        }
        assert_eq!(committed.len(), writers * events);
        recorder.wait_for(committed.len() + 4).await;
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
        let published = recorder.ids();
        assert_eq!(published.len(), committed.len() + 4, "each once");
        assert!(committed.is_subset(&published.into_iter().collect()));
        assert_once_and_in_order(&recorder.log());
        assert_eq!(pending(&db).await, 0);
        relay.stop().await.unwrap();
    }
}

/// O5: one transaction stays open for longer than anything waits for, and nothing may give up on it.
async fn a_transaction_open_for_long_is_published_after_its_commit(kind: Kind) {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
    let tx = db.begin().await;
    let mut late = Order::place(0);
    late.raise(1);
    let late = late.save(&tx).await.unwrap().id.to_string();
    // Those of others that come after it are published.
    orders(&db, 20, 2).await;
    recorder.wait_for(40).await;
    let too_early = tokio::time::timeout(scale(Duration::from_secs(3), Duration::from_secs(15)), recorder.wait_for(41));
    assert!(too_early.await.is_err(), "nothing was committed");
    orders(&db, 1, 1).await;
    recorder.wait_for(41).await;
    tx.commit().await.unwrap();
    recorder.wait_for(43).await;
    assert_eq!(recorder.sequences(&late), [1, 2]);
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn o5_a_transaction_that_stays_open_is_published_after_its_commit_on_postgres() {
    a_transaction_open_for_long_is_published_after_its_commit(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn o5_a_transaction_that_stays_open_is_published_after_its_commit_on_mariadb() {
    a_transaction_open_for_long_is_published_after_its_commit(Kind::MariaDb).await;
}
