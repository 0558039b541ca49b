//! Publishing the outbox with [Debezium](https://debezium.io) instead of a relay. Requires PostgreSQL.
//!
//! After [`enable`], events are only written to the log, from which a connector with the settings of
//! [`connector_config`] publishes them to Kafka. In this mode:
//!
//! - Events have the state `delegated`, because the library cannot know whether they have reached Kafka.
//! - [`Cleanup`](crate::admin::Cleanup) deletes only events that the connector has confirmed.
//! - Timers fire only while a process runs a service on this database,
//!   [`add_timers`](crate::ServiceBuilder::add_timers) or `outbox timers run`.
//! - Events are never retried, quarantined or repaired on the producer's side.

use std::collections::BTreeMap;

use sea_orm::{DatabaseConnection, DbBackend};

use crate::{
    admin::error::AdminError,
    event::excerpt,
    store::outbox::{
        debezium::{self, Obstacle},
        producer,
    },
};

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
/// Returns [`AdminError`] if the name is invalid, another slot is in use, events are held, repaired or local, or a
/// statement fails.
pub async fn enable(db: &DatabaseConnection, slot: &str) -> Result<(), AdminError> {
    require_postgres(db)?;
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if !(1..=63).contains(&slot.len()) || !slot.bytes().all(is_allowed) {
        return Err(AdminError::Invalid(format!(
            "invalid slot name {slot:?}; use 1 to 63 lowercase ASCII letters, digits or `_`",
            slot = excerpt(slot)
        )));
    }
    match debezium::enable(db, slot).await? {
        None => Ok(()),
        Some(Obstacle::OtherSlot(current)) => Err(AdminError::Refused(format!(
            "Debezium already publishes this outbox through slot `{current}`; disable it first"
        ))),
        Some(Obstacle::SlotExists) => Err(AdminError::Refused(format!(
            "replication slot `{slot}` already exists; choose another name, or drop the slot if it is unused"
        ))),
        Some(Obstacle::LocalTypes) => Err(AdminError::Refused(
            "cannot enable Debezium, which would publish the payloads of local event types; publish with a \
             relay"
                .into(),
        )),
        Some(Obstacle::HeldEvents) => Err(AdminError::Refused(
            "cannot enable Debezium while events are parked; let a relay publish them, or repair them".into(),
        )),
        Some(Obstacle::Subscriptions) => Err(AdminError::Refused(
            "cannot enable Debezium while consumers subscribe to the database transport; remove their subscriptions, \
             and retire the feed if it runs beside a relay"
                .into(),
        )),
        Some(Obstacle::RepairedEvents) => Err(AdminError::Refused(
            "cannot enable Debezium while the log contains repaired events; let cleanup delete them".into(),
        )),
    }
}

/// Returns publishing to relays, and returns the number of events that it queued for them.
///
/// The connector may have missed any event that is still in the log, so relays publish **all** of them again. Saves are
/// blocked while the events are queued; run a cleanup first to shorten this. The slot and publication are not dropped.
/// Does nothing if the mode is not enabled.
///
/// # Errors
/// Returns [`AdminError`] if the database is not PostgreSQL or a statement fails.
pub async fn disable(db: &DatabaseConnection) -> Result<u64, AdminError> {
    require_postgres(db)?;
    Ok(debezium::disable(db).await?)
}

/// Returns the settings of a connector that publishes the outbox to `topic`, in the format of `KafkaPublisher`.
///
/// Add `database.hostname`, `database.port`, `database.user` and `database.password`. The settings are tested with
/// Debezium 3.7, whose [event router] they use.
///
/// [event router]: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
///
/// # Errors
/// Returns [`AdminError::Refused`] before [`enable`], or [`AdminError::Store`] if a query fails.
pub async fn connector_config(db: &DatabaseConnection, topic: &str) -> Result<BTreeMap<String, String>, AdminError> {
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
    let slot = debezium::slot(db).await?.ok_or_else(|| {
        AdminError::Refused("Debezium is not enabled for this outbox; run `outbox debezium enable`".into())
    })?;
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

fn require_postgres(db: &DatabaseConnection) -> Result<(), AdminError> {
    if db.get_database_backend() == DbBackend::Postgres {
        Ok(())
    } else {
        Err(AdminError::Refused("publishing with Debezium requires PostgreSQL".into()))
    }
}
