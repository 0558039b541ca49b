//! Consumer settings.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{retention::InboxRetention, saga::AnySaga};
use crate::{
    backoff::RetryPolicy,
    event::{
        ANY_EVENT_TYPE, AggregateDescriptor, Envelope, Erased, EventContext, EventDescriptor, FOREIGN_PRODUCER,
        MISSED_HEADER, Payload as _, TENANT_HEADER,
        changes::{CHANGED_EVENT, CHANGED_VERSION, tracked_aggregates},
        emitters,
        job::JOB_AGGREGATE,
        secret,
    },
    store::inbox::{
        record::{PersonalData, Record, covers_type},
        states::{Kind, Order},
        tables::Table,
    },
    transport::StartFrom,
};

const DEFAULT_CONCURRENCY: usize = 16;
pub(crate) const MAX_CONCURRENCY: usize = 65_536;
pub(crate) const MAX_BATCH_SIZE: usize = 256;

pub(crate) type BatchKeyFn = Arc<dyn Fn(&EventContext) -> Option<String> + Send + Sync>;

/// The kind of a reader, with the options that no other kind has.
#[derive(Clone, Debug)]
pub(crate) enum KindConfig {
    Consumer(ConsumerOptions),
    Projection(ProjectionOptions),
    Index { revision: u32 },
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerOptions {
    pub(crate) is_unordered: bool,
    pub(crate) start_from: Option<StartFrom>,
    pub(crate) join_mid_stream: Option<bool>,
    /// Only tests set this.
    pub(crate) quarantines_gaps: bool,
    /// `None` runs them too, because a producer can redact a field before this program declares that.
    pub(crate) effects_for_erased_events: Option<bool>,
    pub(crate) sagas: Vec<Arc<dyn AnySaga>>,
}

#[derive(Clone, Debug)]
pub(crate) struct ProjectionOptions {
    pub(crate) order: Order,
    pub(crate) version: u32,
    pub(crate) tables: Vec<Table>,
    /// The columns of the declared entities.
    #[cfg(feature = "schema-lock")]
    pub(crate) columns: Vec<(Table, String)>,
    pub(crate) has_unmanaged_tables: bool,
    /// An option that prevents an atomic rebuild, and that the other settings do not show.
    pub(crate) atomic_obstacle: Option<&'static str>,
    pub(crate) allows_log_expiry: bool,
    pub(crate) allows_incomplete_rebuild: bool,
}

impl ProjectionOptions {
    pub(crate) fn new(order: Order) -> Self {
        Self {
            order,
            version: 1,
            tables: Vec::new(),
            #[cfg(feature = "schema-lock")]
            columns: Vec::new(),
            has_unmanaged_tables: false,
            atomic_obstacle: None,
            allows_log_expiry: false,
            allows_incomplete_rebuild: false,
        }
    }
}

/// The settings of a reader, documented on its builder methods.
#[derive(derive_more::Debug)]
#[allow(clippy::struct_excessive_bools, reason = "the options are independent")]
pub(crate) struct Config {
    pub(crate) kind: KindConfig,
    pub(crate) has_middleware: bool,
    /// Whether the consumer uses the database and transport of a service.
    pub(crate) is_in_service: bool,
    /// The current name of a renamed consumer.
    pub(crate) alias: Option<String>,
    pub(crate) logs: Vec<DatabaseConnection>,
    pub(crate) lease: Duration,
    /// The types of all handlers, effects and sagas. Set at startup.
    pub(crate) event_types: BTreeSet<&'static str>,
    /// Whether a manual `EventSet` lists no types, so that it may accept any event. Set at startup.
    pub(crate) has_unlisted_types: bool,
    /// The types that only sagas read. Set at startup.
    pub(crate) saga_only_types: BTreeSet<&'static str>,
    pub(crate) stores_no_personal_data: bool,
    pub(crate) dropped_types: BTreeSet<String>,
    /// The sequence names that this release reads, or `None` for all. Completed at startup.
    pub(crate) aggregates: Option<BTreeSet<String>>,
    /// Cancelled once all sources of the consumer's service have connected.
    pub(crate) peers_connected: Option<CancellationToken>,
    /// Tells the consumer's service which secrets it may now be able to clear.
    pub(crate) secret_hints: Option<broadcast::Sender<Uuid>>,
    pub(crate) retries: RetryPolicy,
    /// Only tests change this.
    pub(crate) upgrade_retry_interval: Duration,
    pub(crate) parks_unknown_types: bool,
    pub(crate) skips_older_versions: bool,
    pub(crate) accept_foreign_events: bool,
    /// `None` accepts every producer.
    pub(crate) accepted_producers: Option<Vec<String>>,
    pub(crate) accept_partial_history: bool,
    pub(crate) concurrency: Option<usize>,
    pub(crate) rate_limit: Option<u32>,
    pub(crate) handler_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) max_buffer_bytes: usize,
    /// `None` until it is set or a batch handler is added.
    pub(crate) batch_size: Option<usize>,
    #[debug(skip)]
    pub(crate) batch_key: Option<BatchKeyFn>,
    pub(crate) retention: InboxRetention,
}

