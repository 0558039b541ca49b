//! One consumer or projection of a test, with its queued and parked events.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use uuid::Uuid;

use super::{
    error::TestError,
    problem::{Problem, ProblemKind},
    queue::{Message, Queue},
    recorder::Recorder,
    schedule::{Candidate, Schedule},
};
use crate::{
    clock,
    consumer::{
        base::{
            probe::{Faults, has_failed_call},
            sent::{self, Copies},
            types::{Outcome, WorkItem},
        },
        instance::shared::Instance,
        stepping::stepper::{Mode, Stepper},
    },
    db::{
        ConnectionRef, StoreError,
        reads::{self, UsedTables},
    },
    event::{BoxError, Envelope},
    store::{
        inbox::ParkReason,
        stepping::{self, Deadline, Parked},
    },
};

/// A policy that allows more attempts than this is treated as unlimited.
const MAX_EXACT_ATTEMPTS: u32 = 100;

/// A subscription to the feed of the outbox with this index.
#[derive(Clone, Copy)]
pub(super) struct Feed {
    pub(super) outbox: usize,
    pub(super) subscription: i64,
}

pub(super) enum Work {
    /// The queued event with this index.
    Deliver(usize),
    Retry(Parked),
    /// A retry before its due time, which leaves no record if it fails.
    RetryEarly(Parked),
}

pub(super) struct Worker {
    stepper: Stepper,
    /// `None` on the broker.
    feed: Option<Feed>,
    live: Queue,
    history: Queue,
    parked: Vec<Parked>,
    /// The documents that an index has postponed, or sends again after an erasure.
    documents: Vec<Deadline>,
    /// When each retry last changed nothing. Without a backoff, it would otherwise be repeated forever.
    retried_at: HashMap<Uuid, DateTime<Utc>>,
    /// The recorder's progress at each failure that another event may resolve.
    failed_at: HashMap<Uuid, u64>,
    /// The tables that the handlers of a projection have used.
    used_tables: UsedTables,
    /// The last state that an index has sent of each document.
    sent: Copies,
    /// Whether the current call withholds all its work.
    pub(super) is_late: bool,
}

impl Worker {
    pub(super) fn new(stepper: Stepper, feed: Option<Feed>) -> Self {
        Self {
            stepper,
            feed,
            live: Queue::default(),
            history: Queue::default(),
            parked: Vec::new(),
            documents: Vec::new(),
            retried_at: HashMap::new(),
            failed_at: HashMap::new(),
            used_tables: UsedTables::default(),
            sent: Copies::new(),
            is_late: false,
        }
    }

    pub(super) fn stepper(&self) -> &Stepper {
        &self.stepper
    }

    pub(super) fn instance(&self) -> &Instance {
        self.stepper.instance()
    }

    pub(super) fn name(&self) -> &str {
        let Instance { name, config, .. } = self.instance();
        config.alias.as_deref().unwrap_or(name)
    }

    pub(super) fn feed(&self) -> Option<Feed> {
        self.feed
    }

    /// Returns the position of the first event of the feed that is still queued.
    pub(super) fn position(&self) -> Option<i64> {
        self.live.get(0)?.position
    }

    pub(super) fn used_tables(&self) -> &UsedTables {
        &self.used_tables
    }

    pub(super) fn sent(&self) -> &Copies {
        &self.sent
    }

    /// Returns whether the event is queued, or may be parked or part of a catch-up.
    pub(super) fn may_await(&self, event_id: Uuid) -> bool {
        self.live.contains(event_id) || !self.parked.is_empty() || !self.history.is_empty()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.stepper.mode() == Mode::Live && self.live.is_empty() && self.parked.is_empty()
    }

    /// Queues a message from the feed of this outbox, or from the broker, if the consumer subscribes to it.
    pub(super) fn offer(&mut self, outbox: Option<usize>, message: &Message, recorder: &mut Recorder) {
        if self.feed.map(|feed| feed.outbox) == outbox && (outbox.is_some() || self.is_routed(&message.event)) {
            self.live.push(message.clone(), recorder);
        }
    }

