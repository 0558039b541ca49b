//! Relays and consumers that start, fail and stop together.

use std::{future::pending, time::Duration};

use outbox_runtime::{ConsumeError, HealthCheck, Incoming, RelayError, ServiceError, SourceError, prelude::*};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::{
    consumer::fixture::{Broker, until, within},
    fixtures::order::{self, Order, OrderEvent},
    support::{
        Kind, TestDb, each_database,
        publisher::{Gated, Recorder},
    },
};

async fn accept(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

async fn wait_for_reason(check: &HealthCheck, reason: &str) {
    within(async {
        while !check.health().reason.unwrap_or_default().contains(reason) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Delays each publish to the bus until the gate opens.
struct GatedBus(Gated, LocalBus);

impl Publisher for GatedBus {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        self.1.publish(event).await
    }
}

each_database! {
    async fn shutdown_delivers_events_in_flight_to_local_consumers(db: TestDb) {
        db.create_table(order::Entity).await;
        let (bus, gate) = (LocalBus::new(["billing", "audit"]).unwrap(), Gated::new());
        let (conn, publisher) = (db.conn.clone(), GatedBus(gate.clone(), bus.clone()));
        let (token, (started, check)) = (CancellationToken::new(), oneshot::channel());
        let shutdown = token.clone();
        let task = tokio::spawn(async move {
            let billing = Consumer::builder(conn.clone(), "billing").on(accept);
            let audit = Consumer::builder(conn.clone(), "audit")
                .on(async |event: OrderEvent, delivery: Delivery, tx: &Tx| accept(event, delivery, tx).await);
            let builder = Service::builder()
                .consumer(billing.run(bus.source("billing").unwrap()))
                .consumer(audit.run(bus.source("audit").unwrap()))
                .relay(Relay::builder(conn, publisher));
            let service = builder.start().await.unwrap();
            started.send(service.health_check()).unwrap();
            service.run_until(shutdown.cancelled()).await
        });
        let check: HealthCheck = within(check).await.unwrap();
        assert!(check.health().ready, "{:?}", check.health());

        Order::place(1).save(&db.conn).await.unwrap();
        within(gate.wait_for_arrivals(1)).await;
        token.cancel();
        wait_for_reason(&check, "relay: the relay is shutting down").await;
        assert!(check.health().live && !check.health().ready);
        gate.let_through(1);
        within(task).await.unwrap().unwrap();
        assert_eq!((db.rows("processed_events").await, db.rows("outbox_pending").await), (2, 0));
        assert!(!check.health().live);
    }
}

/// Returns the result of the function once the token is cancelled.
struct EndingSource(CancellationToken, fn() -> Result<Option<Incoming>, SourceError>);

impl Source for EndingSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.0.cancelled().await;
        (self.1)()
    }
}

#[tokio::test]
async fn ended_consumer_is_named_and_stops_the_others() {
    let cases: [(fn() -> Result<Option<Incoming>, SourceError>, &str); 3] = [
        (|| Err(SourceError::fatal("deleted")), "consumer `audit` failed"),
        (|| Ok(None), "the source of consumer `audit` closed unexpectedly"),
        (|| panic!("broken source"), "consumer `audit` panicked or was cancelled"),
    ];
    let db = TestDb::new(Kind::Sqlite).await;
    for (end, expected) in cases {
        let (trigger, (_broker, source)) = (CancellationToken::new(), Broker::new());
        let builder = Service::builder()
            .relay(Relay::builder(db.conn.clone(), Recorder::new()))
            .consumer(Consumer::builder(db.conn.clone(), "billing").on(accept).run(source))
            .consumer(Consumer::builder(db.conn.clone(), "audit").on(accept).run(EndingSource(trigger.clone(), end)));
        let service = within(builder.start()).await.unwrap();
        trigger.cancel();
        wait_for_reason(&service.health_check(), "consumer `billing`: the consumer has stopped").await;
        assert_eq!(within(service.run_until(pending::<()>())).await.unwrap_err().to_string(), expected);
        assert_eq!(db.rows("outbox_relays").await, 0, "the relay should stop gracefully");
    }
}

#[tokio::test]
async fn consumer_startup_error_stops_the_relay() {
    let db = TestDb::with_one_lane(Kind::Sqlite).await;
    db.run("DROP TABLE IF EXISTS consumer_meta").await;
    let bus = LocalBus::new(["billing"]).unwrap();
    let builder = Service::builder()
        .consumer(Consumer::builder(db.conn.clone(), "billing").on(accept).run(bus.source("billing").unwrap()))
        .relay(Relay::builder(db.conn.clone(), bus));
    let error = within(builder.start()).await.unwrap_err();
    assert!(
        matches!(&error, ServiceError::Consumer { name, source: ConsumeError::Tables(_), .. } if name == "billing"),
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
    }
    let db = TestDb::empty(Kind::Sqlite).await;
    let result = Service::builder().relay(Relay::builder(db.conn.clone(), Recorder::new())).start().await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Store(_)))), "{result:?}");
    let result = Service::builder().relay(Relay::builder(db.conn.clone(), Panicking)).start().await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Ended(_)))), "{result:?}");
}

