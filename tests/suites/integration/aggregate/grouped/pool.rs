//! The callbacks, size and lifetime of a marked pool.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use futures_util::future::join_all;
use outbox_runtime::{TxError, aggregate::SaveError, group_writes, prelude::*};
use outbox_test_support::{TestDb, wait::within};
use sea_orm::{DatabaseConnection, sqlx::postgres::PgPoolOptions};

use super::bursts::{CALLS, raise};
use crate::aggregate::fixtures::gauge::{self, Gauge, USER, checked_levels, key};

/// Opens a pool whose only connection is already established, so that each acquisition calls `callback`.
async fn connect_with_callback(db: &TestDb, callback: impl Fn() + Send + Sync + 'static) -> DatabaseConnection {
    let options = PgPoolOptions::new().max_connections(1).before_acquire(move |_, _| {
        callback();
        Box::pin(async { Ok(true) })
    });
    options.connect(&db.url).await.unwrap().into()
}

#[databases(postgres)]
async fn pool_callback_loses_task_local_values_at_the_first_lone_call(db: TestDb) {
    gauge::create_tables(&db).await;
    let mut gauges = gauge::reset(&db, 3).await;
    let users = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&users);
    let pool = connect_with_callback(&db, move || seen.lock().unwrap().push(USER.try_with(Clone::clone).ok())).await;
    USER.scope("Ada".into(), raise(&pool, gauges.remove(0))).await;
    assert!(users.lock().unwrap().contains(&Some("Ada".into())));

    group_writes(&pool).await;
    for gauge in gauges {
        users.lock().unwrap().clear();
        USER.scope("Ada".into(), raise(&pool, gauge)).await;
        let users = users.lock().unwrap();
        assert!(!users.is_empty() && users.iter().all(Option::is_none), "{users:?}");
    }
    assert_eq!(db.texts("SELECT author FROM gauges").await, ["Ada"; 3]);
}

#[databases(postgres)]
async fn pool_callback_that_requires_a_task_local_value_fails_the_first_call(db: TestDb) {
    gauge::create_tables(&db).await;
    let is_required = Arc::new(AtomicBool::new(false));
    let required = Arc::clone(&is_required);
    let callback = move || assert!(!required.load(Ordering::SeqCst) || USER.try_with(|_| ()).is_ok());
    let pool = connect_with_callback(&db, callback).await;
    group_writes(&pool).await;
    is_required.store(true, Ordering::SeqCst);
    let result = within(USER.scope("Ada".into(), Gauge::open(key(0), "g0", 0).save(&pool))).await;
    assert!(matches!(result, Err(SaveError::Tx(TxError::Begin(_)))), "{result:?}");
    assert_eq!(db.stored("gauges").await, [0; 4]);
}

#[databases(sqlite, extended(postgres))]
async fn one_connection_serves_many_tasks(db: TestDb) {
    gauge::create_tables(&db).await;
    gauge::reset(&db, 1).await;
    let pool = db.connect_with(1).await;
    group_writes(&pool).await;
    let tasks = (1..=CALLS).map(|index| {
        let pool = pool.clone();
        tokio::spawn(async move {
            Gauge::open(key(index), &format!("g{index}"), 1).save(&pool).await.unwrap();
            Gauge::modify(&pool, key(0), Gauge::raise).await.unwrap();
        })
    });
    within(join_all(tasks)).await.into_iter().for_each(Result::unwrap);
    let levels = checked_levels(&db).await;
    assert_eq!(usize::try_from(levels[0]), Ok(CALLS));
    assert_eq!(levels[1..], [1; CALLS]);
}

#[databases(sqlite, postgres, mariadb)]
async fn closed_pool_refuses_calls_and_is_released(db: TestDb) {
    gauge::create_tables(&db).await;
    let gauges = gauge::reset(&db, CALLS).await;
    let mut pool = db.connect_with(3).await;
    // Every clone of the pool keeps this callback, and with it the channel, alive.
    let (sender, mut statements) = tokio::sync::mpsc::unbounded_channel();
    pool.set_metric_callback(move |_| sender.send(()).unwrap());
    group_writes(&pool).await;
    join_all(gauges.into_iter().map(|gauge| raise(&pool, gauge))).await;
    within(pool.close_by_ref()).await.unwrap();
    for result in within(join_all((0..CALLS).map(|index| Gauge::modify(&pool, key(index), Gauge::raise)))).await {
        assert!(matches!(result, Err(ModifyError::Save(SaveError::Tx(TxError::Begin(_))))), "{result:?}");
    }
    drop(pool);
    within(async { while statements.recv().await.is_some() {} }).await;
    assert_eq!(checked_levels(&db).await, [1; CALLS]);
}