    /// Returns the queues of the events that the consumer has yet to read from a log. With `relay_is_late`, this
    /// includes the events that it receives through the broker.
    pub(super) fn unread(&mut self, relay_is_late: bool) -> Vec<&mut Queue> {
        let mut queues = vec![&mut self.history];
        if relay_is_late || self.feed.is_some() {
            queues.push(&mut self.live);
        }
        queues
    }

    /// Approximates the topic filters of the real source, which are unknown.
    fn is_routed(&self, event: &Envelope) -> bool {
        let config = &self.instance().config;
        if event.context.is_foreign() {
            return self.stepper.handles(event);
        }
        config.is_in_service || config.accepts_producer(&event.context.producer_id)
    }

    /// Reads the consumer's stored state, which the test may have changed.
    pub(super) async fn begin_turn(&mut self, recorder: &mut Recorder) -> Result<(), TestError> {
        let result = self.stepper.begin_turn().await;
        let events = result.map_err(|source| self.failure(source))?;
        let messages = events.into_iter().map(|event| Message { event, position: None }).collect();
        self.history = Queue::default();
        for message in unprocessed(self.stepper.instance(), messages).await? {
            self.history.push(message, recorder);
        }
        self.retried_at.clear();
        Ok(self.load_parked().await?)
    }

    /// Begins the next turn if a halt or a catch-up has ended.
    pub(super) async fn update_turn(&mut self, recorder: &mut Recorder) -> Result<(), TestError> {
        if self.stepper.mode() == Mode::Halted && !self.has_halted() {
            self.begin_turn(recorder).await?;
        }
        if self.stepper.mode() == Mode::CatchingUp && self.history.is_empty() && !self.has_halted() {
            self.stepper.finish_catch_up().await?;
            self.begin_turn(recorder).await?;
        }
        Ok(())
    }

