//! The infrastructure of a crash case: a producer database, a consumer database and a broker.

use std::fmt;

use outbox_runtime::{
    testing::{conformance::Broker as _, fault::FaultPoint},
    transport::{ConsumerInfo, DatabaseTransport, Source as _},
};
use outbox_test_support::{
    Kind, TestDb, consumer::register, database_server::DatabaseServer, database_transport::enable_fanout, fixtures,
    network::Link,
};
use tempfile::NamedTempFile;

use super::{fault::Scenario, journal, journal::Journal};
use crate::brokers::adapters::{Kafka, Nats, Rabbit, Redis};

/// A combination of database and transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backends {
    /// Runs in a single process, unless the consumer must start later.
    SqliteDatabase,
    PostgresDatabase,
    MariaDatabase,
    PostgresNats,
    PostgresKafka,
    PostgresRabbit,
    MariaRedis,
    /// This and the following have the feed beside the relays.
    SqliteFeedNats,
    PostgresFeedKafka,
    MariaFeedRedis,
}

impl Backends {
    pub const ALL: [Self; 10] = [
        Self::SqliteDatabase,
        Self::PostgresDatabase,
        Self::MariaDatabase,
        Self::PostgresNats,
        Self::PostgresKafka,
        Self::PostgresRabbit,
        Self::MariaRedis,
        Self::SqliteFeedNats,
        Self::PostgresFeedKafka,
        Self::MariaFeedRedis,
    ];

    pub fn has_broker(self) -> bool {
        !matches!(self, Self::SqliteDatabase | Self::PostgresDatabase | Self::MariaDatabase)
    }

    /// Returns whether a second consumer reads the feed, with its inbox and effects in the producer's database.
    pub fn has_fanout(self) -> bool {
        matches!(self, Self::SqliteFeedNats | Self::PostgresFeedKafka | Self::MariaFeedRedis)
    }

    fn kind(self) -> Kind {
        match self {
            Self::SqliteDatabase | Self::SqliteFeedNats => Kind::Sqlite,
            Self::PostgresDatabase
            | Self::PostgresNats
            | Self::PostgresKafka
            | Self::PostgresRabbit
            | Self::PostgresFeedKafka => Kind::Postgres,
            Self::MariaDatabase | Self::MariaRedis | Self::MariaFeedRedis => Kind::MariaDb,
        }
    }
}

impl fmt::Display for Backends {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SqliteDatabase => "sqlite+database",
            Self::PostgresDatabase => "postgres+database",
            Self::MariaDatabase => "mariadb+database",
            Self::PostgresNats => "postgres+nats",
            Self::PostgresKafka => "postgres+kafka",
            Self::PostgresRabbit => "postgres+rabbitmq",
            Self::MariaRedis => "mariadb+redis",
            Self::SqliteFeedNats => "sqlite+feed+nats",
            Self::PostgresFeedKafka => "postgres+feed+kafka",
            Self::MariaFeedRedis => "mariadb+feed+redis",
        })
    }
}

pub enum Broker {
    /// The database transport, in the producer's database.
    Database,
    Nats(Nats),
    Kafka(Kafka),
    Rabbit(Rabbit),
    Redis(Redis),
}

impl Broker {
    /// Makes the broker unavailable.
    pub async fn interrupt(&self) {
        let interrupted = match self {
            Self::Database => Ok(false),
            Self::Nats(nats) => nats.interrupt().await,
            Self::Kafka(kafka) => kafka.interrupt().await,
            Self::Rabbit(rabbit) => rabbit.interrupt().await,
            Self::Redis(redis) => redis.interrupt().await,
        };
        assert!(interrupted.unwrap());
    }

    pub async fn restore(&self) {
        let restored = match self {
            Self::Database => Ok(()),
            Self::Nats(nats) => nats.restore().await,
            Self::Kafka(kafka) => kafka.restore().await,
            Self::Rabbit(rabbit) => rabbit.restore().await,
            Self::Redis(redis) => redis.restore().await,
        };
        restored.unwrap();
    }
}

pub struct Stack {
    pub backends: Backends,
    /// Stores the aggregates and the outbox.
    pub producer: TestDb,
    /// Stores the inbox and the effects. On SQLite without a broker, this is the producer's database.
    pub consumer: TestDb,
    pub broker: Broker,
    /// Proxies in front of the producer and consumer databases. Empty on SQLite.
    pub links: Vec<Link>,
    /// A private database server, if the scenario kills it.
    pub server: Option<DatabaseServer>,
    /// Writers append the ID of a change to this file after its commit returns successfully.
    pub commit_log: NamedTempFile,
}

