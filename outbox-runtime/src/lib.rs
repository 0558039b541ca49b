//! Domain events for SeaORM aggregates, committed with the row and published at least once, in order.
//!
//! ```text
//! ┌─ your transaction ─┐                       ┌─ consumer's transaction ─┐
//! │ row and events     │──▶ relay ──▶ broker ──▶ inbox row and handler    │
//! └────────────────────┘                       └──────────────────────────┘
//! ```
//!
//! - **Emit and save.** [`#[aggregate]`](macro@aggregate) generates an aggregate root for a SeaORM entity. Its `save`
//!   method writes the row and its events in one transaction. [`transact`] retries a transaction after a deadlock or
//!   serialization failure.
//! - **Relay.** A [`Relay`] reads committed events and sends them to a [`Publisher`].
//! - **Consume.** A [`Consumer`] runs your handler in the transaction that records the event in its inbox, so
//!   duplicates have no effect. Events that cannot be applied yet are parked in the database.
//!
//! A [`Service`] runs a relay and consumers together. [`replay`] resends stored events, and [`admin`] inspects and
//! repairs a running system.
//!
//! # Guarantees
//!
//! Events are published at least once and in sequence order per aggregate, even across crashes, relay failover and
//! broker outages. An event may be delivered more than once, but a handler's changes to the consumer's database are
//! committed exactly once. Calls to external systems need an idempotency key: see [`Effects`].
//!
//! # Example
//!
//! ```
//! use outbox_runtime::prelude::*;
//! use sea_orm::{Database, Set, entity::prelude::*, sea_query::Query};
//!
//! #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
//! #[event(type = "order.placed", version = 2)]
//! #[changed(in = 2, renamed(amount => cents))] // Upcasts version 1 payloads when they are read.
//! pub struct OrderPlaced {
//!     pub cents: i64,
//! }
//!
//! #[aggregate(root = Order, name = "order", events(OrderPlaced))] // Generates `Order` and `OrderEvent`.
//! #[sea_orm::model]
//! #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
//! #[sea_orm(table_name = "orders")]
//! pub struct Model {
//!     #[sea_orm(primary_key)]
//!     pub id: i64,
//!     pub cents: i64,
//! }
//!
//! impl ActiveModelBehavior for ActiveModel {}
//!
//! impl Order {
//!     pub fn place(cents: i64) -> Self {
//!         let mut order = Order::new(ActiveModel { cents: Set(cents), ..Default::default() });
//!         order.emit(OrderPlaced { cents });
//!         order
//!     }
//! }
//!
//! // `tx` also records the event as processed, so a duplicate never creates a second bill.
//! async fn bill(event: OrderEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
//!     let OrderEvent::OrderPlaced(placed) = event;
//!     tx.execute(Query::insert().into_table("bills").columns(["cents"]).values([placed.cents.into()])?).await?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     let db = Database::connect("sqlite::memory:").await?;
//!     outbox_runtime::migrate(&db).await?;
//!     db.execute_unprepared("CREATE TABLE orders (id integer PRIMARY KEY, cents bigint)").await?;
//!     db.execute_unprepared("CREATE TABLE bills (cents bigint)").await?;
//!
//!     let bus = LocalBus::new(["billing"])?; // An in-process broker.
//!     let consumer = Consumer::builder(db.clone(), "billing").on(bill);
//!     let mut status = consumer.status();
//!     let consumer = consumer.run(bus.source("billing")?);
//!     let service = Service::builder().consumer(consumer).relay(Relay::builder(db.clone(), bus)).start().await?;
//!
//!     let order = Order::place(4_200).save(&db).await?; // Commits the row and the event together.
//!     status.wait_for(|status| status.applied == 1).await?;
//!     println!("billed order {}", order.id);
//!
//!     Ok(service.stop().await?)
//! }
//! ```
//!
//! # Feature flags
//!
//! At least one database feature must be enabled.
//!
//! | Feature | Enables |
//! | --- | --- |
//! | `sqlite` (default) | SQLite support |
//! | `postgres` | PostgreSQL support |
//! | `mysql` | MySQL 8.4 and MariaDB 10.11 support |
//! | `kafka`, `nats`, `rabbitmq`, `redis` | A publisher and a source for that broker |
//! | `http` | A webhook publisher |
//! | `kafka-tls`, `redis-tls` | That broker with [TLS](TlsConfig), which `nats`, `rabbitmq` and `http` include |
//! | `opentelemetry` | Trace context propagation from `emit` to the consumer's handler |
//! | `metrics` | Counters, histograms and gauges through the `metrics` facade |
//! | `cli` | The `outbox` command-line tool, which you can also embed in your own binary |
//! | `testing` | Test utilities (`testing`) and event schema compatibility checks (`schema`) |

