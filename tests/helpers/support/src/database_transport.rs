//! Producers, consumers and sources for the tests of the database transport.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Relay, Tx,
    consumer::{ConsumerBuilder, effects::Effects},
    transport::{
        ConsumerInfo, DatabaseSource, DatabaseTransport, Incoming, PublishError, Publisher, Source as _, SourceError,
        StartFrom,
    },
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, DbErr, Statement, Value};
use uuid::Uuid;

use crate::{
    TestDb, begin_writing,
    fixtures::tally::{self, Tally, TallyEvent},
    publisher::{Failing, Recorder},
    relay::{fast_relay, long_lease_relay},
};

pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), Box::pin(future)).await.expect("timed out")
}

pub fn create_tables(db: &TestDb) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        db.create_table(tally::Entity).await;
        db.run("CREATE TABLE applied (consumer varchar(64) NOT NULL)").await;
    })
}

/// Returns a transport that shares nothing but the database with others, like that of another process.
pub fn new_transport(db: &TestDb) -> DatabaseTransport {
    DatabaseTransport::new(db.conn.clone()).lease(Duration::from_secs(2)).poll_interval(Duration::from_millis(20))
}

/// Starts a relay for a broker.
pub async fn start_relay(db: &TestDb, publisher: impl Publisher) -> Relay {
    fast_relay(&db.conn, publisher).start().await.unwrap()
}

/// Stores the setting that allows a relay beside the feed, and publishes nothing.
pub fn enable_fanout(db: &TestDb) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let decide = |_: &Envelope| Err(PublishError::unavailable("broker is down"));
        let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide }).beside_feed();
        within(relay.start()).await.unwrap().stop().await.unwrap();
    })
}

/// Saves a new tally with this number of events.
pub fn open(db: &TestDb, id: i64, events: usize) -> BoxFuture<'_, Tally> {
    Box::pin(async move {
        let mut tally = Tally::open(id, 0);
        (1..events).for_each(|_| tally.raise(1));
        tally.save(&db.conn).await.unwrap();
        tally
    })
}

/// Saves one more event, and returns its ID.
pub fn raise<'a>(db: &'a TestDb, tally: &'a mut Tally) -> BoxFuture<'a, Uuid> {
    Box::pin(async move {
        tally.raise(1);
        tally.save(&db.conn).await.unwrap().events[0].event_id
    })
}

pub async fn until_empty(db: &TestDb, table: &str) {
    db.until(&format!("SELECT count(*) FROM {table}"), 0).await;
}

/// Publishes the pending events to a broker, and stops the relay.
pub async fn publish_all(db: &TestDb, publisher: impl Publisher) {
    let relay = start_relay(db, publisher).await;
    until_empty(db, "outbox_pending").await;
    relay.stop().await.unwrap();
}

/// Publishes the pending events to the feed, through a subscription that leaves no trace.
pub fn publish_to_feed(db: &TestDb) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let name = format!("feed_writer-{}", Uuid::new_v4());
        let mut source = connect(&new_transport(db), &name).await;
        until_empty(db, "outbox_pending WHERE NOT in_feed").await;
        source.disconnect().await;
        let own = format!("FROM outbox_subscriptions WHERE consumer_name = '{name}'");
        db.run(&format!("DELETE FROM outbox_subscribers WHERE subscription_id IN (SELECT subscription_id {own})"))
            .await;
        db.run(&format!("DELETE {own}")).await;
    })
}

const UNREAD: &str = "SELECT (SELECT count(*) FROM outbox_pending WHERE NOT in_feed) + COALESCE(
    (SELECT max(next_position) FROM outbox_feed) - (SELECT min(next_position) FROM outbox_subscriptions), 0)";

/// Counts the events that are not in the feed, or that follow the stored position of the slowest subscription.
pub async fn unread(db: &TestDb) -> i64 {
    db.count(UNREAD).await
}

/// Waits until everything is in the feed and no subscription has a backlog.
pub async fn until_read(db: &TestDb) {
    db.until(UNREAD, 0).await;
}

fn instances_sql(db: &TestDb) -> String {
    let sqlite = "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000";
    let now = db.by_kind(sqlite, "clock_timestamp()", "UTC_TIMESTAMP(6)");
    format!("SELECT count(DISTINCT instance_id) FROM outbox_subscribers WHERE heartbeat_until > {now}")
}

/// Counts the sources that have a current heartbeat.
pub async fn instances(db: &TestDb) -> i64 {
    db.count(&instances_sql(db)).await
}

/// Waits until this number of sources have a current heartbeat and a share of the slots.
pub async fn until_instances(db: &TestDb, count: i64) {
    db.until(&format!("{} AND slots <> 0", instances_sql(db)), count).await;
}