#[tokio::test]
async fn relay_failure_is_reported_instead_of_its_closed_bus() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (bus, pool) = (LocalBus::new(["billing"]).unwrap(), db.connect().await);
    let builder = Service::builder()
        .consumer(Consumer::builder(db.conn.clone(), "billing").on(accept).run(bus.source("billing").unwrap()))
        .relay(Relay::builder(pool.clone(), bus));
    let service = within(builder.start()).await.unwrap();
    pool.close().await.unwrap();
    let result = within(service.run_until(pending::<()>())).await;
    assert!(matches!(result, Err(ServiceError::Relay(RelayError::Closed(_)))), "{result:?}");
}

#[tokio::test]
async fn relay_only_and_consumer_only_services_are_independent() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(order::Entity).await;
    let bus = LocalBus::new(["billing"]).unwrap();
    let billing = Consumer::builder(db.conn.clone(), "billing").on(accept);
    let mut status = billing.status();
    let consuming = Service::builder().consumer(billing.run(bus.source("billing").unwrap())).start().await.unwrap();
    let relaying = Service::builder().relay(Relay::builder(db.conn.clone(), bus.clone())).start().await.unwrap();
    Order::place(1).save(&db.conn).await.unwrap();

    let seen = relaying.run_until(until(&mut status, |status| status.applied == 1)).await.unwrap();
    assert_eq!(seen.applied, 1);
    assert!(consuming.health_check().health().live);
    drop(consuming);
    until(&mut status, |status| status.ended).await;
}

/// Fails to connect until the token is cancelled.
struct LateSource(CancellationToken);

impl Source for LateSource {
    async fn connect(&mut self, _: &outbox_runtime::ConsumerInfo) -> Result<(), SourceError> {
        if self.0.is_cancelled() { Ok(()) } else { Err(SourceError::unavailable("down")) }
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        pending().await
    }
}

each_database! {
    async fn relay_waits_until_every_source_has_connected(db: TestDb) {
        db.create_table(order::Entity).await;
        Order::place(1).save(&db.conn).await.unwrap();
        for recovers in [false, true] {
            let (up, gate, (_broker, source)) = (CancellationToken::new(), Gated::new(), Broker::new());
            let builder = Service::builder()
                .relay(Relay::builder(db.conn.clone(), gate.clone()))
                .consumer(Consumer::builder(db.conn.clone(), "billing").on(accept).run(source))
                .consumer(Consumer::builder(db.conn.clone(), "audit").on(accept).run(LateSource(up.clone())));
            let service = within(builder.start()).await.unwrap();
            let check = service.health_check();
            assert!(check.health().live && !check.health().ready);
            assert_eq!(db.rows("outbox_relays").await, 0, "a waiting relay should take no share of the lanes");
            if recovers {
                up.cancel();
                within(gate.wait_for_arrivals(1)).await;
                assert!(check.health().ready, "{:?}", check.health());
                gate.let_through(1);
            }
            within(service.stop()).await.unwrap();
            assert_eq!(db.rows("outbox_pending").await, i64::from(!recovers));
        }
    }
}

#[tokio::test]
async fn missing_local_consumer_is_reported_without_repetition() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(order::Entity).await;
    Order::place(1).save(&db.conn).await.unwrap();
    let relay = Relay::builder(db.conn.clone(), LocalBus::new(["billing"]).unwrap());
    let service = Service::builder().relay(relay).start().await.unwrap();
    let reason = "relay: the broker is unavailable: consumer `billing` is not running";
    wait_for_reason(&service.health_check(), reason).await;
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
