//! A consumer or projection switches from the feed to a broker, and back.

use outbox_runtime::{Envelope, admin, consumer::ConsumerState, prelude::*};
use outbox_test_support::{
    Kind, TestDb,
    cli::outbox,
    consumer::{AUDIT, Broker, until},
    database_transport::{new_transport, publish_to_feed, until_empty, until_read},
    projection::{
        Activity, Joined, apply, assert_waits_for, caught_up, create_model, expire, is_caught_up, join, model, order,
        rebuild_on_broker, start, start_on_broker, totals, visit,
    },
    publisher::Recorder,
    relay::long_lease_relay,
    retention::published_long_ago,
    wait::within,
};

use super::journal::IdleSource;

async fn add_user(event: Joined, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    apply(Activity::Joined(event), delivery, tx).await
}

/// Reads `user` and filters out `buy`.
fn billing(inbox: &TestDb) -> ConsumerBuilder {
    Consumer::builder(inbox.conn.clone(), "billing").on(add_user)
}

/// Starts an instance on the feed, and waits until it has applied the first user.
async fn start_on_feed<K: 'static>(db: &TestDb, inbox: &TestDb, builder: ConsumerBuilder<K>) -> Consumer {
    create_model(inbox).await;
    let instance = start(db, builder).await;
    caught_up(&instance).await;
    join(db, 1..=1).await;
    until_read(db).await;
    instance
}

/// Starts an instance whose queue has no earlier events.
async fn start_on_queue(builder: ConsumerBuilder) -> (Consumer, Broker) {
    let (broker, source) = Broker::new();
    (within(builder.start(source)).await.unwrap(), broker)
}

/// Runs a relay beside the feed until it has no backlog.
async fn publish(db: &TestDb) -> Vec<Envelope> {
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).beside_feed().start().await.unwrap();
    until_empty(db, "outbox_pending").await;
    relay.stop().await.unwrap();
    recorder.log()
}

async fn deliver(broker: &mut Broker, events: Vec<Envelope>) {
    assert!(!events.is_empty());
    for event in &events {
        broker.settle(event).await;
    }
}

async fn assert_applied_once(inbox: &TestDb, users: i64) {
    assert_eq!(model(inbox).await, (users, 0));
    assert_eq!(inbox.count("SELECT count(DISTINCT id) FROM totals").await, users);
    assert_eq!(inbox.rows("outbox_consumer_parked").await, 0);
}

