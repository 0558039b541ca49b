//! A release that adds an optional field to an event.
#![allow(dead_code, reason = "the lock reads the fields")]

use std::{fs, time::Duration};

use outbox_runtime::{
    prelude::*,
    schema::{LockError, SchemaLock},
};
use outbox_test_support::{Failed, TestDb, wait::until};
use sea_orm::ConnectionTrait as _;

use super::{LockDir, assert_contains, single_problem, values::revision};

const TIMEOUT: Duration = Duration::from_mins(1);

revision!(old: #[event(type = "sale.made", version = 1)] { pub price: i64 });
revision!(unversioned: #[event(type = "sale.made", version = 1)] { price: i64, discount: Option<i64> });

mod new {
    use super::*;

    #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "sale.made", version = 2)]
    #[changed(in = 2, added(discount = None))]
    pub struct SaleMade {
        pub price: i64,
        pub discount: Option<i64>,
    }
}

use new::SaleMade;

#[aggregate(name = "discounted_sale", key = i64, events(SaleMade))]
pub struct Sale;

fn check(lock: SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    lock.within(&format!("{}::{module}", module_path!())).check()
}

async fn bill(tx: &Tx, amount: i64) -> anyhow::Result<()> {
    tx.execute_unprepared(&format!("INSERT INTO bills VALUES ({amount})")).await?;
    Ok(())
}

async fn bill_price(sale: old::Event, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    bill(tx, sale.price).await
}

async fn bill_with_discount(sale: SaleMade, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    bill(tx, sale.price - sale.discount.unwrap_or(0)).await
}

#[test]
fn optional_field_needs_a_version_and_both_forms_state_their_costs() {
    let locks = LockDir::new();
    let add = || locks.lock().add_missing(true);
    check(add(), "old").unwrap();
    let before = locks.read("sale.made.json");
    for lock in [locks.lock(), add(), add().accept("sale.made")] {
        let problem = single_problem(check(lock, "unversioned"));
        let (default, exception) = problem.split_once("help: if every handler may miss").unwrap();
        assert_contains(default, "set `version = 2` and add\n  #[changed(in = 2, added(discount = None))]\n");
        assert_contains(default, "after a rollback, those events wait until you roll forward, and other teams must");
        assert_contains(exception, "\n  #[changed(in = 2, added(discount = None), compatible)]\n");
        assert_contains(exception, "other teams then keep running, even after a rollback, but apply the new events");
    }
    assert_eq!(locks.read("sale.made.json"), before);
    check(add(), "new").unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_replica_leaves_an_event_with_a_new_field_to_the_new_release(db: TestDb) {
    db.run("CREATE TABLE bills (amount bigint)").await;
    let service = || Service::builder(db.conn.clone());
    let billing = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(bill_price);
    let old_replica = service().consumer("billing", billing).start().await.unwrap();
    let sell = async |tx: &Tx| {
        Sale::append(tx, 1_i64, SaleMade { price: 200, discount: Some(30) }).await?;
        Ok::<_, Failed>(())
    };
    transact(&db.conn, sell).await.unwrap();
    let parked = "SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'newer_version'";
    until(&db, TIMEOUT, parked, |found| found == 1).await;
    old_replica.stop().await.unwrap();
    assert_eq!(db.rows("bills").await, 0);

    let new_replica = service().consumer("billing", |consumer| consumer.on(bill_with_discount)).start().await.unwrap();
    until(&db, TIMEOUT, "SELECT count(*) FROM bills", |found| found > 0).await;
    new_replica.stop().await.unwrap();
    assert_eq!(db.texts("SELECT CAST(amount AS text) FROM bills").await, ["170"]);
}

revision!(tracked: #[event(type = "shipped", version = 1)] { carrier: String, tracking_code: Option<String> });
revision!(insured: #[event(type = "shipped", version = 1)]
    { carrier: String, tracking_code: Option<String>, insurer: Option<String> });
revision!(insured_v2: #[event(type = "shipped", version = 2)] #[changed(in = 2, added(insurer = None))]
    { carrier: String, tracking_code: Option<String>, insurer: Option<String> });

/// An earlier release of the library wrote `additions.json`, and added `tracking_code` to its version 1.
#[test]
fn recorded_addition_passes_but_the_next_field_needs_a_version() {
    let locks = LockDir::new();
    fs::write(locks.path().join("shipped.json"), include_str!("additions.json")).unwrap();
    check(locks.lock(), "tracked").unwrap();
    let add = || locks.lock().add_missing(true);
    assert_contains(&single_problem(check(add(), "insured")), "#[changed(in = 2, added(insurer = None))]");
    check(add(), "insured_v2").unwrap();
    check(locks.lock(), "insured_v2").unwrap();
}
