//! An instance without a loop, a heartbeat or a source. Its caller supplies the events and decides their order.

use std::{future::ready, sync::Arc};

use chrono::TimeDelta;
use futures_util::future::{BoxFuture, join};
use sea_orm::DatabaseConnection;
use tokio::sync::Mutex;

use crate::{
    clock,
    consumer::{
        api::builder::ConsumerBuilder,
        base::{
            error::ConsumerError,
            probe::{Faults, Intervention, Observations},
            types::{Abort, Interest, Outcome, PriorAttempt, WorkItem},
        },
        delivery::{bulk, erasure::run_erasure_pass, index::AnyIndex, processor::Processor},
        history::{catch_up, logs::Logs},
        instance::{
            retry::{AfterSetback, Retry},
            shared::Instance,
        },
        lifecycle::{
            rebuild,
            turns::{Findings, Lifecycle, Role, TurnState},
        },
        projection::{halt::Upkeep, progress::find_unhandled},
        scheduling::{filtering, reader::Reader, unhandled::is_filtered},
    },
    db::{ConnectionRef, StoreError},
    event::{BoxError, Envelope},
    store::{
        inbox::{
            record::{RebuildRequest, Record},
            registry::Entry,
            states::Refusal,
        },
        stepping,
    },
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, Subscription},
};

/// The work that the current turn allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Waiting,
    Paused,
    /// Only retries, because the projection had halted when the turn began.
    Halted,
    CatchingUp,
    Live,
}

/// A source that has already subscribed, and delivers nothing.
#[derive(Default)]
pub(crate) struct Subscribed {
    /// `None` for a broker.
    pub(crate) subscription: Option<Subscription>,
    pub(crate) has_backlog: bool,
}

impl Source for Subscribed {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        if let Some(subscription) = &self.subscription {
            let _ = consumer.subscription.set(subscription.clone());
        }
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        Some(Box::pin(ready(Ok(Lag::new(self.has_backlog.into(), false)))))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        Ok(None)
    }

    async fn disconnect(&mut self) {}
}

pub(crate) struct Stepper {
    processor: Arc<Processor>,
    findings: Findings,
    /// The mutex only makes the stepper `Sync`, which a source need not be.
    reader: Mutex<Reader<'static>>,
    kept: TurnState,
    mode: Mode,
    record: Record,
    logs: Logs,
}

impl Stepper {
    /// Runs the startup checks, and replaces any earlier instance.
    pub(crate) async fn start(
        builder: ConsumerBuilder,
        feed: Option<DatabaseConnection>,
    ) -> Result<Self, ConsumerError> {
        let processor = Arc::new(builder.into_processor()?);
        let mut lifecycle = Lifecycle::new(&processor);
        let record = match lifecycle.start(feed).await {
            Ok(entry) => entry.record,
            Err(Abort::Fatal(error)) => return Err(error),
            // Only a shutdown ends the startup otherwise.
            Err(_) => return Err(ConsumerError::SourceClosed),
        };
        let findings = lifecycle.into_findings();
        let Instance { name, db, store, status, .. } = processor.instance();
        stepping::remove_other_instances(db, name, store.heartbeat.id()).await.map_err(ConsumerError::Tables)?;
        // A test service records no shutdown, so the startup takes one from an earlier process for a crash.
        processor.instance().suspects().set_crashed(&[]);
        let reader = Mutex::new(Reader::new(Box::new(Subscribed::default()), status.clone(), db.clone()));
        Ok(Self {
            processor,
            findings,
            reader,
            kept: TurnState::default(),
            mode: Mode::Waiting,
            record,
            logs: Logs::default(),
        })
    }

    pub(crate) fn instance(&self) -> &Instance {
        self.processor.instance()
    }

    pub(crate) fn index(&self) -> Option<Arc<dyn AnyIndex>> {
        self.processor.handlers().index.clone()
    }

    pub(crate) fn mode(&self) -> Mode {
        self.mode
    }

    pub(crate) fn record(&self) -> &Record {
        &self.record
    }

    pub(crate) fn info(&self) -> ConsumerInfo {
        ConsumerInfo { inbox_id: self.findings.inbox_id.clone(), ..ConsumerInfo::new(&*self.instance().name) }
    }

    /// Sets the source. Call this before the first turn.
    pub(crate) fn connect(&mut self, source: Subscribed) {
        self.reader =
            Mutex::new(Reader::new(Box::new(source), self.instance().status.clone(), self.instance().db.clone()));
    }

