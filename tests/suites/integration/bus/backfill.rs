//! Consumers that are added to a system with history.

use std::time::Duration;

use outbox_runtime::{
    Envelope,
    admin::{self, Cleanup, Severity},
    consumer::OrderPolicy,
    replay::{Replay, Selection},
    retention::Retention,
    transport::{ConsumerInfo, DatabaseBus, PublishError, Publisher, Routes, Source as _, StartFrom},
};
use tokio_util::sync::CancellationToken;

use super::fixture::{
    Calls, bus, connect, consumer, create_tables, messages, open, publish_all, raise, receive, until_applied,
    until_empty, within,
};
use crate::{
    fixtures::tally::Tally,
    relay::{age, fast_relay, hold_for_an_hour},
    support::{RETRY, TestDb, publisher::Recorder},
};

/// Creates a tally whose events were published before any subscription existed.
async fn history(db: &TestDb, events: usize) -> Tally {
    create_tables(db).await;
    let tally = open(db, 1, events).await;
    publish_all(db, Recorder::new()).await;
    tally
}

#[databases(sqlite, postgres, mariadb)]
async fn new_consumer_starts_at_the_beginning_or_now(db: TestDb) {
    let mut tally = history(&db, 3).await;
    let (all_calls, new_calls) = (Calls::default(), Calls::default());
    let all = all_calls.attach(consumer(&db.conn, "all")).start(bus(&db).source()).await.unwrap();
    let new = new_calls.attach(consumer(&db.conn, "new")).start_from(StartFrom::Now);
    let new = new.start(bus(&db).source()).await.unwrap();
    db.until("SELECT count(*) FROM outbox_subscribers", 2).await;
    raise(&db, &mut tally).await;
    publish_all(&db, bus(&db)).await;
    until_applied(&db, "all", 3, 1).await;
    until_applied(&db, "new", 0, 1).await;
    assert_eq!((all_calls.sequences(), new_calls.sequences()), (vec![4], vec![4]));
    assert_eq!(db.rows("consumer_parked").await, 0);
    all.stop().await.unwrap();
    new.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn history_precedes_live_events_excludes_unpublished_ones_and_suspends_cleanup(db: TestDb) {
    let mut tally = history(&db, 2).await;
    bus(&db).subscribe("audit", StartFrom::Beginning).await.unwrap();
    raise(&db, &mut tally).await;
    publish_all(&db, bus(&db)).await;
    raise(&db, &mut tally).await;
    Tally::open(2, 0).save(&db.conn).await.unwrap();
    hold_for_an_hour(&db, "aggregate_id = '2'").await;
    let logged = db.rows("outbox_events").await;
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, logged);

    let mut source = connect(&bus(&db), "audit").await;
    assert_eq!(receive(&mut source, 3).await, [(1, true), (2, true), (3, false)]);
    assert!(!admin::subscriptions(&db.conn).await.unwrap()[0].is_backfilling);
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, logged - 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn interrupted_backfill_resumes_after_the_last_acknowledged_page(db: TestDb) {
    let _ = history(&db, 1_010).await;
    let mut source = connect(&bus(&db), "audit").await;
    receive(&mut source, 1_003).await;
    drop(source);
    until_empty(&db, "outbox_subscribers").await;
    let mut source = connect(&bus(&db), "audit").await;
    let expected: Vec<_> = (1_001..=1_010).map(|sequence| (sequence, true)).collect();
    assert_eq!(receive(&mut source, 10).await, expected);
    db.until("SELECT count(*) FROM outbox_subscriptions WHERE state = 'live'", 1).await;
}

/// Queues events, but withholds the acknowledgement until the token is cancelled.
struct Unanswered(DatabaseBus, CancellationToken);

impl Publisher for Unanswered {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        self.1.cancelled().await;
        Ok(())
    }

    fn routes(&self) -> Routes {
        self.0.routes()
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_is_queued_but_not_completed_reaches_a_new_subscription(db: TestDb) {
    create_tables(&db).await;
    bus(&db).subscribe("billing", StartFrom::Beginning).await.unwrap();
    let _ = open(&db, 1, 1).await;
    let answer = CancellationToken::new();
    let relay = fast_relay(&db.conn, Unanswered(bus(&db), answer.clone()));
    let relay = relay.lease(Duration::from_secs(6)).publish_timeout(Duration::from_secs(4)).start().await.unwrap();
    db.until("SELECT count(DISTINCT subscription_id) FROM outbox_deliveries", 1).await;
    let mut source = connect(&bus(&db), "audit").await;
    answer.cancel();
    assert_eq!(receive(&mut source, 1).await, [(1, false)]);
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_history_is_an_error_unless_gaps_are_accepted(db: TestDb) {
    let _ = history(&db, 3).await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 1").await;
    let error = messages(bus(&db).source().connect(&ConsumerInfo::new("audit")).await.unwrap_err());
    assert!(error.contains("`tally/1` have expired"), "{error}");
    let error = messages(within(consumer(&db.conn, "audit").run(bus(&db).source())).await.unwrap_err());
    assert!(error.contains("have expired"), "{error}");
    assert_eq!(db.rows("outbox_subscriptions").await, 0);

    let audit = consumer(&db.conn, "audit").join_mid_stream(true).start(bus(&db).source()).await.unwrap();
    until_applied(&db, "audit", 2, 0).await;
    audit.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_subscribes_again_ignores_history_that_it_has_passed(db: TestDb) {
    const HOUR: Duration = Duration::from_hours(1);
    let mut tally = history(&db, 2).await;
    let expiring = |name: &str| consumer(&db.conn, name).redelivery_window(HOUR).inbox_retention(HOUR);
    for live in [1, 2] {
        let new = consumer(&db.conn, "new").start_from(StartFrom::Now);
        let mut consumers = Vec::new();
        for builder in [new, expiring("ordered"), expiring("unordered").order(OrderPolicy::Ignore)] {
            consumers.push(builder.start(bus(&db).source()).await.unwrap());
        }
        db.until("SELECT count(*) FROM outbox_subscribers", 3).await;
        raise(&db, &mut tally).await;
        publish_all(&db, bus(&db)).await;
        until_empty(&db, "outbox_deliveries").await;
        assert_eq!(db.rows("consumer_parked").await, 0);
        for (name, history) in [("new", 0), ("ordered", 2), ("unordered", 2)] {
            until_applied(&db, name, history, live).await;
        }
        for running in consumers {
            running.stop().await.unwrap();
        }
        until_empty(&db, "outbox_subscribers").await;
        db.run("DELETE FROM outbox_subscriptions").await;
        db.run("DELETE FROM processed_events WHERE consumer_name <> 'new'").await;
        age(&db, "outbox_events", "occurred_at", 2, "1 = 1").await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unfinished_backfill_is_reported_until_it_resumes_or_is_removed(db: TestDb) {
    let _ = history(&db, 2).await;
    for name in ["crashed", "obsolete"] {
        bus(&db).subscribe(name, StartFrom::Beginning).await.unwrap();
    }
    db.run("UPDATE outbox_subscriptions SET state = 'new' WHERE consumer_name = 'crashed'").await;
    let reported = async || {
        let findings = admin::examine_quickly(&db.conn).await.unwrap();
        let warnings = findings.iter().filter(|finding| finding.severity == Severity::Warning);
        warnings.filter(|finding| finding.found.contains("suspends retention")).count()
    };
    assert_eq!(reported().await, 2);

    // This instance is running, but makes no progress.
    let mut source = connect(&bus(&db), "crashed").await;
    db.until("SELECT count(*) FROM outbox_subscribers", 1).await;
    assert_eq!(reported().await, 2);

    assert_eq!(receive(&mut source, 2).await, [(1, true), (2, true)]);
    db.until("SELECT count(*) FROM outbox_subscriptions WHERE state = 'live'", 1).await;
    admin::unsubscribe(&db.conn, "obsolete", RETRY).await.unwrap();
    assert_eq!(reported().await, 0);
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn redelivery_runs_the_effects_that_a_late_consumer_missed(db: TestDb) {
    let _ = history(&db, 2).await;
    let calls = Calls::default();
    let mail = || calls.attach(consumer(&db.conn, "mail"));
    let running = mail().start(bus(&db).source()).await.unwrap();
    until_applied(&db, "mail", 2, 0).await;
    assert!(calls.sequences().is_empty());
    for _ in 0..2 {
        let _ = within(Replay::redeliver(db.conn.clone(), Selection::all(), mail()).run()).await.unwrap();
        assert_eq!(calls.sequences(), [1, 2]);
    }
    until_applied(&db, "mail", 2, 0).await;
    running.stop().await.unwrap();
}

/// Leaves the subscription as a crash right after its creation would.
async fn subscribe_partly(db: &TestDb, start_from: StartFrom) {
    bus(db).subscribe("audit", start_from).await.unwrap();
    db.run("UPDATE outbox_subscriptions SET state = 'new'").await;
}

/// Publishes the first of three events just before a subscription exists and the others after, and completes none.
async fn subscribe_between_publishes(db: &TestDb, start_from: StartFrom) {
    create_tables(db).await;
    let _ = open(db, 1, 3).await;
    db.run("CREATE TABLE unfinished AS SELECT lane, event_id FROM outbox_pending").await;
    let recorder = Recorder::new();
    publish_all(db, recorder.clone()).await;
    db.run("INSERT INTO outbox_pending (lane, event_id) SELECT lane, event_id FROM unfinished").await;
    subscribe_partly(db, start_from).await;
    for event in recorder.log().iter().filter(|event| event.context.aggregate_sequence > 1) {
        bus(db).publish(event).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_subscription_is_in_order_if_the_relay_has_repeated_its_publishes(db: TestDb) {
    subscribe_between_publishes(&db, StartFrom::Beginning).await;
    publish_all(&db, bus(&db)).await;
    let mut source = connect(&bus(&db), "audit").await;
    assert_eq!(receive(&mut source, 3).await, [(1, false), (2, false), (3, false)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_subscription_is_in_order_if_the_relay_repeats_its_publishes_later(db: TestDb) {
    subscribe_between_publishes(&db, StartFrom::Now).await;
    bus(&db).subscribe("audit", StartFrom::Now).await.unwrap();
    publish_all(&db, bus(&db)).await;
    let mut source = connect(&bus(&db), "audit").await;
    assert_eq!(receive(&mut source, 3).await, [(1, false), (2, false), (3, false)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_that_expires_while_subscribing_is_an_error(db: TestDb) {
    let _ = history(&db, 3).await;
    subscribe_partly(&db, StartFrom::Beginning).await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 1").await;
    let error = messages(bus(&db).subscribe("audit", StartFrom::Beginning).await.unwrap_err());
    assert!(error.contains("`tally/1` have expired"), "{error}");
    assert_eq!(db.rows("outbox_subscriptions").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_without_retention_keeps_the_log_during_a_backfill(db: TestDb) {
    let mut tally = history(&db, 2).await;
    bus(&db).subscribe("audit", StartFrom::Beginning).await.unwrap();
    raise(&db, &mut tally).await;
    let relay = fast_relay(&db.conn, bus(&db)).retention(Retention::None).start().await.unwrap();
    until_empty(&db, "outbox_pending").await;
    relay.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 3);
}
