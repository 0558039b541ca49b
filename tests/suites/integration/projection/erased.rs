//! Erased events and expired erasures in a default projection.

use outbox_runtime::{
    admin::{self, RebuildError},
    event::Erased,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    projection::{assert_waits_for, catch_up, expire, model, rebuild, seed, start, totals},
    retention::published_long_ago,
};
use sea_orm::ConnectionTrait as _;

use super::{
    journal::event_of,
    repairs::{Housed, erase, house_renters},
};

fn addresses(db: &TestDb, checks_erasure: bool) -> ProjectionBuilder {
    let builder = Projection::builder(db.conn.clone(), "addresses").table("addresses");
    builder.on(async move |Housed { street }: Housed, delivery: Delivery, tx: &Tx| {
        let value = if checks_erasure && delivery.is_erased() { "NULL".to_owned() } else { format!("'{street}'") };
        tx.execute_unprepared(&format!("INSERT INTO addresses VALUES ({value})")).await?;
        Ok(())
    })
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rebuild_halts_at_an_erased_event_that_violates_a_constraint(db: TestDb) {
    db.run("CREATE TABLE addresses (street varchar(50) UNIQUE)").await;
    house_renters(&db).await;
    let instance = start(&db, addresses(&db, false)).await;
    db.until("SELECT count(*) FROM addresses", 3).await;
    for id in ["1", "2", "3"] {
        erase(&db, id).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_erasures", 3).await;
    instance.stop().await.unwrap();

    let second = event_of(&db, 2).await;
    // An atomic rebuild would keep the old rows, in which the erasures are applied.
    let error = rebuild(&db, addresses(&db, false).batch_size(1)).await.unwrap_err();
    assert!(matches!(error, RebuildError::Halted { event_id, .. } if event_id == second), "{error:?}");
    let skip = format!("`outbox parked skip {second} --consumer addresses --reason TEXT`");
    assert!(error.to_string().contains("`is_erased`") && error.to_string().contains(&skip), "{error}");
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(findings.iter().any(|finding| finding.found.contains("3 erasures behind it")), "{findings:?}");

    catch_up(&db, addresses(&db, true)).await;
    assert_eq!((db.rows("addresses").await, db.rows("outbox_consumer_omissions").await), (3, 0));
}

async fn forget(_: Erased, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("DELETE FROM totals").await?;
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn expired_erasure_is_not_needed_for_empty_tables(db: TestDb) {
    house_renters(&db).await;
    erase(&db, "2").await;
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 4);
    seed(&db, 10).await;
    catch_up(&db, totals(&db.conn).on(forget)).await;
    assert_eq!(model(&db).await, (10, 10));

    let _instance = start(&db, Projection::builder(db.conn.clone(), "other").unmanaged_tables().on(forget)).await;
    assert_waits_for(&db, "`outbox.erased`").await;
}
