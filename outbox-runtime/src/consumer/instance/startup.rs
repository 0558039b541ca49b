//! Checks the database and registers the consumer.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbBackend};
use uuid::Uuid;

use super::{
    retry::{try_with_retry, with_retry},
    shared::Instance,
};
use crate::{
    consumer::base::{config::Config, error::ConsumerError, types::Abort},
    db::{ConnectionRef, Dialect, StoreError, autocommit},
    event::{ANY_EVENT_TYPE, local::linked_types},
    store::{
        inbox::{
            record::{BEGINNING, Policy, Record, Stage},
            registry::{self, Entry, Registry},
            states::TableConflict,
            tables::Conflict,
        },
        migrations::{Schema, check_inbox, check_outbox, pin_schemas},
        outbox::{history, local_types, producer, search::Scope},
        stats::{database, doctor},
    },
    telemetry::chain,
};

/// Checks the schema, settings and privileges. Returns the inbox ID.
pub(crate) fn check(instance: &Instance) -> BoxFuture<'_, Result<String, Abort>> {
    Box::pin(async move {
        let Instance { db, store, .. } = instance;
        let inbox_id = with_retry(instance, || check_inbox(db)).await?;
        let _ = instance.schemas.set(with_retry(instance, || pin_schemas(db)).await?);
        instance.status.set_database(with_retry(instance, || database::label(db)).await?);
        with_retry(instance, || Schema::Inbox.check_settings(db)).await?;
        with_retry(instance, || doctor::check_consumer_privileges(db)).await?;
        let journal = store.effects(Uuid::nil());
        with_retry(instance, || journal.get(db, "")).await?;
        // After a rollback, the tables of a version that only stands by may have been dropped.
        let is_lower = |entry: Entry| instance.config.version() < entry.record.projection.version();
        if !instance.config.tables().is_empty()
            && !with_retry(instance, || registry::find(db, &instance.name)).await?.is_some_and(is_lower)
        {
            let pool = ConnectionRef::pool(db);
            try_with_retry(instance, || store.tables.check(&pool, instance.config.tables())).await?.map_err(
                |error| {
                    let problem = format!("cannot read the projection's tables: {}; create them first", chain(&error));
                    Abort::Fatal(ConsumerError::InvalidConfig(problem))
                },
            )?;
        }
        for saga in &instance.sagas {
            let outbox = try_with_retry(instance, || check_outbox(db)).await?;
            outbox.map_err(|error| Abort::Fatal(ConsumerError::SagaOutbox(error)))?;
            with_retry(instance, || saga.initialize(db)).await?.map_err(Abort::Fatal)?;
        }
        Ok(inbox_id)
    })
}

/// Refuses a setup in which a default projection cannot keep the feed's order, an index has no log, or a broker
/// withholds a handled type. `feed` is the database of the source.
pub(crate) async fn check_source(instance: &Instance, feed: Option<&DatabaseConnection>) -> Result<(), Abort> {
    if feed.is_none() {
        let recorded = with_retry(instance, || local_types::list_if_visible(&instance.db)).await?;
        refuse_local_types(&instance.config, &recorded)
            .map_err(|error| Abort::Fatal(ConsumerError::InvalidConfig(error.to_string())))?;
    }
    if instance.config.is_index() && feed.is_none() && instance.config.logs.is_empty() {
        try_with_retry(instance, || producer::id(&instance.db)).await?.map_err(|error| {
            let problem = "an index on a broker must read the outbox of its rows to know its progress";
            let remedy = "run it in that database, or pass that to `outbox`";
            Abort::Fatal(ConsumerError::InvalidConfig(format!("{problem}: {}; {remedy}", chain(&error))))
        })?;
    }
    if !instance.config.keeps_feed_order() {
        return Ok(());
    }
    let refuse = |cause| Err(Abort::Fatal(ConsumerError::lacks_feed_order(cause)));
    let Some(feed) = feed else {
        let problem = "a projection cannot keep the order between aggregates with a source other than the database \
                       transport; keep that transport, and add the broker with `publish_to`. If its handlers do not \
                       need that order, call `order_by_aggregate` and pass each producer's database to `outbox`";
        return Err(Abort::Fatal(ConsumerError::InvalidConfig(problem.into())));
    };
    // Such an inbox could keep the results of events whose order the feed has lost in a crash.
    if !with_retry(instance, || database::is_same(&instance.db, feed)).await? {
        return refuse("an inbox outside the database of its transport");
    }
    for log in &instance.config.logs {
        if with_retry(instance, || producer::id(log)).await? != with_retry(instance, || producer::id(feed)).await? {
            return refuse("a second log");
        }
    }
    Ok(())
}