impl Stack {
    /// Creates the databases and the broker. A server that `scenario` interrupts is private to this case.
    pub async fn start(backends: Backends, scenario: Scenario) -> Self {
        let kind = backends.kind();
        let server = if scenario == Scenario::Database { Some(DatabaseServer::start(kind).await) } else { None };
        let empty = async || match &server {
            Some(server) => TestDb::empty_on(kind, server.url()).await,
            None => TestDb::empty(kind).await,
        };
        let producer = empty().await;
        if scenario != Scenario::Point(FaultPoint::DuringMigration) {
            producer.migrate().await;
        }
        fixtures::create_tables(&producer).await;
        let consumer = if backends == Backends::SqliteDatabase {
            producer.share()
        } else {
            let consumer = empty().await;
            consumer.migrate().await;
            consumer
        };
        let serial_key =
            consumer.by_kind("INTEGER PRIMARY KEY", "bigserial PRIMARY KEY", "bigint PRIMARY KEY AUTO_INCREMENT");
        let text = consumer.by_kind("text", "text", "varchar(64)");
        producer.run(&format!("CREATE TABLE changes (id {text} PRIMARY KEY, aggregate_id {text})")).await;
        let effects = format!("CREATE TABLE effects (nth {serial_key}, aggregate_id {text}, sequence bigint)");
        consumer.run(&effects).await;
        if backends.has_fanout() {
            producer.run(&effects).await;
        }
        consumer.run("CREATE TABLE batches (size bigint)").await;
        let mut links = Vec::new();
        if kind != Kind::Sqlite {
            for db in [&producer, &consumer] {
                links.push(Link::to(db.address().to_owned()).await);
            }
        }
        let broker = match backends {
            Backends::SqliteDatabase | Backends::PostgresDatabase | Backends::MariaDatabase => Broker::Database,
            Backends::PostgresNats | Backends::SqliteFeedNats => Broker::Nats(Nats::start().await),
            Backends::PostgresKafka | Backends::PostgresFeedKafka if scenario == Scenario::Broker => {
                Broker::Kafka(Kafka::private().await)
            }
            Backends::PostgresKafka | Backends::PostgresFeedKafka => Broker::Kafka(Kafka::start().await),
            Backends::PostgresRabbit => {
                let rabbit = Rabbit::start().await;
                journal::bind(&rabbit).await;
                Broker::Rabbit(rabbit)
            }
            Backends::MariaRedis | Backends::MariaFeedRedis => Broker::Redis(Redis::start().await),
        };
        let commit_log = NamedTempFile::new().unwrap();
        let stack = Self { backends, producer, consumer, broker, links, server, commit_log };
        if scenario != Scenario::Point(FaultPoint::DuringMigration) {
            stack.subscribe(scenario).await;
        }
        stack
    }

    /// Creates the subscriptions of the database transport: the journal's, and the consumer's unless it must catch up.
    pub async fn subscribe(&self, scenario: Scenario) {
        let transport = DatabaseTransport::new(self.producer.conn.clone());
        if self.backends.has_fanout() {
            // The relays must owe the broker every event. The journal does not subscribe, which would prevent cleanup.
            enable_fanout(&self.producer).await;
            if !scenario.catches_up() {
                register(&self.producer, "orders", transport.source()).await;
            }
        }
        if self.backends.has_broker() {
            return;
        }
        let mut source = transport.source();
        source.connect(&ConsumerInfo::new(journal::SUBSCRIPTION)).await.unwrap();
        source.disconnect().await;
        if !scenario.catches_up() && scenario != Scenario::Rebuild {
            register(&self.consumer, "orders", transport.source()).await;
        }
    }

    /// Returns the databases in which every event must take effect.
    pub fn inboxes(&self) -> Vec<&TestDb> {
        if self.backends.has_fanout() { vec![&self.consumer, &self.producer] } else { vec![&self.consumer] }
    }

    /// Returns the settings that connect a child process to this stack.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let url = |db: &TestDb, index: usize| {
            self.links.get(index).map_or_else(|| db.url.clone(), |link: &Link| db.url_at(link.address))
        };
        let (broker, port, destination) = match &self.broker {
            Broker::Database => ("database", 0, String::new()),
            Broker::Nats(nats) => ("nats", nats.port(), String::new()),
            Broker::Kafka(kafka) => ("kafka", 0, kafka.destination()),
            Broker::Rabbit(rabbit) => ("rabbitmq", rabbit.port(), rabbit.exchange().to_owned()),
            Broker::Redis(redis) => ("redis", redis.port(), String::new()),
        };
        vec![
            ("PRODUCER", url(&self.producer, 0)),
            ("CONSUMER", url(&self.consumer, 1)),
            ("BROKER", broker.to_owned()),
            ("PORT", port.to_string()),
            ("DESTINATION", destination),
            ("COMMIT_LOG", self.commit_log.path().to_str().unwrap().to_owned()),
        ]
    }

    /// Returns the messages stored by the broker.
    pub async fn journal(&self) -> Journal {
        match &self.broker {
            Broker::Database => journal::read_database(&self.producer).await,
            Broker::Nats(nats) => journal::read_nats(nats).await,
            Broker::Kafka(kafka) => journal::read_kafka(kafka).await,
            Broker::Rabbit(rabbit) => journal::read_rabbit(rabbit).await,
            Broker::Redis(redis) => journal::read_redis(redis).await,
        }
    }

    pub async fn clean_up(self) {
        if let Broker::Rabbit(rabbit) = &self.broker {
            journal::unbind(rabbit).await;
            rabbit.clean().await;
        }
    }
}
