//! Producers, consumers and sources for the tests of the database transport.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Relay, Tx,
    consumer::{ConsumerBuilder, effects::Effects},
    transport::{ConsumerInfo, DatabaseBus, DatabaseSource, Incoming, Publisher, Source as _, SourceError, StartFrom},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use crate::{
    fixtures::tally::{self, Tally, TallyEvent},
    relay::fast_relay,
    support::TestDb,
};

pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), Box::pin(future)).await.expect("timed out")
}

pub async fn create_tables(db: &TestDb) {
    db.create_table(tally::Entity).await;
    db.run("CREATE TABLE applied (consumer varchar(64) NOT NULL)").await;
}

/// Returns a bus that shares nothing but the database with others, like that of another process.
pub fn bus(db: &TestDb) -> DatabaseBus {
    DatabaseBus::new(db.conn.clone()).lease(Duration::from_secs(2)).poll_interval(Duration::from_millis(20))
}

pub async fn start_relay(db: &TestDb, publisher: impl Publisher) -> Relay {
    fast_relay(&db.conn, publisher).start().await.unwrap()
}

/// Saves a new tally with this number of events.
pub async fn open(db: &TestDb, id: i64, events: usize) -> Tally {
    let mut tally = Tally::open(id, 0);
    (1..events).for_each(|_| tally.raise(1));
    tally.save(&db.conn).await.unwrap();
    tally
}

/// Saves one more event, and returns its ID.
pub async fn raise(db: &TestDb, tally: &mut Tally) -> Uuid {
    tally.raise(1);
    tally.save(&db.conn).await.unwrap().events[0].event_id
}

pub async fn until_empty(db: &TestDb, table: &str) {
    db.until(&format!("SELECT count(*) FROM {table}"), 0).await;
}

/// Publishes the pending events and stops the relay.
pub async fn publish_all(db: &TestDb, publisher: impl Publisher) {
    let relay = start_relay(db, publisher).await;
    until_empty(db, "outbox_pending").await;
    relay.stop().await.unwrap();
}

pub async fn record(_: TallyEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let consumer = delivery.consumer();
    tx.execute_unprepared(&format!("INSERT INTO applied VALUES ('{consumer}')")).await?;
    Ok(())
}

pub fn consumer(db: &DatabaseConnection, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.clone(), name).start_from(StartFrom::Beginning).on(record)
}

/// Runs a consumer until it has caught up, so that later events reach it only through its queue.
pub async fn register(db: &TestDb, name: &str) {
    let running = consumer(&db.conn, name).start(bus(db).source()).await.unwrap();
    let is_live = format!(r#"consumer_name = '{name}' AND record LIKE '%"stage":"live"%'"#);
    db.until(&format!("SELECT count(*) FROM consumer_registry WHERE {is_live}"), 1).await;
    running.stop().await.unwrap();
}

/// Stores the record of a projection that has subscribed to a broker, so that it can be rebuilt.
pub async fn register_projection(db: &TestDb, name: &str) {
    let record = r#"{"is_projection": true, "start": "1970-01-01T00:00:00Z", "subscription": 0, "stage": "live"}"#;
    db.run(&format!("INSERT INTO consumer_registry (consumer_name, record) VALUES ('{name}', '{record}')")).await;
}

/// Creates a subscription without a consumer.
pub async fn subscribe(db: &TestDb, name: &str) -> Result<(), SourceError> {
    let mut source = bus(db).source();
    source.connect(&ConsumerInfo::new(name)).await?;
    source.disconnect().await;
    Ok(())
}

pub async fn until_applied(db: &TestDb, consumer: &str, events: i64) {
    db.until(&format!("SELECT count(*) FROM applied WHERE consumer = '{consumer}'"), events).await;
}

/// Records the sequence number of each event for which an external call was made.
#[derive(Clone, Default)]
pub struct Calls(Arc<Mutex<Vec<i64>>>);

impl Calls {
    pub fn attach(&self, consumer: ConsumerBuilder) -> ConsumerBuilder {
        let calls = Arc::clone(&self.0);
        consumer.effects(async move |_: TallyEvent, delivery: Delivery, effects: Effects| {
            let call = async |_| {
                calls.lock().unwrap().push(delivery.aggregate_sequence());
                Ok("sent".to_owned())
            };
            effects.idempotent("mail", call).await?;
            Ok(())
        })
    }

    pub fn sequences(&self) -> Vec<i64> {
        self.0.lock().unwrap().clone()
    }
}

pub async fn connect(bus: &DatabaseBus, name: &str) -> DatabaseSource {
    let mut source = bus.source();
    source.connect(&ConsumerInfo::new(name)).await.unwrap();
    source
}

pub async fn next(source: &mut DatabaseSource) -> Incoming {
    within(source.next()).await.unwrap().unwrap()
}

/// Acknowledges `count` deliveries. Returns the sequence number of each.
pub async fn receive(source: &mut DatabaseSource, count: usize) -> Vec<i64> {
    let mut received = Vec::new();
    for _ in 0..count {
        let incoming = next(source).await;
        received.push(incoming.envelope().context.aggregate_sequence);
        incoming.acknowledge().await.unwrap();
    }
    received
}

/// Returns an event that is not in the log.
pub fn envelope(aggregate: &str, sequence: i64) -> Envelope {
    let mut event = Envelope::new("tally.raised", 1, serde_json::json!({ "by": 1, "total": sequence }));
    event.context.event_id = Uuid::new_v4();
    event.context.aggregate_type = "tally".into();
    event.context.aggregate_id = aggregate.into();
    event.context.aggregate_sequence = sequence;
    event
}

/// Returns the messages of an error and its causes.
pub fn messages(error: impl std::error::Error + Send + Sync + 'static) -> String {
    format!("{:#}", anyhow::Error::new(error))
}
