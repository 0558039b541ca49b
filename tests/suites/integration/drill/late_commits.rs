//! Transactions that commit long after their events were assigned a position.

use std::{collections::HashSet, time::Duration};

use outbox_runtime::{aggregate::NotCancelSafe, transact};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{self, order::Order},
    load::scale,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use rand::Rng as _;

use super::assert_once_and_in_order;

/// Positions are assigned in one order and committed in another, while a relay polls continuously.
#[databases(sqlite, extended(postgres, mariadb))]
async fn late_commits_are_published_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (writers, events, max_delay_ms) = match db.kind {
        // SQLite allows one writer at a time.
        Kind::Sqlite => (scale(8, 16), scale(10, 50), 5),
        Kind::Postgres | Kind::MariaDb => (scale(16, 64), scale(40, 500), 50),
    };
    // Limit the pool, because other tests share the server.
    let pool = db.connect_with(scale(16, 40)).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone())
        .poll_interval(Duration::from_millis(1), Duration::from_millis(2))
        .start()
        .await
        .unwrap();
    let shared = save_orders(&db, 4, 1).await;
    let tasks = (0..writers).map(|writer| {
        let pool = pool.clone();
        let shared = shared.clone();
        tokio::spawn(async move {
            let mut ids = Vec::new();
            for event in 0..events {
                let wait = Duration::from_millis(rand::rng().random_range(0..=max_delay_ms));
                // Every fifth event belongs to a shared aggregate. The others each create a new one.
                let shared_id = (event % 5 == 0).then(|| shared[writer % shared.len()]);
                let saved = transact(&pool, async |tx| {
                    let mut order = match shared_id {
                        Some(id) => Order::load(tx, id).await?,
                        None => Order::place(0),
                    };
                    if shared_id.is_some() {
                        order.raise(1);
                    }
                    let saved = order.save(tx).await?;
                    // Delay the commit now that the position is assigned.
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
    assert_eq!(published.len(), committed.len() + 4, "each event must be published once");
    assert!(committed.is_subset(&published.into_iter().collect()));
    assert_once_and_in_order(&recorder.log());
    assert_eq!(pending(&db).await, 0);
    relay.stop().await.unwrap();
}

/// The relay must not skip the events of a transaction, however long it stays open.
async fn assert_published_after_long_transaction(kind: Kind) {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    let tx = db.begin().await;
    let mut late = Order::place(0);
    late.raise(1);
    let late = late.save(&NotCancelSafe(&tx)).await.unwrap().id.to_string();
    // The open transaction does not block later events of other aggregates.
    save_orders(&db, 20, 2).await;
    recorder.wait_for(40).await;
    let too_early = tokio::time::timeout(scale(Duration::from_secs(3), Duration::from_secs(15)), recorder.wait_for(41));
    assert!(too_early.await.is_err(), "an uncommitted event was published");
    save_orders(&db, 1, 1).await;
    recorder.wait_for(41).await;
    tx.commit().await.unwrap();
    recorder.wait_for(43).await;
    assert_eq!(recorder.sequences(&late), [1, 2]);
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn long_transaction_is_published_after_commit_on_postgres() {
    assert_published_after_long_transaction(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn long_transaction_is_published_after_commit_on_mariadb() {
    assert_published_after_long_transaction(Kind::MariaDb).await;
}