impl Config {
    /// Returns the defaults of a projection.
    pub(crate) fn for_projection(order: Order) -> Self {
        Self { kind: KindConfig::Projection(ProjectionOptions::new(order)), ..Self::default() }
    }

    /// Returns the kind as the reader's record stores it.
    pub(crate) fn kind(&self) -> Kind {
        match &self.kind {
            KindConfig::Consumer(_) => Kind::Consumer,
            KindConfig::Projection(options) => Kind::Projection { order: options.order },
            KindConfig::Index { .. } => Kind::Index,
        }
    }

    fn consumer(&self) -> Option<&ConsumerOptions> {
        if let KindConfig::Consumer(options) = &self.kind { Some(options) } else { None }
    }

    fn projection(&self) -> Option<&ProjectionOptions> {
        if let KindConfig::Projection(options) = &self.kind { Some(options) } else { None }
    }

    /// Changes the options of a projection. Does nothing for another kind.
    pub(crate) fn edit_projection(&mut self, edit: impl FnOnce(&mut ProjectionOptions)) {
        if let KindConfig::Projection(options) = &mut self.kind {
            edit(options);
        }
    }

    pub(crate) fn is_projection(&self) -> bool {
        self.projection().is_some()
    }

    pub(crate) fn is_index(&self) -> bool {
        matches!(self.kind, KindConfig::Index { .. })
    }

    /// See [`Record::is_read_model`].
    pub(crate) fn is_read_model(&self) -> bool {
        self.consumer().is_none()
    }

    /// Returns the version of a projection, or 1 for another kind.
    pub(crate) fn version(&self) -> u32 {
        self.projection().map_or(1, |options| options.version)
    }

    /// Returns the revision of an index, or 1 for another kind.
    pub(crate) fn revision(&self) -> u32 {
        if let KindConfig::Index { revision } = self.kind { revision } else { 1 }
    }

    pub(crate) fn tables(&self) -> &[Table] {
        self.projection().map_or(&[], |options| &options.tables)
    }

    pub(crate) fn has_unmanaged_tables(&self) -> bool {
        self.projection().is_some_and(|options| options.has_unmanaged_tables)
    }

    pub(crate) fn sagas(&self) -> &[Arc<dyn AnySaga>] {
        self.consumer().map_or(&[], |options| &options.sagas)
    }

    pub(crate) fn start_from(&self) -> Option<StartFrom> {
        match &self.kind {
            KindConfig::Consumer(options) => options.start_from,
            KindConfig::Projection(_) => Some(StartFrom::Beginning),
            KindConfig::Index { .. } => Some(StartFrom::Now),
        }
    }

    pub(crate) fn join_mid_stream(&self) -> Option<bool> {
        self.consumer()?.join_mid_stream
    }