    fn candidates(&self, index: usize, reorders: bool) -> Vec<Candidate<'_>> {
        let config = &self.instance().config;
        match self.stepper.mode() {
            _ if self.has_halted() || (config.keeps_feed_order() && self.due_retries().next().is_some()) => Vec::new(),
            Mode::Live => self.live.candidates(index, config, reorders),
            Mode::CatchingUp => self.history.candidates(index, config, reorders),
            Mode::Waiting | Mode::Paused | Mode::Halted => Vec::new(),
        }
    }

    /// Returns the parked events that have a retry time, unless the consumer takes no work.
    pub(super) fn retries(&self) -> impl Iterator<Item = &Parked> {
        let is_working = !matches!(self.stepper.mode(), Mode::Waiting | Mode::Paused);
        self.parked.iter().filter(move |row| is_working && row.retry_at.is_some())
    }

    fn due_retries(&self) -> impl Iterator<Item = &Parked> {
        let now = clock::now();
        self.retries().filter(move |row| row.retry_at <= Some(now) && self.retried_at.get(&row.event_id) != Some(&now))
    }

    /// Returns whether another event may have removed the cause of a failure.
    fn may_succeed(&self, row: &Parked, progress: u64) -> bool {
        self.failed_at.get(&row.event_id).is_some_and(|before| *before < progress)
    }

    pub(super) fn retries_forever(&self, row: &Parked) -> bool {
        reason_of(row) != ParkReason::Failing
            || self.instance().config.retries_forever()
            || row.attempt_count >= MAX_EXACT_ATTEMPTS
    }

    pub(super) async fn run(
        &mut self,
        work: Work,
        schedule: &mut Schedule,
        recorder: &mut Recorder,
    ) -> Result<(), TestError> {
        if !self.instance().config.is_projection() {
            return self.perform(work, schedule, recorder).await;
        }
        let (result, used) = reads::observe(self.perform(work, schedule, recorder)).await;
        self.used_tables.read.extend(used.read);
        self.used_tables.written.extend(used.written);
        result
    }

    fn perform<'a>(
        &'a mut self,
        work: Work,
        schedule: &'a mut Schedule,
        recorder: &'a mut Recorder,
    ) -> BoxFuture<'a, Result<(), TestError>> {
        Box::pin(async move {
            let result = match work {
                Work::Deliver(index) => self.deliver(index, schedule, recorder).await,
                Work::Retry(row) => self.retry(&row, schedule.faults(), recorder).await,
                Work::RetryEarly(row) => self.retry_early(&row, schedule.faults(), recorder).await,
            };
            result.map_err(|source| self.failure(source))
        })
    }

    async fn deliver(
        &mut self,
        index: usize,
        schedule: &mut Schedule,
        recorder: &mut Recorder,
    ) -> Result<(), BoxError> {
        let Some(Message { event, .. }) = self.queue().0.get(index).cloned() else { return Ok(()) };
        self.stepper.discover(&event).await?;
        let batched = self.deliver_batch(index, schedule, recorder).await;
        if batched == 0 && self.stepper.reads(&event) {
            let item = WorkItem::Delivery(Arc::clone(&event));
            let outcome = self.process(&item, schedule.faults(), recorder).await?;
            if self.instance().is_supersedable(&event) {
                // It may have made an occurrence due that was retried at this very time.
                self.retried_at.clear();
            }
            if matches!(outcome, Outcome::Applied { .. }) && schedule.duplicates() {
                let label = recorder.label(&event);
                recorder.note(format!("  fault: {} received {label} again", self.name()));
                self.process(&item, Faults::default(), recorder).await?;
            }
        }
        self.queue().0.remove(index, batched.max(1));
        Ok(())
    }

    /// Returns the number of events that it has applied.
    async fn deliver_batch(&mut self, index: usize, schedule: &mut Schedule, recorder: &mut Recorder) -> usize {
        let (queue, stepper) = self.queue();
        let config = &stepper.instance().config;
        // Only the rebuild uses default batches, so that its comparison finds a handler that depends on them.
        let limit = if config.batches_by_default() && !schedule.is_rebuild() { 1 } else { config.max_batch_size() };
        queue.remove_unread(index, limit, |event| stepper.reads(event), |event| stepper.handles(event));
        let events = queue.batch(index, schedule.batch_size(limit), config, |event| stepper.reads(event));
        if events.len() < 2 {
            return 0;
        }
        let (outcomes, observations) = stepper.process_batch(&events, schedule.faults()).await;
        recorder.record_observations(self.name(), observations);
        for outcome in &outcomes {
            recorder.record_outcome(self.name(), outcome);
        }
        outcomes.len()
    }

    async fn retry(&mut self, row: &Parked, faults: Faults, recorder: &mut Recorder) -> Result<(), BoxError> {
        let item = WorkItem::Parked(row.ordering_key.clone());
        match self.process(&item, faults, recorder).await? {
            Outcome::Parked { reason: ParkReason::Failing, .. } if !self.retries_forever(row) => {}
            Outcome::Parked { .. } | Outcome::Unchanged => {
                self.retried_at.insert(row.event_id, clock::now());
            }
            _ => self.retried_at.clear(),
        }
        Ok(())
    }

    async fn retry_early(&mut self, row: &Parked, faults: Faults, recorder: &mut Recorder) -> Result<(), BoxError> {
        self.failed_at.insert(row.event_id, recorder.progress());
        self.set_retry_time(row, clock::now()).await?;
        let item = WorkItem::Parked(row.ordering_key.clone());
        let outcome = self.process(&item, Faults { discards_failure: true, ..faults }, recorder).await?;
        if let (Outcome::Unchanged, Some(time)) = (outcome, row.retry_at) {
            self.set_retry_time(row, time).await?;
            self.load_parked().await?;
        }
        Ok(())
    }

    async fn set_retry_time(&self, row: &Parked, time: DateTime<Utc>) -> Result<(), StoreError> {
        let Instance { name, db, .. } = self.instance();
        stepping::set_retry_time(db, name, row.event_id, time).await
    }

    async fn process(&mut self, item: &WorkItem, faults: Faults, recorder: &mut Recorder) -> Result<Outcome, BoxError> {
        let (outcome, observations) = self.stepper.process(item, faults).await?;
        if let Outcome::Parked { info, .. } = &outcome {
            // An early retry of a failed call would make the number of calls depend on the seed.
            if outcome.has_failed() && !has_failed_call(&observations) {
                self.failed_at.insert(info.event_id, recorder.progress());
            } else {
                self.failed_at.remove(&info.event_id);
            }
        }
        recorder.record_observations(self.name(), observations);
        recorder.record_outcome(self.name(), &outcome);
        if outcome.leaves_parked() || !self.parked.is_empty() {
            self.load_parked().await?;
        }
        Ok(outcome)
    }

    /// Sends the due documents of an index. Returns whether it has sent any.
    pub(super) async fn send_documents(&mut self, recorder: &mut Recorder) -> Result<bool, StoreError> {
        if self.is_late || !self.instance().config.is_index() {
            return Ok(false);
        }
        let (result, copies) = sent::observe(self.stepper.send_documents()).await;
        self.sent.extend(copies);
        let sent = result?;
        let Instance { name, db, .. } = self.stepper.instance();
        self.documents = stepping::documents(db, name).await?;
        if sent > 0 {
            recorder.note(format!("{} sent {sent} document{}", self.name(), if sent == 1 { "" } else { "s" }));
        }
        Ok(sent > 0)
    }

    pub(super) fn documents(&self) -> &[Deadline] {
        &self.documents
    }

    /// Returns the next time at which a parked event or a failed document is retried.
    pub(super) fn next_retry(&self) -> Option<DateTime<Utc>> {
        let documents = self.documents.iter().filter(|row| row.last_error.is_some()).filter_map(|row| row.due_at);
        self.retries().filter_map(|row| row.retry_at).chain(documents).filter(|time| *time > clock::now()).min()
    }

    /// Moves the retries closer, as if `delta` had passed.
    pub(super) async fn hasten_retries(&mut self, delta: TimeDelta) -> Result<(), StoreError> {
        let Instance { name, db, .. } = self.instance();
        for row in &self.parked {
            if let Some(time) = row.retry_at {
                self.set_retry_time(row, time - delta).await?;
            }
        }
        for row in &self.documents {
            if let Some(time) = row.due_at
                && row.last_error.is_some()
            {
                stepping::set_document_time(db, name, &row.subject, time - delta).await?;
            }
        }
        self.retried_at.clear();
        self.load_parked().await
    }

    /// Returns the queue of the current turn.
    fn queue(&mut self) -> (&mut Queue, &Stepper) {
        let queue = if self.stepper.mode() == Mode::CatchingUp { &mut self.history } else { &mut self.live };
        (queue, &self.stepper)
    }

    async fn load_parked(&mut self) -> Result<(), StoreError> {
        let Instance { name, db, store, .. } = self.stepper.instance();
        self.parked = stepping::parked(db, name).await?;
        let started_at = store.parked.started_at();
        for row in &mut self.parked {
            if reason_of(row) == ParkReason::Failing && row.changed_at < started_at {
                row.retry_at = Some(started_at);
            }
        }
        Ok(())
    }

    fn has_halted(&self) -> bool {
        self.instance().config.keeps_feed_order() && self.parked.iter().any(|row| reason_of(row).is_own_problem())
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let record = self.stepper.record();
        let mut found = Vec::new();
        if self.stepper.mode() == Mode::Waiting {
            let reason = self
                .instance()
                .version_problem(record)
                .or_else(|| record.wait_reason(true))
                .unwrap_or_else(|| "another instance has its lease".to_owned());
            found.push((ProblemKind::Waiting, reason));
        }
        found.extend(
            record.projection.rebuild_reasons().iter().map(|reason| (ProblemKind::NeedsRebuild, reason.to_string())),
        );
        if let Some(error) = record.index.fill().and_then(|fill| fill.error.as_ref()) {
            found.push((ProblemKind::Failing, format!("`ids`: {error}")));
        }
        for Deadline { subject, last_error, .. } in &self.documents {
            found.extend(last_error.iter().map(|error| (ProblemKind::Failing, format!("document {subject}: {error}"))));
        }
        for row in &self.parked {
            let kind = match reason_of(row) {
                ParkReason::BehindParked => continue,
                _ if self.has_halted() => ProblemKind::Halted,
                ParkReason::Failing | ParkReason::Unavailable => ProblemKind::Failing,
                ParkReason::Quarantined => ProblemKind::Quarantined,
                ParkReason::Gap | ParkReason::NewerVersion | ParkReason::SequenceConflict => ProblemKind::Parked,
            };
            let event_type = row.event_type.as_deref().unwrap_or("event");
            let error = row.last_error.as_deref().unwrap_or(match reason_of(row) {
                ParkReason::Gap => "gap; replay the earlier events, or set `join_mid_stream` if it needs none of them",
                _ => row.reason.as_str(),
            });
            found.push((kind, format!("{event_type} ({} {}): {error}", row.aggregate_type, row.aggregate_id)));
        }
        found.into_iter().map(|(kind, message)| Problem { name: self.name().to_owned(), kind, message }).collect()
    }

    fn failure(&self, source: BoxError) -> TestError {
        let context = format!("failed to run consumer `{}`", self.name());
        TestError::Other(anyhow::Error::from_boxed(source).context(context))
    }
}

