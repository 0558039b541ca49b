//! A manually driven broker, ledger events, and helpers that run and inspect a consumer.

pub mod shop;

use std::{future::ready, time::Duration};

use futures_util::future::BoxFuture;
use outbox_runtime::{
    __private::test_hooks,
    Consumer, Delivery, DomainEvent, Envelope, EventSet, HandlerError, RetryPolicy, Tx,
    admin::{self, ConsumerHealth, repair::Audit},
    consumer::{ConsumerBuilder, ConsumerError, ConsumerStatus},
    event::DecodeError,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError},
};
use schemars::JsonSchema;
use sea_orm::{ConnectionTrait, DatabaseConnection, DbBackend, DbErr};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use crate::{TestDb, adapt_casts, fixtures::order::OrderEvent, wait::within};

/// Ledger events, as decoded by a consumer that supports versions up to `NEWEST`.
#[derive(Debug)]
pub struct Added<const NEWEST: u16 = 1> {
    pub amount: i64,
}

impl<const NEWEST: u16> EventSet for Added<NEWEST> {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        const TYPE: &str = "ledger.added";
        match &*raw.event_type {
            "ledger.nothing" => Ok(Vec::new()),
            "ledger.added_twice" => Ok(vec![Self { amount: 1 }, Self { amount: 2 }]),
            TYPE if raw.schema_version > NEWEST => Err(DecodeError::newer_version(TYPE, raw.schema_version, NEWEST)),
            TYPE => serde_json::from_value(raw.payload["amount"].clone())
                .map(|amount| vec![Self { amount }])
                .map_err(|source| DecodeError::payload(TYPE, raw.schema_version, "amount", source)),
            other => Err(DecodeError::unknown_type(other)),
        }
    }
}

pub fn event(aggregate: &str, sequence: i64) -> Envelope {
    event_of("ledger.added", 1, aggregate, sequence)
}

pub fn event_of(ty: &str, version: u16, aggregate: &str, sequence: i64) -> Envelope {
    let mut raw = Envelope::new(ty, version, serde_json::json!({ "amount": sequence }));
    raw.context.event_id = Uuid::now_v7();
    raw.context.aggregate_type = "ledger".into();
    raw.context.aggregate_id = aggregate.into();
    raw.context.aggregate_sequence = sequence;
    raw
}

/// Delivers events on demand and records the consumer's acknowledgements.
pub struct Broker {
    deliveries: mpsc::Sender<Incoming>,
    acknowledged: mpsc::UnboundedReceiver<Uuid>,
    acknowledger: mpsc::UnboundedSender<Uuid>,
}

impl Broker {
    pub fn new() -> (Self, mpsc::Receiver<Incoming>) {
        let (deliveries, source) = mpsc::channel(64);
        let (acknowledger, acks) = mpsc::unbounded_channel();
        (Self { deliveries, acknowledged: acks, acknowledger }, source)
    }

    pub async fn deliver(&self, event: &Envelope) {
        let id = event.context.event_id;
        let acknowledger = self.acknowledger.clone();
        let acknowledge =
            async move || acknowledger.send(id).map_err(outbox_runtime::transport::SourceError::unavailable);
        within(self.deliveries.send(Incoming::new(event.clone(), acknowledge)))
            .await
            .expect("consumer dropped its source");
    }

    /// Waits for the next acknowledgement and returns its event ID.
    pub async fn acknowledged(&mut self) -> Uuid {
        within(self.acknowledged.recv()).await.expect("this broker holds a sender")
    }

    /// Delivers `event` and waits for its acknowledgement.
    pub async fn settle(&mut self, event: &Envelope) {
        self.deliver(event).await;
        assert_eq!(self.acknowledged().await, event.context.event_id);
    }

    /// Returns `true` if no acknowledgement is queued. Otherwise consumes one.
    pub fn no_more_acks(&mut self) -> bool {
        self.acknowledged.try_recv().is_err()
    }
}