/// Fails if a consumer of a broker handles a type that is local in this program, or that an outbox has `recorded`.
pub(crate) fn refuse_local_types(config: &Config, recorded: &BTreeSet<String>) -> Result<(), StoreError> {
    match config.event_types.iter().find(|name| linked_types().contains(**name) || recorded.contains(**name)) {
        Some(name) => Err(StoreError::Setting {
            problem: format!("cannot handle the local event type `{name}` through a broker, which gets only markers"),
            remedy: "read the database transport, or use an `EventSet` without that type. If the type is no longer \
                     local, run `outbox publish-type TYPE --reason TEXT`",
        }),
        None => Ok(()),
    }
}

/// Claims the declared tables. Returns why that is impossible.
pub(crate) async fn claim_tables(instance: &Instance, record: &Record) -> Result<Option<TableConflict>, StoreError> {
    let Instance { name, db, config, store, .. } = instance;
    if config.tables().is_empty() {
        return Ok(None);
    }
    let is_first = record.stage() == Stage::New;
    let conflict = store.tables.claim(db, &store.registry, config.tables(), is_first).await?;
    if conflict.is_none() && config.has_version_of(&store.registry.load(db).await?.record) {
        notify_former_owners(instance).await?;
    }
    Ok(conflict.map(|conflict| match conflict {
        Conflict::Owned { table, owner } if is_first => {
            TableConflict::PossibleRename { table, owner, name: name.to_string() }
        }
        Conflict::Owned { table, owner } => TableConflict::Owned { table, owner },
        Conflict::NotEmpty { table } => TableConflict::NotEmpty { table },
    }))
}

/// Makes a removed projection need a rebuild if it returns to a table that this one now writes.
async fn notify_former_owners(instance: &Instance) -> Result<(), StoreError> {
    let Instance { name, db, config, .. } = instance;
    for other in registry::list(db).await? {
        for table in config.tables().iter().map(ToString::to_string) {
            if other.name != **name && other.record.stage() != Stage::New && other.record.projection.is_intact(&table) {
                let change = |entry: &mut Entry| entry.record.projection.invalidate_table(table.clone());
                Registry::of(db, &other.name)?.update(db, &change).await?;
            }
        }
    }
    Ok(())
}

/// Adds this release's settings to the consumer's record, and reschedules the parked events that it may be able to
/// apply. Changes nothing unless the record [is supported](Record::is_supported) and has this version.
pub(crate) fn register(instance: &Instance) -> BoxFuture<'_, Result<Entry, Abort>> {
    Box::pin(async move {
        let Instance { name, db, config, store, status, .. } = instance;
        let refuse = |problem| Abort::Fatal(ConsumerError::InvalidConfig(problem));
        match with_retry(instance, || registry::find(db, name)).await? {
            Some(Entry { name: first, .. }) if first != **name => {
                return Err(refuse(format!("`{name}` was first named `{first}`; set `stored_as(\"{first}\")`")));
            }
            Some(_) => {}
            None => with_retry(instance, || store.registry.create(db)).await?,
        }
        let before = with_retry(instance, || store.registry.load(db)).await?;
        let change = |entry: &mut Entry| {
            merge(config, entry);
            if entry.record.is_supported() && config.has_version_of(&entry.record) {
                entry.record.register_ignored_types(&config.dropped_types, entry.now);
            }
        };
        // A running instance defers the events that its copy of the record does not list, so later ones would overtake
        // them.
        let entry = if !config.has_version_of(&before.record) {
            before
        } else if config.is_projection() && reads_more(config, before) {
            with_retry(instance, || store.registry.supersede(db, &change)).await?
        } else {
            with_retry(instance, || store.registry.update(db, &change)).await?
        };
        if !entry.record.is_supported() {
            return Ok(entry);
        }
        if !entry.record.kind().can_become(&config.kind()) {
            let kind = entry.record.kind().noun();
            return Err(refuse(format!("`{name}` has run as {kind}, which cannot change; use another name")));
        }
        // Until the record listed the outside events, a consumer that starts at the same time could take a saga over.
        for saga in &instance.sagas {
            with_retry(instance, || saga.initialize(db)).await?.map_err(Abort::Fatal)?;
        }
        status.set_paused(entry.is_paused);
        status.set_clock(entry.now);
        if !config.has_version_of(&entry.record) {
            return Ok(entry);
        }
        if config.retries_at_startup() {
            store.parked.retry_failures_before(entry.now);
        }
        let joins = config.joins_mid_stream(&entry.record);
        with_retry(instance, || store.parked.reschedule_on_startup(db, joins)).await?;
        with_retry(instance, || instance.reschedule_documents()).await?;
        Ok(entry)
    })
}

