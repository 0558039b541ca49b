//! Per-broker setup for the library's adapters and the client-only baseline.

use std::{env, time::Duration};

use anyhow::{Context as _, Result, ensure};
use outbox_brokers::{
    KafkaPublisher, KafkaSource, NatsPublisher, NatsSource, PARTITIONS, RabbitConnector, RabbitPublisher, RabbitSource,
    RedisPublisher, RedisSource,
    async_nats::{self, HeaderMap, jetstream},
    lapin::{
        self, BasicProperties, Channel, ExchangeKind, options as amqp,
        types::{AMQPValue, FieldTable},
    },
    partition_of,
    rdkafka::{
        ClientConfig,
        admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
        message::{Header, OwnedHeaders},
        producer::{FutureProducer, FutureRecord},
    },
    redis,
};
use outbox_runtime::{
    Envelope,
    event::{CloudEventMessage, CloudEvents},
    transport::{Publisher, Source},
};
use uuid::Uuid;

use super::server::Server;

/// An encoded event with its deduplication and partition keys.
pub(super) struct Message {
    event_id: Uuid,
    aggregate_id: String,
    encoded: CloudEventMessage,
}

impl From<&Envelope> for Message {
    fn from(event: &Envelope) -> Self {
        let context = &event.context;
        let encoded = CloudEvents::default().encode(event);
        Self { event_id: context.event_id, aggregate_id: context.aggregate_id.clone(), encoded }
    }
}

/// A broker that is set up from scratch for each measurement.
pub(super) trait BrokerHarness: Sized {
    type Publisher: Publisher;
    type Source: Source + 'static;

    async fn start() -> Result<Self>;
    async fn publisher(&self) -> Result<Self::Publisher>;
    async fn source(&self) -> Result<Self::Source>;
    /// Publishes directly through the client to a separate destination, with the same durability as our publisher.
    async fn send(&self, message: &Message) -> Result<()>;
    async fn teardown(self) -> Result<()> {
        Ok(())
    }
}

pub(super) struct Nats {
    client: async_nats::Client,
    context: jetstream::Context,
    _server: Server,
}

impl BrokerHarness for Nats {
    type Publisher = NatsPublisher;
    type Source = NatsSource;

    async fn start() -> Result<Self> {
        let server = Server::nats().await?;
        let client = async_nats::connect(format!("127.0.0.1:{}", server.port)).await?;
        let context = jetstream::new(client.clone());
        for name in ["outbox", "client"] {
            let subjects = vec![format!("{name}.*")];
            let name = name.to_owned();
            context.create_stream(jetstream::stream::Config { name, subjects, ..Default::default() }).await?;
        }
        Ok(Self { client, context, _server: server })
    }

    async fn publisher(&self) -> Result<NatsPublisher> {
        Ok(NatsPublisher::new(self.client.clone()))
    }

    async fn source(&self) -> Result<NatsSource> {
        Ok(NatsSource::new(self.client.clone()))
    }

    async fn send(&self, message: &Message) -> Result<()> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", message.event_id.to_string());
        for (name, value) in &message.encoded.attributes {
            headers.insert(format!("ce-{name}"), value.as_str());
        }
        let subject = format!("client.{}", partition_of(&message.aggregate_id));
        self.context.publish_with_headers(subject, headers, message.encoded.body.clone().into()).await?.await?;
        Ok(())
    }
}

pub(super) struct Redis {
    client: redis::Client,
    connection: redis::aio::MultiplexedConnection,
    _server: Server,
}

impl BrokerHarness for Redis {
    type Publisher = RedisPublisher;
    type Source = RedisSource;

    async fn start() -> Result<Self> {
        let server = Server::redis().await?;
        let client = redis::Client::open(format!("redis://127.0.0.1:{}/", server.port))?;
        // The default timeout is only 500 ms.
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(Some(Duration::from_secs(30)));
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Self { client, connection, _server: server })
    }

    async fn publisher(&self) -> Result<RedisPublisher> {
        Ok(RedisPublisher::new(self.client.clone()))
    }

    async fn source(&self) -> Result<RedisSource> {
        Ok(RedisSource::new(self.client.clone()))
    }

    async fn send(&self, message: &Message) -> Result<()> {
        let mut add = redis::cmd("XADD");
        add.arg(format!("{{client}}:{}", partition_of(&message.aggregate_id))).arg("*");
        for (name, value) in &message.encoded.attributes {
            add.arg(format!("ce_{name}")).arg(value);
        }
        add.arg("data").arg(&message.encoded.body);
        Ok(add.query_async(&mut self.connection.clone()).await?)
    }
}

/// Uses an existing server, because RabbitMQ is slow to start. Each measurement declares new exchanges.
pub(super) struct Rabbit {
    address: String,
    exchange: String,
    channel: Channel,
}

impl BrokerHarness for Rabbit {
    type Publisher = RabbitPublisher;
    type Source = RabbitSource;

