//! A call that fails, waits or is abandoned does not affect the others of its group.

use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{join, join_all, join3},
    stream::FuturesUnordered,
};
use outbox_runtime::{
    TxError,
    aggregate::{LoadError, SaveError},
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{TestDb, drop_after, wait::within};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, SqlErr};

use super::bursts::{Bursts, CALLS, MIDDLE, raise};
use crate::aggregate::fixtures::gauge::{self, Gauge, checked_levels, key};

/// Runs `call` in the middle of a burst that raises the other gauges. It returns the level that its gauge must have.
///
/// A failure pauses grouping, so this opens a new pool.
async fn run_among_others(db: &TestDb, call: impl AsyncFn(&DatabaseConnection, Gauge) -> i64) {
    let bursts = Bursts::new(db).await;
    let pool = &bursts.pool;
    let raise_all = |gauges: Vec<Gauge>| join_all(gauges.into_iter().map(|gauge| raise(pool, gauge)));
    let burst = async |mut earlier: Vec<Gauge>| {
        let later = earlier.split_off(MIDDLE + 1);
        let own = earlier.pop().unwrap();
        let mut expected = [1; CALLS];
        expected[MIDDLE] = join3(raise_all(earlier), call(pool, own), raise_all(later)).await.1;
        assert_eq!(checked_levels(db).await, expected);
        bursts.have_grouped().await
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, postgres)]
async fn duplicate_key_or_unique_value_fails_only_its_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    for (id, name) in [(key(0), "new"), (key(CALLS), "g0")] {
        run_among_others(&db, async |pool, _| {
            let mut duplicate = Gauge::open(id, name, 0);
            let error = duplicate.save(pool).await.unwrap_err();
            let SaveError::Db { source, .. } = &error else { panic!("{error:?}") };
            assert!(matches!(source.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{source:?}");
            assert_eq!(duplicate.pending().len(), 1);
            0
        })
        .await;
    }
}

#[databases(sqlite, postgres)]
async fn hook_error_fails_only_its_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    for directive in ["before fail", "after fail"] {
        run_among_others(&db, async |pool, mut gauge| {
            gauge.directive = directive.into();
            gauge.raise();
            let error = gauge.save(pool).await.unwrap_err();
            assert_eq!(error.to_string(), "failed to save aggregate `gauge`: hook error");
            0
        })
        .await;
    }
}

#[databases(sqlite, extended(postgres))]
async fn panic_of_a_method_or_hook_reaches_only_its_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    for directive in [None, Some("before panic"), Some("after panic")] {
        let method = move |gauge: &mut Gauge| {
            gauge.raise();
            gauge.directive = directive.unwrap_or_else(|| resume_unwind(Box::new(()))).into();
        };
        run_among_others(&db, async |pool, gauge| {
            assert!(AssertUnwindSafe(Gauge::modify(pool, gauge.id, method)).catch_unwind().await.is_err());
            0
        })
        .await;
    }
}

#[databases(sqlite, extended(postgres))]
async fn rejection_missing_row_and_unsaved_root_fail_only_their_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    run_among_others(&db, async |pool, gauge| {
        let reject = |gauge: &mut Gauge| {
            gauge.raise();
            Err::<(), _>("not allowed")
        };
        let result = Gauge::modify(pool, gauge.id, reject).await;
        assert!(matches!(result, Err(ModifyError::Rejected("not allowed"))), "{result:?}");
        0
    })
    .await;
    run_among_others(&db, async |pool, _| {
        let result = Gauge::modify(pool, key(CALLS), Gauge::raise).await;
        assert!(matches!(result, Err(ModifyError::Load(LoadError::NotFound { .. }))), "{result:?}");
        0
    })
    .await;
    run_among_others(&db, async |pool, gauge| {
        let forget = |gauge: &mut Gauge| {
            gauge.raise();
            drop(Gauge::open(key(CALLS), "lost", 0));
        };
        let result = Gauge::modify(pool, gauge.id, forget).await;
        assert!(matches!(result, Err(ModifyError::Save(SaveError::Tx(TxError::Unsaved { .. })))), "{result:?}");
        0
    })
    .await;
}