fn reason_of(row: &Parked) -> ParkReason {
    row.reason.parse().unwrap_or(ParkReason::Quarantined)
}

/// Removes the events that the consumer has processed or parked.
pub(super) async fn unprocessed(instance: &Instance, mut messages: Vec<Message>) -> Result<Vec<Message>, StoreError> {
    let ids: Vec<_> = messages.iter().map(|message| message.event.context.event_id).collect();
    let pool = ConnectionRef::pool(&instance.db);
    let known = if ids.is_empty() { HashSet::new() } else { instance.store.parked.find_known(&pool, &ids).await? };
    messages.retain(|message| !known.contains(&message.event.context.event_id));
    Ok(messages)
}

/// Chooses a delivery of the selected workers, or else a due retry, or else an early one.
pub(super) fn next_work<'a>(
    workers: &'a mut [Worker],
    is_selected: fn(&Worker) -> bool,
    schedule: &mut Schedule,
    recorder: &Recorder,
) -> Option<(&'a mut Worker, Work)> {
    let mut deliveries = Vec::new();
    let mut due = Vec::new();
    let mut early = Vec::new();
    for (index, worker) in workers.iter().enumerate().filter(|(_, worker)| is_selected(worker)) {
        deliveries.extend(worker.candidates(index, schedule.reorders()));
        due.extend(worker.due_retries().map(|row| (index, row)));
        early.extend(
            worker.retries().filter(|row| worker.may_succeed(row, recorder.progress())).map(|row| (index, row)),
        );
    }
    if workers.iter().any(|worker| worker.is_late) {
        // A handler may depend on the late reader, and would use up its attempts while it waits.
        due.retain(|(_, row)| row.attempt_count == 0);
    }
    let order = |(_, row): &(usize, &Parked)| (row.attempt_count, recorder.find(row.event_id));
    let (index, work) = if let Some((index, place)) = schedule.choose(&deliveries) {
        (index, Work::Deliver(place))
    } else if let Some((index, row)) = due.into_iter().min_by_key(order) {
        (index, Work::Retry(row.clone()))
    } else {
        let (index, row) = early.into_iter().min_by_key(order)?;
        (index, Work::RetryEarly(row.clone()))
    };
    Some((workers.get_mut(index)?, work))
}