extern crate self as outbox_runtime;

#[cfg(not(any(feature = "sqlite", feature = "postgres", feature = "mysql")))]
compile_error!("outbox-runtime requires a database backend; enable the `sqlite`, `postgres` or `mysql` feature");

pub mod admin;
mod aggregate;
mod backoff;
mod broker;
#[cfg(feature = "cli")]
pub mod cli;
mod consumer;
mod db;
mod event;
mod fault;
mod notify;
pub mod prelude;
mod relay;
pub mod replay;
mod retention;
#[cfg(feature = "testing")]
pub mod schema;
mod service;
mod store;
mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;

#[cfg(feature = "metrics")]
pub use telemetry::metrics;

#[doc(hidden)]
pub mod __private;

// Dependencies that appear in the public API, re-exported so that users get matching versions.
#[cfg(feature = "nats")]
pub use async_nats;
#[cfg(feature = "cli")]
pub use clap;
#[cfg(feature = "rabbitmq")]
pub use lapin;
#[cfg(feature = "kafka")]
pub use rdkafka;
#[cfg(feature = "redis")]
pub use redis;

pub use admin::migrations::{MigrateOptions, migrate};
pub use aggregate::{
    Aggregate, AggregateDescriptor, Append, Deleted, IdempotencyError, IdempotencyKey, LoadError, MAX_IDEMPOTENCY_KEY,
    MAX_STORED_RESPONSE, OutboxConnection, OutboxTransaction, PendingEvent, RootState, SaveError, Saved, StoredEvent,
    TxPolicy, save_all, transact, transact_once,
};
pub use backoff::RetryPolicy;
#[cfg(feature = "http")]
pub use broker::HttpPublisher;
#[cfg(feature = "kafka")]
pub use broker::KafkaPublisher;
#[cfg(feature = "kafka")]
pub use broker::KafkaSource;
#[cfg(feature = "nats")]
pub use broker::NatsPublisher;
#[cfg(feature = "nats")]
pub use broker::NatsSource;
#[cfg(feature = "rabbitmq")]
pub use broker::RabbitConnector;
#[cfg(feature = "rabbitmq")]
pub use broker::RabbitPublisher;
#[cfg(feature = "rabbitmq")]
pub use broker::RabbitSource;
#[cfg(feature = "redis")]
pub use broker::RedisPublisher;
#[cfg(feature = "redis")]
pub use broker::RedisSource;
#[cfg(feature = "nats")]
pub use broker::connect_nats;
pub use broker::{BrokerError, LocalBus, LocalBusError, LocalSource, PARTITIONS, TlsConfig, partition_of};
pub use consumer::{
    CallError, ConsumeError, Consumer, ConsumerFuture, ConsumerStatus, Delivery, EffectError, Effects, Gap, GapAction,
    HandlerError, Handlers, MAX_EFFECT_RESPONSE, NoHandlers, On, OnEffects, OrderPolicy, ReconcileFuture, Reconciler,
    UnknownTypes, permanent,
};
pub use db::{StoreError, Tx, TxError};
pub use event::{
    BoxError, CAUSATION_HEADER, CORRELATION_HEADER, CloudEventError, CloudEventMessage, CloudEvents, DecodeError,
    DomainEvent, DuplicateEventError, Envelope, EventContext, EventDescriptor, EventOf, EventSet, HeaderError, Headers,
    MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE, MAX_PAYLOAD_DEPTH, MAX_PRODUCER_ID, OrderingKey, Payload,
    PayloadError, REPLAY_HEADER, RawEvent, Redaction, SKIPPED_EVENT, UNREADABLE_EVENT, UpcastFrom, redacted,
};
pub use notify::Notifications;
#[cfg(feature = "postgres")]
pub use notify::{Notifier, NotifierError, NotifierStatus};
/// Derives `DomainEvent` for a struct with named fields, so that aggregates can emit it.
///
/// ```
/// use outbox_runtime::prelude::*;
///
/// /// An order was placed.
/// #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.placed", version = 1)]
/// pub struct OrderPlaced {
///     pub total_cents: i64,
/// }
/// ```
#[doc(inline)]
pub use outbox_macros::DomainEvent;
/// Derives `EventSet` for an enum that lists the events a consumer handles.
///
/// ```
/// use outbox_runtime::{RawEvent, prelude::*};
///
/// #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "customer.moved", version = 1)]
/// pub struct CustomerMoved {
///     pub city: String,
/// }
/// #[derive(Debug, EventSet)]
/// pub enum AddressBookEvent {
///     Moved(CustomerMoved),
/// }
/// let raw = RawEvent::new("customer.moved", 1, serde_json::json!({"city": "Pune"}));
/// assert_eq!(AddressBookEvent::decode(&raw)?.len(), 1);
/// # Ok::<(), outbox_runtime::DecodeError>(())
/// ```
#[doc(inline)]
pub use outbox_macros::EventSet;
/// Turns a SeaORM entity into an aggregate by generating its root type and an enum of its events.
///
/// ```
/// use outbox_runtime::prelude::*;
/// use sea_orm::{Set, entity::prelude::*};
///
/// #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "seat.taken", version = 1)]
/// pub struct SeatTaken {
///     pub by: String,
/// }
///
/// #[aggregate(root = Seat, name = "seat", events(SeatTaken), version = revision)]
/// #[sea_orm::model]
/// #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
/// #[sea_orm(table_name = "seats")]
/// pub struct Model {
///     #[sea_orm(primary_key, auto_increment = false)]
///     pub number: i32,
///     pub taken_by: Option<String>,
///     pub revision: i32,
/// }
/// impl ActiveModelBehavior for ActiveModel {}
///
/// impl Seat {
///     pub fn take(&mut self, by: &str) {
///         self.taken_by = Set(Some(by.to_owned()));
///         self.emit(SeatTaken { by: by.to_owned() });
///     }
/// }
/// # fn main() {}
/// ```
#[doc(inline)]
pub use outbox_macros::aggregate;
pub use relay::{PoisonPolicy, Quarantined, Relay, RelayBuilder, RelayError, RelayStatus};
pub use retention::{ArchiveSink, ArchivedEvent, ArchivedRepair, CleanupConfig, CleanupStatus, Retention};
pub use service::{HealthCheck, Service, ServiceBuilder, ServiceError};
pub use store::{DEFAULT_LANES, MAX_LANES, MigrateError, lane_of};
pub use telemetry::{Health, correlated, with_headers};
pub use transport::{
    AckFuture, Acknowledge, BoxPublisher, Incoming, PublishError, Publisher, Router, Source, SourceError,
};

/// Asserts that all event schemas match their lock files. Requires the `testing` feature.
#[cfg(not(feature = "testing"))]
#[macro_export]
macro_rules! assert_schemas_locked {
    ($($directory:tt)*) => {
        ::core::compile_error!(
            "`assert_schemas_locked!` requires the `testing` feature of `outbox-runtime`; enable it in \
             `[dev-dependencies]`"
        )
    };
}
