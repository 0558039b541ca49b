//! Broker fixtures. Each implements [`Broker`] for the conformance suite and other tests.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use lapin::options::{ExchangeDeleteOptions, QueueDeleteOptions};
use outbox_brokers::{
    NatsPublisher, NatsSource, RabbitConnector, RabbitPublisher, RabbitSource, RedisPublisher, RedisSource, async_nats,
    lapin,
    redis::{AsyncConnectionConfig, Client, aio::MultiplexedConnection},
};
use outbox_runtime::{
    BoxError,
    testing::conformance::{Broker, Case},
};
use outbox_test_support::{
    database::server_address,
    network::{Link, LinkState},
};

pub use super::kafka::Kafka;
use crate::brokers::server::{Server, Software};

pub struct Nats {
    port: u16,
    /// `None` in a child process, which connects to its parent's broker.
    server: Option<Server>,
}

impl Nats {
    pub async fn start() -> Self {
        let server = Server::start(Software::Nats).await;
        let nats = Self { port: server.port, server: Some(server) };
        let stream = async_nats::jetstream::stream::Config {
            name: "outbox".into(),
            subjects: vec!["outbox.*".into()],
            ..Default::default()
        };
        async_nats::jetstream::new(nats.client().await).create_stream(stream).await.unwrap();
        nats
    }

    pub fn at(port: u16) -> Self {
        Self { port, server: None }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub async fn client(&self) -> async_nats::Client {
        let options = async_nats::ConnectOptions::new();
        // A child process may start while the server is unavailable.
        let options = if self.server.is_some() { options } else { options.retry_on_initial_connect() };
        options.connect(format!("127.0.0.1:{}", self.port)).await.unwrap()
    }
}

impl Broker for Nats {
    type Publisher = NatsPublisher;
    type Source = NatsSource;

    async fn publisher(&self) -> Result<NatsPublisher, BoxError> {
        Ok(NatsPublisher::new(self.client().await))
    }

    async fn source(&self, group: &str) -> Result<NatsSource, BoxError> {
        Ok(NatsSource::new(self.client().await).group(group).ack_wait(Duration::from_secs(2)))
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        self.server.as_ref().unwrap().kill().await;
        Ok(true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.server.as_ref().unwrap().restart().await;
        Ok(())
    }

    fn oversized_payload_bytes(&self) -> Option<usize> {
        Some(1 << 20)
    }

    fn skipped_cases(&self) -> &[Case] {
        &[Case::Batch]
    }
}

pub struct Redis {
    port: u16,
    /// `None` in a child process, which connects to its parent's broker.
    server: Option<Server>,
}

impl Redis {
    pub async fn start() -> Self {
        let server = Server::start(Software::Redis).await;
        Self { port: server.port, server: Some(server) }
    }

    pub fn at(port: u16) -> Self {
        Self { port, server: None }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn client(&self) -> Client {
        Client::open(format!("redis://127.0.0.1:{}/", self.port)).unwrap()
    }

    /// Opens a connection for the test's own commands, raising the client's default timeout of half a second.
    pub async fn connection(&self) -> MultiplexedConnection {
        let timeout = Some(Duration::from_secs(30));
        let config = AsyncConnectionConfig::new().set_connection_timeout(timeout).set_response_timeout(timeout);
        self.client().get_multiplexed_async_connection_with_config(&config).await.unwrap()
    }
}

impl Broker for Redis {
    type Publisher = RedisPublisher;
    type Source = RedisSource;

    async fn publisher(&self) -> Result<RedisPublisher, BoxError> {
        Ok(RedisPublisher::new(self.client()).max_message_size(1 << 20))
    }

    async fn source(&self, group: &str) -> Result<RedisSource, BoxError> {
        Ok(RedisSource::new(self.client()).group(group).lease(Duration::from_secs(2)))
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        self.server.as_ref().unwrap().kill().await;
        Ok(true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.server.as_ref().unwrap().restart().await;
        Ok(())
    }

    fn oversized_payload_bytes(&self) -> Option<usize> {
        Some(1 << 20)
    }
}

/// RabbitMQ fixture. The server takes seconds to start, so by default tests share one. Each test has its own exchange
/// and connects through a proxy that can simulate an outage.
pub struct Rabbit {
    address: SocketAddr,
    /// The proxy to the shared server. `None` in a child process or with a private server.
    link: Option<Link>,
    /// A private server that the test may kill.
    server: Option<Server>,
    quorum_queues: bool,
    exchange: String,
}

impl Rabbit {
    pub async fn start() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let server = server_address("OUTBOX_TEST_RABBITMQ");
        let exchange = format!("outbox-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::SeqCst));
        let link = Link::to(server).await;
        Self { address: link.address, link: Some(link), server: None, quorum_queues: false, exchange }
    }

    pub async fn private(quorum_queues: bool) -> Self {
        let server = Server::start(Software::RabbitMq).await;
        let address = (Ipv4Addr::LOCALHOST, server.port).into();
        Self { address, link: None, server: Some(server), quorum_queues, exchange: "outbox".into() }
    }

    pub fn at(port: u16, exchange: &str) -> Self {
        Self {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            link: None,
            server: None,
            quorum_queues: false,
            exchange: exchange.into(),
        }
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn address(&self) -> String {
        format!("amqp://guest:guest@{}", self.address)
    }

    fn connector(&self) -> RabbitConnector {
        RabbitConnector::new(self.address())
    }

    pub fn exchange(&self) -> &str {
        &self.exchange
    }

    /// Deletes the exchange and the queues named after it, which would otherwise remain on the shared server.
    pub async fn clean(&self) {
        let connection =
            lapin::Connection::connect(&self.address(), lapin::ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        for partition in 0..outbox_brokers::PARTITIONS {
            let queue = format!("{}.{partition}", self.exchange);
            channel.queue_delete(queue.as_str().into(), QueueDeleteOptions::default()).await.unwrap();
        }
        for exchange in [self.exchange.clone(), format!("{}.consumer", self.exchange)] {
            channel.exchange_delete(exchange.as_str().into(), ExchangeDeleteOptions::default()).await.unwrap();
        }
    }
}

impl Broker for Rabbit {
    type Publisher = RabbitPublisher;
    type Source = RabbitSource;

    async fn publisher(&self) -> Result<RabbitPublisher, BoxError> {
        let exchange = self.exchange.clone();
        Ok(RabbitPublisher::new(self.connector()).exchange(move |_| exchange.clone()).max_message_size(1 << 20))
    }

    async fn source(&self, _: &str) -> Result<RabbitSource, BoxError> {
        let source = RabbitSource::new(self.connector()).group(&self.exchange).exchange(&self.exchange);
        Ok(if self.quorum_queues { source.quorum_queues() } else { source })
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        match &self.server {
            Some(server) => server.kill().await,
            None => self.link.as_ref().unwrap().set_state(LinkState::Down).await,
        }
        Ok(true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        match &self.server {
            Some(server) => server.restart().await,
            None => self.link.as_ref().unwrap().set_state(LinkState::Up).await,
        }
        Ok(())
    }

    fn oversized_payload_bytes(&self) -> Option<usize> {
        Some(1 << 20)
    }

    fn skipped_cases(&self) -> &[Case] {
        &[Case::Batch]
    }
}