pub async fn until(
    status: &mut watch::Receiver<ConsumerStatus>,
    reached: impl FnMut(&ConsumerStatus) -> bool,
) -> ConsumerStatus {
    let status = within(status.wait_for(reached)).await;
    *status.expect("consumer was dropped before reaching the expected status")
}

/// Returns a policy of three attempts with short delays.
pub fn fast_retries() -> RetryPolicy {
    RetryPolicy::default().max_attempts(3).backoff(Duration::from_millis(10), Duration::from_millis(20))
}

pub fn make_ledger(db: &DatabaseConnection) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let key = match db.get_database_backend() {
            DbBackend::Postgres => "id bigserial PRIMARY KEY",
            DbBackend::MySql => "id bigint PRIMARY KEY AUTO_INCREMENT",
            _ => "id INTEGER PRIMARY KEY AUTOINCREMENT",
        };
        db.execute_unprepared(&format!(
            "CREATE TABLE ledger ({key}, consumer text NOT NULL, aggregate text NOT NULL, \
             seq bigint NOT NULL, amount bigint NOT NULL)"
        ))
        .await
        .expect("ledger");
    })
}

/// Handles an event by inserting one ledger row.
pub async fn add<const NEWEST: u16>(event: Added<NEWEST>, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let consumer = delivery.consumer();
    let aggregate = delivery.aggregate_id();
    let sequence = delivery.aggregate_sequence();
    let amount = event.amount;
    let sql = format!(
        "INSERT INTO ledger (consumer, aggregate, seq, amount) \
         VALUES ('{consumer}', '{aggregate}', {sequence}, {amount})"
    );
    tx.execute_unprepared(&sql).await?;
    Ok(())
}

async fn column<T: sea_orm::TryGetable>(db: &DatabaseConnection, sql: &str) -> Vec<T> {
    let backend = db.get_database_backend();
    let statement = sea_orm::Statement::from_string(backend, adapt_casts(backend, sql));
    let rows = db.query_all_raw(statement).await.expect(sql);
    rows.iter().map(|row| row.try_get_by_index(0)).collect::<Result<_, DbErr>>().expect(sql)
}

/// Returns the sequences in the aggregate's ledger rows, in insertion order.
pub async fn effects(db: &DatabaseConnection, aggregate: &str) -> Vec<i64> {
    column(db, &format!("SELECT seq FROM ledger WHERE aggregate = '{aggregate}' ORDER BY id")).await
}

/// Returns the aggregate's parked events as `sequence reason attempts`, ordered by sequence.
pub async fn parked(db: &DatabaseConnection, aggregate: &str) -> Vec<String> {
    let sql = format!(
        "SELECT CAST(aggregate_sequence AS text) || ' ' || reason || ' ' || CAST(attempt_count AS text) \
         FROM outbox_consumer_parked WHERE aggregate_id = '{aggregate}' ORDER BY aggregate_sequence, event_id"
    );
    column(db, &sql).await
}

pub async fn last_errors(db: &DatabaseConnection, aggregate: &str) -> Vec<String> {
    let stored: Vec<String> = column(
        db,
        &format!(
            "SELECT COALESCE(last_error, '') FROM outbox_consumer_parked \
        WHERE aggregate_id = '{aggregate}' ORDER BY aggregate_sequence"
        ),
    )
    .await;
    let text = |stored: &String| Some(stored.strip_prefix("[safe: [")?.split_once("] ")?.1.to_owned());
    stored.iter().map(|stored| text(stored).unwrap_or_else(|| stored.clone())).collect()
}

/// Returns the aggregate's last applied sequence, or `None` if it has no position.
pub async fn last_sequence(db: &DatabaseConnection, aggregate: &str) -> Option<i64> {
    let sql = format!("SELECT last_sequence FROM outbox_consumer_positions WHERE ordering_key LIKE '%/{aggregate}'");
    column(db, &sql).await.pop()
}

pub async fn inbox_rows(db: &DatabaseConnection) -> usize {
    column::<String>(db, "SELECT CAST(event_id AS text) FROM outbox_consumer_processed").await.len()
}