async fn return_to_feed<K: 'static>(db: &TestDb, builder: ConsumerBuilder<K>) {
    let instance = start(db, builder).await;
    caught_up(&instance).await;
    until_read(db).await;
    instance.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_switches_with_a_backlog_and_returns_to_its_subscription(db: TestDb) {
    start_on_feed(&db, &db, billing(&db)).await.stop().await.unwrap();
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 1);
    // One event precedes the relay, one precedes the queue, and one has not reached the feed.
    join(&db, 2..=2).await;
    publish_to_feed(&db).await;
    join(&db, 3..=3).await;
    assert_eq!(publish(&db).await.len(), 1);
    join(&db, 4..=4).await;

    let (switched, mut broker) = start_on_queue(billing(&db)).await;
    caught_up(&switched).await;
    assert_applied_once(&db, 4).await;
    join(&db, 5..=5).await;
    visit(&db, 1..=5).await;
    deliver(&mut broker, publish(&db).await).await;
    switched.stop().await.unwrap();
    assert_applied_once(&db, 5).await;

    // The inbox expires before the return.
    join(&db, 6..=6).await;
    publish(&db).await;
    db.run("DELETE FROM outbox_consumer_processed").await;
    db.run("UPDATE outbox_consumer_registry SET expired_before = (SELECT max(occurred_at) FROM outbox_events)").await;
    return_to_feed(&db, billing(&db)).await;
    assert_applied_once(&db, 6).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn instances_on_the_broker_stand_by_while_one_reads_the_feed(db: TestDb) {
    let old = start_on_feed(&db, &db, billing(&db)).await;
    publish(&db).await;
    let (new, mut broker) = start_on_queue(billing(&db)).await;
    let status = until(&mut new.status(), |status| status.state() == ConsumerState::Standby).await;
    assert!(status.health().ready);
    join(&db, 2..=2).await;
    until(&mut old.status(), |status| status.applied == 2).await;
    old.stop().await.unwrap();
    join(&db, 3..=3).await;
    deliver(&mut broker, publish(&db).await).await;
    assert_applied_once(&db, 3).await;

    let restarted = start(&db, billing(&db)).await;
    until(&mut new.status(), |status| status.state() == ConsumerState::Standby).await;
    join(&db, 4..=4).await;
    until(&mut restarted.status(), |status| status.applied == 1).await;
    restarted.stop().await.unwrap();
    join(&db, 5..=5).await;
    deliver(&mut broker, publish(&db).await).await;
    new.stop().await.unwrap();
    assert_applied_once(&db, 5).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_with_its_own_database_needs_the_log_and_returns_without_its_subscription(db: TestDb) {
    let inbox = TestDb::new(Kind::Sqlite).await;
    inbox.run("UPDATE outbox_meta SET producer_id = 'billing'").await;
    start_on_feed(&db, &inbox, billing(&inbox)).await.stop().await.unwrap();
    join(&db, 2..=2).await;
    publish(&db).await;
    let (waiting, _broker) = start_on_queue(billing(&inbox)).await;
    assert_waits_for(&inbox, "pass it to `outbox`").await;
    waiting.stop().await.unwrap();

    let (switched, mut broker) = start_on_queue(billing(&inbox).outbox(db.conn.clone())).await;
    join(&db, 3..=3).await;
    deliver(&mut broker, publish(&db).await).await;
    switched.stop().await.unwrap();
    assert_applied_once(&inbox, 3).await;

    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    join(&db, 4..=4).await;
    publish(&db).await;
    return_to_feed(&db, billing(&inbox)).await;
    assert_applied_once(&inbox, 4).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn switch_waits_for_a_relay_and_keeps_its_start(db: TestDb) {
    let release = || billing(&db).start_from(StartFrom::Now);
    start_on_feed(&db, &db, release()).await.stop().await.unwrap();
    let (waiting, _broker) = start_on_queue(release()).await;
    assert_waits_for(&db, "`publish_to`").await;
    waiting.stop().await.unwrap();
    // A rollback ends the wait.
    return_to_feed(&db, release()).await;

    join(&db, 2..=2).await;
    publish_to_feed(&db).await;
    let (first, _first_broker) = start_on_queue(release()).await;
    assert_waits_for(&db, "`publish_to`").await;
    let (second, _second_broker) = start_on_queue(release()).await;
    assert!(publish(&db).await.is_empty());
    caught_up(&first).await;
    caught_up(&second).await;
    assert_applied_once(&db, 2).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn switch_without_a_subscription_waits_if_events_have_expired(db: TestDb) {
    start_on_feed(&db, &db, billing(&db)).await.stop().await.unwrap();
    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 1);
    join(&db, 2..=2).await;
    publish(&db).await;
    let (waiting, _broker) = start_on_queue(billing(&db)).await;
    assert_waits_for(&db, "`join_mid_stream`").await;
    waiting.stop().await.unwrap();
    let (switched, _broker) = start_on_queue(billing(&db).join_mid_stream(true)).await;
    caught_up(&switched).await;
    assert_applied_once(&db, 2).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn broker_does_not_run_an_added_handler_on_filtered_events(db: TestDb) {
    let old = start_on_feed(&db, &db, billing(&db)).await;
    publish(&db).await;
    order(&db, 1..=1).await;
    let filtered = publish(&db).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    let (_switched, mut broker) = start_on_queue(Consumer::builder(db.conn.clone(), "billing").on(apply)).await;
    deliver(&mut broker, filtered).await;
    assert_applied_once(&db, 1).await;
    order(&db, 1..=1).await;
    deliver(&mut broker, publish(&db).await).await;
    assert_eq!(model(&db).await, (1, 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn projection_keeps_its_progress_and_can_be_rebuilt(db: TestDb) {
    const IS_CURRENT: &str = "SELECT count(*) FROM outbox_consumer_registry \
                              WHERE applied_until > (SELECT max(recorded_at) FROM outbox_events)";
    let release = || totals(&db.conn).order_by_aggregate();
    let old = start_on_feed(&db, &db, release()).await;
    publish(&db).await;
    let (new, mut broker) = start_on_broker(release()).await;
    until(&mut new.status(), |status| status.state() == ConsumerState::Standby).await;
    join(&db, 2..=2).await;
    db.until(IS_CURRENT, 1).await;
    old.stop().await.unwrap();
    deliver(&mut broker, publish(&db).await).await;
    join(&db, 3..=3).await;
    deliver(&mut broker, publish(&db).await).await;
    db.until(IS_CURRENT, 1).await;
    assert!(is_caught_up(&db).await);
    new.stop().await.unwrap();
    assert_applied_once(&db, 3).await;

    rebuild_on_broker(&db.conn, release()).await.unwrap();
    join(&db, 4..=4).await;
    publish(&db).await;
    return_to_feed(&db, release()).await;
    assert_eq!(db.count(IS_CURRENT).await, 1);
    assert_applied_once(&db, 4).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn local_readers_do_not_wait_for_a_source_that_cannot_connect(db: TestDb) {
    create_model(&db).await;
    let (_is_reachable, source) = IdleSource::new(false);
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .add_consumer(billing(&db), source)
        .projection("totals", |totals| totals.table("totals").on(apply));
    let service = service.start().await.unwrap();
    join(&db, 1..=1).await;
    until_read(&db).await;
    db.until("SELECT count(*) FROM totals", 1).await;
    service.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_that_returns_to_the_order_of_the_feed_reports_no_loss(db: TestDb) {
    start_on_feed(&db, &db, totals(&db.conn).order_by_aggregate()).await.stop().await.unwrap();
    let returned = start(&db, totals(&db.conn)).await;
    db.until("SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%lost_order%'", 1).await;
    returned.stop().await.unwrap();
    for command in [&["verify", "--consumer=totals"][..], &["doctor"]] {
        let text = outbox(&db, command).await.stdout;
        assert!(text.contains("needs a rebuild") && !text.contains("has lost"), "{text}");
    }
}