    pub(crate) fn quarantines_gaps(&self) -> bool {
        self.consumer().is_some_and(|options| options.quarantines_gaps)
    }

    /// Returns `false` if another version owns the projection's tables. An instance then writes only its heartbeat.
    pub(crate) fn has_version_of(&self, record: &Record) -> bool {
        !self.is_projection() || !record.is_projection() || self.version() == record.projection.version()
    }

    pub(crate) fn max_concurrency(&self) -> usize {
        self.concurrency.unwrap_or(if self.is_read_model() { 1 } else { DEFAULT_CONCURRENCY })
    }

    /// Returns whether one instance applies all events, in the order in which it receives them.
    pub(crate) fn is_serial(&self) -> bool {
        self.is_projection() && self.max_concurrency() == 1
    }

    /// Returns whether only the holder of the lease takes live events.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.is_serial() || self.is_index()
    }

    /// Returns whether a failure halts all later events, so that the tables reflect a prefix of the feed.
    pub(crate) fn keeps_feed_order(&self) -> bool {
        self.projection().is_some_and(|options| options.order == Order::Feed)
    }

    /// Returns whether only a permanent error quarantines an event.
    pub(crate) fn retries_forever(&self) -> bool {
        self.keeps_feed_order() || self.is_index()
    }

    /// Returns whether a starting instance makes an extra attempt for each failing event.
    ///
    /// A halted projection has its own attempt for each instance. An unordered consumer that lists its delays has
    /// usually published them, for example to the receivers of its webhooks, and its failing events delay no others.
    pub(crate) fn retries_at_startup(&self) -> bool {
        let keeps_schedule = self.consumer().is_some_and(|options| options.is_unordered) && self.retries.lists_delays();
        !self.keeps_feed_order() && !keeps_schedule
    }

    /// Returns whether its logs must keep their events for a rebuild.
    pub(crate) fn keeps_log(&self) -> bool {
        self.projection().is_some_and(|options| !options.allows_log_expiry)
    }

    pub(crate) fn joins_mid_stream(&self, record: &Record) -> bool {
        self.join_mid_stream().unwrap_or(record.joins_mid_stream())
    }

    /// Returns whether this release handles the type, or has dropped it explicitly.
    pub(crate) fn knows_event_type(&self, name: &str) -> bool {
        self.event_types.contains(name)
            || (self.event_types.contains(ANY_EVENT_TYPE) && covers_type(ANY_EVENT_TYPE, name))
            || self.dropped_types.contains(name)
    }

    /// Returns the sequence names of the listed aggregates and of those that emit a handled type, or `None` if a type
    /// could belong to any. [`Erased`] adds no aggregate, because a consumer that handles it never filters it out.
    pub(crate) fn resolve_aggregates(&self) -> Option<BTreeSet<String>> {
        let types = self.event_types.iter().filter(|name| **name != Erased::TYPE);
        let emitters: Vec<_> = types.map(|name| emitters(name)).collect();
        let is_unknown = self.event_types.is_empty()
            || (emitters.is_empty() && self.has_unlisted_types)
            || emitters.iter().any(Vec::is_empty);
        if self.parks_unknown_types || (is_unknown && self.aggregates.is_none()) {
            return None;
        }
        let mut names = self.aggregates.clone().unwrap_or_default();
        let is_read = |name: &str| names.contains(name) || emitters.iter().flatten().any(|other| *other == name);
        let linked: Vec<_> = AggregateDescriptor::all().filter(|aggregate| is_read(aggregate.name)).collect();
        names.extend(linked.iter().map(|aggregate| aggregate.sequence_name.to_owned()));
        Some(names)
    }

    /// Returns a hash that differs between releases that can apply different events. A needless difference costs one
    /// more attempt of each event that waits for an upgrade.
    pub(crate) fn release(&self, set_names: &[&str]) -> i64 {
        let declared = inventory::iter::<EventDescriptor>().map(|event| (event.event_type, event.latest_version));
        let changed = tracked_aggregates().map(|_| (CHANGED_EVENT, CHANGED_VERSION));
        let versions: BTreeSet<_> = declared.chain(changed).collect();
        let abilities =
            (set_names, versions, &self.event_types, &self.dropped_types, self.sagas(), self.parks_unknown_types);
        (xxh3_64(format!("{abilities:?}").as_bytes()) >> 1).cast_signed()
    }

    /// Returns whether a newer occurrence makes the event unnecessary for all application code that would receive it.
    pub(crate) fn needs_only_last(&self, event: &Envelope) -> bool {
        let event_type = event.event_type.as_str();
        event.context.headers.contains_key(MISSED_HEADER)
            && !self.is_read_model()
            && self.event_types.contains(event_type)
            && !self.event_types.contains(ANY_EVENT_TYPE)
            && !self.has_unlisted_types
            && !self.sagas().iter().any(|saga| saga.event_types().contains(&event_type))
    }

    /// Returns whether the event must neither run effects nor start a saga.
    pub(crate) fn omits_effects(&self, event: &Envelope) -> bool {
        // An erasure clears a secret too, and no call should be made without it.
        let needs_secret = || !self.hides_secrets(event) && (secret::is_secret(event) || secret::is_cleared(event));
        event.is_erased() && (self.effects_for_erased_events() == Some(false) || needs_secret())
    }

    /// Returns whether application code gets the event without its secrets. A read model must be the same after a
    /// rebuild, and a handler of every type was not written for secrets.
    pub(crate) fn hides_secrets(&self, event: &Envelope) -> bool {
        self.is_read_model()
            || (self.event_types.contains(ANY_EVENT_TYPE) && !self.event_types.contains(event.event_type.as_str()))
    }

    /// Returns whether application code would have received a secret that has been cleared.
    pub(crate) fn lacks_secret(&self, event: &Envelope) -> bool {
        secret::has_lost_secret(&event.context.headers) && !self.hides_secrets(event) && !event.is_erased()
    }

    /// Reports that a delivery has been applied or parked, if it has secrets.
    pub(crate) fn report_secret(&self, event: &Envelope) {
        if let Some(hints) = self.secret_hints.as_ref().filter(|_| secret::is_secret(event)) {
            // This fails only if the service has stopped.
            let _ = hints.send(event.context.event_id);
        }
    }

    /// Returns `None` if the consumer has not chosen.
    pub(crate) fn effects_for_erased_events(&self) -> Option<bool> {
        self.consumer()?.effects_for_erased_events
    }

    /// Returns this release's declaration for the record. A saga is exempt, because the library erases its buffer, and
    /// each instance has an erasure of its own.
    pub(crate) fn personal_data(&self) -> PersonalData {
        if self.stores_no_personal_data {
            PersonalData::new(&self.event_types, false)
        } else {
            PersonalData::new(&self.saga_only_types, self.has_unlisted_types)
        }
    }

    pub(crate) fn is_ordered(&self) -> bool {
        match &self.kind {
            KindConfig::Consumer(options) => !options.is_unordered,
            KindConfig::Projection(_) => true,
            KindConfig::Index { .. } => false,
        }
    }

    /// Returns whether it is a projection that batches without a `batch_size`, if its tables and handlers allow that.
    pub(crate) fn batches_by_default(&self) -> bool {
        self.keeps_feed_order() && self.batch_size.is_none() && self.batching_obstacle().is_none()
    }

    /// Describes the option that prevents the default batches of a projection in the feed's order.
    pub(crate) fn batching_obstacle(&self) -> Option<&'static str> {
        if !self.keeps_feed_order() || self.batch_size.is_some() {
            None
        } else if self.has_middleware {
            Some("it has middleware")
        } else if self.has_unmanaged_tables() {
            Some("it has unmanaged tables")
        } else {
            self.rate_limit.map(|_| "it has a rate limit")
        }
    }

    /// Describes the option that keeps a projection from being rebuilt in one transaction.
    pub(crate) fn atomic_obstacle(&self) -> Option<&'static str> {
        if !self.keeps_feed_order() {
            Some("it has `order_by_aggregate`")
        } else if self.batch_size.is_some() {
            Some("it has a `batch_size` or a batch handler")
        } else {
            self.batching_obstacle().or(self.projection()?.atomic_obstacle)
        }
    }

    pub(crate) fn allows_incomplete_rebuild(&self) -> bool {
        self.projection().is_some_and(|options| options.allows_incomplete_rebuild)
    }

    /// Adds the tenant to the batch key, because a handler may select it for the whole transaction. Events without a
    /// tenant share a key. Called at startup.
    ///
    /// An application that sets both a size and a key has chosen its batches, and an index runs no handlers in them.
    pub(crate) fn separate_tenants(&mut self) {
        if self.max_batch_size() == 1 || self.is_index() || (self.batch_size.is_some() && self.batch_key.is_some()) {
            return;
        }
        let custom = self.batch_key.take();
        self.batch_key = Some(Arc::new(move |event: &EventContext| {
            let key = custom.as_ref().map_or(Some(String::new()), |key_of| key_of(event))?;
            Some(format!("{:?}{key}", event.headers.get(TENANT_HEADER)))
        }));
    }

    /// Returns the configured or default batch size, or 1 if another option disables batching.
    pub(crate) fn max_batch_size(&self) -> usize {
        if self.batches_by_default() {
            return MAX_BATCH_SIZE;
        }
        if (self.is_ordered() || self.is_index()) && self.rate_limit.is_none() {
            self.batch_size.unwrap_or(1)
        } else {
            1
        }
    }

    /// Returns the number of queued tasks and suspended jobs at which reading pauses. Reading ahead keeps a busy
    /// aggregate from delaying the others, and lets the next batches fill while others run.
    pub(crate) fn read_ahead(&self) -> usize {
        if self.aggregates.as_ref().is_some_and(|names| names.contains(JOB_AGGREGATE)) {
            // The occurrences of a job queue up during a run, which may take many of its periods.
            return 1 << 17;
        }
        if self.max_batch_size() > 1 { 4 * MAX_BATCH_SIZE } else { 256 }
    }

    /// Returns whether the events of a producer may reach the handlers. Foreign events have their own option.
    pub(crate) fn accepts_producer(&self, id: &str) -> bool {
        self.accepted_producers.as_ref().is_none_or(|ids| id == FOREIGN_PRODUCER || ids.iter().any(|own| own == id))
    }

    /// Returns whether the events with this ordering key are applied in sequence. Foreign events have none.
    pub(crate) fn is_key_ordered(&self, key: &str) -> bool {
        self.is_ordered() && key.split('/').next() != Some(FOREIGN_PRODUCER)
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            kind: KindConfig::Consumer(ConsumerOptions::default()),
            has_middleware: false,
            is_in_service: false,
            alias: None,
            logs: Vec::new(),
            lease: Duration::from_secs(10),
            event_types: BTreeSet::new(),
            has_unlisted_types: false,
            saga_only_types: BTreeSet::new(),
            stores_no_personal_data: false,
            dropped_types: BTreeSet::new(),
            aggregates: None,
            peers_connected: None,
            secret_hints: None,
            retries: RetryPolicy::default(),
            upgrade_retry_interval: Duration::from_mins(1),
            parks_unknown_types: false,
            skips_older_versions: false,
            accept_foreign_events: false,
            accepted_producers: None,
            accept_partial_history: false,
            concurrency: None,
            rate_limit: None,
            handler_timeout: Duration::from_secs(30),
            shutdown_timeout: Duration::from_secs(30),
            max_buffer_bytes: 64 * 1024 * 1024,
            batch_size: None,
            batch_key: None,
            retention: InboxRetention::default(),
        }
    }
}
