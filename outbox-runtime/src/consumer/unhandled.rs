//! Keeps the events for which a consumer has no handler from costing a transaction each.
//!
//! Events of an aggregate that it reads must advance the position, so they are collected into batches. Events of other
//! aggregates are only acknowledged. A newer release may have begun to read them, so they wait until the consumer's
//! record has been read again.

use std::{collections::BTreeSet, future::pending, mem, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep_until};

use super::{
    instance::Instance,
    processor::Processor,
    retry::UNRESPONSIVE_AFTER,
    scheduler::{Scheduler, UnackedDelivery},
    types::{AttemptInfo, Continuity, Outcome},
};
use crate::{
    db::{StoreError, with_timeout},
    event::{Envelope, UNREADABLE_EVENT},
    store::inbox::{record::Record, registry::Entry},
    telemetry::{chain, quiet},
};

/// How long events wait for others to share their transaction, or their read of the record.
const BATCH_DELAY: Duration = Duration::from_millis(100);
const OMIT_DELAY: Duration = Duration::from_secs(1);
const MAX_BATCHED: usize = 256;
const MAX_OMITTED: usize = 4_096;

pub(super) struct Unhandled<'a> {
    processor: &'a Processor,
    record: Record,
    /// Whether deliveries may wait. A broker could withhold later ones meanwhile.
    may_wait: bool,
    batched: Vec<UnackedDelivery>,
    batch_at: Instant,
    omitted: Vec<UnackedDelivery>,
    /// Whether one of `omitted` has a handler, so that later events must not overtake it.
    has_handled: bool,
    check_at: Instant,
    step: Option<BoxFuture<'a, Step>>,
}

pub(super) enum Step {
    /// The record was read after this many of the omitted deliveries had arrived.
    Checked(Box<Record>, usize),
    Done,
}

impl<'a> Unhandled<'a> {
    pub(super) fn new(processor: &'a Processor, record: Record, may_wait: bool) -> Self {
        let (batched, omitted, now) = (Vec::new(), Vec::new(), Instant::now());
        Self {
            processor,
            record,
            may_wait,
            batched,
            batch_at: now,
            omitted,
            has_handled: false,
            check_at: now,
            step: None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.has_handled || self.omitted.len() >= MAX_OMITTED
    }

    pub(super) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    fn is_omitted(&self, event: &Envelope) -> bool {
        let context = &event.context;
        !self.record.reads(context.ordering_key().name) && !context.is_foreign() && event.event_type != UNREADABLE_EVENT
    }

    /// Keeps a delivery, or passes it to the scheduler after the earlier ones of its aggregate.
    pub(super) fn push(&mut self, mut delivery: UnackedDelivery, scheduler: &mut Scheduler) {
        let event = delivery.event();
        if self.is_omitted(&event) {
            if self.omitted.is_empty() {
                self.check_at = Instant::now() + OMIT_DELAY;
            }
            self.has_handled |= self.record.handles(&event.event_type) || self.processor.has_handler(&event);
            return self.omitted.push(delivery);
        }
        delivery.is_ignored = !self.record.handles(&event.event_type) && self.processor.ignores(&event);
        if delivery.is_ignored && self.may_wait && self.batched.len() < MAX_BATCHED {
            if self.batched.is_empty() {
                self.batch_at = Instant::now() + BATCH_DELAY;
            }
            return self.batched.push(delivery);
        }
        let (key, is_full) = (event.context.ordering_key(), delivery.is_ignored);
        for earlier in self.batched.extract_if(.., |other| is_full || other.event().context.ordering_key() == key) {
            scheduler.push_delivery(earlier);
        }
        scheduler.push_delivery(delivery);
    }

    /// Starts the work that is due, or all work if the consumer has stopped reading.
    pub(super) fn advance(&mut self, scheduler: &mut Scheduler, is_reading: bool) {
        let (now, instance) = (Instant::now(), self.processor.instance());
        let must_hurry = !self.may_wait || !is_reading || instance.memory.is_full();
        if must_hurry || self.batch_at <= now {
            self.batched.drain(..).for_each(|delivery| scheduler.push_delivery(delivery));
        }
        if self.is_idle() && !self.omitted.is_empty() && (must_hurry || self.is_full() || self.check_at <= now) {
            let (processor, events) = (self.processor, self.omitted.iter().map(UnackedDelivery::event).collect());
            self.check_at = now + OMIT_DELAY;
            self.step = Some(Box::pin(check(processor, events)));
        }
    }

    /// Waits until [`finish`](Self::finish) or [`advance`](Self::advance) has work. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Step> {
        let batch_at = (!self.batched.is_empty()).then_some(self.batch_at);
        let check_at = (!self.omitted.is_empty() && self.is_idle()).then_some(self.check_at);
        let due_at = batch_at.into_iter().chain(check_at).min();
        tokio::select! {
            step = async { if let Some(step) = &mut self.step { step.await } else { pending().await } } => Some(step),
            () = async { if let Some(at) = due_at { sleep_until(at).await } else { pending().await } } => None,
        }
    }

    pub(super) fn finish(&mut self, step: Step, scheduler: &mut Scheduler, is_reading: bool) {
        self.step = None;
        let Step::Checked(record, count) = step else {
            // Dropping the deliveries ends the retries of a failed check.
            return self.omitted.retain(|_| is_reading);
        };
        (self.record, self.has_handled) = (*record, false);
        let (status, mut acknowledgements) = (&self.processor.instance().status, Vec::new());
        for (index, delivery) in mem::take(&mut self.omitted).into_iter().enumerate() {
            if index < count && self.is_omitted(&delivery.event()) {
                let info = AttemptInfo::new(&delivery.event(), 1);
                status.record(&Outcome::Ignored { info, more_due: false, continuity: Continuity::Next });
                acknowledgements.push(delivery.acknowledge(status));
            } else {
                self.push(delivery, scheduler);
            }
        }
        self.step = Some(Box::pin(async {
            join_all(acknowledgements).await;
            Step::Done
        }));
    }
}

/// Reads the record. If one of `events` has a handler after all, adds its aggregate first.
async fn check(processor: &Processor, events: Vec<std::sync::Arc<Envelope>>) -> Step {
    let instance @ Instance { name, db, store, status, .. } = processor.instance();
    let query = async {
        // A release dates its new types before it commits them. A projection that omitted an event in between would not
        // notice that it needs a rebuild.
        let entry = if instance.config.is_projection {
            store.registry.load_settled(db).await
        } else {
            store.registry.load(db).await
        };
        let record = entry?.record;
        let handled = events.iter().filter(|event| record.handles(&event.event_type) || processor.has_handler(event));
        let names: BTreeSet<_> = handled.map(|event| event.context.ordering_key().name).collect();
        if names.iter().all(|name| record.reads(name)) {
            return Ok::<_, StoreError>(record);
        }
        let add = |entry: &mut Entry| names.iter().for_each(|name| entry.record.add_aggregate(name, entry.now));
        Ok(store.registry.update(db, &add).await?.record)
    };
    match with_timeout(UNRESPONSIVE_AFTER, Box::pin(quiet(query))).await {
        Ok(record) => Step::Checked(Box::new(record), events.len()),
        Err(error) => {
            let error = chain(&error);
            tracing::warn!(consumer = &**name, error, "failed to read the consumer's record; retrying");
            status.record_error(&error);
            let _ = instance.sleep(OMIT_DELAY).await;
            Step::Done
        }
    }
}
