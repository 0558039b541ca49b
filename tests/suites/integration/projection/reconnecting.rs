//! A projection that loses its connection returns to its cursor.

use outbox_runtime::{admin::repair::Reason, prelude::*};
use outbox_test_support::{
    TestDb,
    consumer::{make_ledger, shop::Gate},
    projection::{
        Joined, caught_up, join,
        journal::{applied, record, without_handlers},
        start,
    },
};
use sea_orm::ConnectionTrait as _;

use super::journal::{until_current, until_halted};

/// Closes its connection at each event whose payload names user 2.
fn disconnecting(db: &TestDb, gate: &Gate) -> ProjectionBuilder {
    let gate = gate.clone();
    let kill = db.by_kind("", "SELECT pg_terminate_backend(pg_backend_pid())", "KILL CONNECTION_ID()").to_owned();
    without_handlers(db).on(async move |event: Joined, delivery: Delivery, tx: &Tx| {
        gate.pass(&delivery).await;
        if event.user == 2 {
            tx.execute_unprepared(&kill).await?;
        }
        record(event, delivery, tx).await
    })
}

#[databases(postgres, mariadb)]
async fn events_are_read_again_after_a_lost_connection(db: TestDb) {
    assert_reads_again(db, |projection| projection.batch_size(1)).await;
}

#[databases(postgres, extended(mariadb))]
async fn default_batch_is_read_again_after_a_lost_connection(db: TestDb) {
    assert_reads_again(db, |projection| projection).await;
}

async fn assert_reads_again(db: TestDb, configure: fn(ProjectionBuilder) -> ProjectionBuilder) {
    make_ledger(&db.conn).await;
    let gate = Gate::new(|delivery| delivery.aggregate_id() == "2");
    let instance = start(&db, configure(disconnecting(&db, &gate))).await;
    caught_up(&instance).await;
    join(&db, 1..=3).await;
    gate.wait_for_arrivals(1).await;
    // The copy in memory would keep failing.
    db.run(r#"UPDATE outbox_events SET payload = '{"user":9}' WHERE aggregate_id = '2'"#).await;
    gate.open();
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1 2 3");
}

#[databases(postgres, extended(mariadb))]
async fn handler_that_always_breaks_its_connection_halts_the_projection(db: TestDb) {
    make_ledger(&db.conn).await;
    let instance = start(&db, disconnecting(&db, &Gate::new(|_| false)).batch_size(64)).await;
    caught_up(&instance).await;
    join(&db, 1..=3).await;
    until_halted(&db, 2, Reason::Failing).await;
    assert_eq!(applied(&db).await, "1");
}
