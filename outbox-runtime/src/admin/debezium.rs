//! Publishing the outbox with [Debezium](https://debezium.io) instead of a relay. Requires PostgreSQL.
//!
//! After [`enable`], events are only written to the log, from which a connector with the settings of
//! [`connector_config`] publishes them to Kafka. In this mode:
//!
//! - Events have the state `delegated`, because the library cannot know whether they have reached Kafka.
//! - [`Cleanup`](super::Cleanup) deletes only events that the connector has confirmed.
//! - Saving a scheduled event fails. Events are never retried, quarantined or repaired on the producer's side.

use std::collections::BTreeMap;

use sea_orm::{DatabaseConnection, DbBackend};

use crate::{
    db::StoreError,
    store::outbox::{
        debezium::{self, Obstacle},
        producer,
    },
};

/// An error from an operation in this module. The mode is unchanged, unless the error is a failed commit.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DebeziumError {
    /// The database is not PostgreSQL.
    #[error("publishing with Debezium requires PostgreSQL")]
    NotPostgres,
    /// The name is not a valid replication slot name.
    #[error("invalid slot name {0:?}; use 1 to 63 lowercase ASCII letters, digits or `_`")]
    InvalidSlot(String),
    /// The mode is already enabled with another slot.
    #[error("Debezium already publishes this outbox through slot `{0}`; disable it first")]
    OtherSlot(String),
    /// The server already has a slot of this name, which may belong to another program.
    #[error("replication slot `{0}` already exists; choose another name, or drop the slot if it is unused")]
    SlotExists(String),
    /// Debezium's snapshot would publish events that are scheduled, failing or quarantined.
    #[error("cannot enable Debezium while events are scheduled or held; let a relay publish them, or repair them")]
    HeldEvents,
    /// Debezium's snapshot would publish the original payloads of events that were replaced or skipped.
    #[error("cannot enable Debezium while the log contains repaired events; let cleanup delete them")]
    RepairedEvents,
    /// The mode is not enabled.
    #[error("Debezium is not enabled for this outbox; run `outbox debezium enable`")]
    NotEnabled,
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Leaves publishing to the connector that uses the replication slot `slot`, and creates a publication of that name.
///
/// Running producers switch immediately, and events that are already queued are left to relays. Repeating the call
/// changes nothing, unless the publication was altered or dropped. The connector may then have missed events, so the
/// call drops the slot to force a new snapshot, and fails while the connector is running.
///
/// This requires the privileges of the owner of the tables and the database, and blocks saves for up to 10 seconds while
/// it waits for open transactions.
///
/// # Errors
/// Returns [`DebeziumError`] if the name is invalid, another slot is in use, events are held or repaired, or a
/// statement fails.
pub async fn enable(db: &DatabaseConnection, slot: &str) -> Result<(), DebeziumError> {
    require_postgres(db)?;
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if !(1..=63).contains(&slot.len()) || !slot.bytes().all(is_allowed) {
        return Err(DebeziumError::InvalidSlot(slot.to_owned()));
    }
    match Box::pin(debezium::enable(db, slot)).await? {
        None => Ok(()),
        Some(Obstacle::OtherSlot(current)) => Err(DebeziumError::OtherSlot(current)),
        Some(Obstacle::SlotExists) => Err(DebeziumError::SlotExists(slot.to_owned())),
        Some(Obstacle::HeldEvents) => Err(DebeziumError::HeldEvents),
        Some(Obstacle::RepairedEvents) => Err(DebeziumError::RepairedEvents),
    }
}

/// Returns publishing to relays, and returns the number of events that it queued for them.
///
/// The connector may have missed any event that is still in the log, so relays publish **all** of them again. Saves are
/// blocked while the events are queued; run a cleanup first to shorten this. The slot and publication are not dropped.
/// Does nothing if the mode is not enabled.
///
/// # Errors
/// Returns [`DebeziumError`] if the database is not PostgreSQL or a statement fails.
pub async fn disable(db: &DatabaseConnection) -> Result<u64, DebeziumError> {
    require_postgres(db)?;
    Ok(Box::pin(debezium::disable(db)).await?)
}