    /// Acts on the stored record, like a running instance. Returns the events of a catch-up, if one is unfinished.
    pub(crate) async fn begin_turn(&mut self) -> Result<Vec<Arc<Envelope>>, BoxError> {
        let instance @ Instance { db, store, status, .. } = self.processor.instance();
        let lifecycle = Lifecycle::resume(&self.processor, self.findings.clone());
        // These would otherwise wait for real time to pass.
        self.kept.upkeep = Upkeep::default();
        self.kept.refused_until = None;
        let role = lifecycle.prepare(self.reader.get_mut(), &mut self.kept).await?;
        let feed = self.reader.get_mut().log();
        if self.logs.is_empty()
            && let Role::CatchUp(record, _) | Role::Live(record) = &role
        {
            self.logs = Logs::open(instance, record, feed.as_ref()).await?;
        }
        let mut history = Vec::new();
        self.mode = match role {
            _ if status.is_paused() => Mode::Paused,
            Role::CatchUp(record, logs) => {
                history = catch_up::peek(instance, &logs, &record).await?;
                Mode::CatchingUp
            }
            Role::Live(record) => {
                if record.is_projection() && !self.logs.is_empty() {
                    find_unhandled(instance, &self.logs, &record).await?;
                    instance.find_recreated_tables().await?;
                }
                Mode::Live
            }
            Role::Wait(_) if status.current().halted_at.is_none() => Mode::Waiting,
            Role::Wait(_) | Role::Retry(..) => Mode::Halted,
        };
        self.record = store.registry.load(db).await?.record;
        instance.begin_turn(&self.record, self.mode != Mode::Live || feed.is_some());
        Ok(history.into_iter().map(|incoming| incoming.envelope).collect())
    }

    /// Acknowledges the events of the catch-up, which must all have been processed.
    pub(crate) async fn finish_catch_up(&self) -> Result<(), StoreError> {
        let (mut source, reading) = catch_up::start(self.instance(), &self.logs, &self.record);
        let acknowledging = async {
            while let Ok(Some(incoming)) = source.next().await {
                let _ = incoming.acknowledge().await;
            }
        };
        join(reading, acknowledging).await.0
    }

    /// Returns whether this release or an earlier one has a handler for the event, or a newer one may have.
    pub(crate) fn handles(&self, event: &Envelope) -> bool {
        self.record.coverage.handles(&event.event_type)
            || self.processor.interest(event) == Interest::Handled
            || !self.record.wait_at(event).is_over(clock::now())
    }

    /// Returns whether the event needs a transaction. Call [`discover`](Self::discover) first.
    pub(crate) fn reads(&self, event: &Envelope) -> bool {
        (!is_filtered(&self.record, event) || self.record.coverage.is_handled_erasure(event))
            && !self.instance().is_for_another(event)
    }

    /// Begins to read the event's aggregate if that unexpectedly emits a handled or awaited type.
    pub(crate) async fn discover(&mut self, event: &Arc<Envelope>) -> Result<(), BoxError> {
        if !self.reads(event) && self.handles(event) {
            let record = filtering::check(&self.processor, vec![Arc::clone(event)]).await;
            self.record = *record.ok_or("failed to read the consumer's record")?;
        }
        Ok(())
    }