    async fn start() -> Result<Self> {
        let server = env::var("OUTBOX_TEST_RABBITMQ").context("OUTBOX_TEST_RABBITMQ is not set")?;
        let address = format!("amqp://guest:guest@{server}");
        let exchange = format!("bench-{}", Uuid::now_v7());
        let connection = lapin::Connection::connect(&address, lapin::ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(amqp::ConfirmSelectOptions::default()).await?;
        let name = format!("{exchange}.client");
        let durable = amqp::QueueDeclareOptions { durable: true, ..Default::default() };
        let no_arguments = FieldTable::default();
        let options = amqp::ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(name.as_str().into(), ExchangeKind::Direct, options, no_arguments.clone()).await?;
        for partition in 0..PARTITIONS {
            let queue = format!("{name}.{partition}");
            let key = partition.to_string();
            channel.queue_declare(queue.as_str().into(), durable, no_arguments.clone()).await?;
            let queue = queue.as_str().into();
            let exchange = name.as_str().into();
            let key = key.as_str().into();
            channel.queue_bind(queue, exchange, key, amqp::QueueBindOptions::default(), no_arguments.clone()).await?;
        }
        Ok(Self { address, exchange, channel })
    }

    async fn publisher(&self) -> Result<RabbitPublisher> {
        let exchange = self.exchange.clone();
        Ok(RabbitPublisher::new(RabbitConnector::new(self.address.clone())).exchange(move |_| exchange.clone()))
    }

    async fn source(&self) -> Result<RabbitSource> {
        // Queues are named after the group, so the group name must be unique too.
        Ok(RabbitSource::new(RabbitConnector::new(self.address.clone())).group(&self.exchange).exchange(&self.exchange))
    }

    async fn send(&self, message: &Message) -> Result<()> {
        let mut headers = FieldTable::default();
        for (name, value) in &message.encoded.attributes {
            headers.insert(format!("ce-{name}").as_str().into(), AMQPValue::LongString(value.as_str().into()));
        }
        let exchange = format!("{}.client", self.exchange);
        let key = partition_of(&message.aggregate_id).to_string();
        let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
        let options = amqp::BasicPublishOptions { mandatory: true, ..Default::default() };
        let exchange = exchange.as_str().into();
        let key = key.as_str().into();
        let confirmed =
            self.channel.basic_publish(exchange, key, options, &message.encoded.body, properties).await?.await?;
        ensure!(matches!(confirmed, lapin::Confirmation::Ack(None)), "unexpected confirmation: {confirmed:?}");
        Ok(())
    }

    async fn teardown(self) -> Result<()> {
        for name in [self.exchange.clone(), format!("{}.client", self.exchange)] {
            for partition in 0..PARTITIONS {
                let queue = format!("{name}.{partition}");
                self.channel.queue_delete(queue.as_str().into(), amqp::QueueDeleteOptions::default()).await?;
            }
            self.channel.exchange_delete(name.as_str().into(), amqp::ExchangeDeleteOptions::default()).await?;
        }
        Ok(())
    }
}

pub(super) struct Kafka {
    config: ClientConfig,
    producer: FutureProducer,
    topic: String,
    /// Receives the messages of the baseline.
    client_topic: String,
}

impl BrokerHarness for Kafka {
    type Publisher = KafkaPublisher;
    type Source = KafkaSource;

    async fn start() -> Result<Self> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", env::var("OUTBOX_TEST_KAFKA").context("OUTBOX_TEST_KAFKA is not set")?);
        let [topic, client_topic] = [(); 2].map(|()| format!("bench-{}", Uuid::now_v7()));
        let topics = [&topic, &client_topic].map(|name| NewTopic::new(name, 3, TopicReplication::Fixed(-1)));
        let created = config.create::<AdminClient<_>>()?.create_topics(&topics, &AdminOptions::new()).await?;
        ensure!(created.iter().all(Result::is_ok), "cannot create topics: {created:?}");
        // Match the settings of `KafkaPublisher`.
        let producer = config.clone().set("linger.ms", "0").set("enable.idempotence", "true").create()?;
        Ok(Self { config, producer, topic, client_topic })
    }

    async fn publisher(&self) -> Result<KafkaPublisher> {
        Ok(KafkaPublisher::new(self.config.clone())?.fixed_topic(&self.topic))
    }

    async fn source(&self) -> Result<KafkaSource> {
        Ok(KafkaSource::new(self.config.clone(), &[&self.topic])?.group(&self.topic))
    }

    async fn send(&self, message: &Message) -> Result<()> {
        let headers = message.encoded.attributes.iter().fold(OwnedHeaders::new(), |headers, (name, value)| {
            headers.insert(Header { key: &format!("ce_{name}"), value: Some(value) })
        });
        let record = FutureRecord::to(&self.client_topic)
            .key(&message.aggregate_id)
            .payload(&message.encoded.body)
            .headers(headers);
        let sent = self.producer.send_result(record).map_err(|(error, _)| error)?;
        sent.await?.map_err(|(error, _)| error)?;
        Ok(())
    }
}
