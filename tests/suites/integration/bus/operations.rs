//! Removing subscriptions, conflicts between transports, and moving to a broker.

use std::sync::Arc;

use outbox_runtime::{
    Envelope, Relay,
    admin::{
        self, AdminError, debezium,
        repair::Audit,
        unstable::{Finding, Severity},
    },
    relay::RelayError,
    transport::{Destination, Incoming, PublishError, Publisher, Source as _, SourceError},
};

use super::fixture::{
    Calls, bus, connect, consumer, create_tables, messages, move_all, open, publish_all, raise, register, start_relay,
    subscribe, until_applied, within,
};
use crate::{
    relay::{age, fast_relay, hold_for_an_hour, long_lease_relay},
    support::{Kind, TestDb, publisher::Recorder},
};

const AUDIT: Audit<'static> = Audit::new("ada", "no longer needed");

async fn assert_other_transport(db: &TestDb) {
    let error = messages(subscribe(db, "billing").await.unwrap_err());
    assert!(error.contains("publishes this outbox to a broker"), "{error}");
}

async fn first_finding(db: &TestDb, subject: &str) -> Finding {
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    findings.into_iter().find(|finding| finding.subject == subject).unwrap()
}

async fn until_instance(db: &TestDb) {
    db.until("SELECT count(DISTINCT instance_id) FROM outbox_subscribers", 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn old_backlog_is_reported_before_and_after_its_move(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "legacy").await.unwrap();
    let _ = open(&db, 1, 2).await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    assert_eq!(first_finding(&db, "relays").await.severity, Severity::Good);
    let pending = first_finding(&db, "subscriptions").await;
    move_all(&db).await;
    for finding in [pending, first_finding(&db, "subscriptions").await] {
        assert_eq!(finding.severity, Severity::Problem);
        assert!(finding.found.contains("backlog of 2 ") && finding.remedy.contains("retention"), "{finding:?}");
    }

    let mut source = connect(&bus(&db), "legacy").await;
    let _unacknowledged = within(source.next()).await.unwrap();
    let finding = first_finding(&db, "subscriptions").await;
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.found.contains("`legacy` has a backlog") && finding.remedy.contains("retention"), "{finding:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn abandoned_subscription_is_reported_and_its_removal_is_audited(db: TestDb) {
    create_tables(&db).await;
    let mut source = connect(&bus(&db), "legacy").await;
    until_instance(&db).await;
    let refused = admin::unsubscribe(&db.conn, "legacy", AUDIT).await;
    assert!(matches!(refused, Err(AdminError::SubscriptionInUse(_))), "{refused:?}");
    source.disconnect().await;
    let mut tally = open(&db, 1, 1).await;
    move_all(&db).await;

    let finding = first_finding(&db, "subscriptions").await;
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.found.contains("`legacy` is not running and has a backlog of 1 "), "{finding:?}");

    subscribe(&db, "billing").await.unwrap();
    raise(&db, &mut tally).await;
    assert_eq!(admin::unsubscribe(&db.conn, "legacy", AUDIT).await.unwrap(), 2);
    let remaining = admin::subscriptions(&db.conn).await.unwrap();
    assert_eq!((remaining.len(), remaining[0].backlog), (1, 1));
    assert!(matches!(admin::unsubscribe(&db.conn, "legacy", AUDIT).await, Err(AdminError::NotSubscribed(_))));
    let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!((entries.len(), &*entries[0].kind, &*entries[0].actor), (1, "unsubscribe", "ada"));
    assert_eq!(entries[0].consumer.as_deref(), Some("legacy"));
}

