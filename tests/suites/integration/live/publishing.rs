//! How events reach the feed for a service with live streams, with or without consumers and relays.

use outbox_runtime::{
    admin::{self, Cleanup},
    prelude::*,
    testing::LocalTransport,
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    database_transport::{consumer, create_tables, messages, new_transport, register, start_relay, until_applied},
    fixtures::tally::TallyEvent,
    publisher::{Gated, Recorder},
    relay::long_lease_relay,
    retention::{HOUR, published_long_ago},
    wait::within,
};

use super::replica::{Replica, next, raise, take};

const SUBSCRIPTIONS: &str = "SELECT consumer_name FROM outbox_subscriptions";

#[databases(sqlite, extended(postgres, mariadb))]
async fn replica_publishes_while_all_workers_are_down(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let replica = Replica::of(Service::builder(db.connect().await).without_relay()).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut stream).await, "1/1");
    assert_eq!(db.texts(SUBSCRIPTIONS).await, ["billing"]);

    let _worker = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn replicas_without_consumers_share_a_subscription_that_keeps_no_events(db: TestDb) {
    create_tables(&db).await;
    let replicas = <[Replica; 2]>::from(tokio::join!(Replica::start(&db), Replica::start(&db)));
    let (mut first, mut second) = (replicas[0].watch::<TallyEvent>().await, replicas[1].watch::<TallyEvent>().await);
    raise(&db.conn, 1).await;
    assert_eq!([next(&mut first).await, next(&mut second).await], ["1/1", "1/1"]);
    let subscriptions = admin::unstable::subscriptions(&db.conn).await.unwrap();
    let found: Vec<_> = subscriptions.iter().map(|one| (one.consumer.as_str(), one.backlog)).collect();
    assert_eq!(found, [("outbox.live", 0)]);
    assert_eq!(db.rows("outbox_subscribers").await, 0);
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    let mut of_delivery = findings.iter().filter(|one| ["subscriptions", "relays", "transport"].contains(&one.subject));
    assert!(of_delivery.all(|one| one.remedy.is_empty()), "{findings:#?}");

    // A later consumer reads the event from the log.
    let billing = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 1).await;
    billing.stop().await.unwrap();
    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    for replica in replicas {
        replica.service.stop().await.unwrap();
    }
    published_long_ago(&db).await;
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_a_separate_relay_are_left_until_it_runs_beside_the_feed(db: TestDb) {
    let broker = Gated::new();
    let relay = long_lease_relay(&db.conn, broker.clone()).start().await.unwrap();
    raise(&db.conn, 1).await;
    within(broker.wait_for_arrivals(1)).await;

    // The start includes the first poll.
    let replica = Replica::start(&db).await;
    let mut stream = replica.live.watch::<TallyEvent>();
    assert_eq!(take(&mut stream, 2).await, ["resync", "interrupted"]);
    assert_eq!([db.rows("outbox_pending WHERE NOT in_feed").await, db.rows("outbox_subscriptions").await], [1, 0]);
    broker.let_through(2);
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();

    let _relay = long_lease_relay(&db.conn, broker.clone()).beside_feed().start().await.unwrap();
    assert_eq!(next(&mut stream).await, "resync");
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut stream).await, "1/2");
    within(broker.recorder.wait_for(2)).await;
    assert_eq!(broker.recorder.sequences("1"), [1, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_without_a_relay_leaves_events_to_one_that_has_yet_to_start(db: TestDb) {
    raise(&db.conn, 1).await;
    let replica = Replica::of(Service::builder(db.connect().await).without_relay()).await;
    assert_eq!(take(&mut replica.live.watch::<TallyEvent>(), 2).await, ["resync", "interrupted"]);
    let broker = Recorder::new();
    let _relay = start_relay(&db, broker.clone()).await;
    within(broker.wait_for(1)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_a_stopped_relay_are_left(db: TestDb) {
    start_relay(&db, Recorder::new()).await.stop().await.unwrap();
    raise(&db.conn, 1).await;
    let replica = Replica::start(&db).await;
    assert_eq!(take(&mut replica.live.watch::<TallyEvent>(), 2).await, ["resync", "interrupted"]);
    let broker = Recorder::new();
    let _relay = start_relay(&db, broker.clone()).await;
    within(broker.wait_for(1)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_is_refused_until_the_subscription_is_removed_which_interrupts(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    let start_relay = || long_lease_relay(&db.conn, Recorder::new()).start();
    assert!(messages(start_relay().await.unwrap_err()).contains("`outbox.live` subscribes"));
    admin::unstable::unsubscribe(&db.conn, "outbox.live", AUDIT).await.unwrap();
    assert_eq!(next(&mut stream).await, "interrupted");
    start_relay().await.unwrap().stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_with_only_a_broker_is_refused(db: TestDb) {
    let live = Live::new();
    let service = || Service::builder(db.conn.clone()).live(&live);
    let error = messages(service().transport(LocalTransport::new(["billing"]).unwrap()).start().await.unwrap_err());
    assert!(error.contains("replace `transport(broker)` with `publish_to(broker)`"), "{error}");
    let error = messages(service().add_relay(long_lease_relay(&db.conn, Recorder::new())).start().await.unwrap_err());
    assert!(error.contains("`live` of this service reads the database transport"), "{error}");
    assert!(db.texts(SUBSCRIPTIONS).await.is_empty());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_with_a_wrapped_transport_and_a_relay_beside_the_feed_needs_no_subscription(db: TestDb) {
    let broker = Recorder::new();
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db).map_publisher(std::sync::Arc::new))
        .add_relay(long_lease_relay(&db.conn, broker.clone()).beside_feed());
    let replica = Replica::of(service).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut stream).await, "1/1");
    within(broker.wait_for(1)).await;
    assert!(db.texts(SUBSCRIPTIONS).await.is_empty());
}
