//! Many writers and relays on `MariaDB`: what is locked, and what is not.

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{BoxError, TxPolicy, transact};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement, TransactionTrait as _};

use super::{orders, pending, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{Kind, TestDb, publisher::Recorder},
};

/// Captures the statement with which a relay selects lanes, and changes its limit to 20.
async fn claim_statement(db: &TestDb) -> Statement {
    let (pool, statements) = db.connect_recording().await;
    quick(&pool, Recorder::new()).start().await.unwrap().stop().await.unwrap();
    let mut claim = statements.try_iter().find(|statement| statement.sql.contains("SKIP LOCKED")).unwrap();
    *claim.values.as_mut().unwrap().0.last_mut().unwrap() = 20.into();
    claim
}

/// C4: where the order comes from a sort and not from an index, the first worker locks every candidate.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn c4_a_second_worker_gets_the_lanes_that_the_first_left() {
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
    let (one, other) = (db.conn.begin().await.unwrap(), db.conn.begin().await.unwrap());
    assert_eq!(lanes(&one).await, (0..20).collect::<Vec<_>>());
    assert_eq!(lanes(&other).await, (20..40).collect::<Vec<_>>());
    one.rollback().await.unwrap();
    other.rollback().await.unwrap();
}

/// C5: inserts and deletions meet in a secondary index and deadlock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn c5_sixteen_emitters_and_four_relays_lose_nothing_and_keep_every_order() {
    const EMITTERS: usize = 16;
    const EACH: i64 = 25;
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let ids = orders(&db, EMITTERS, 1).await;
    let recorder = Recorder::new();
    let mut relays = Vec::new();
    for _ in 0..4 {
        relays.push(quick(&db.connect_with(4).await, recorder.clone()).start().await.unwrap());
    }
    let pool = db.connect_with(16).await;
    let emitters = (0..EMITTERS).map(|nth| {
        let (pool, mine, next) = (pool.clone(), ids[nth], ids[(nth + 1) % EMITTERS]);
        tokio::spawn(async move {
            for _ in 0..EACH {
                // Two aggregates in each, so that emitters wait for each other, and deadlock in a ring.
                let work = transact(&pool, TxPolicy::default().max_attempts(100), async |tx| {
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
    let all = async {
        for emitter in emitters.collect::<Vec<_>>() {
            emitter.await.unwrap();
        }
        // The recorder counts duplicates, which hand-overs may bring.
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
    };
    tokio::time::timeout(Duration::from_secs(59), all).await.expect("in less than a minute");
    for relay in &relays {
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
    }
    for relay in relays {
        relay.stop().await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
    let mut firsts: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for event in recorder.log() {
        let seen = firsts.entry(event.context.aggregate_id).or_default();
        if !seen.contains(&event.context.aggregate_sequence) {
            seen.push(event.context.aggregate_sequence);
        }
    }
    let expected: Vec<i64> = (1..=1 + 2 * EACH).collect();
    assert!(firsts.values().all(|seen| *seen == expected), "an order was broken: {firsts:?}");
}
