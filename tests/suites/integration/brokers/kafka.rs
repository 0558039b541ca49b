//! Kafka fixture: a new topic on an external cluster, on `tansu`, or on librdkafka's mock cluster.

use std::{env, sync::mpsc, thread, time::Duration};

use outbox_brokers::{
    KafkaPublisher, KafkaSource,
    rdkafka::{
        ClientConfig,
        admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
        client::DefaultClientContext,
        mocking::MockCluster,
    },
};
use outbox_runtime::{BoxError, testing::conformance::Broker};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::support::{
    ConsumerBuilderExt as _,
    broker_server::{Server, Software, tansu},
    signal::Signal,
};

/// The mock cluster retains 5 MB per partition, so load tests need more partitions.
fn partitions() -> i32 {
    crate::drill::scale(3, 33)
}

/// Lets the library initialize OpenSSL before the fixture creates its own clients, so that exiting cannot crash them.
fn init_openssl() {
    drop(KafkaPublisher::new(ClientConfig::new()).unwrap());
}

pub struct Kafka {
    bootstrap_servers: String,
    topic: String,
    cluster: Cluster,
    /// Whether sources join their group instead of being assigned all partitions.
    subscribes: bool,
}

enum Cluster {
    /// Controlled by another process.
    External,
    Tansu(Box<Server>),
    /// `MockCluster` is not `Send`, so a thread owns it. Each message sets whether the broker is available.
    Mock(mpsc::Sender<(bool, oneshot::Sender<()>)>),
}

impl Kafka {
    /// Creates a topic on the cluster at `OUTBOX_TEST_KAFKA`, or on a private broker if that is not set.
    pub async fn start() -> Self {
        match env::var("OUTBOX_TEST_KAFKA") {
            Ok(servers) => Self::create_topic(servers, Cluster::External).await,
            Err(_) => Self::private().await,
        }
    }

    /// Starts a broker that the test may interrupt.
    pub async fn private() -> Self {
        if tansu().is_none() {
            return Self::mock().await;
        }
        let server = Server::start(Software::Kafka).await;
        Self::create_topic(format!("127.0.0.1:{}", server.port), Cluster::Tansu(Box::new(server))).await
    }

    pub async fn mock() -> Self {
        Self::mock_with_topic("outbox").await
    }

    pub async fn mock_with_topic(topic: &'static str) -> Self {
        init_openssl();
        let (control, requests) = mpsc::channel::<(bool, oneshot::Sender<()>)>();
        let (started, address) = oneshot::channel();
        thread::spawn(move || {
            let cluster = MockCluster::new(1).unwrap();
            cluster.create_topic(topic, partitions(), 1).unwrap();
            started.send(cluster.bootstrap_servers()).unwrap();
            for (is_available, done) in requests {
                if is_available { cluster.broker_up(1) } else { cluster.broker_down(1) }.unwrap();
                done.send(()).unwrap();
            }
        });
        Self {
            bootstrap_servers: address.await.unwrap(),
            topic: topic.into(),
            cluster: Cluster::Mock(control),
            subscribes: false,
        }
    }

    async fn create_topic(bootstrap_servers: String, cluster: Cluster) -> Self {
        let kafka =
            Self { bootstrap_servers, topic: format!("outbox-test-{}", Uuid::new_v4()), cluster, subscribes: false };
        init_openssl();
        let admin: AdminClient<DefaultClientContext> = kafka.config().create().unwrap();
        // -1 selects the cluster's default replication factor.
        let topic = NewTopic::new(&kafka.topic, partitions(), TopicReplication::Fixed(-1));
        let options = AdminOptions::new().request_timeout(Some(Duration::from_secs(30)));
        let created = admin.create_topics([&topic], &options).await;
        created.unwrap_or_else(|error| panic!("cannot reach {}: {error}", kafka.bootstrap_servers)).remove(0).unwrap();
        kafka
    }

    /// Connects a child process to the [`destination`](Self::destination) of its parent.
    pub fn at(destination: &str) -> Self {
        let (servers, topic) = destination.rsplit_once('/').unwrap();
        Self { bootstrap_servers: servers.into(), topic: topic.into(), cluster: Cluster::External, subscribes: false }
    }

    pub fn subscribing(self) -> Self {
        Self { subscribes: true, ..self }
    }

