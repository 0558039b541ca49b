//! Runs the conformance suite against every broker adapter.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    BoxError, Envelope,
    testing::{
        LocalSource, LocalTransport,
        conformance::{Broker, Case, check},
    },
    transport::{DatabaseSource, DatabaseTransport, Destination, PublishError, Publisher},
};
use outbox_test_support::{
    Kind, TestDb,
    database_transport::append,
    network::{Link, LinkState},
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection};

use super::adapters::{Kafka, Nats, Rabbit, Redis};

async fn kafka_for(case: Case) -> Kafka {
    if case == Case::Outage { Kafka::private().await } else { Kafka::start().await }
}

macro_rules! each_case {
    ($($name:ident: $case:ident),* $(,)?) => {
        mod kafka {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&kafka_for(Case::$case).await, Case::$case).await.unwrap();
            })*
        }
        mod kafka_subscribe {
            use super::*;
            $(#[stage(extended)]
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&kafka_for(Case::$case).await.subscribing(), Case::$case).await.unwrap();
            })*
        }
        mod nats {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&Nats::start().await, Case::$case).await.unwrap();
            })*
        }
        mod rabbitmq {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                let rabbit = Rabbit::start().await;
                let outcome = check(&rabbit, Case::$case).await;
                rabbit.clean().await;
                outcome.unwrap();
            })*
        }
        mod redis {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&Redis::start().await, Case::$case).await.unwrap();
            })*
        }
        mod database_transport {
            use super::*;
            $(#[databases(sqlite, postgres, extended(mariadb))]
            async fn $name(db: TestDb) {
                check_database_transport(&db, Case::$case).await;
            })*
        }
        #[test]
        fn every_conformance_case_has_a_test() {
            assert_eq!(Case::ALL, [$(Case::$case),*]);
        }
    };
}

each_case! {
    events_of_an_aggregate_arrive_in_order: Order,
    unacknowledged_event_is_redelivered: Acknowledgement,
    duplicate_does_not_block_later_events: Duplicate,
    arbitrary_text_round_trips: Text,
    custom_headers_round_trip: Headers,
    oversized_event_is_rejected_without_blocking_others: TooLarge,
    delivery_resumes_after_outage: Outage,
    slow_consumer_receives_every_event: SlowConsumer,
    batch_stops_at_first_failure: Batch,
    disconnected_source_releases_its_events: Reconnect,
}

/// Takes the place of a save, because the database transport only delivers events of its log.
#[derive(Clone)]
struct LogPublisher(DatabaseConnection);

