//! A test service follows a projection's versions, and serves requests for a rebuild.

use outbox_runtime::{admin::Rebuild, testing::ProblemKind};
use outbox_test_support::{
    Kind,
    consumer::AUDIT,
    fixtures::tally::Opened,
    test_service::{DAY, assert_problem, deploy, settle},
};

use super::fixture::*;

#[databases(sqlite, extended(postgres, mariadb))]
async fn higher_version_rebuilds_and_a_lower_one_waits(kind: Kind) {
    let db = database(kind).await;
    let release = |version| [report(&db).version(version).on(note_id::<Opened>)];
    open(&db, 1).await;
    settle(&db, release(1)).await.unwrap();
    db.run("UPDATE notes SET note = 'wrong'").await;
    settle(&db, release(2)).await.unwrap();
    assert_eq!(notes(&db).await, ["1"]);

    open(&db, 2).await;
    assert_problem(settle(&db, release(1)).await, "report", ProblemKind::Waiting, "belong to version 2");
    assert_eq!(notes(&db).await, ["1"]);
    settle(&db, release(2)).await.unwrap();
    assert_eq!(notes(&db).await, ["1", "2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn requested_rebuild_runs_when_the_service_settles(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [report(&db).on(note_id::<Opened>)]).await.unwrap();
    open(&db, 1).await;
    app.advance(DAY).await.unwrap();
    db.run("UPDATE notes SET note = 'wrong'").await;
    Rebuild::new("report").request(&db.conn, AUDIT).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(notes(&db).await, ["1"]);
}
