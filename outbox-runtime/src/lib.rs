//! Domain events for SeaORM aggregates, committed with the row and published at least once, in order.
//!
//! ```text
//!  your service                     │ relay                        │ consumer
//!                                   │                              │
//!  order.pay() ─ emit               │                              │
//!  order.save(&db)                  │                              │
//!  ┌─────── one transaction ──────┐ │                              │ ┌─────── one transaction ───────┐
//!  │ row · sequence · log · queue │─┼─▶ claim lane ▸ read ▸ publish┼▶│ position · inbox row · handler│
//!  └──────────────────────────────┘ │        acknowledged ▸ mark   │ └───────── then acknowledge ────┘
//! ```
//!
//! - **Emit and save**: [`aggregate`](macro@aggregate) on the entity generates a root; its `save` writes the row,
//!   the aggregate's next sequence number and the events in one transaction. [`transact`] reruns a whole
//!   transaction when the database asks for it.
//! - **Relay**: [`Relay`] publishes what was committed through a [`Publisher`]: at least once, in sequence order per
//!   aggregate, through crashes, hand-overs and outages.
//! - **Consume**: [`Consumer`] runs your handler in the transaction that writes its inbox row, so that a duplicate
//!   changes nothing; what cannot be applied now is parked.
//!
//! It promises at-least-once publication and exactly-once *effect* in the consumer's own database. It does not
//! promise exactly-once delivery, which nobody can. A call to a third system is made safe by an idempotency key:
//! see [`Consumer::calls`].
//!
//! # A small program
//!
//! ```
//! use outbox_runtime::prelude::*;
//! use sea_orm::{ConnectionTrait as _, Database, Schema};
//! use sea_orm_migration::{MigrationTrait, MigratorTrait};
//!
//! include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs")); // the entity with `#[aggregate]` and two methods
//!
//! struct Migrator;
//! impl MigratorTrait for Migrator {
//!     fn migrations() -> Vec<Box<dyn MigrationTrait>> {
//!         outbox_runtime::migrations() // first; then your own
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), BoxError> {
//! let db = Database::connect("sqlite::memory:").await?;
//! Migrator::up(&db, None).await?;
//! db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(order::Entity)).await?;
//!
//! let bus = LocalBus::new(["billing"])?;
//! let billing = Consumer::builder(db.clone(), "billing").on(async |event: OrderEvent, delivery: Delivery, _: &Tx| {
//!     println!("{} of order {}: {event:?}", delivery.aggregate_sequence(), delivery.aggregate_id());
//!     Ok(())
//! });
//! let billed = billing.status();
//! tokio::spawn(billing.run(bus.source("billing")?));
//! let relay = Relay::builder(db.clone(), bus).start().await?;
//!
//! let id = Order::place(4_200).save(&db).await?.id;
//! transact(&db, TxPolicy::default(), async |tx| {
//!     let mut order = Order::load(tx, id).await?; // locked: check, change and sequence under one lock
//!     order.raise(100);
//!     order.save(tx).await?;
//!     Ok::<_, BoxError>(())
//! })
//! .await?;
//!
//! billed.clone().wait_for(|status| status.applied == 2).await?;
//! relay.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! | feature | brings |
//! | --- | --- |
//! | `sqlite` (default) | the tables on SQLite |
//! | `postgres` | the tables on PostgreSQL |
//! | `mysql` | the tables on MySQL 8.4 and MariaDB 10.11 |
//! | `kafka`, `nats`, `rabbitmq`, `redis` | a publisher and a source for each of these brokers |
//! | `http` | a publisher of webhooks |
//! | `opentelemetry` | one trace from `emit` to the consumer's handler, through the headers of the event |
//! | `metrics` | counters, histograms and gauges through the `metrics` facade |
//! | `cli` | the command line `outbox`, also to mount in a program of one's own |
//! | `testing` | for tests: the lock of schemas (`schema`), and tools for tests of your own (`testing`) |

extern crate self as outbox_runtime;

#[cfg(not(any(feature = "sqlite", feature = "postgres", feature = "mysql")))]
compile_error!("outbox-runtime needs a database: switch on the feature `sqlite`, `postgres` or `mysql`");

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
mod store;
mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;

#[cfg(feature = "metrics")]
pub use telemetry::metrics;

#[doc(hidden)]
pub mod __private;

// Crates whose types stand in this interface, in the versions that it takes.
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

pub use aggregate::{
    Aggregate, AggregateDescriptor, Deleted, IdempotencyError, IdempotencyKey, LoadError, MAX_IDEMPOTENCY_KEY,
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
pub use broker::RabbitBroker;
#[cfg(feature = "rabbitmq")]
pub use broker::RabbitPublisher;
#[cfg(feature = "rabbitmq")]
pub use broker::RabbitSource;
#[cfg(feature = "redis")]
pub use broker::RedisPublisher;
#[cfg(feature = "redis")]
pub use broker::RedisSource;
pub use broker::{BrokerError, LocalBus, LocalBusError, LocalSource, PARTITIONS, partition_of};
pub use consumer::{
    CallError, Calls, ConsumeError, Consumer, ConsumerStatus, Delivery, EffectError, Effects, Gap, HandlerError,
    Handlers, MAX_RESPONSE, Missing, NoHandlers, On, OrderPolicy, Reconcile, Reconciling, UnknownTypes,
};
pub use db::{StoreError, Tx, TxError};
pub use event::{
    BoxError, CloudEventError, CloudEventMessage, CloudEvents, DecodeError, DomainEvent, Envelope, EventContext,
    EventDescriptor, EventOf, EventSet, Headers, MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE,
    MAX_PAYLOAD_DEPTH, Payload, PayloadError, REPLAY_HEADER, RawEvent, Redaction, SKIPPED_EVENT, UNREADABLE_EVENT,
    UpcastFrom, redacted,
};
pub use notify::Notifications;
#[cfg(feature = "postgres")]
pub use notify::{Notifier, NotifierError, NotifierStatus};
/// Makes a struct with named fields an event that can be emitted.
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
/// Makes an enum a closed set of events: what one consumer reads.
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
/// Makes a SeaORM entity an aggregate: generates its root, the enum of its events, and what `save` needs.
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
pub use store::{DEFAULT_LANES, MAX_LANES, inbox_migrations, lane_of, migrations, outbox_migrations};
pub use telemetry::{CAUSATION_HEADER, CORRELATION_HEADER, Health, correlated};
pub use transport::{
    Acknowledge, Acknowledged, BoxPublisher, Incoming, PublishError, Publisher, Router, Source, SourceError,
};

/// Compares the schemas of all events with their lock files: needs the feature `testing`.
#[cfg(not(feature = "testing"))]
#[macro_export]
macro_rules! assert_schemas_locked {
    ($($directory:tt)*) => {
        ::core::compile_error!(
            "`assert_schemas_locked!` needs the feature `testing` of `outbox-runtime`: switch it on in `[dev-dependencies]`"
        )
    };
}
