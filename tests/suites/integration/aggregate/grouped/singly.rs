//! The calls that keep their own transactions on a marked pool.

use futures_util::future::join_all;
use outbox_runtime::{
    TxError,
    aggregate::{SaveError, with_tenant},
    prelude::*,
};
use outbox_test_support::TestDb;

use super::bursts::{Bursts, CALLS, raise};
use crate::aggregate::fixtures::{
    board::Noted,
    gauge::{self, AUDIT, Gauge, audited, checked_levels, key},
    trigger::create_trigger,
};

/// Raises every gauge with this directive, and asserts that each call has its own transaction.
async fn assert_raised_singly(db: &TestDb, directive: &str) {
    let bursts = Bursts::new(db).await;
    bursts.reset().await;
    let method = |gauge: &mut Gauge| {
        gauge.directive = directive.into();
        gauge.raise();
    };
    for result in join_all((0..CALLS).map(|index| Gauge::modify(&bursts.pool, key(index), method))).await {
        result.unwrap();
    }
    assert_eq!(bursts.transactions().await, CALLS);
    assert_eq!(checked_levels(db).await, [1; CALLS]);
}

#[databases(sqlite, postgres)]
async fn sql_of_a_hook_runs_once_in_the_transaction_of_its_caller(db: TestDb) {
    gauge::create_tables(&db).await;
    for hook in ["before", "after"] {
        assert_raised_singly(&db, &format!("{hook} {AUDIT}")).await;
        assert_eq!(audited(&db).await.len(), CALLS);
    }
}

#[databases(sqlite, postgres)]
async fn table_with_a_trigger_is_not_grouped(db: TestDb) {
    gauge::create_tables(&db).await;
    create_trigger(&db, "UPDATE ON gauges", AUDIT).await;
    assert_raised_singly(&db, "").await;
    assert_eq!(audited(&db).await.len(), CALLS);
}

#[databases(postgres)]
async fn table_with_a_deferrable_constraint_is_not_grouped(db: TestDb) {
    gauge::create_tables(&db).await;
    db.run("ALTER TABLE gauges ADD UNIQUE (author) DEFERRABLE INITIALLY DEFERRED").await;
    assert_raised_singly(&db, "").await;
}

#[databases(extended(postgres))]
async fn table_with_a_policy_is_not_grouped(db: TestDb) {
    gauge::create_tables(&db).await;
    db.run("ALTER TABLE gauges ENABLE ROW LEVEL SECURITY; CREATE POLICY everyone ON gauges USING (true)").await;
    assert_raised_singly(&db, "").await;
}

#[databases(mariadb)]
async fn mysql_is_not_grouped(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    join_all(bursts.reset().await.into_iter().map(|gauge| raise(&bursts.pool, gauge))).await;
    assert_eq!(bursts.transactions().await, CALLS);
    assert_eq!(checked_levels(&db).await, [1; CALLS]);
}

#[aggregate(name = "tenant_gauge", tenant, events(Noted), version = version)]
pub struct TenantGauge {
    row: gauge::Model,
}

#[databases(sqlite, extended(postgres))]
async fn tenants_are_not_grouped(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    bursts.reset().await;
    let method = |gauge: &mut TenantGauge| {
        gauge.emit(Noted::default());
    };
    let calls =
        (0..CALLS).map(|index| with_tenant(format!("t{index}"), TenantGauge::modify(&bursts.pool, key(index), method)));
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    assert_eq!(bursts.transactions().await, CALLS);
    let sql = "SELECT sequence_id FROM outbox_events WHERE aggregate_type = 'tenant_gauge' ORDER BY aggregate_id";
    let sequences = db.texts(sql).await;
    assert_eq!(sequences.len(), CALLS);
    assert!(sequences.iter().enumerate().all(|(index, id)| id.contains(&format!("t{index}"))), "{sequences:?}");
}

#[databases(sqlite, extended(postgres))]
async fn transact_keeps_its_calls_and_refuses_those_on_the_pool(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    bursts.reset().await;
    let pool = &bursts.pool;
    let call = |index: usize| {
        transact(pool, async move |tx: &Tx| {
            let nested = Gauge::modify(pool, key(index), Gauge::raise).await;
            assert!(matches!(nested, Err(ModifyError::Save(SaveError::Tx(TxError::Nested)))), "{nested:?}");
            Gauge::modify(tx, key(index), Gauge::raise).await?;
            anyhow::ensure!(index.is_multiple_of(2), "rolled back");
            anyhow::Ok(())
        })
    };
    let results = join_all((0..CALLS).map(call)).await;
    assert!(results.iter().map(Result::is_ok).eq([true, false].repeat(CALLS / 2)), "{results:?}");
    assert_eq!(checked_levels(&db).await, [1, 0].repeat(CALLS / 2));
}
