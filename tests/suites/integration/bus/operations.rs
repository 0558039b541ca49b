//! Removing subscriptions, and conflicts between consumers and transports.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Envelope,
    admin::{self, AdminError, AuditSubject, Severity, debezium, repair::Audit},
    relay::RelayError,
    transport::{DatabaseBus, Incoming, PublishError, Publisher, Router, Routes, Source as _, SourceError},
};

use super::fixture::{
    Calls, bus, connect, consumer, create_tables, envelope, messages, open, publish_all, raise, register, start_relay,
    subscribe, until_applied, until_empty, within,
};
use crate::{
    relay::fast_relay,
    support::{Kind, TestDb, publisher::Recorder},
};

const AUDIT: Audit<'static> = Audit::new("ada", "no longer needed");

async fn assert_other_transport(db: &TestDb) {
    let error = messages(subscribe(db, "billing").await.unwrap_err());
    assert!(error.contains("publishes this outbox to a broker"), "{error}");
}

#[databases(sqlite, postgres, mariadb)]
async fn abandoned_subscription_is_reported_and_its_removal_is_audited(db: TestDb) {
    let mut source = connect(&bus(&db), "legacy").await;
    db.until("SELECT count(*) FROM outbox_subscribers", 1).await;
    let refused = admin::unsubscribe(&db.conn, "legacy", AUDIT).await;
    assert!(matches!(refused, Err(AdminError::SubscriptionInUse(_))), "{refused:?}");
    source.disconnect().await;
    bus(&db).publish(&envelope("1", 1)).await.unwrap();

    let findings = admin::examine_quickly(&db.conn).await.unwrap();
    let finding = findings.iter().find(|finding| finding.subject == "subscriptions").unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.found.contains("`legacy` is not running and has a backlog of 1 "), "{finding:?}");

    subscribe(&db, "billing").await.unwrap();
    bus(&db).publish(&envelope("1", 2)).await.unwrap();
    assert_eq!(admin::unsubscribe(&db.conn, "legacy", AUDIT).await.unwrap(), 2);
    assert_eq!((db.rows("outbox_subscriptions").await, db.rows("outbox_deliveries").await), (1, 1));
    assert!(matches!(admin::unsubscribe(&db.conn, "legacy", AUDIT).await, Err(AdminError::NotSubscribed(_))));
    let entries = admin::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!((entries.len(), &*entries[0].kind, &*entries[0].actor), (1, "unsubscribe", "ada"));
    assert!(matches!(&entries[0].subject, AuditSubject::Subscription { consumer, .. } if consumer == "legacy"));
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
    db.until("SELECT count(*) FROM outbox_subscribers", 1).await;
    first.stop().await.unwrap();
    let error = messages(within(consumer(&other.conn, "billing").run(bus(&db).source())).await.unwrap_err());
    assert!(error.contains("another database"), "{error}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_relay_with_another_transport_refuses_to_start(db: TestDb) {
    let both = || Router::new(Recorder::new()).when(|key| key.name == "tally", bus(&db)).boxed();
    let is_refused = async |publisher: outbox_runtime::transport::BoxPublisher| {
        matches!(fast_relay(&db.conn, publisher).start().await, Err(RelayError::OtherTransport(_)))
    };
    let start = |publisher: outbox_runtime::transport::BoxPublisher| {
        fast_relay(&db.conn, publisher).lease(Duration::from_secs(30)).start()
    };
    let broker = start(Recorder::new().boxed()).await.unwrap();
    assert!(is_refused(bus(&db).boxed()).await && is_refused(both()).await);
    assert_other_transport(&db).await;
    broker.stop().await.unwrap();

    let first = start(bus(&db).boxed()).await.unwrap();
    assert!(is_refused(Recorder::new().boxed()).await && is_refused(both()).await);
    start(Router::new(Arc::new(bus(&db))).boxed()).await.unwrap().stop().await.unwrap();
    first.stop().await.unwrap();

    // Without a running relay, the subscription still records the transport.
    subscribe(&db, "billing").await.unwrap();
    assert!(is_refused(Recorder::new().boxed()).await);
}

/// Queues events but reports a failure, so that they also stay in the outbox.
struct Unconfirmed(DatabaseBus);

impl Publisher for Unconfirmed {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        Err(PublishError::unavailable("the response was lost"))
    }

    fn routes(&self) -> Routes {
        self.0.routes()
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn move_to_a_broker_leaves_no_gap_and_repeats_no_effect(db: TestDb) {
    create_tables(&db).await;
    let calls = Calls::default();
    register(&db, "mail").await;
    let mail = calls.attach(consumer(&db.conn, "mail")).start(bus(&db).source()).await.unwrap();
    let mut tally = open(&db, 1, 2).await;
    publish_all(&db, bus(&db)).await;
    // The third event takes both transports, and the fourth is saved while no relay is running.
    raise(&db, &mut tally).await;
    let relay = start_relay(&db, Unconfirmed(bus(&db))).await;
    until_applied(&db, "mail", 3).await;
    relay.stop().await.unwrap();
    raise(&db, &mut tally).await;
    until_empty(&db, "outbox_deliveries").await;
    mail.stop().await.unwrap();
    assert!(matches!(fast_relay(&db.conn, Recorder::new()).start().await, Err(RelayError::OtherTransport(_))));
    assert_eq!(admin::unsubscribe(&db.conn, "mail", AUDIT).await.unwrap(), 0);

    let broker = Recorder::new();
    let relay = start_relay(&db, broker.clone()).await;
    within(broker.wait_for(2)).await;
    relay.stop().await.unwrap();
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
