//! Where a case takes place: a database for each side, and a broker between them.

use std::fmt;

use outbox_runtime::testing::{conformance::Broker as _, fault::FaultPoint};
use tempfile::NamedTempFile;

use super::{fault::Trouble, journal, journal::Journal};
use crate::{
    brokers::adapters::{Kafka, Nats, Rabbit, Redis},
    fixtures,
    support::{Kind, TestDb, database_server::DatabaseServer, network::Link},
};

/// Databases and broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// One process with a broker of its own.
    SqliteLocal,
    PostgresNats,
    PostgresKafka,
    PostgresRabbit,
    MariaRedis,
}

impl Place {
    pub const ALL: [Self; 5] =
        [Self::SqliteLocal, Self::PostgresNats, Self::PostgresKafka, Self::PostgresRabbit, Self::MariaRedis];

    fn kind(self) -> Kind {
        match self {
            Self::SqliteLocal => Kind::Sqlite,
            Self::PostgresNats | Self::PostgresKafka | Self::PostgresRabbit => Kind::Postgres,
            Self::MariaRedis => Kind::MariaDb,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SqliteLocal => "sqlite+local",
            Self::PostgresNats => "postgres+nats",
            Self::PostgresKafka => "postgres+kafka",
            Self::PostgresRabbit => "postgres+rabbitmq",
            Self::MariaRedis => "mariadb+redis",
        })
    }
}

pub enum Broker {
    Local,
    Nats(Nats),
    Kafka(Kafka),
    Rabbit(Rabbit),
    Redis(Redis),
}

impl Broker {
    /// Takes the server away.
    pub async fn interrupt(&self) {
        let interrupted = match self {
            Self::Local => Ok(true),
            Self::Nats(nats) => nats.interrupt().await,
            Self::Kafka(kafka) => kafka.interrupt().await,
            Self::Rabbit(rabbit) => rabbit.interrupt().await,
            Self::Redis(redis) => redis.interrupt().await,
        };
        assert!(interrupted.unwrap());
    }

    pub async fn restore(&self) {
        let restored = match self {
            Self::Local => Ok(()),
            Self::Nats(nats) => nats.restore().await,
            Self::Kafka(kafka) => kafka.restore().await,
            Self::Rabbit(rabbit) => rabbit.restore().await,
            Self::Redis(redis) => redis.restore().await,
        };
        restored.unwrap();
    }
}

pub struct Stack {
    pub place: Place,
    /// Where the aggregates are.
    pub producer: TestDb,
    /// Where the effects are; on `SQLite` the same.
    pub consumer: TestDb,
    pub broker: Broker,
    /// The ways to both databases.
    pub links: Vec<Link>,
    /// A server of this case's own.
    pub server: Option<DatabaseServer>,
    /// Where writers note the changes that they were told to be committed.
    pub answered: NamedTempFile,
}

impl Stack {
    /// Creates the databases and the broker. A server that `trouble` interrupts is private to this case.
    pub async fn start(place: Place, trouble: Trouble) -> Self {
        let kind = place.kind();
        let server = if trouble == Trouble::Database { Some(DatabaseServer::start(kind).await) } else { None };
        let empty = async || match &server {
            Some(server) => TestDb::empty_on(kind, server.url()).await,
            None => TestDb::empty(kind).await,
        };
        let producer = empty().await;
        if trouble != Trouble::Point(FaultPoint::DuringMigration) {
            producer.migrate().await;
        }
        fixtures::create_tables(&producer).await;
        let consumer = if kind == Kind::Sqlite {
            producer.again()
        } else {
            let consumer = empty().await;
            consumer.migrate().await;
            consumer
        };
        let nth = consumer.either("INTEGER PRIMARY KEY", "bigserial PRIMARY KEY", "bigint PRIMARY KEY AUTO_INCREMENT");
        let text = consumer.either("text", "text", "varchar(64)");
        producer.run(&format!("CREATE TABLE changes (id {text} PRIMARY KEY, aggregate_id {text})")).await;
        consumer.run(&format!("CREATE TABLE effects (nth {nth}, aggregate_id {text}, sequence bigint)")).await;
        consumer.run("CREATE TABLE batches (size bigint)").await;
        let mut links = Vec::new();
        if kind != Kind::Sqlite {
            for db in [&producer, &consumer] {
                links.push(Link::to(db.address().to_owned()).await);
            }
        }
        let broker = match place {
            Place::SqliteLocal => Broker::Local,
            Place::PostgresNats => Broker::Nats(Nats::start().await),
            Place::PostgresKafka if trouble == Trouble::Broker => Broker::Kafka(Kafka::private().await),
            Place::PostgresKafka => Broker::Kafka(Kafka::start().await),
            Place::PostgresRabbit => {
                let rabbit = Rabbit::start().await;
                journal::bind(&rabbit).await;
                Broker::Rabbit(rabbit)
            }
            Place::MariaRedis => Broker::Redis(Redis::start().await),
        };
        let answered = NamedTempFile::new().unwrap();
        Self { place, producer, consumer, broker, links, server, answered }
    }

    /// What a process is told of its surroundings.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let url = |db: &TestDb, nth: usize| {
            self.links.get(nth).map_or_else(|| db.url.clone(), |link: &Link| db.url_at(link.address))
        };
        let (broker, port, destination) = match &self.broker {
            Broker::Local => ("local", 0, String::new()),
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
            ("ANSWERED", self.answered.path().to_str().unwrap().to_owned()),
        ]
    }

    /// What the broker has taken. `None`: it keeps nothing.
    pub async fn journal(&self) -> Option<Journal> {
        match &self.broker {
            Broker::Local => None,
            Broker::Nats(nats) => Some(journal::of_nats(nats).await),
            Broker::Kafka(kafka) => Some(journal::of_kafka(kafka).await),
            Broker::Rabbit(rabbit) => Some(journal::of_rabbit(rabbit).await),
            Broker::Redis(redis) => Some(journal::of_redis(redis).await),
        }
    }

    pub async fn end(self) {
        if let Broker::Rabbit(rabbit) = &self.broker {
            journal::unbind(rabbit).await;
            rabbit.clean().await;
        }
    }
}