#[databases(sqlite, postgres, mariadb)]
async fn source_fails_if_its_subscription_was_replaced(db: TestDb) {
    let mut source = connect(&bus(&db), "billing").await;
    db.run("DELETE FROM outbox_subscriptions").await;
    subscribe(&db, "billing").await.unwrap();
    let error = within(source.next()).await.unwrap_err();
    assert!(matches!(error, SourceError::Fatal { .. }), "{error:?}");
    assert!(messages(error).contains("was removed"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_with_the_same_name_and_another_inbox_is_refused(db: TestDb) {
    let other = TestDb::new(Kind::Sqlite).await;
    let first = consumer(&db.conn, "billing").start(bus(&db).source()).await.unwrap();
    until_instance(&db).await;
    first.stop().await.unwrap();
    let error = messages(within(consumer(&other.conn, "billing").run(bus(&db).source())).await.unwrap_err());
    assert!(error.contains("another database"), "{error}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relays_and_subscriptions_exclude_each_other(db: TestDb) {
    for publisher in [bus(&db).boxed(), Arc::new(bus(&db)).boxed()] {
        assert!(matches!(fast_relay(&db.conn, publisher).start().await, Err(RelayError::InvalidConfig(_))));
    }
    let relay = long_lease_relay(&db.conn, NamedBroker).start().await.unwrap();
    assert_other_transport(&db).await;
    relay.stop().await.unwrap();
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("outbox reset-owner"));

    admin::reset_owner(&db.conn, AUDIT).await.unwrap();
    subscribe(&db, "billing").await.unwrap();
    assert!(matches!(fast_relay(&db.conn, Recorder::new()).start().await, Err(RelayError::OtherTransport(_))));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn held_events_prevent_a_subscription(db: TestDb) {
    create_tables(&db).await;
    let _ = open(&db, 1, 1).await;
    hold_for_an_hour(&db, "1 = 1").await;
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("has parked events"));
}

/// Discards events. A relay records its destination as the outbox's owner.
struct NamedBroker;

impl Publisher for NamedBroker {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::broker("Kafka", Some("tallies"))
    }
}

/// Closes the feed with two events that `mail` has not read, and then saves two more.
async fn close_with_backlog(db: &TestDb) {
    create_tables(db).await;
    register(db, "mail").await;
    let mut tally = open(db, 1, 2).await;
    move_all(db).await;
    admin::close_feed(&db.conn, AUDIT).await.unwrap();
    raise(db, &mut tally).await;
    raise(db, &mut tally).await;
    assert_eq!(admin::subscriptions(&db.conn).await.unwrap()[0].backlog, 2);
}

fn assert_waits_for_mail(relay: &Relay) {
    let status = relay.status().borrow().clone();
    assert!(!status.health().ready && status.lanes == 0, "{status:?}");
    assert!(status.last_error.as_deref().unwrap().contains("`mail`"), "{status:?}");
}

async fn assert_stays_closed(db: &TestDb, remedy: &str) {
    let result = admin::reopen_feed(&db.conn, AUDIT).await;
    assert!(matches!(&result, Err(AdminError::FeedNotReopened(why)) if why.contains(remedy)), "{result:?}");
    assert!(!admin::unstable::status(&db.conn).await.unwrap().uses_feed);
}

#[databases(sqlite, postgres, mariadb)]
async fn feed_is_reopened_after_a_relay_has_only_waited(db: TestDb) {
    close_with_backlog(&db).await;
    admin::close_feed(&db.conn, AUDIT).await.unwrap();
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("the feed is closed"));
    let relay = long_lease_relay(&db.conn, NamedBroker).start().await.unwrap();
    assert_waits_for_mail(&relay);
    assert_stays_closed(&db, "stop all relays").await;
    relay.stop().await.unwrap();
    assert_stays_closed(&db, "outbox reset-owner").await;
    admin::reset_owner(&db.conn, AUDIT).await.unwrap();

    let calls = Calls::default();
    let mail = calls.attach(consumer(&db.conn, "mail")).start(bus(&db).source()).await.unwrap();
    let backlog = "SELECT (SELECT max(next_position) FROM outbox_feed) - next_position FROM outbox_subscriptions";
    db.until(backlog, 0).await;
    let finding = first_finding(&db, "relays").await;
    assert!(finding.severity == Severity::Problem && finding.found.contains("the feed is closed"), "{finding:?}");
    for _ in 0..2 {
        admin::reopen_feed(&db.conn, AUDIT).await.unwrap();
    }
    until_applied(&db, "mail", 4).await;
    mail.stop().await.unwrap();
    assert_eq!(calls.sequences(), [1, 2, 3, 4]);
    let mut entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    entries.retain(|entry| entry.kind.ends_with("_feed"));
    assert_eq!(entries.iter().map(|entry| &*entry.kind).collect::<Vec<_>>(), ["reopen_feed", "close_feed"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_returns_from_a_broker_reads_the_relayed_events_from_the_log(db: TestDb) {
    create_tables(&db).await;
    register(&db, "mail").await;
    // Events that expired before the move must not make the consumer wait.
    db.run("INSERT INTO outbox_expired SELECT 'tally.raised', created_at FROM outbox_subscriptions").await;
    let mut tally = open(&db, 1, 2).await;
    admin::close_feed(&db.conn, AUDIT).await.unwrap();
    publish_all(&db, Recorder::new()).await;
    admin::reopen_feed(&db.conn, AUDIT).await.unwrap();

    raise(&db, &mut tally).await;
    let mail = consumer(&db.conn, "mail").start(bus(&db).source()).await.unwrap();
    until_applied(&db, "mail", 3).await;
    mail.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn move_to_a_broker_leaves_no_gap_and_repeats_no_effect(db: TestDb) {
    close_with_backlog(&db).await;
    // The second event takes both transports, as after an interrupted move.
    db.run(
        "INSERT INTO outbox_pending (lane, event_id) SELECT (SELECT min(p.lane) FROM outbox_pending p), event_id \
         FROM outbox_events WHERE aggregate_sequence = 2",
    )
    .await;
    let (broker, calls) = (Recorder::new(), Calls::default());
    let relay = start_relay(&db, broker.clone()).await;
    assert_waits_for_mail(&relay);
    let finding = first_finding(&db, "subscriptions").await;
    assert!(finding.severity == Severity::Problem && finding.found.contains("`mail` has not read"), "{finding:?}");
    assert!(broker.log().is_empty());

    let mail = calls.attach(consumer(&db.conn, "mail")).start(bus(&db).source()).await.unwrap();
    within(broker.wait_for(3)).await;
    assert_eq!(calls.sequences(), [1, 2]);
    mail.stop().await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(admin::unsubscribe(&db.conn, "mail", AUDIT).await.unwrap(), 0);
    let (sender, receiver) = tokio::sync::mpsc::channel(16);
    for event in broker.log() {
        sender.send(Incoming::new(event, async || Ok(()))).await.unwrap();
    }
    drop(sender);
    within(calls.attach(consumer(&db.conn, "mail")).run(receiver)).await.unwrap();
    until_applied(&db, "mail", 4).await;
    assert_eq!(calls.sequences(), [1, 2, 3, 4]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn subscriptions_and_debezium_exclude_each_other() {
    let db = TestDb::new(Kind::Postgres).await;
    subscribe(&db, "billing").await.unwrap();
    assert!(matches!(debezium::enable(&db.conn, "bus_test").await, Err(AdminError::Subscriptions)));
    admin::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    debezium::enable(&db.conn, "bus_test").await.unwrap();
    assert_other_transport(&db).await;
}
