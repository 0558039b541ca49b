//! Requests for a rebuild, which the running instances serve.

use outbox_runtime::{
    admin::{self, Rebuild, RebuildError},
    prelude::*,
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::AUDIT,
    database_transport::{publish_to_feed, until_read},
    projection::{Visited, catch_up, caught_up, expire, join, model, order, seed, start, totals, visit},
    retention::published_long_ago,
    wait::within,
};
use sea_orm::ConnectionTrait as _;

use super::versions::{release, run_first_version, until_model, until_reported, until_standby};

async fn refusal(db: &TestDb) -> RebuildError {
    within(Rebuild::new("totals").run(&db.conn, AUDIT)).await.unwrap_err()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn request_needs_exactly_one_running_version(db: TestDb) {
    assert_error!(refusal(&db).await, RebuildError::Refused, "no projection with this name");
    run_first_version(&db).await;
    db.run("UPDATE totals SET orders = 7").await;
    assert_error!(refusal(&db).await, RebuildError::NotReady, "no instance is running");
    assert_error!(
        admin::unstable::keep_tables(&db.conn, "totals", AUDIT).await,
        Err(RebuildError::NotReady),
        "no instance is running"
    );

    let old = start(&db, release(&db.conn, 1)).await;
    caught_up(&old).await;
    let canary = start(&db, release(&db.conn, 2)).await;
    until_standby(&db, &canary, 2).await;
    for error in [refusal(&db).await, admin::unstable::keep_tables(&db.conn, "totals", AUDIT).await.unwrap_err()] {
        assert_error!(error, RebuildError::NotReady, "running: [1, 2]");
    }
    assert_eq!(model(&db).await, (2, 14));

    within(canary.stop()).await.unwrap();
    Rebuild::new("totals").request(&db.conn, AUDIT).await.unwrap();
    until_model(&db, (2, 2)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lower_version_rebuilds_on_request_without_the_handlers_of_the_higher_one(db: TestDb) {
    run_first_version(&db).await;
    catch_up(&db, release(&db.conn, 2).on(async |_: Visited, _: Delivery, _: &Tx| Ok(()))).await;
    let _old = start(&db, release(&db.conn, 1)).await;
    until_reported(&db, "belong to version 2").await;
    within(Rebuild::new("totals").run(&db.conn, AUDIT)).await.unwrap();
    assert_eq!(model(&db).await, (2, 2));
    order(&db, 1..=1).await;
    until_model(&db, (2, 3)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lower_version_refuses_to_rebuild_without_the_events_of_the_higher_one(db: TestDb) {
    async fn count_visit(Visited { user }: Visited, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        tx.execute_unprepared(&format!("UPDATE totals SET orders = orders + 5 WHERE id = {user}")).await?;
        Ok(())
    }
    run_first_version(&db).await;
    visit(&db, 1..=1).await;
    catch_up(&db, totals(&db.conn).version(2).on(count_visit)).await;
    let _old = start(&db, totals(&db.conn)).await;
    until_reported(&db, "belong to version 2").await;
    assert_error!(refusal(&db).await, RebuildError::Refused, "without a handler for `user.visited`");
    assert_eq!(model(&db).await, (2, 7));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consent_to_a_partial_history_covers_one_start_or_rebuild(db: TestDb) {
    let projection = || totals(&db.conn).allow_log_expiry().accept_partial_history(true);
    seed(&db, 2).await;
    assert_eq!(expire(&db).await, 4);
    join(&db, 3..=5).await;
    publish_to_feed(&db).await;
    let first = start(&db, projection()).await;
    caught_up(&first).await;
    until_read(&db).await;
    within(first.stop()).await.unwrap();
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 3);

    let instance = start(&db, projection()).await;
    caught_up(&instance).await;
    assert!(matches!(refusal(&db).await, RebuildError::IncompleteHistory(_)));
    join(&db, 6..=6).await;
    until_model(&db, (4, 0)).await;

    within(Rebuild::new("totals").accept_partial_history(true).run(&db.conn, AUDIT)).await.unwrap();
    assert_eq!(model(&db).await, (1, 0));
    assert!(matches!(refusal(&db).await, RebuildError::IncompleteHistory(_)));
}