/// Waits until two sources share the slots, and neither has claimed all of them for a whole lease.
pub async fn until_divided(db: &TestDb) {
    db.until(&format!("{} AND slots NOT IN (0, -1)", instances_sql(db)), 2).await;
    db.until(&format!("{} AND slots = -1", instances_sql(db)), 0).await;
}

pub async fn record(_: TallyEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let consumer = delivery.consumer();
    tx.execute_unprepared(&format!("INSERT INTO applied VALUES ('{consumer}')")).await?;
    Ok(())
}

pub fn consumer(db: &DatabaseConnection, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.clone(), name).start_from(StartFrom::Beginning).on(record)
}

/// Runs a consumer until it has caught up, so that later events reach it only through the feed.
pub fn register<'a>(db: &'a TestDb, name: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let running = consumer(&db.conn, name).start(new_transport(db).source()).await.unwrap();
        let is_live = format!(r#"consumer_name = '{name}' AND record LIKE '%"stage":"live"%'"#);
        db.until(&format!("SELECT count(*) FROM outbox_consumer_registry WHERE {is_live}"), 1).await;
        running.stop().await.unwrap();
    })
}

/// Stores the record of a projection that has subscribed to a broker, so that it can be rebuilt.
pub async fn register_projection(db: &TestDb, name: &str) {
    let record = r#"{"kind": {"projection": {"order": "feed"}}, "start": "1970-01-01T00:00:00Z",
        "input": {"broker": {}}, "stage": "live"}"#;
    db.run(&format!("INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('{name}', '{record}')"))
        .await;
}

/// Creates a subscription without a consumer.
pub fn subscribe<'a>(db: &'a TestDb, name: &'a str) -> BoxFuture<'a, Result<(), SourceError>> {
    Box::pin(async move {
        let mut source = new_transport(db).source();
        source.connect(&ConsumerInfo::new(name)).await?;
        source.disconnect().await;
        Ok(())
    })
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

pub fn connect<'a>(transport: &'a DatabaseTransport, name: &'a str) -> BoxFuture<'a, DatabaseSource> {
    Box::pin(async move {
        let mut source = transport.source();
        source.connect(&ConsumerInfo::new(name)).await.unwrap();
        source
    })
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

/// Inserts an event into the log and the queue, wherever it is missing. Unlike a save, this wakes no reader.
pub async fn append(db: &DatabaseConnection, event: &Envelope) -> Result<(), DbErr> {
    let backend = db.get_database_backend();
    let context = &event.context;
    let key = event.context.ordering_key();
    let payload = event.payload.to_string();
    let headers = serde_json::to_string(&context.headers).unwrap();
    let (size, parameters) = if backend == DbBackend::Postgres {
        (", size_bytes", "$1, $2, $3, $4, $5, $6, $7::jsonb, $8::jsonb, $9, octet_length($7) + octet_length($8)")
    } else {
        ("", "?, ?, ?, ?, ?, ?, ?, ?, ?")
    };
    let (occurred_at, on_conflict): (Value, _) = match backend {
        DbBackend::Postgres => (context.occurred_at.into(), "ON CONFLICT DO NOTHING"),
        DbBackend::MySql => (context.occurred_at.naive_utc().into(), "ON DUPLICATE KEY UPDATE event_id = event_id"),
        _ => (context.occurred_at.timestamp_micros().into(), "ON CONFLICT DO NOTHING"),
    };
    let id = context.event_id;
    let sequence = context.aggregate_sequence;
    let version = event.schema_version;
    let log = format!(
        "INSERT INTO outbox_events (event_id, aggregate_sequence, schema_version, event_type, aggregate_type,
           aggregate_id, producer_id, sequence_name, sequence_id, payload, headers, occurred_at{size})
         VALUES ('{id}', {sequence}, {version}, {parameters}) {on_conflict}"
    );
    let names: [&str; 6] =
        [&event.event_type, &context.aggregate_type, &context.aggregate_id, &context.producer_id, key.name, key.id];
    let mut values = names.map(Value::from).to_vec();
    values.extend([payload.into(), headers.into(), occurred_at]);
    let queue = format!("INSERT INTO outbox_pending (lane, event_id) VALUES (0, '{id}') {on_conflict}");
    let tx = begin_writing(db).await?;
    tx.execute_raw(Statement::from_sql_and_values(backend, log, values)).await?;
    tx.execute_unprepared(&queue).await?;
    tx.commit().await
}

/// Returns the messages of an error and its causes.
pub fn messages(error: impl std::error::Error + Send + Sync + 'static) -> String {
    format!("{:#}", anyhow::Error::new(error))
}

/// Runs a relay beside the feed until nothing is pending, and returns the events that it has published.
pub async fn run_relay(db: &TestDb) -> Vec<Envelope> {
    let recorder = Recorder::new();
    let relay = within(long_lease_relay(&db.conn, recorder.clone()).beside_feed().start()).await.unwrap();
    until_empty(db, "outbox_pending").await;
    relay.stop().await.unwrap();
    recorder.log()
}