/// Records the order and tables of the release that takes over a projection. Another release may have started since
/// this one, during a rollout or a rollback. An index is filled again if this release has another revision or other
/// event types.
pub(crate) async fn activate(instance: &Instance, entry: Entry) -> Result<Entry, StoreError> {
    let change = |entry: &mut Entry| {
        if entry.record.is_supported() && entry.record.is_projection() && instance.config.has_version_of(&entry.record)
        {
            declare(&instance.config, &mut entry.record);
            entry.record.projection.set_unbatched_reason(instance.unbatched_reason());
        } else if entry.record.is_index() && instance.store.registry.is_reader(entry) {
            // An instance that has lost the lease since its claim must not record its release for the new holder.
            entry.record.fill_for_changed_release(instance.config.revision(), &instance.config.event_types);
        }
    };
    let entry = instance.find_recreated_tables().await?.unwrap_or(entry);
    let mut changed = entry.clone();
    change(&mut changed);
    if changed.record == entry.record { Ok(entry) } else { instance.store.registry.update(&instance.db, &change).await }
}

fn declare(config: &Config, record: &mut Record) {
    record.set_kind(config.kind());
    record.set_tables(&config.tables().iter().map(ToString::to_string).collect());
    record.projection.set_keeps_log(config.keeps_log());
    record.personal_data = config.personal_data();
}

/// Records again which personal data this release stores. During a rollout, the instance that starts last can belong to
/// the release that is being replaced.
pub(crate) async fn declare_personal_data(instance: &Instance) -> Result<(), StoreError> {
    let Instance { name, db, config, store, .. } = instance;
    let declared = config.personal_data();
    let is_outdated = |entry: &Entry| {
        entry.record.is_supported() && config.has_version_of(&entry.record) && entry.record.personal_data != declared
    };
    let change = |entry: &mut Entry| {
        if is_outdated(entry) {
            entry.record.personal_data.clone_from(&declared);
        }
    };
    if registry::find(db, name).await?.is_some_and(|entry| is_outdated(&entry)) {
        store.registry.update(db, &change).await?;
    }
    Ok(())
}

/// Returns whether this release adds an event type or an aggregate to the record.
fn reads_more(config: &Config, mut entry: Entry) -> bool {
    let before = entry.record.clone();
    merge(config, &mut entry);
    entry.record.coverage.event_types().keys().any(|name| !before.coverage.handles(name))
        || entry.record.coverage.added_aggregates() != before.coverage.added_aggregates()
}

