//! An instance that stops or pauses gives up its assignment, and a joining one leaves running work alone.

use std::time::Duration;

use outbox_runtime::{Delivery, Projection, Tx, admin, consumer::ConsumerState};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, Broker, shop::Gate, until, until_health},
    database_transport::{
        create_tables, envelope, new_transport, open, publish_to_feed, record, register, until_applied, until_instances,
    },
    fixtures::tally::TallyEvent,
    projection::rebuild,
    wait::within,
};
use tokio::time::sleep;

use super::mailer::{Call, HOUR, mailer, open_tallies, start_on_feed};

/// Longer than the three seconds after which a joining instance replaces a silent peer.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(5);

/// Stops an instance during its call for tally 0. Its successor must apply 40 other events before that call ends.
async fn assert_stop_hands_over(db: &TestDb, is_catching_up: bool) {
    create_tables(db).await;
    if !is_catching_up {
        register(db, "mailer").await;
    }
    let _ = open(db, 0, 1).await;
    open_tallies(db, 40, 1).await;
    publish_to_feed(db).await;
    let gate = Gate::new(|delivery| delivery.aggregate_id() == "0");
    let old = start_on_feed(db, mailer(&db.conn, Call::Idempotent, &gate).concurrency(1)).await;
    gate.wait_for_arrivals(1).await;
    assert_eq!(old.status().borrow().state() == ConsumerState::CatchingUp, is_catching_up);

    let _new = start_on_feed(db, mailer(&db.conn, Call::Idempotent, &gate)).await;
    let stopping = tokio::spawn(old.stop());
    until_applied(db, "mailer", 40).await;
    sleep(TAKEOVER_WINDOW).await;
    assert!(!stopping.is_finished(), "the running call was abandoned");
    gate.open();
    within(stopping).await.unwrap().unwrap();
    until_applied(db, "mailer", 41).await;
    assert_eq!(gate.arrivals(), 1, "the running call was repeated");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stop_during_a_call_hands_over_other_aggregates(db: TestDb) {
    assert_stop_hands_over(&db, false).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stop_during_a_call_hands_over_the_catch_up(db: TestDb) {
    assert_stop_hands_over(&db, true).await;
}

async fn assert_joining_replica_waits(db: &TestDb, call: Call) {
    create_tables(db).await;
    let gate = Gate::new(|_| true);
    let event = envelope("1", 1);
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let (broker, source) = Broker::new();
        let replica = within(mailer(&db.conn, call, &gate).start(source)).await.unwrap();
        broker.deliver(&event).await;
        gate.wait_for_arrivals(1).await;
        replicas.push((replica, broker));
    }
    sleep(TAKEOVER_WINDOW).await;
    gate.open();
    for (_, broker) in &mut replicas {
        assert_eq!(broker.acknowledged().await, event.context.event_id);
    }
    assert_eq!(gate.arrivals(), 1, "the running call was repeated");
    assert_eq!(db.rows("applied").await, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn joining_replica_repeats_no_idempotent_call(db: TestDb) {
    assert_joining_replica_waits(&db, Call::Idempotent).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn joining_replica_repeats_no_at_least_once_call(db: TestDb) {
    assert_joining_replica_waits(&db, Call::AtLeastOnce).await;
}

/// On SQLite, the blocked handler would hold the only write lock.
#[databases(extended(postgres, mariadb))]
async fn joining_replica_leaves_the_lease_to_a_rebuild(db: TestDb) {
    const READER: &str = "SELECT CAST(reader_id AS text) FROM outbox_consumer_registry";
    create_tables(&db).await;
    open_tallies(&db, 3, 1).await;
    let totals = |pool| Projection::builder(pool, "totals").table("applied").lease(HOUR);
    let start = async || within(totals(db.conn.clone()).on(record).start(new_transport(&db).source())).await.unwrap();
    let first = start().await;
    until_applied(&db, "totals", 3).await;
    within(first.stop()).await.unwrap();

    let gate = Gate::new(|_| true);
    let blocker = gate.clone();
    let blocked = async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
        blocker.pass(&delivery).await;
        record(event, delivery, tx).await
    };
    // A batch would be repeated after its long wait at the gate.
    let rebuilder = totals(db.connect().await).outbox(db.conn.clone()).batch_size(1).on(blocked);
    let (report, _replica) = tokio::join!(rebuild(&db, rebuilder), async {
        gate.wait_for_arrivals(1).await;
        let reader = db.texts(READER).await;
        let replica = start().await;
        sleep(TAKEOVER_WINDOW).await;
        assert_eq!(replica.status().borrow().state(), ConsumerState::Standby);
        assert_eq!(db.texts(READER).await, reader);
        gate.open();
        replica
    });
    report.unwrap();
    assert_eq!(gate.arrivals(), 3);
    let _ = open(&db, 0, 1).await;
    until_applied(&db, "totals", 4).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn paused_instance_holds_no_slots_and_rereads_its_events(db: TestDb) {
    create_tables(&db).await;
    register(&db, "mailer").await;
    open_tallies(&db, 10, 2).await;
    let gate = Gate::new(|_| true);
    let instance = start_on_feed(&db, mailer(&db.conn, Call::AtLeastOnce, &gate).concurrency(1)).await;
    gate.wait_for_arrivals(1).await;
    admin::unstable::pause_consumer(&db.conn, "mailer", AUDIT).await.unwrap();
    until(&mut instance.status(), |status| status.state() == ConsumerState::Paused).await;
    until_instances(&db, 0).await;
    gate.open();
    until_applied(&db, "mailer", 1).await;

    admin::unstable::resume_consumer(&db.conn, "mailer", AUDIT).await.unwrap();
    until_applied(&db, "mailer", 20).await;
    assert_eq!(gate.arrivals(), 20);
    assert_eq!(instance.status().borrow().parked, 0);
}

#[databases(extended(postgres, mariadb))]
async fn standby_stays_ready_while_a_frozen_instance_keeps_its_transaction(db: TestDb) {
    create_tables(&db).await;
    open_tallies(&db, 3, 1).await;
    let totals = |pool| Projection::builder(pool, "totals").table("applied").handler_timeout(HOUR);
    let gate = Gate::new(|_| true);
    let blocker = gate.clone();
    // The handler holds the only connection, so the instance sends no heartbeats.
    let frozen = totals(db.connect_with(1).await).on(async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
        blocker.pass(&delivery).await;
        record(event, delivery, tx).await
    });
    let _frozen = within(frozen.start(new_transport(&db).source())).await.unwrap();
    gate.wait_for_arrivals(1).await;
    let standby = within(totals(db.conn.clone()).on(record).start(new_transport(&db).source())).await.unwrap();

    let health = until_health(&db, |health| health.last_error.is_some()).await;
    assert_eq!(health.instances[0].problem.as_deref(), Some("its heartbeat has expired"));
    assert!(health.last_error.unwrap().1.contains("open transaction"));
    assert!(standby.status().borrow().health().ready);
    gate.open();
    until_applied(&db, "totals", 3).await;
}
