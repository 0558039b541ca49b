//! Status, diagnosis, verification, replay and retention with a relay beside the feed.

use std::time::Duration;

use chrono::DateTime;
use outbox_runtime::{
    Consumer, Delivery, Envelope, RetryPolicy, Tx,
    admin::{
        self, Cleanup, Consumption,
        repair::{Change, EventRepair, Target},
        unstable::Severity,
        verify::{Action, Verdict, Verify},
    },
    consumer::ConsumerBuilder,
    replay::{Replay, Selection},
    transport::PublishError,
};
use outbox_test_support::{
    TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::{Added, Broker, event, run_and_stop, run_parked},
    database_transport::{
        consumer, create_tables, new_transport, open, publish_to_feed, raise, record, register, run_relay, subscribe,
        until_applied, within,
    },
    publisher::{Failing, Recorder},
    relay::long_lease_relay,
    retention::age,
    verify::{AUDIT, assert_report, finding, observe, resolve, verification, verify},
};
use uuid::Uuid;

/// Runs a relay beside the feed until it has quarantined the first event of the only aggregate. Returns its ID.
pub async fn quarantine(db: &TestDb) -> Uuid {
    let decide = |_: &Envelope| Err::<(), _>(PublishError::rejected("too large"));
    let relay = long_lease_relay(&db.conn, Failing { recorder: Recorder::new(), decide });
    let relay = within(relay.retries(RetryPolicy::default().max_attempts(1)).beside_feed().start()).await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 1).await;
    db.until("SELECT count(*) FROM outbox_pending WHERE NOT in_feed", 0).await;
    relay.stop().await.unwrap();
    db.log().await[0].event_id.parse().unwrap()
}

/// Runs `billing` on the feed until it has applied `events` in total and stored its position.
async fn read_feed(db: &TestDb, events: i64) {
    let billing = within(consumer(&db.conn, "billing").start(new_transport(db).source())).await.unwrap();
    until_applied(db, "billing", events).await;
    let unfinished = "SELECT count(*) FROM outbox_subscriptions
                      WHERE next_position < (SELECT max(next_position) FROM outbox_feed) OR protected_at IS NOT NULL";
    db.until(unfinished, 0).await;
    billing.stop().await.unwrap();
}

/// Lets `billing` apply one event before a relay is added, and two after the relay has stopped.
pub async fn roll_back_relay(db: &TestDb) {
    create_tables(db).await;
    register(db, "billing").await;
    let mut tally = open(db, 1, 1).await;
    read_feed(db, 1).await;
    assert!(run_relay(db).await.is_empty());
    raise(db, &mut tally).await;
    raise(db, &mut tally).await;
    read_feed(db, 3).await;
}

fn on_broker(db: &TestDb, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), name).on(record)
}

