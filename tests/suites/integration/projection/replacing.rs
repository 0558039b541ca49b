//! The guide's recipe for replacing a read model in one deployment.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        Rebuild, RebuildError,
        unstable::{InboxPolicy, remove_consumer},
    },
    consumer::permanent,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, fast_retries, until},
    projection::{Ordered, caught_up, order, seed, start, totals},
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use tokio::time::sleep;

use super::versions::until_model;

const NEW: &str = "totals-v2";

fn replacement(db: &TestDb) -> ProjectionBuilder {
    Projection::builder(db.conn.clone(), NEW).table("totals_v2").retries(fast_retries())
}

async fn insert(Ordered { user }: Ordered, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared(&format!("INSERT INTO totals_v2 VALUES ({user})")).await?;
    Ok(())
}

async fn may_serve(db: &TestDb) -> bool {
    Projection::has_caught_up_once(&db.conn, NEW).await.unwrap()
}

/// Starts the new release, and returns when it would begin to serve requests.
async fn deploy(db: &TestDb) -> Consumer {
    let instance = start(db, replacement(db).on(insert)).await;
    within(async {
        while !may_serve(db).await {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    instance
}

#[databases(sqlite, postgres, mariadb)]
async fn replacement_survives_a_rollback_and_the_removal_of_the_old_table(db: TestDb) {
    seed(&db, 3).await;
    let old = start(&db, totals(&db.conn)).await;
    caught_up(&old).await;
    db.run("CREATE TABLE totals_v2 (id bigint NOT NULL)").await;
    let new = deploy(&db).await;
    assert_eq!(db.rows("totals_v2").await, 3);
    within(old.stop()).await.unwrap();
    order(&db, 1..=1).await;
    db.until("SELECT count(*) FROM totals_v2", 4).await;

    let old = start(&db, totals(&db.conn)).await;
    within(new.stop()).await.unwrap();
    order(&db, 2..=2).await;
    until_model(&db, (3, 5)).await;

    let _new = deploy(&db).await;
    within(old.stop()).await.unwrap();
    remove_consumer(&db.conn, "totals", InboxPolicy::Delete, AUDIT).await.unwrap();
    db.run("DROP TABLE totals").await;
    order(&db, 3..=3).await;
    db.until("SELECT count(*) FROM totals_v2", 6).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replicas_wait_only_for_the_first_catch_up(db: TestDb) {
    seed(&db, 2).await;
    db.run("CREATE TABLE totals_v2 (id bigint NOT NULL)").await;
    assert!(!may_serve(&db).await);
    let failing = replacement(&db).on(async |_: Ordered, _: Delivery, _: &Tx| Err(anyhow::anyhow!("injected failure")));
    let halted = start(&db, failing).await;
    until(&mut halted.status(), |status| status.halted_at.is_some()).await;
    assert!(!may_serve(&db).await);
    within(halted.stop()).await.unwrap();
    within(deploy(&db).await.stop()).await.unwrap();

    let declining = replacement(&db).on(async |_: Ordered, _: Delivery, _: &Tx| Err(permanent("declined")));
    let instance = start(&db, declining.batch_size(1)).await;
    caught_up(&instance).await;
    let error = within(Rebuild::new(NEW).run(&db.conn, AUDIT)).await.unwrap_err();
    assert!(matches!(error, RebuildError::Halted { .. }), "{error:?}");
    assert_eq!((db.rows("totals_v2").await, may_serve(&db).await), (0, true));
}
