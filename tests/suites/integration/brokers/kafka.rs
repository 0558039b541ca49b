//! Kafka fixture: a new topic on Apache Kafka, or in the default tier on librdkafka's mock cluster.

use std::{
    env,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use outbox_brokers::{
    KafkaPublisher, KafkaSource,
    rdkafka::{
        ClientConfig, TopicPartitionList,
        admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication},
        client::DefaultClientContext,
        consumer::{BaseConsumer, Consumer as _},
        mocking::MockCluster,
    },
};
use outbox_runtime::{
    BoxError,
    testing::conformance::{Broker, Case},
};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::brokers::server::{Server, Software};

pub const PARTITIONS: i32 = 3;

/// Lets the library initialize OpenSSL before the fixture creates its own clients, so that exiting cannot crash them.
pub fn init_openssl() {
    drop(KafkaPublisher::new(ClientConfig::new()).unwrap());
}

/// Returns the `group.protocol` that the `kafka` stage has selected.
fn selected_protocol() -> Option<String> {
    env::var("OUTBOX_TEST_KAFKA_PROTOCOL").ok()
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
    Private(Vec<Server>),
    /// `MockCluster` is not `Send`, so a thread owns it. Each message sets whether the broker is available.
    Mock(mpsc::Sender<(bool, oneshot::Sender<()>)>),
}

impl Kafka {
    /// Creates a topic on the cluster at `OUTBOX_TEST_KAFKA`, or on a private broker if that is not set.
    pub async fn start() -> Self {
        match env::var("OUTBOX_TEST_KAFKA") {
            Ok(servers) => Self::at(&format!("{servers}/outbox-test-{}", Uuid::new_v4())).with_topic(PARTITIONS).await,
            Err(_) => Self::private().await,
        }
    }

    /// Starts a broker that the test may interrupt.
    pub async fn private() -> Self {
        Self::private_with_topic("outbox").await
    }

    pub async fn private_with_topic(topic: &'static str) -> Self {
        if env::var_os("OUTBOX_TEST_KAFKA_PREFIX").is_none() {
            return Self::mock_with_topic(topic).await;
        }
        Self { topic: topic.into(), ..Self::on(vec![Server::start(Software::Kafka).await]) }
            .with_topic(PARTITIONS)
            .await
    }

    /// Takes ownership of a cluster, without creating the topic `outbox`.
    pub fn on(nodes: Vec<Server>) -> Self {
        let servers: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
        Self { cluster: Cluster::Private(nodes), ..Self::at(&format!("{}/outbox", servers.join(","))) }
    }

    pub fn nodes(&self) -> &[Server] {
        let Cluster::Private(nodes) = &self.cluster else { panic!("the test has not started this cluster") };
        nodes
    }

    /// Starts the mock cluster in any tier, for a test of an error that Apache Kafka does not return.
    pub async fn mock() -> Self {
        Self::mock_with_topic("outbox").await
    }

