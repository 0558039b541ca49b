//! A test service runs the feed beside the simulated broker.

use outbox_runtime::{
    ServiceBuilder,
    prelude::*,
    testing::{LocalTransport, ProblemKind, TestService},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{Opened, Tally},
    test_service::{assert_problem, service, settle},
};

use super::fixture::*;

fn local(db: &TestDb) -> ServiceBuilder {
    service(db).projection("report", |report| report.table("notes").on(note_id::<Opened>))
}

fn combined(db: &TestDb) -> ServiceBuilder {
    local(db).publish_to(LocalTransport::new(["audit"]).unwrap())
}

/// Starts `shop` and a consumer on the broker.
async fn with_audit(
    shop: ServiceBuilder,
    inbox: &TestDb,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> TestService {
    let audit = on_broker(inbox, "audit")
        .consumer("audit", |audit| configure(audit.start_from(StartFrom::Beginning).on(note_id::<Opened>)));
    TestService::builder().service(shop).service(audit).start().await.unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn broker_is_added_rolled_back_and_added_again(kind: Kind) {
    let shop = database(kind).await;
    let bank = database(Kind::Sqlite).await;
    for (id, has_relay, published) in [(1, false, ""), (2, true, "2"), (3, false, "2"), (4, true, "234")] {
        let release = if has_relay { combined(&shop) } else { local(&shop) };
        let app = with_audit(release, &bank, |audit| audit).await;
        open(&shop, id).await;
        app.settle().await.unwrap();
        assert_eq!(shop.rows("notes").await, id);
        assert_eq!(notes(&bank).await.concat(), published);
        assert_eq!(shop.rows("outbox_pending").await, i64::from(id == 3));
    }
    assert_eq!(notes(&shop).await, ["1", "2", "3", "4"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_consumer_reports_the_events_from_before_the_relay(kind: Kind) {
    let shop = database(kind).await;
    let bank = database(Kind::Sqlite).await;
    let app = TestService::new(local(&shop)).await.unwrap();
    let mut tally = Tally::open(1, 5);
    tally.save(&shop.conn).await.unwrap();
    app.settle().await.unwrap();

    let app = with_audit(combined(&shop), &bank, |audit| audit).await;
    tally.raise(1);
    tally.save(&shop.conn).await.unwrap();
    assert_problem(app.settle().await, "audit", ProblemKind::Parked, "replay the earlier events");
    with_audit(combined(&shop), &bank, |audit| audit.join_mid_stream(true)).await.settle().await.unwrap();
    assert!(notes(&bank).await.is_empty());

    let other = database(Kind::Sqlite).await;
    with_audit(combined(&shop), &other, |audit| audit.outbox(shop.conn.clone())).await.settle().await.unwrap();
    assert_eq!(notes(&other).await, ["1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_switches_to_the_broker_and_back(kind: Kind) {
    let db = database(kind).await;
    let audit = || consumer(&db, "audit").on(note_id::<Opened>);
    settle(&db, [audit(), payments(&db)]).await.unwrap();
    open(&db, 1).await;
    settle(&db, [payments(&db)]).await.unwrap();

    let broker = LocalTransport::new(["audit"]).unwrap();
    let switched = service(&db).add_consumer(audit(), broker.source("audit").unwrap()).publish_to(broker);
    let app = TestService::new(switched).await.unwrap();
    open(&db, 2).await;
    app.settle().await.unwrap();
    assert_eq!(notes(&db).await, ["1", "2"]);

    open(&db, 3).await;
    settle(&db, [audit()]).await.unwrap();
    assert_eq!(notes(&db).await, ["1", "2", "3"]);
}
