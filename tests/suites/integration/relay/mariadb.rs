//! Locking with concurrent writers and relays on MariaDB.

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{BoxError, aggregate::TxPolicy, transact_with};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::{fast_relay, pending, save_orders},
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement, TransactionTrait as _};

/// Captures the statement with which a relay selects lanes, and changes its limit to 20.
async fn claim_statement(db: &TestDb) -> Statement {
    let (pool, statements) = db.connect_recording().await;
    fast_relay(&pool, Recorder::new()).start().await.unwrap().stop().await.unwrap();
    let mut claim = statements.try_iter().find(|statement| statement.sql.contains("SKIP LOCKED")).unwrap();
    *claim.values.as_mut().unwrap().0.last_mut().unwrap() = 20.into();
    claim
}

/// If the claim needed a sort instead of an index scan, the first relay would lock every candidate row.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn concurrent_claims_lock_disjoint_lanes() {
    let db = TestDb::new(Kind::MariaDb).await;
    let claim = claim_statement(&db).await;
    let plan = Statement::from_string(DbBackend::MySql, format!("EXPLAIN {claim}"));
    for row in db.conn.query_all_raw(plan).await.unwrap() {
        let extra: String = row.try_get("", "Extra").unwrap();
        assert!(!extra.contains("filesort") && !extra.contains("temporary"), "{extra}");
    }
    let lanes = async |tx: &sea_orm::DatabaseTransaction| -> Vec<i16> {
        let rows = tx.query_all_raw(claim.clone()).await.unwrap();
        rows.iter().map(|row| row.try_get("", "lane").unwrap()).collect()
    };
    let one = db.conn.begin().await.unwrap();
    let other = db.conn.begin().await.unwrap();
    assert_eq!(lanes(&one).await, (0..20).collect::<Vec<_>>());
    assert_eq!(lanes(&other).await, (20..40).collect::<Vec<_>>());
    one.rollback().await.unwrap();
    other.rollback().await.unwrap();
}

/// Concurrent inserts and deletes can deadlock on a secondary index.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn contending_writers_and_relays_publish_all_events_in_order() {
    const WRITERS: usize = 16;
    const ROUNDS: i64 = 25;
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, WRITERS, 1).await;
    let recorder = Recorder::new();
    let mut relays = Vec::new();
    for _ in 0..4 {
        relays.push(fast_relay(&db.connect_with(4).await, recorder.clone()).start().await.unwrap());
    }
    let pool = db.connect_with(16).await;
    let writers = (0..WRITERS).map(|nth| {
        let pool = pool.clone();
        let mine = ids[nth];
        let next = ids[(nth + 1) % WRITERS];
        tokio::spawn(async move {
            for _ in 0..ROUNDS {
                // Each transaction locks two aggregates, so that writers contend and can deadlock in a cycle.
                let work = transact_with(&pool, TxPolicy::default().max_attempts(100), async |tx| {
                    for id in [mine, next] {
                        let mut order = Order::load(tx, id).await?;
                        order.raise(1);
                        order.save(tx).await?;
                    }
                    Ok::<_, BoxError>(())
                });
                work.await.unwrap();
            }
        })
    });
    let workload = async {
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
        // Handovers can cause duplicates, so the recorder's count does not show when publishing is done.
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
    };
    tokio::time::timeout(Duration::from_secs(59), workload).await.expect("the workload timed out");
    for relay in &relays {
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
    }
    for relay in relays {
        relay.stop().await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
    let mut first_deliveries: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for event in recorder.log() {
        let seen = first_deliveries.entry(event.context.aggregate_id).or_default();
        if !seen.contains(&event.context.aggregate_sequence) {
            seen.push(event.context.aggregate_sequence);
        }
    }
    let expected: Vec<i64> = (1..=1 + 2 * ROUNDS).collect();
    assert!(
        first_deliveries.values().all(|seen| *seen == expected),
        "events are missing or out of order: {first_deliveries:?}"
    );
}