    async fn mock_with_topic(topic: &'static str) -> Self {
        init_openssl();
        let (control, requests) = mpsc::channel::<(bool, oneshot::Sender<()>)>();
        let (started, address) = oneshot::channel();
        thread::spawn(move || {
            let cluster = MockCluster::new(1).unwrap();
            cluster.create_topic(topic, PARTITIONS, 1).unwrap();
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

    pub async fn with_topic(self, partitions: i32) -> Self {
        create_topic(&self.config(), &self.topic, partitions).await;
        self
    }

    /// Replaces the topic's settings with one setting, and waits until a broker reports it.
    pub async fn configure_topic(&self, name: &str, value: &str) {
        let admin = admin(&self.config());
        let topic = ResourceSpecifier::Topic(&self.topic);
        let options = AdminOptions::new();
        admin.alter_configs([&AlterConfig::new(topic).set(name, value)], &options).await.unwrap().remove(0).unwrap();
        loop {
            let settings = admin.describe_configs([&topic], &options).await.unwrap().remove(0).unwrap();
            if settings.get(name).is_some_and(|entry| entry.value.as_deref() == Some(value)) {
                break;
            }
        }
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

    /// Returns a group name that no other test uses on a shared cluster.
    pub fn group(&self, name: &str) -> String {
        format!("{}-{name}", self.topic)
    }

    /// Returns the source of consumer instance 0 or 1. They form a group if a protocol is selected, and are otherwise
    /// assigned a share of the partitions each.
    pub fn instance_source(&self, instance: usize) -> KafkaSource {
        let source = if selected_protocol().is_some() {
            self.member()
        } else {
            KafkaSource::assign(self.config(), &self.topic, if instance == 0 { 0..2 } else { 2..PARTITIONS }).unwrap()
        };
        source.group(self.group("orders"))
    }

    /// Returns a source that subscribes with the selected protocol.
    pub fn member(&self) -> KafkaSource {
        self.member_with(selected_protocol().as_deref().unwrap_or("classic"))
    }

    pub fn member_with(&self, protocol: &str) -> KafkaSource {
        let mut config = self.config();
        config.set("group.protocol", protocol);
        // With the `consumer` protocol, these are settings of the broker.
        if protocol == "classic" {
            config.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
        }
        KafkaSource::new(config, &[&self.topic]).unwrap()
    }

    pub fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.bootstrap_servers);
        config
    }

    async fn set_available(&self, is_available: bool) -> Result<(), BoxError> {
        match &self.cluster {
            Cluster::External => return Err("cannot interrupt an external cluster; use `Kafka::private`".into()),
            Cluster::Private(nodes) if is_available => drop(join_all(nodes.iter().map(Server::restart)).await),
            Cluster::Private(nodes) => drop(join_all(nodes.iter().map(Server::kill)).await),
            Cluster::Mock(control) => {
                let (done, applied) = oneshot::channel();
                control.send((is_available, done))?;
                applied.await?;
            }
        }
        Ok(())
    }
}

pub fn admin(config: &ClientConfig) -> AdminClient<DefaultClientContext> {
    init_openssl();
    config.create().unwrap()
}

/// Creates a topic, and waits until the cluster can report a group's offsets for it.
pub async fn create_topic(config: &ClientConfig, name: &str, partitions: i32) {
    // -1 selects the cluster's default replication factor.
    let topic = NewTopic::new(name, partitions, TopicReplication::Fixed(-1));
    let options = AdminOptions::new().request_timeout(Some(Duration::from_secs(30)));
    admin(config).create_topics([&topic], &options).await.unwrap().remove(0).unwrap();

    // A new cluster answers `NotCoordinator` until it has created its offsets topic, which the first request starts.
    let consumer: BaseConsumer = config.clone().set("group.id", "readiness").create().unwrap();
    let mut list = TopicPartitionList::new();
    list.add_partition(name, 0);
    let waiting = move || {
        let deadline = Instant::now() + Duration::from_mins(1);
        while let Err(error) = consumer.committed_offsets(list.clone(), Duration::from_secs(10)) {
            assert!(Instant::now() < deadline, "the cluster has no group coordinator: {error}");
            thread::sleep(Duration::from_millis(100));
        }
    };
    tokio::task::spawn_blocking(waiting).await.unwrap();
}

impl Broker for Kafka {
    type Publisher = KafkaPublisher;
    type Source = KafkaSource;

    async fn publisher(&self) -> Result<KafkaPublisher, BoxError> {
        let mut config = self.config();
        let topic = self.topic.clone();
        config.set("message.timeout.ms", "5000");
        let publisher = KafkaPublisher::new(config)?;
        // A private broker has the default topic, which keeps that default under test.
        Ok(if topic == "outbox" { publisher } else { publisher.topic(move |_| topic.clone()) })
    }

    async fn source(&self, group: &str) -> Result<KafkaSource, BoxError> {
        let mut config = self.config();
        config.extend(selected_protocol().map(|protocol| ("group.protocol".to_owned(), protocol)));
        let source =
            if self.subscribes { self.member() } else { KafkaSource::assign(config, &self.topic, 0..PARTITIONS)? };
        Ok(source.group(self.group(group)))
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

    fn skipped_cases(&self) -> &[Case] {
        &[Case::Batch]
    }
}