    /// Returns `bootstrap_servers/topic`.
    pub fn destination(&self) -> String {
        format!("{}/{}", self.bootstrap_servers, self.topic)
    }

    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the source of consumer instance 0 or 1. Together they cover all partitions.
    pub fn instance_source(&self, instance: usize) -> KafkaSource {
        let split = partitions() * 2 / 3;
        KafkaSource::assign(self.config(), &self.topic, if instance == 0 { 0..split } else { split..partitions() })
            .map(|source| source.group("orders"))
            .unwrap()
    }

    pub fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.bootstrap_servers);
        config.set("topic.metadata.refresh.interval.ms", "1000");
        config
    }

    async fn set_available(&self, is_available: bool) -> Result<(), BoxError> {
        match &self.cluster {
            Cluster::External => return Err("cannot interrupt an external cluster; use `Kafka::private`".into()),
            // It stores messages in memory, so a restart would lose them.
            Cluster::Tansu(server) => server.signal(if is_available { Signal::CONT } else { Signal::STOP }),
            Cluster::Mock(control) => {
                let (done, applied) = oneshot::channel();
                control.send((is_available, done))?;
                applied.await?;
            }
        }
        Ok(())
    }
}

/// A new cluster answers `NotCoordinator` until it has created its offsets topic.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn source_recovers_when_the_group_coordinator_is_not_ready() {
    use outbox_brokers::rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
    use outbox_runtime::{Consumer, Delivery, Tx, transport::Publisher as _};

    use crate::{
        consumer::fixture::{Added, event, until},
        support::{Kind, TestDb},
    };

    init_openssl();
    let db = TestDb::new(Kind::Sqlite).await;
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("outbox", partitions(), 1).unwrap();
    let kafka = Kafka::at(&format!("{}/outbox", cluster.bootstrap_servers()));
    kafka.publisher().await.unwrap().publish(&event("a", 1)).await.unwrap();
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR; 6]);
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    tokio::spawn(consumer.run(kafka.source("billing").await.unwrap()));
    until(&mut status, |status| status.applied == 1).await;
}

/// The mock cluster has no size limit, so this injects the broker's replies: one for a batch that exceeds the topic's
/// limit, and one for an event that does so by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rejected_batch_rejects_only_the_event_at_fault() {
    use outbox_brokers::rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
    use outbox_runtime::transport::{PublishError, Publisher as _};

    use crate::consumer::fixture::event;

    init_openssl();
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("outbox", 1, 1).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers()).set("message.timeout.ms", "60000");
    // The client waits for all events, and sends them as one batch.
    config.set("linger.ms", "20000").set("batch.num.messages", "301");
    let publisher = KafkaPublisher::new(config).unwrap();
    let events: Vec<_> = (0..301).map(|aggregate| event(&aggregate.to_string(), 1)).collect();
    cluster.request_errors(RDKafkaApiKey::Produce, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE; 2]);
    let results = futures_util::future::join_all(events.iter().map(|event| publisher.publish(event))).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(matches!(errors[..], [PublishError::Rejected { .. }]), "{errors:?}");
}

impl Broker for Kafka {
    type Publisher = KafkaPublisher;
    type Source = KafkaSource;

    async fn publisher(&self) -> Result<KafkaPublisher, BoxError> {
        let (mut config, topic) = (self.config(), self.topic.clone());
        config.set("message.timeout.ms", "5000");
        if tansu().is_some() {
            // tansu 0.6.0 skips the rest of a record batch when a consumer resumes inside it (`fetch` in its
            // `dynostore.rs`). The tests on the mock cluster keep batching enabled.
            config.set("batch.num.messages", "1");
        }
        let publisher = KafkaPublisher::new(config)?;
        // The mock cluster has the default topic, which keeps that default under test.
        Ok(if topic == "outbox" { publisher } else { publisher.topic(move |_| topic.clone()) })
    }

    async fn source(&self, group: &str) -> Result<KafkaSource, BoxError> {
        if self.subscribes {
            // The mock cluster takes almost a session timeout to rebalance.
            let mut config = self.config();
            config.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "1000");
            return Ok(KafkaSource::new(config, &[&self.topic])?.group(group));
        }
        // Assign the partitions directly, because joining a group takes 30 seconds on tansu.
        Ok(KafkaSource::assign(self.config(), &self.topic, 0..partitions()).map(|source| source.group(group))?)
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        self.set_available(false).await.map(|()| true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.set_available(true).await
    }

    fn oversized_payload_bytes(&self) -> Option<usize> {
        Some(1 << 20)
    }
}