#[databases(sqlite, postgres)]
async fn only_one_of_several_saves_of_a_version_succeeds(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let pool = &bursts.pool;
    let burst = async |mut others: Vec<Gauge>| {
        let mut copies = vec![others.pop().unwrap(); 4];
        copies.iter_mut().for_each(Gauge::raise);
        let saves = join_all(copies.iter_mut().map(|copy| copy.save(pool)));
        let others = join_all(others.into_iter().map(|gauge| raise(pool, gauge)));
        let (_, results) = join(others, saves).await;
        let conflicts = results.iter().filter(|result| matches!(result, Err(SaveError::Conflict { .. })));
        assert_eq!((conflicts.count(), results.iter().flatten().count()), (3, 1), "{results:?}");
        assert!(copies.iter().zip(&results).all(|(copy, result)| copy.pending().is_empty() == result.is_ok()));
        assert_eq!(checked_levels(&db).await, [1; CALLS]);
        bursts.have_shared(CALLS).await || gauge::HOOK_CALLS.get() > CALLS + 3
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, extended(postgres))]
async fn slow_hook_stores_its_write_once(db: TestDb) {
    gauge::create_tables(&db).await;
    for directive in ["before sleep", "after sleep"] {
        run_among_others(&db, async |pool, mut gauge| {
            gauge.directive = directive.into();
            raise(pool, gauge).await;
            1
        })
        .await;
    }
}

#[databases(sqlite, postgres)]
async fn cancelled_call_stores_all_or_nothing(db: TestDb) {
    gauge::create_tables(&db).await;
    for polls in 1..=6 {
        run_among_others(&db, async |pool, gauge| {
            let id = gauge.id;
            let call = async { Gauge::modify(pool, id, Gauge::raise).await.unwrap().level };
            // The set polls the call only when it is woken, so each poll reaches another `await`.
            let calls: FuturesUnordered<_> = [drop_after(polls, false, call)].into_iter().collect();
            let returned = calls.collect::<Vec<_>>().await[0];
            // The lock waits for a commit that has already begun.
            let level = Gauge::modify(&db.conn, id, |_| ()).await.unwrap().level;
            assert!(returned.map_or(level <= 1, |returned| (returned, level) == (1, 1)), "{returned:?} {level}");
            level
        })
        .await;
    }
}

#[databases(sqlite, postgres)]
async fn call_that_is_not_polled_blocks_no_other_and_can_continue(db: TestDb) {
    gauge::create_tables(&db).await;
    // One of these calls `save`, and the other `modify`.
    for index in [MIDDLE, MIDDLE + 1] {
        let bursts = Bursts::new(&db).await;
        let burst = async |gauges: Vec<Gauge>| {
            let mut calls: Vec<_> = gauges.into_iter().map(|gauge| Box::pin(raise(&bursts.pool, gauge))).collect();
            // Other threads can finish a call's work during its first poll. The burst is then repeated.
            calls.retain_mut(|call| call.now_or_never().is_none());
            let neglected = (calls.len() == CALLS).then(|| calls.remove(index));
            within(join_all(calls)).await;
            let Some(neglected) = neglected else { return false };
            within(neglected).await;
            assert_eq!(checked_levels(&db).await, [1; CALLS]);
            true
        };
        bursts.repeat(burst).await;
    }
}

#[databases(postgres)]
async fn locked_row_sequence_or_unique_value_delays_only_its_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    let blocked = key(MIDDLE);
    let rename = |gauge: &mut Gauge| {
        gauge.name = gauge.id.to_string();
        gauge.raise();
    };
    for lock in [
        format!("SELECT FROM gauges WHERE id = {blocked} FOR UPDATE"),
        format!("SELECT FROM outbox_sequences WHERE sequence_id = '{blocked}' FOR UPDATE"),
        format!("INSERT INTO gauges (name, level, directive, version) VALUES ('{blocked}', 0, '', 1)"),
    ] {
        let bursts = Bursts::new(&db).await;
        let burst = async |_: Vec<Gauge>| {
            let other = db.begin().await;
            other.execute_unprepared(&lock).await.unwrap();
            let mut calls: FuturesUnordered<_> =
                (0..CALLS).map(|index| Gauge::modify(&bursts.pool, key(index), rename)).collect();
            for _ in 1..CALLS {
                assert_ne!(calls.next().await.unwrap().unwrap().id, blocked);
            }
            other.rollback().await.unwrap();
            assert_eq!(calls.next().await.unwrap().unwrap().id, blocked);
            assert_eq!(checked_levels(&db).await, [1; CALLS]);
            bursts.have_grouped().await
        };
        bursts.repeat(burst).await;
    }
}

#[databases(sqlite, postgres)]
#[ignore = "arms a process-wide fault"]
async fn unknown_commit_outcome_reaches_every_caller_and_none_repeats(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let burst = async |_: Vec<Gauge>| {
        let _faults: Vec<_> = (0..CALLS).map(|_| arm(FaultPoint::AfterCommit, Fault::Error, 1)).collect();
        for result in join_all((0..CALLS).map(|index| Gauge::modify(&bursts.pool, key(index), Gauge::raise))).await {
            assert!(matches!(result, Err(ModifyError::Save(SaveError::Tx(TxError::Commit(_))))), "{result:?}");
        }
        assert_eq!(checked_levels(&db).await, [1; CALLS]);
        bursts.have_shared(CALLS).await
    };
    bursts.repeat(burst).await;
}