impl Publisher for LogPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        append(&self.0, event).await.map_err(PublishError::unavailable)
    }

    fn max_batch_size(&self) -> usize {
        10
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// The database transport, behind a proxy that can cut its connections. SQLite has no outages.
struct ProxiedTransport {
    publisher: LogPublisher,
    transport: DatabaseTransport,
    link: Option<Link>,
}

impl Broker for ProxiedTransport {
    type Publisher = LogPublisher;
    type Source = DatabaseSource;

    async fn publisher(&self) -> Result<LogPublisher, BoxError> {
        Ok(self.publisher.clone())
    }

    async fn source(&self, _group: &str) -> Result<DatabaseSource, BoxError> {
        Ok(self.transport.source())
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        let Some(link) = &self.link else { return Ok(false) };
        link.set_state(LinkState::Down).await;
        Ok(true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        if let Some(link) = &self.link {
            link.set_state(LinkState::Up).await;
        }
        Ok(())
    }

    fn skipped_cases(&self) -> &[Case] {
        if self.link.is_some() { &[Case::TooLarge] } else { &[Case::TooLarge, Case::Outage] }
    }
}

async fn check_database_transport(db: &TestDb, case: Case) {
    let (pool, link) = if db.kind == Kind::Sqlite {
        (db.conn.clone(), None)
    } else {
        let link = Link::to(db.address().to_owned()).await;
        let mut options = ConnectOptions::new(db.url_at(link.address));
        options.max_connections(4).acquire_timeout(Duration::from_secs(5)).sqlx_logging(false);
        (Database::connect(options).await.unwrap(), Some(link))
    };
    // A source that is closed during an outage keeps its assignment until its lease expires.
    let transport = DatabaseTransport::new(pool.clone()).lease(Duration::from_secs(2));
    check(&ProxiedTransport { publisher: LogPublisher(pool), transport, link }, case).await.unwrap();
}

/// Publishes ordered batches and fails every seventh event.
#[derive(Clone)]
struct FlakyBatchPublisher {
    transport: LocalTransport,
    count: Arc<AtomicU64>,
    /// Whether to violate the contract by publishing the rest of a batch after a failure.
    continues_after_failure: bool,
}

impl FlakyBatchPublisher {
    fn new(continues_after_failure: bool) -> Self {
        Self { transport: LocalTransport::new(["tests"]).unwrap(), count: Arc::default(), continues_after_failure }
    }
}

impl Publisher for FlakyBatchPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.count.fetch_add(1, Ordering::SeqCst) % 7 == 6 {
            return Err(PublishError::unavailable("injected failure"));
        }
        self.transport.publish(event).await
    }

    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        let mut acknowledged = 0;
        let mut failed = None;
        for event in events {
            match self.publish(event).await {
                Ok(()) => acknowledged += usize::from(failed.is_none()),
                Err(error) => failed = failed.or(Some(error)),
            }
            if failed.is_some() && !self.continues_after_failure {
                break;
            }
        }
        (acknowledged, failed.map_or(Ok(()), Err))
    }

    fn max_batch_size(&self) -> usize {
        10
    }

    fn destination(&self) -> Destination {
        self.transport.destination()
    }
}

impl Broker for FlakyBatchPublisher {
    type Publisher = Self;
    type Source = LocalSource;

    async fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    async fn source(&self, _group: &str) -> Result<LocalSource, BoxError> {
        Ok(self.transport.source("tests")?)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suite_detects_batch_that_continues_after_failure() {
    check(&FlakyBatchPublisher::new(false), Case::Batch).await.unwrap();
    let error = check(&FlakyBatchPublisher::new(true), Case::Batch).await.unwrap_err();
    assert!(error.to_string().contains("is out of order"), "{error}");
}

/// Has no size limit, outages or batches.
struct MinimalBroker {
    transport: LocalTransport,
    skipped: Vec<Case>,
}

impl MinimalBroker {
    fn skipping(cases: &[Case]) -> Self {
        Self { transport: LocalTransport::new(["tests"]).unwrap(), skipped: cases.to_vec() }
    }
}

impl Broker for MinimalBroker {
    type Publisher = LocalTransport;
    type Source = LocalSource;

    async fn publisher(&self) -> Result<LocalTransport, BoxError> {
        Ok(self.transport.clone())
    }

    async fn source(&self, _group: &str) -> Result<LocalSource, BoxError> {
        Ok(self.transport.source("tests")?)
    }

    fn skipped_cases(&self) -> &[Case] {
        &self.skipped
    }
}

#[tokio::test]
async fn skipped_case_fails_unless_it_is_declared() {
    for (case, method) in
        [(Case::TooLarge, "oversized_payload_bytes"), (Case::Outage, "interrupt"), (Case::Batch, "max_batch_size")]
    {
        let error = check(&MinimalBroker::skipping(&[]), case).await.unwrap_err().to_string();
        assert!(error.contains(method) && error.contains("add it to `Broker::skipped_cases`"), "{error}");
        check(&MinimalBroker::skipping(&[case]), case).await.unwrap();
    }
}

#[tokio::test]
async fn declared_skip_fails_if_the_case_runs() {
    let error = check(&MinimalBroker::skipping(&[Case::Order]), Case::Order).await.unwrap_err();
    assert_eq!(error.to_string(), "`Case::Order` ran; remove it from `Broker::skipped_cases`");
}