/// Returns the settings of a connector that publishes the outbox to `topic`, in the format of `KafkaPublisher`.
///
/// Add `database.hostname`, `database.port`, `database.user` and `database.password`. The settings are tested with
/// Debezium 3.6, whose [event router] they use.
///
/// [event router]: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
///
/// # Errors
/// Returns [`DebeziumError::NotEnabled`] before [`enable`], or [`DebeziumError::Store`] if a query fails.
pub async fn connector_config(db: &DatabaseConnection, topic: &str) -> Result<BTreeMap<String, String>, DebeziumError> {
    const STRING_CONVERTER: &str = "org.apache.kafka.connect.storage.StringConverter";
    const INSERT_HEADER: &str = "org.apache.kafka.connect.transforms.InsertHeader";
    const HEADERS: [(&str, &str); 11] = [
        ("event_id", "id"),
        ("event_type", "type"),
        ("aggregate_id", "subject"),
        ("occurred_at", "time"),
        ("aggregate_type", "aggregatetype"),
        ("producer_id", "producerid"),
        ("sequence_name", "sequencename"),
        ("sequence_id", "sequenceid"),
        ("aggregate_sequence", "sequence"),
        ("schema_version", "schemaversion"),
        ("headers", "headers"),
    ];

    require_postgres(db)?;
    let slot = debezium::slot(db).await?.ok_or(DebeziumError::NotEnabled)?;
    let (database, schema) = debezium::location(db).await?;
    let table = format!("{schema}.outbox_events");
    let headers = HEADERS.map(|(column, attribute)| format!("{column}:header:ce_{attribute}"));
    let settings = [
        ("connector.class", "io.debezium.connector.postgresql.PostgresConnector"),
        ("database.dbname", &database),
        ("topic.prefix", &slot),
        ("plugin.name", "pgoutput"),
        ("slot.name", &slot),
        ("publication.name", &slot),
        ("publication.autocreate.mode", "disabled"),
        ("table.include.list", &format!("\\Q{table}\\E")),
        ("snapshot.mode", "when_needed"),
        // Without this, a snapshot returns the rows in physical order.
        ("snapshot.select.statement.overrides", &table),
        (
            &format!("snapshot.select.statement.overrides.{table}"),
            &format!("SELECT * FROM \"{}\".outbox_events ORDER BY aggregate_sequence", schema.replace('"', "\"\"")),
        ),
        // These let the slot advance while the outbox is idle.
        ("heartbeat.interval.ms", "10000"),
        ("heartbeat.action.query", "SELECT pg_logical_emit_message(true, 'outbox', '')"),
        ("message.prefix.exclude.list", ".*"),
        // The driver would also confirm positions while a snapshot is still waiting to be sent.
        ("lsn.flush.mode", "connector"),
        ("key.converter", STRING_CONVERTER),
        ("value.converter", STRING_CONVERTER),
        ("header.converter", STRING_CONVERTER),
        ("transforms", "version,header,outbox,source,format"),
        // `InsertHeader` would turn `1.0` into the number 1, so the version passes through a field of the key.
        ("transforms.version.type", "org.apache.kafka.connect.transforms.InsertField$Key"),
        ("transforms.version.static.field", "specversion"),
        ("transforms.version.static.value", "1.0"),
        ("transforms.header.type", "org.apache.kafka.connect.transforms.HeaderFrom$Key"),
        ("transforms.header.operation", "move"),
        ("transforms.header.fields", "specversion"),
        ("transforms.header.headers", "ce_specversion"),
        ("transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"),
        ("transforms.outbox.table.field.event.id", "event_id"),
        ("transforms.outbox.table.field.event.key", "sequence_id"),
        ("transforms.outbox.table.fields.additional.placement", &headers.join(",")),
        ("transforms.outbox.route.by.field", "sequence_name"),
        ("transforms.outbox.route.topic.replacement", topic),
        ("transforms.source.type", INSERT_HEADER),
        ("transforms.source.header", "ce_source"),
        ("transforms.source.value.literal", &format!("urn:outbox:{}", producer::id(db).await?)),
        ("transforms.format.type", INSERT_HEADER),
        ("transforms.format.header", "content-type"),
        ("transforms.format.value.literal", "application/json"),
    ];
    Ok(settings.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn require_postgres(db: &DatabaseConnection) -> Result<(), DebeziumError> {
    if db.get_database_backend() == DbBackend::Postgres { Ok(()) } else { Err(DebeziumError::NotPostgres) }
}
