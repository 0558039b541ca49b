//! Relays and consumers that start, fail and stop together.

use std::{future::pending, time::Duration};

use outbox_runtime::{
    ServiceBuilder, ServiceError, ServiceStatus,
    consumer::{ConsumerError, ConsumerState, Obstacle},
    prelude::*,
    relay::RelayError,
    testing::LocalTransport,
    transport::{ConsumerInfo, Incoming, LagFuture, SourceError},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Broker, until},
    fixtures::order::{self, Order, OrderEvent},
    publisher::{Gated, Recorder},
    wait::within,
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

async fn accept(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

async fn wait_for_reason(check: &ServiceStatus, reason: &str) {
    within(async {
        while !check.health().reason.unwrap_or_default().contains(reason) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Delays each publish to the transport until the gate opens.
struct GatedTransport(Gated, LocalTransport);

impl Publisher for GatedTransport {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        self.1.publish(event).await
    }

    fn destination(&self) -> Destination {
        self.1.destination()
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn shutdown_delivers_events_in_flight_to_local_consumers(db: TestDb) {
    db.create_table(order::Entity).await;
    let transport = LocalTransport::new(["billing", "audit"]).unwrap();
    let gate = Gated::new();
    let conn = db.conn.clone();
    let publisher = GatedTransport(gate.clone(), transport.clone());
    let token = CancellationToken::new();
    let (started, check) = oneshot::channel();
    let shutdown = token.clone();
    let task = tokio::spawn(async move {
        let billing = Consumer::builder(conn.clone(), "billing").on(accept);
        let audit = Consumer::builder(conn.clone(), "audit")
            .on(async |event: OrderEvent, delivery: Delivery, tx: &Tx| accept(event, delivery, tx).await);
        let builder = ServiceBuilder::default()
            .add_consumer(billing, transport.source("billing").unwrap())
            .add_consumer(audit, transport.source("audit").unwrap())
            .add_relay(Relay::builder(conn, publisher));
        let service = builder.start().await.unwrap();
        started.send(service.status()).unwrap();
        service.run_until(shutdown.cancelled()).await
    });
    let check: ServiceStatus = within(check).await.unwrap();
    assert_eq!((check.health().ready, check.health().reason), (true, None));

    Order::place(1).save(&db.conn).await.unwrap();
    within(gate.wait_for_arrivals(1)).await;
    token.cancel();
    wait_for_reason(&check, "relay: the relay is shutting down").await;
    assert!(check.health().live && !check.health().ready);
    gate.let_through(1);
    within(task).await.unwrap().unwrap();
    assert_eq!((db.rows("outbox_consumer_processed").await, db.rows("outbox_pending").await), (2, 0));
    assert!(!check.health().live);
}

/// Returns the result of the function once the token is cancelled.
struct EndingSource(CancellationToken, fn() -> Result<Option<Incoming>, SourceError>);

impl Source for EndingSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.0.cancelled().await;
        (self.1)()
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

#[tokio::test]
async fn ended_consumer_is_named_and_the_others_continue() {
    let cases: [(fn() -> Result<Option<Incoming>, SourceError>, &str); 3] = [
        (|| Err(SourceError::fatal("deleted")), "failed to read from the event source"),
        (|| Ok(None), "the event source closed unexpectedly"),
        (|| panic!("broken source"), "the consumer task panicked or was cancelled"),
    ];
    for (end, expected) in cases {
        let db = TestDb::new(Kind::Sqlite).await;
        db.create_table(order::Entity).await;
        let trigger = CancellationToken::new();
        let builder = Service::builder(db.conn.clone())
            .transport(LocalTransport::new(["billing"]).unwrap())
            .consumer("billing", |consumer| consumer.on(accept))
            .add_consumer(Consumer::builder(db.conn.clone(), "audit").on(accept), EndingSource(trigger.clone(), end));
        let service = within(builder.start()).await.unwrap();
        trigger.cancel();
        let check = service.status();
        wait_for_reason(&check, "consumer `audit`: the consumer has stopped").await;
        Order::place(1).save(&db.conn).await.unwrap();
        until(&mut check.consumer("billing").unwrap(), |status| status.applied == 1).await;
        assert!(check.health().live && check.health().ready, "{:?}", check.health());
        let error = within(service.stop()).await.unwrap_err();
        assert_eq!(error.to_string(), "consumer `audit` failed");
        assert_eq!(std::error::Error::source(&error).unwrap().to_string(), expected);
        assert_eq!(db.rows("outbox_relays").await, 0, "the relay should stop gracefully");
    }
}

#[tokio::test]
async fn refused_subscription_ends_the_service_before_it_publishes() {
    struct Refused(CancellationToken);
    impl Source for Refused {
        async fn connect(&mut self, _: &outbox_runtime::transport::ConsumerInfo) -> Result<(), SourceError> {
            self.0.cancelled().await;
            Err(SourceError::fatal("refused"))
        }
        async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
            pending().await
        }

        fn lag(&self) -> Option<LagFuture> {
            None
        }

        async fn disconnect(&mut self) {}
    }
    let db = TestDb::new(Kind::Sqlite).await;
    let trigger = CancellationToken::new();
    db.create_table(order::Entity).await;
    Order::place(1).save(&db.conn).await.unwrap();
    let builder = ServiceBuilder::default()
        .add_relay(Relay::builder(db.conn.clone(), Recorder::new()))
        .add_consumer(Consumer::builder(db.conn.clone(), "audit").on(accept), Refused(trigger.clone()));
    let service = within(builder.start()).await.unwrap();
    let check = service.status();
    trigger.cancel();
    let error = within(service.run_until(pending::<()>())).await.unwrap_err();
    assert_eq!(error.to_string(), "consumer `audit` failed");
    assert!(!check.health().live && !check.health().ready);
    assert_eq!(db.rows("outbox_pending").await, 1);
}

#[tokio::test]
async fn consumer_startup_error_stops_the_relay() {
    let db = TestDb::with_one_lane(Kind::Sqlite).await;
    db.run("DROP TABLE IF EXISTS outbox_consumer_meta").await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let builder = ServiceBuilder::default()
        .add_consumer(Consumer::builder(db.conn.clone(), "billing").on(accept), transport.source("billing").unwrap())
        .add_relay(Relay::builder(db.conn.clone(), transport));
    let error = within(builder.start()).await.unwrap_err();
    assert!(
        matches!(&error, ServiceError::Consumer { name, source: ConsumerError::Tables(_), .. } if name == "billing"),
        "{error:?}"
    );
    assert_eq!(db.rows("outbox_relays").await, 0);
}

#[tokio::test]
async fn relay_startup_error_or_panic_is_returned() {
    struct Panicking;
    impl Publisher for Panicking {
        fn max_in_flight(&self) -> Option<usize> {
            panic!("broken publisher")
        }
        async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
            Ok(())
        }

        fn destination(&self) -> Destination {
            Destination::unchecked()
        }
    }
    let db = TestDb::empty(Kind::Sqlite).await;
    let result = ServiceBuilder::default().add_relay(Relay::builder(db.conn.clone(), Recorder::new())).start().await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Store(_)))), "{result:?}");
    let result = ServiceBuilder::default().add_relay(Relay::builder(db.conn.clone(), Panicking)).start().await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Ended(_)))), "{result:?}");
}

