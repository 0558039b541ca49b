//! Removing subscriptions, and conflicts between transports.

use std::sync::Arc;

use outbox_runtime::{
    Envelope,
    admin::{
        self, AdminError,
        repair::Audit,
        unstable::{Finding, Severity, debezium},
    },
    relay::RelayError,
    transport::{Destination, PublishError, Publisher, Source as _, SourceError},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    database_transport::{
        connect, consumer, create_tables, messages, new_transport, open, publish_to_feed, raise, subscribe, within,
    },
    publisher::Recorder,
    relay::{fast_relay, hold_for_an_hour, long_lease_relay},
    retention::age,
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
async fn old_backlog_is_reported_before_and_after_it_reaches_the_feed(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "legacy").await.unwrap();
    let _ = open(&db, 1, 2).await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    assert_eq!(first_finding(&db, "relays").await.severity, Severity::Good);
    let pending = first_finding(&db, "subscriptions").await;
    publish_to_feed(&db).await;
    for finding in [pending, first_finding(&db, "subscriptions").await] {
        assert_eq!(finding.severity, Severity::Problem);
        assert!(finding.found.contains("backlog of 2 ") && finding.remedy.contains("retention"), "{finding:?}");
    }

    let mut source = connect(&new_transport(&db), "legacy").await;
    let _unacknowledged = within(source.next()).await.unwrap();
    let finding = first_finding(&db, "subscriptions").await;
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.found.contains("`legacy` has a backlog") && finding.remedy.contains("retention"), "{finding:?}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn abandoned_subscription_is_reported_and_its_removal_is_audited(db: TestDb) {
    create_tables(&db).await;
    let mut source = connect(&new_transport(&db), "legacy").await;
    until_instance(&db).await;
    let refused = admin::unstable::unsubscribe(&db.conn, "legacy", AUDIT).await;
    assert_error!(refused, Err(AdminError::InUse), "remove the subscription");
    source.disconnect().await;
    let mut tally = open(&db, 1, 1).await;
    publish_to_feed(&db).await;

    let finding = first_finding(&db, "subscriptions").await;
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.found.contains("`legacy` is not running and has a backlog of 1 "), "{finding:?}");

    subscribe(&db, "billing").await.unwrap();
    raise(&db, &mut tally).await;
    assert_eq!(admin::unstable::unsubscribe(&db.conn, "legacy", AUDIT).await.unwrap(), 2);
    let remaining = admin::unstable::subscriptions(&db.conn).await.unwrap();
    assert_eq!((remaining.len(), remaining[0].backlog), (1, 1));
    assert_error!(
        admin::unstable::unsubscribe(&db.conn, "legacy", AUDIT).await,
        Err(AdminError::NotFound),
        "has no subscription"
    );
    let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!((entries.len(), &*entries[0].kind, &*entries[0].actor), (1, "unsubscribe", "ada"));
    assert_eq!(entries[0].consumer.as_deref(), Some("legacy"));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn source_fails_if_its_subscription_was_replaced(db: TestDb) {
    let mut source = connect(&new_transport(&db), "billing").await;
    db.run("DELETE FROM outbox_subscriptions").await;
    subscribe(&db, "billing").await.unwrap();
    let error = within(source.next()).await.unwrap_err();
    assert!(matches!(error, SourceError::Fatal { .. }), "{error:?}");
    assert!(messages(error).contains("was removed"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_with_the_same_name_and_another_inbox_is_refused(db: TestDb) {
    let other = TestDb::new(Kind::Sqlite).await;
    let first = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_instance(&db).await;
    first.stop().await.unwrap();
    let error = messages(within(consumer(&other.conn, "billing").run(new_transport(&db).source())).await.unwrap_err());
    assert!(error.contains("another database"), "{error}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relays_and_subscriptions_exclude_each_other(db: TestDb) {
    for publisher in [new_transport(&db).boxed(), Arc::new(new_transport(&db)).boxed()] {
        assert!(matches!(fast_relay(&db.conn, publisher).start().await, Err(RelayError::InvalidConfig(_))));
    }
    let relay = long_lease_relay(&db.conn, NamedBroker).start().await.unwrap();
    assert_other_transport(&db).await;
    relay.stop().await.unwrap();
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("outbox reset-owner"));

    admin::unstable::reset_owner(&db.conn, AUDIT).await.unwrap();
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

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn subscriptions_and_debezium_exclude_each_other() {
    let db = TestDb::new(Kind::Postgres).await;
    subscribe(&db, "billing").await.unwrap();
    assert_error!(debezium::enable(&db.conn, "transport_test").await, Err(AdminError::Refused), "consumers subscribe");
    admin::unstable::unsubscribe(&db.conn, "billing", AUDIT).await.unwrap();
    debezium::enable(&db.conn, "transport_test").await.unwrap();
    assert_other_transport(&db).await;
}