/// Configures, observes and stops a consumer in ways that the public API does not offer.
#[allow(async_fn_in_trait, reason = "callers use the only implementation, whose futures are `Send`")]
pub trait ConsumerBuilderExt {
    /// Quarantines an event whose predecessor is missing, so that a test notices a wrong order.
    fn quarantine_gaps(self, enabled: bool) -> Self;

    /// Sets how often an event that needs a newer release is retried.
    fn upgrade_retry_interval(self, interval: Duration) -> Self;

    /// Subscribes to the status before the consumer runs.
    fn status(&self) -> watch::Receiver<ConsumerStatus>;

    /// Like `run`, but stops gracefully when `shutdown` completes, even during startup.
    async fn run_until<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumerError>;
}

impl ConsumerBuilderExt for ConsumerBuilder {
    fn quarantine_gaps(self, enabled: bool) -> Self {
        test_hooks::quarantine_gaps(self, enabled)
    }

    fn upgrade_retry_interval(self, interval: Duration) -> Self {
        test_hooks::upgrade_retry_interval(self, interval)
    }

    fn status(&self) -> watch::Receiver<ConsumerStatus> {
        test_hooks::consumer_status(self)
    }

    async fn run_until<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumerError> {
        test_hooks::run_consumer_until(self, source, shutdown).await
    }
}

/// Registers the event type of [`Added`], so that repairs validate its payloads and errors do not redact them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.added", version = 1)]
pub struct LedgerAdded {
    pub amount: i64,
}

/// Replacement payloads are validated against this event set.
#[derive(Debug, EventSet)]
#[allow(dead_code, reason = "nothing in these tests consumes it")]
enum LedgerEvent {
    Added(LedgerAdded),
}

/// Runs the consumer until it has acknowledged `events`.
pub fn run_and_stop(consumer: ConsumerBuilder, events: &[Envelope]) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        for event in events {
            broker.settle(event).await;
        }
        drop(broker);
        within(running).await.unwrap().unwrap();
    })
}

/// Runs the consumer without deliveries until `table` is empty.
pub async fn run_until_empty(db: &TestDb, consumer: ConsumerBuilder, table: &str) {
    let (broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    db.until(&format!("SELECT count(*) FROM {table}"), 0).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
}

pub async fn run_parked(db: &TestDb, consumer: ConsumerBuilder) {
    run_until_empty(db, consumer, "outbox_consumer_parked").await;
}

pub const AUDIT: Audit<'static> = Audit::new("ada", "maintenance");

/// Waits until the health of the only consumer satisfies `reached`.
pub async fn until_health(db: &TestDb, reached: impl Fn(&ConsumerHealth) -> bool) -> ConsumerHealth {
    within(async {
        loop {
            if let Some(health) = admin::consumer_health(&db.conn).await.unwrap().pop().filter(&reached) {
                return health;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

pub struct Lagging(pub mpsc::Receiver<Incoming>, pub Lag);

impl Source for Lagging {
    fn lag(&self) -> Option<LagFuture> {
        Some(Box::pin(ready(Ok(self.1.clone()))))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        Ok(self.0.recv().await)
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    async fn disconnect(&mut self) {}
}

/// Subscribes a consumer of orders and stops it, so that its next start needs no catch-up. No event may exist yet.
pub async fn register(db: &TestDb, name: &str, source: impl Source + 'static) {
    let builder = Consumer::builder(db.conn.clone(), name).on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let consumer = builder.start(source).await.unwrap();
    until(&mut consumer.status(), |status| status.caught_up).await;
    consumer.stop().await.unwrap();
}

/// Returns the consumers and projections that have yet to subscribe or to read their logs.
pub async fn catching_up(db: &TestDb) -> Vec<String> {
    let sql = r#"SELECT consumer_name FROM outbox_consumer_registry WHERE CAST(record AS text) NOT LIKE '%"live"%'"#;
    db.texts(sql).await
}