#[tokio::test]
async fn relay_failure_is_reported_instead_of_its_closed_transport() {
    let db = TestDb::new(Kind::Sqlite).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let pool = db.connect().await;
    let builder = ServiceBuilder::default()
        .add_consumer(Consumer::builder(db.conn.clone(), "billing").on(accept), transport.source("billing").unwrap())
        .add_relay(Relay::builder(pool.clone(), transport));
    let service = within(builder.start()).await.unwrap();
    pool.close().await.unwrap();
    let result = within(service.run_until(pending::<()>())).await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Closed(_)))), "{result:?}");
}

#[tokio::test]
async fn relay_only_and_consumer_only_services_are_independent() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(order::Entity).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let consuming = Service::builder(db.conn.clone()).transport(transport.clone()).without_relay();
    let consuming = consuming.consumer("billing", |consumer| consumer.on(accept)).start().await.unwrap();
    assert!(consuming.status().relay().is_none());
    let mut status = consuming.status().consumer("billing").unwrap();
    let relaying = Service::builder(db.conn.clone()).transport(transport.clone()).start().await.unwrap();
    Order::place(1).save(&db.conn).await.unwrap();

    let seen = relaying.run_until(until(&mut status, |status| status.applied == 1)).await.unwrap();
    assert_eq!(seen.applied, 1);
    assert!(consuming.status().health().live);
    drop(consuming);
    until(&mut status, |status| status.state() == ConsumerState::Stopped).await;
}