/// Runs `billing` on a broker until it no longer needs its subscription.
pub async fn switch_to_broker(db: &TestDb) {
    run_relay(db).await;
    let (_broker, source) = Broker::new();
    let billing = within(consumer(&db.conn, "billing").outbox(db.conn.clone()).start(source)).await.unwrap();
    let has_switched = r#"record LIKE '%"input":{"broker"%' AND record LIKE '%"stage":"live"%'"#;
    db.until(&format!("SELECT count(*) FROM outbox_consumer_registry WHERE {has_switched}"), 1).await;
    billing.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_of_a_stopped_relay_is_reported_and_kept_for_the_broker_only(db: TestDb) {
    roll_back_relay(&db).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let status = admin::unstable::status(&db.conn).await.unwrap();
    assert!(status.uses_feed && status.has_relay_beside_feed && status.relay_since.is_some(), "{status:?}");
    assert_eq!(status.backlog.pending, 2);
    let relay = finding(&db, "no relay is running, with 2 events pending for the broker").await.unwrap();
    assert_eq!(relay.severity, Severity::Problem);
    assert!(relay.remedy.contains("publish_to") && relay.remedy.contains("retire relay"), "{relay:?}");
    assert_eq!(finding(&db, "`billing` has a backlog of 0 events").await.unwrap().severity, Severity::Good);

    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Complete, &[]);
    let last = db.log().await[2].event_id.parse().unwrap();
    let consumption = admin::wait_for_consumer(&db.conn, "billing", last, Duration::ZERO).await.unwrap();
    assert_eq!(consumption, Consumption::Applied);

    assert_eq!(within(Cleanup::older_than(Duration::from_hours(1)).run(&db.conn)).await.unwrap().deleted, 1);
    assert_eq!(run_relay(&db).await.len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn published_events_are_kept_until_the_feed_has_delivered_them(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 2).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    assert_eq!(run_relay(&db).await.len(), 2);
    age(&db, "outbox_published", "published_at", 2, "1 = 1").await;
    let cleanup = Cleanup::older_than(Duration::from_hours(1));
    assert_eq!(within(cleanup.run(&db.conn)).await.unwrap().deleted, 0);
    assert_report(&verify(&db).await, Verdict::Unknown, &["2 pending"]);
    read_feed(&db, 2).await;
    assert_eq!(within(cleanup.run(&db.conn)).await.unwrap().deleted, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn each_consumer_is_verified_and_repaired_by_its_own_side(db: TestDb) {
    create_tables(&db).await;
    run_and_stop(on_broker(&db, "remote"), &[]).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 2).await;
    let skipped = quarantine(&db).await;
    within(EventRepair::new(Target::Outbox, skipped, Change::Skip).apply(&db.conn, AUDIT)).await.unwrap();
    db.run("UPDATE outbox_subscriptions SET next_position = (SELECT max(next_position) FROM outbox_feed)").await;

    let remote = Verify::new(db.conn.clone(), "remote").outbox(db.conn.clone()).wait(Duration::ZERO).assume_drained();
    assert_report(&within(remote.run()).await.unwrap(), Verdict::Unknown, &["2 pending"]);
    assert_report(&observe(&db, Duration::ZERO).await, Verdict::Lost, &["2 missing"]);
    assert_eq!(resolve(&verification(&db).outbox(db.conn.clone()), Action::Repair).await.1, 2);
    // A skip marker would not run the handler.
    read_feed(&db, 2).await;

    assert_eq!(run_relay(&db).await.len(), 2);
    assert_eq!(resolve(&remote, Action::Repair).await.1, 2);
    run_parked(&db, on_broker(&db, "remote")).await;
    assert_eq!(db.count("SELECT count(*) FROM applied WHERE consumer = 'remote'").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_to_the_feed_ignores_holds_and_repairs(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "billing").await.unwrap();
    let _ = open(&db, 1, 2).await;
    let held = quarantine(&db).await;
    let to_broker = within(Replay::publish(db.conn.clone(), Selection::all(), Recorder::new()).run()).await.unwrap();
    assert_eq!((to_broker.sent, to_broker.held.len()), (0, 1));
    let to_feed = within(Replay::publish(db.conn.clone(), Selection::all(), new_transport(&db)).run()).await.unwrap();
    assert_eq!((to_feed.sent, to_feed.held.len()), (2, 0));

    within(EventRepair::new(Target::Outbox, held, Change::Skip).apply(&db.conn, AUDIT)).await.unwrap();
    let published = Selection::all().published_since(DateTime::UNIX_EPOCH);
    assert_eq!(published.count(&db.conn).await.unwrap(), 0);
    for flag in ["--dry-run", "--yes"] {
        let line = ["replay", "--to=database", "--consumer=billing", "--from=1970-01-01T00:00:00Z", "--json", flag];
        assert_eq!(within(outbox_ok(&db, &line)).await.json()["events"], 2);
    }
    assert_eq!(admin::unstable::subscriptions(&db.conn).await.unwrap()[0].backlog, 6);
    let checked = within(admin::check_events(&db.conn, |_, _| {})).await.unwrap();
    assert_eq!(checked.counts.values().map(|count| count.events).sum::<u64>(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_before_the_relay_are_explained_and_replayed(db: TestDb) {
    create_tables(&db).await;
    run_and_stop(on_broker(&db, "billing"), &[]).await;
    subscribe(&db, "local").await.unwrap();
    let _ = open(&db, 1, 2).await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    publish_to_feed(&db).await;
    assert!(run_relay(&db).await.is_empty());
    let output = outbox(&db, &["verify", "--consumer=billing", "--assume-drained", "--wait=0s"]).await;
    assert!(output.stdout.contains("2 missing events were recorded while no relay published"), "{output:?}");

    let remedy = finding(&db, "the relay publishes the events recorded since").await.unwrap().remedy;
    let until = remedy.split_once("--until ").unwrap().1.trim_end_matches('`').parse().unwrap();
    assert_eq!(admin::unstable::status(&db.conn).await.unwrap().relay_since, Some(until));
    let broker = Recorder::new();
    let selection = Selection::all().recorded_before(until).recipient("billing");
    assert_eq!(within(Replay::publish(db.conn.clone(), selection, broker.clone()).run()).await.unwrap().sent, 2);
    run_and_stop(on_broker(&db, "billing"), &broker.log()).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_is_not_retired_until_a_switched_consumer_has_returned(db: TestDb) {
    roll_back_relay(&db).await;
    switch_to_broker(&db).await;
    let error = admin::unstable::retire_relay(&db.conn, true, AUDIT).await.unwrap_err();
    assert_error!(error, admin::AdminError::Refused, "`billing`");
    assert_eq!(finding(&db, "`billing` reads this outbox").await.unwrap().severity, Severity::Warning);

    let _ = open(&db, 2, 1).await;
    read_feed(&db, 4).await;
    admin::unstable::retire_relay(&db.conn, true, AUDIT).await.unwrap();
    assert_eq!(finding(&db, "`billing` reads this outbox").await, None);
    assert!(!finding(&db, "has not been verified").await.unwrap().remedy.contains("--outbox"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_switched_during_the_retirement_is_a_problem(db: TestDb) {
    roll_back_relay(&db).await;
    switch_to_broker(&db).await;
    db.run("DELETE FROM outbox_owner").await;
    db.run("DELETE FROM outbox_fanout").await;
    assert_eq!(finding(&db, "`billing` reads this outbox").await.unwrap().severity, Severity::Problem);
    assert_eq!(finding(&db, "still has a subscription").await, None);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_of_another_producer_needs_no_relay(db: TestDb) {
    create_tables(&db).await;
    db.run("UPDATE outbox_meta SET producer_id = 'finance'").await;
    let handler = async |_: Added, _: Delivery, _: &Tx| anyhow::Ok(());
    run_and_stop(Consumer::builder(db.conn.clone(), "remote").on(handler), &[event("a", 1), event("a", 3)]).await;
    assert_eq!(finding(&db, "no relay").await, None);
    assert!(outbox_ok(&db, &["status"]).await.stdout.contains("the outbox is unused"));
    let gap = finding(&db, "until earlier events arrive").await.unwrap().remedy;
    assert!(gap.contains("--repair") && gap.contains("--outbox"), "{gap}");

    let _ = open(&db, 1, 1).await;
    assert!(finding(&db, "no consumer has subscribed").await.is_some());
    assert!(finding(&db, "has not been verified").await.unwrap().remedy.contains("--outbox"));
    run_relay(&db).await;
    admin::unstable::retire_relay(&db.conn, false, AUDIT).await.unwrap();
}
