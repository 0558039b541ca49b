//! Checks the database and registers the consumer.

use futures_util::future::BoxFuture;
use uuid::Uuid;

use super::{
    config::Config,
    error::ConsumerError,
    instance::Instance,
    retry::{try_with_retry, with_retry},
    types::Halt,
};
use crate::store::{
    inbox::{
        record::BEGINNING,
        registry::{self, Entry},
    },
    migrations::{Schema, check_inbox, check_outbox, pin_schemas},
    stats::{database, doctor},
};

/// Checks the schema, settings and privileges. Returns the inbox ID.
pub(super) fn check(instance: &Instance) -> BoxFuture<'_, Result<String, Halt>> {
    Box::pin(async move {
        let Instance { db, store, .. } = instance;
        let inbox_id = with_retry(instance, || check_inbox(db)).await?;
        let _ = instance.schemas.set(with_retry(instance, || pin_schemas(db)).await?);
        instance.status.set_database(with_retry(instance, || database::label(db)).await?);
        with_retry(instance, || Schema::Inbox.check_settings(db)).await?;
        with_retry(instance, || doctor::check_consumer_privileges(db)).await?;
        let journal = store.effects(Uuid::nil());
        with_retry(instance, || journal.get(db, "")).await?;
        for saga in &instance.sagas {
            let outbox = try_with_retry(instance, || check_outbox(db)).await?;
            outbox.map_err(|error| Halt::Fatal(ConsumerError::SagaOutbox(error)))?;
            with_retry(instance, || saga.initialize(db)).await?.map_err(Halt::Fatal)?;
        }
        Ok(inbox_id)
    })
}

/// Adds this release's settings to the consumer's record, and reschedules the parked events that it may be able to
/// apply.
pub(super) fn register(instance: &Instance) -> BoxFuture<'_, Result<Entry, Halt>> {
    Box::pin(async move {
        let Instance { name, db, config, store, status, .. } = instance;
        let refuse = |problem| Halt::Fatal(ConsumerError::InvalidConfig(problem));
        match with_retry(instance, || registry::find(db, name)).await? {
            Some(Entry { name: first, .. }) if first != **name => {
                return Err(refuse(format!("`{name}` was first named `{first}`; set `renamed_from(\"{first}\")`")));
            }
            Some(_) => {}
            None => with_retry(instance, || store.registry.create(db)).await?,
        }
        let change = |entry: &mut Entry| merge(config, entry);
        let entry = with_retry(instance, || store.registry.update(db, &change)).await?;
        if entry.record.is_projection != config.is_projection {
            let kind = if config.is_projection { "consumer" } else { "projection" };
            return Err(refuse(format!("`{name}` has run as a {kind}, which cannot change; use another name")));
        }
        status.set_paused(entry.is_paused);
        let joins = config.joins_mid_stream(&entry.record);
        with_retry(instance, || store.parked.reschedule_on_startup(db, joins)).await?;
        Ok(entry)
    })
}

fn merge(config: &Config, entry: &mut Entry) {
    let (record, now) = (&mut entry.record, entry.now);
    if record.created_at == BEGINNING {
        (record.created_at, record.is_projection) = (now, config.is_projection);
    } else if record.is_projection != config.is_projection {
        return;
    }
    entry.alias = config.alias.clone().or(entry.alias.take());
    for event_type in &config.event_types {
        record.add_event_type(event_type, now);
    }
    record.add_aggregates(config.aggregates.as_ref(), now);
    for event_type in &config.dropped_types {
        record.drop_event_type(event_type);
    }
    if let Some(start) = config.start_from {
        record.set_start(start.resolve(now));
    }
    if config.accept_partial_history {
        record.join_mid_stream();
    }
    let is_joining = config.join_mid_stream == Some(true);
    record.accepts_partial_history |= config.accept_partial_history || is_joining;
    let policy = &mut record.policy;
    policy.is_unordered |= !config.is_ordered();
    policy.joined_at = policy.joined_at.or(is_joining.then_some(now));
}