/// Fails to connect until the token is cancelled.
struct LateSource(CancellationToken);

impl Source for LateSource {
    async fn connect(&mut self, _: &outbox_runtime::transport::ConsumerInfo) -> Result<(), SourceError> {
        if self.0.is_cancelled() { Ok(()) } else { Err(SourceError::unavailable("down")) }
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        pending().await
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_waits_until_every_source_has_connected(db: TestDb) {
    db.create_table(order::Entity).await;
    Order::place(1).save(&db.conn).await.unwrap();
    for recovers in [false, true] {
        let up = CancellationToken::new();
        let gate = Gated::new();
        let (_broker, source) = Broker::new();
        let builder = ServiceBuilder::default()
            .add_relay(Relay::builder(db.conn.clone(), gate.clone()))
            .add_consumer(Consumer::builder(db.conn.clone(), "billing").on(accept), source)
            .add_consumer(Consumer::builder(db.conn.clone(), "audit").on(accept), LateSource(up.clone()));
        let service = within(builder.start()).await.unwrap();
        let check = service.status();
        wait_for_reason(&check, "consumer `audit`: the source").await;
        assert!(check.health().live && check.health().ready);
        assert_eq!(db.rows("outbox_relays").await, 0, "a waiting relay should take no share of the lanes");
        if recovers {
            up.cancel();
            within(gate.wait_for_arrivals(1)).await;
            assert_eq!(check.health().reason, None);
            gate.let_through(1);
        }
        within(service.stop()).await.unwrap();
        assert_eq!(db.rows("outbox_pending").await, i64::from(!recovers));
    }
}

#[tokio::test]
async fn missing_local_consumer_is_reported_without_repetition() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(order::Entity).await;
    Order::place(1).save(&db.conn).await.unwrap();
    let relay = Relay::builder(db.conn.clone(), LocalTransport::new(["billing"]).unwrap());
    let service = ServiceBuilder::default().add_relay(relay).start().await.unwrap();
    let reason = "relay: the broker is unavailable: consumer `billing` is not running";
    wait_for_reason(&service.status(), reason).await;
}

#[tokio::test]
async fn relay_runs_until_a_signal_or_its_failure() {
    let db = TestDb::new(Kind::Sqlite).await;
    let pool = db.connect().await;
    let relay = Relay::builder(pool.clone(), Recorder::new()).start().await.unwrap();
    assert_eq!(within(relay.run_until(async { 7 })).await.unwrap(), 7);
    assert_eq!(db.rows("outbox_relays").await, 0, "the relay should stop gracefully");

    let relay = Relay::builder(pool.clone(), Recorder::new()).start().await.unwrap();
    pool.close().await.unwrap();
    let result = within(relay.run_until(pending::<()>())).await;
    assert!(matches!(result, Err(RelayError::Closed(_))), "{result:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn transport_connects_the_relay_to_every_consumer(db: TestDb) {
    db.create_table(order::Entity).await;
    Order::place(1).save(&db.conn).await.unwrap();
    let builder = Service::builder(db.conn.clone())
        .transport(LocalTransport::new(["billing", "audit"]).unwrap())
        .relay(|relay| relay.relay_id("configured"))
        .consumer("billing", |consumer| consumer.on(accept))
        .consumer("audit", |consumer| consumer.on(accept));
    let service = within(tokio::spawn(builder.start())).await.unwrap().unwrap();
    let status = service.status();
    assert!(status.consumer("unknown").is_none());
    for name in ["billing", "audit"] {
        until(&mut status.consumer(name).unwrap(), |status| status.applied == 1).await;
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_relays WHERE relay_id = 'configured'").await, 1);
    within(service.stop()).await.unwrap();
    assert!(!status.relay().unwrap().borrow().running);
    assert_eq!((db.rows("outbox_consumer_processed").await, db.rows("outbox_pending").await), (2, 0));
}

#[tokio::test]
async fn last_transport_applies_wherever_it_stands_in_the_chain() {
    for position in 0..=2 {
        let db = TestDb::new(Kind::Sqlite).await;
        db.create_table(order::Entity).await;
        Order::place(1).save(&db.conn).await.unwrap();
        let mut calls: Vec<fn(ServiceBuilder) -> ServiceBuilder> =
            vec![|service| service.relay(|relay| relay.relay_id("configured")), |service| {
                service.consumer("billing", |consumer| consumer.on(accept))
            }];
        calls.insert(position, |service| service.transport(LocalTransport::new(["billing"]).unwrap()));
        let replaced = Service::builder(db.conn.clone()).transport(LocalTransport::new(["other"]).unwrap());
        let service = within(calls.iter().fold(replaced, |service, call| call(service)).start()).await.unwrap();
        until(&mut service.status().consumer("billing").unwrap(), |status| status.applied == 1).await;
        assert_eq!(db.texts("SELECT relay_id FROM outbox_relays").await, ["configured"]);
        assert_eq!(db.rows("outbox_subscriptions").await, 0);
        within(service.stop()).await.unwrap();
    }
}

#[tokio::test]
async fn second_broker_and_missing_database_are_refused() {
    let db = TestDb::new(Kind::Sqlite).await;
    let service = || Service::builder(db.conn.clone());
    let broker = || LocalTransport::new(["billing"]).unwrap();
    for (builder, expected) in [
        (service().transport(broker()).publish_to(broker()), "one broker"),
        (service().publish_to(broker()).transport(broker()), "one broker"),
        (service().publish_to(broker()).publish_to(broker()), "one broker"),
        (ServiceBuilder::default().transport(broker()), "`transport` needs the service's database"),
        (ServiceBuilder::default().consumer("billing", |consumer| consumer.on(accept)), "`Service::builder(db)`"),
    ] {
        let result = builder.start().await;
        assert!(matches!(&result, Err(ServiceError::InvalidConfig(text)) if text.contains(expected)), "{result:?}");
    }
    assert_eq!(db.rows("outbox_relays").await, 0);
}

#[tokio::test]
async fn service_that_has_lost_its_broker_fails_to_start() {
    struct Nats;
    impl Publisher for Nats {
        async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
            Ok(())
        }

        fn destination(&self) -> Destination {
            Destination::broker("NATS", None)
        }
    }
    let db = TestDb::new(Kind::Sqlite).await;
    Relay::builder(db.conn.clone(), Nats).start().await.unwrap().stop().await.unwrap();
    let result = Service::builder(db.conn.clone()).consumer("billing", |consumer| consumer.on(accept)).start().await;
    assert!(matches!(&result, Err(ServiceError::InvalidConfig(text)) if text.contains("`transport`")), "{result:?}");
}

#[tokio::test]
async fn transport_error_starts_nothing() {
    let db = TestDb::new(Kind::Sqlite).await;
    let builder = Service::builder(db.conn.clone()).transport(LocalTransport::new(["billing"]).unwrap());
    let result = builder.consumer("audit", |consumer| consumer.on(accept)).start().await;
    assert!(matches!(result, Err(ServiceError::Transport(_))), "{result:?}");
    assert_eq!(db.rows("outbox_relays").await, 0);
}

#[tokio::test]
async fn database_transport_refuses_relay_options_and_a_missing_outbox() {
    let db = TestDb::empty(Kind::Sqlite).await;
    let builder = || Service::builder(db.conn.clone());
    let result = builder().relay(|relay| relay.relay_id("unused")).start().await;
    assert!(matches!(&result, Err(ServiceError::InvalidConfig(text)) if text.contains("no relay")), "{result:?}");
    let result = builder().start().await;
    assert!(matches!(result, Err(ServiceError::Store(_))), "{result:?}");
    builder().without_relay().start().await.unwrap().stop().await.unwrap();
}

#[tokio::test]
async fn consumer_handle_stops_aborts_and_reports_failures() {
    let db = TestDb::new(Kind::Sqlite).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let billing = || Consumer::builder(db.conn.clone(), "billing").on(accept);

    let consumer = within(billing().start(transport.source("billing").unwrap())).await.unwrap();
    let status = consumer.status();
    assert!(status.borrow().health().live && status.borrow().obstacle() != Some(Obstacle::Starting));
    assert_eq!(within(consumer.run_until(async { 7 })).await.unwrap(), 7);
    assert_eq!(status.borrow().state(), ConsumerState::Stopped);

    let consumer = within(billing().start(transport.source("billing").unwrap())).await.unwrap();
    let mut status = consumer.status();
    drop(consumer);
    until(&mut status, |status| status.state() == ConsumerState::Stopped).await;

    let (sender, source) = tokio::sync::mpsc::channel::<Incoming>(1);
    drop(sender);
    let consumer = within(billing().start(source)).await.unwrap();
    let result = within(consumer.run_until(pending::<()>())).await;
    assert!(matches!(result, Err(ConsumerError::SourceClosed)), "{result:?}");

    let (_broker, source) = Broker::new();
    let result = within(billing().handler_timeout(Duration::ZERO).start(source)).await;
    assert!(matches!(result, Err(ConsumerError::InvalidConfig(_))), "{result:?}");
}

/// Like a broker, it accepts any number of sources for one name.
struct SharedGroups;

impl outbox_runtime::transport::Transport for SharedGroups {
    type Publisher = Gated;
    type Source = LateSource;

    fn publisher(&self) -> Result<Gated, BoxError> {
        Ok(Gated::new())
    }

    fn source(&self, _: &str) -> Result<LateSource, BoxError> {
        Ok(LateSource(CancellationToken::new()))
    }
}

/// Even with separate sources, the shared inbox would make each consumer discard the events that the other applied.
#[tokio::test]
async fn repeated_name_of_an_added_consumer_is_rejected() {
    let db = TestDb::new(Kind::Sqlite).await;
    let transport = LocalTransport::new(["first", "second"]).unwrap();
    let billing = || Consumer::builder(db.conn.clone(), "billing").on(accept);
    let builder = ServiceBuilder::default()
        .add_consumer(billing(), transport.source("first").unwrap())
        .add_consumer(billing(), transport.source("second").unwrap());
    let result = within(builder.start()).await;
    let is_rejected = matches!(result, Err(ServiceError::Consumer { source: ConsumerError::InvalidConfig(_), .. }));
    assert!(is_rejected, "{result:?}");
}

/// Both would share a group and an inbox, so each event would reach the handlers of only one.
#[tokio::test]
async fn repeated_consumer_name_is_rejected() {
    let db = TestDb::new(Kind::Sqlite).await;
    let builder = Service::builder(db.conn.clone())
        .transport(SharedGroups)
        .consumer("billing", |consumer| consumer.on(accept))
        .consumer("billing", |consumer| consumer.on(accept));
    let result = within(builder.start()).await;
    let is_rejected = matches!(result, Err(ServiceError::Consumer { source: ConsumerError::InvalidConfig(_), .. }));
    assert!(is_rejected, "{result:?}");
}