    /// Processes `item` until a transaction commits. A discarded failure results in [`Outcome::Unchanged`].
    pub(crate) async fn process(&self, item: &WorkItem, faults: Faults) -> Result<(Outcome, Observations), BoxError> {
        const MAX_CONTENTIONS: u32 = 16;
        let instance @ Instance { name, db, probe, status, .. } = self.instance();
        let mut prior = PriorAttempt::None;
        let mut retry = Retry::new(instance);
        let mut contentions = 0;
        probe.begin(faults);
        let outcome = loop {
            let next = match self.processor.attempt(item, &mut prior, &mut retry).await {
                Ok(outcome) => break outcome,
                Err(setback) => retry.decide(setback, &mut prior, false).await,
            };
            if matches!(next, Ok(AfterSetback::Attempt)) {
                continue;
            }
            let is_permanent = prior.failed().is_some_and(|failed| failed.failure.is_permanent());
            let error = prior.failed().map(|failed| failed.failure.describe().into_text()).unwrap_or_default();
            // After a fault, the effects closure runs again, as it does after a crash.
            prior = match (next, probe.end_attempt(&error)) {
                (_, Some(Intervention::DiscardedFailure)) => break Outcome::Unchanged,
                (Ok(AfterSetback::Suspend { rejection: Some(error), .. }), _) => return Err(error.into()),
                (Ok(AfterSetback::RecordFailure), fault) if fault.is_none() || is_permanent => prior,
                (Ok(AfterSetback::RecordFailure | AfterSetback::Suspend { .. }), Some(_)) => PriorAttempt::None,
                (Ok(AfterSetback::Suspend { .. }), None) if contentions < MAX_CONTENTIONS => {
                    // The timeout of a cancelled call cannot pass while the clock stands still.
                    contentions += 1;
                    stepping::expire_calls(db, name).await?;
                    PriorAttempt::None
                }
                (Err(Abort::Fatal(error)), _) => return Err(error.into()),
                _ => return Err("another instance or transaction is using its inbox; stop that first".into()),
            };
        };
        status.record(&outcome);
        Ok((outcome, probe.finish()))
    }

    /// Applies the leading events in one transaction, and returns their outcomes.
    pub(crate) async fn process_batch(&self, events: &[Arc<Envelope>], faults: Faults) -> (Vec<Outcome>, Observations) {
        let Instance { probe, status, .. } = self.instance();
        probe.begin(faults);
        loop {
            let outcomes = bulk::process_batch(&self.processor, vec![events.to_vec()])
                .await
                .unwrap_or_default()
                .pop()
                .unwrap_or_default();
            // A handler that ignores the error of a fake commits despite the intervention.
            if probe.end_attempt("").is_none() || !outcomes.is_empty() {
                for outcome in &outcomes {
                    status.record(outcome);
                }
                return (outcomes, probe.finish());
            }
        }
    }

    /// Continues the fill of an index and sends its due documents. Returns how many it has sent.
    pub(crate) fn send_documents(&mut self) -> BoxFuture<'_, Result<usize, StoreError>> {
        Box::pin(async move {
            let Some(sender) = self.processor.sender(&self.record).filter(|_| self.mode == Mode::Live) else {
                return Ok(0);
            };
            self.instance().probe.begin(Faults::default());
            let sent = sender.drain().await?;
            self.instance().probe.finish();
            if self.record.index.fill().is_some() {
                let Instance { db, store, .. } = self.instance();
                self.record = store.registry.load(db).await?.record;
            }
            Ok(sent)
        })
    }

    /// Runs the erasure passes that are due. With `is_drained`, also records that a read model has caught up.
    pub(crate) async fn maintain(&self, is_drained: bool) -> Result<(), StoreError> {
        let instance @ Instance { db, config, store, .. } = self.instance();
        if config.is_projection() {
            // A request for a rebuild needs a running instance, however far the clock has advanced.
            store.heartbeat.renew(&ConnectionRef::pool(db), config.lease).await?;
        }
        if !config.has_version_of(&self.record) {
            return Ok(());
        }
        for marker in store.erasures.due(db).await? {
            run_erasure_pass(instance, marker).await?;
        }
        if is_drained && config.is_read_model() && self.mode == Mode::Live && !self.logs.is_empty() {
            if config.is_index() && (self.record.index.fill().is_some() || store.documents.has_stale(db, None).await?) {
                return Ok(());
            }
            let mut entry = store.registry.load(db).await?;
            // The bound is exclusive, and the applied events have the current time.
            let until = entry.now + TimeDelta::microseconds(1);
            store.registry.advance(db, &mut entry, until).await?;
        }
        Ok(())
    }

    /// Clears a projection, so that its next turn is a catch-up. Keeps its consent to a partial history.
    pub(crate) async fn reset(&self) -> Result<Option<Refusal>, StoreError> {
        let Instance { db, config, store, .. } = self.instance();
        let request = |entry: &mut Entry| {
            let accepts_partial_history = entry.record.accepts_partial_history();
            entry.record.projection.request_rebuild(RebuildRequest {
                accepts_partial_history,
                ..RebuildRequest::new(config.version(), entry.now)
            });
        };
        let mut entry = store.registry.update(db, &request).await?;
        rebuild::run(&self.processor, self.findings.feed.as_ref(), &mut entry, rebuild::Method::ResetOnly).await
    }
}