fn merge(config: &Config, entry: &mut Entry) {
    let record = &mut entry.record;
    let now = entry.now;
    if !record.is_supported() || !config.has_version_of(record) {
        return;
    }
    if record.created_at() == BEGINNING {
        record.create(config.version(), now);
    } else if !record.kind().can_become(&config.kind()) {
        return;
    }
    entry.alias = config.alias.clone().or(entry.alias.take());
    declare(config, record);
    for event_type in &config.event_types {
        record.add_event_type(event_type, now);
    }
    record.coverage.add_aggregates(config.aggregates.as_ref(), now);
    for event_type in &config.dropped_types {
        record.drop_event_type(event_type);
    }
    if let Some(start) = config.start_from() {
        record.set_start(start.resolve(now));
    }
    // The option must not cover a rebuild, during which any instance can restart.
    let accepts_partial_history = config.accept_partial_history
        && !(config.is_projection() && (record.stage() == Stage::Live || record.is_rebuilding()));
    if accepts_partial_history {
        record.join_mid_stream();
    }
    let is_joining = config.join_mid_stream() == Some(true);
    if accepts_partial_history || is_joining {
        record.accept_partial_history();
    }
    record.weaken_policy(Policy {
        is_unordered: !config.is_ordered(),
        accepts_foreign_events: config.accept_foreign_events,
        joined_at: is_joining.then_some(now),
    });
}

pub(crate) fn warn_if_pool_is_small(instance: &Instance, has_effects: bool) {
    /// The default concurrency exceeds the default pool, so it only causes a warning below this many transactions.
    const MIN_SHARE: usize = 4;

    let Instance { name, db, config, quota, .. } = instance;
    let consumer = &**name;
    let max_connections = quota.pool_size();
    let concurrency = config.max_concurrency();
    let consumers = quota.consumers();
    let limit = quota.limit();
    let is_crowded = consumers > 1 && limit < MIN_SHARE && db.get_database_backend() != DbBackend::Sqlite;
    // External calls use no connection, so they can benefit from a higher concurrency.
    if concurrency > limit && !has_effects && (config.concurrency.is_some() || is_crowded) {
        tracing::warn!(
            consumer,
            concurrency,
            limit,
            consumers,
            max_connections,
            needed_connections = quota.pool_size_for(concurrency),
            "`concurrency` would exhaust the connection pool; running fewer handlers until `max_connections` is raised"
        );
    } else if max_connections == 1 && instance.db.get_database_backend() != DbBackend::Sqlite {
        // A single connection is the default on SQLite, which allows only one writer anyway.
        tracing::warn!(consumer, "each handler exhausts the pool of one connection; raise `max_connections`");
    }
}

/// Returns whether `log` has [older events](history::has_older) that a consumer without a start would handle.
///
/// Other events give the start no effect: a catch-up from the beginning passes them without running a handler.
pub(crate) async fn has_older_events(
    config: &Config,
    record: &Record,
    log: &DatabaseConnection,
) -> Result<bool, StoreError> {
    let selects = !config.has_unlisted_types && !config.parks_unknown_types && !record.coverage.handles(ANY_EVENT_TYPE);
    let event_types: BTreeSet<_> = record.coverage.event_types().keys().cloned().collect();
    let event_types = selects.then_some(&event_types);
    history::has_older(log, Scope::All, event_types, record.created_at()).await
}

/// The events from before a consumer's creation in the outbox of its service, which a broker's new queue cannot show.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OlderEvents {
    #[default]
    None,
    /// The consumer must filter out these aggregates, because their next events would follow a gap.
    OfOtherAggregates,
    /// The consumer has no handler for them, but reads their aggregates. It needs either this log or a start, because
    /// it could not tell these events from lost ones otherwise.
    Unhandled,
    /// The consumer needs a start.
    Handled,
}

/// Searches the database of a service, which may have no outbox or grant no access to it.
pub(crate) async fn search_service(instance: &Instance, record: &Record) -> Result<OlderEvents, StoreError> {
    let Instance { db, config, .. } = instance;
    if autocommit::query_one(db, &Dialect::of(db)?.table_exists("outbox_events")).await?.is_none()
        || StoreError::unless_denied(history::has_older(db, Scope::All, None, record.created_at()).await)? != Some(true)
    {
        return Ok(OlderEvents::None);
    }
    if has_older_events(config, record, db).await? {
        return Ok(OlderEvents::Handled);
    }
    // A program that links only the event types does not know their aggregates.
    let Some(sequence_names) = config.aggregates.clone() else { return Ok(OlderEvents::Unhandled) };
    let is_read = history::has_older(db, Scope::Only(&sequence_names), None, record.created_at()).await?;
    Ok(if is_read { OlderEvents::Unhandled } else { OlderEvents::OfOtherAggregates })
}
