//! Queues work per aggregate, so that each aggregate is in at most one running job.
//!
//! The duration of a batch decides how many run at once. Work is divided among concurrent transactions only in parts of
//! about 100 ms, so fast handlers get a few large batches, while slow handlers or a slow network use the whole
//! concurrency. A smaller part waits for the latest job, as in a group commit; an idle consumer has none to wait for.
//! The maximum size grows from 16, so that slow handlers stay within the time limit. So does a saturated database,
//! because running batches hold about 512 deliveries together.
//!
//! A slow aggregate's burst is parked. A source cannot skip an aggregate, and memory is bounded. The next delivery is
//! parked as due, and the others are parked behind it in bulk. Parked events cannot share a transaction, so this starts
//! only after a second of slow jobs.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    future::ready,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use serde_json::json;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use crate::{
    consumer::{
        base::{
            config::{BatchKeyFn, MAX_BATCH_SIZE},
            memory::Reservation,
            status::StatusReporter,
            types::{AggregateKey, Interest, Outcome},
        },
        delivery::batching::{BatchLimits, MAX_DURATION, MAX_HOLD},
        instance::retry::SOURCE_TIMEOUT,
    },
    event::{Envelope, RECIPIENT_HEADER, SKIPPED_EVENT, is_erasure},
    telemetry::chain,
    transport::{Acknowledger, Incoming, SourceError},
};

/// The number of deliveries in running batches at which no further job starts. On a saturated database, batches share
/// its throughput, so their total size determines whether each meets its time limit.
const MAX_BATCHED: usize = 512;

/// While first attempts wait, at most one in this many jobs is a retry.
const JOBS_PER_RETRY: usize = 5;
/// The number of waiting retries at which the result of a poll is dropped. Its events stay due in the database.
const ENOUGH_RETRIES: usize = 16;

/// An aggregate is slow once its jobs have exceeded this time per event by a total of [`SLOW_AFTER`]. For faster
/// events, parking would cost about as much as it saves.
const SLOW_EVENT: Duration = Duration::from_millis(25);
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// The number of queued tasks from which the deliveries of a slow aggregate are postponed.
const MIN_BURST: usize = 32;

/// A delivery and the duplicates that arrived while it was queued. Dropping it leaves them all to be redelivered.
pub(crate) struct UnackedDelivery {
    event: Arc<Envelope>,
    acknowledger: Acknowledger,
    duplicates: Vec<Acknowledger>,
    /// Deliveries with the same key can share a batch. Cleared when a batch fails to apply the delivery.
    batch_key: Option<String>,
    /// An unhandled event can always share a batch.
    pub(crate) interest: Interest,
    pub(crate) read_at: Option<Instant>,
    _memory: Reservation,
}

impl UnackedDelivery {
    pub(crate) fn new(incoming: Incoming, memory: Reservation) -> Self {
        let Incoming { envelope: mut event, acknowledger, read_at } = incoming;
        // A custom source may not have validated the key.
        if let Some(problem) = event.context.ordering_key().validation_error() {
            let body = serde_json::to_string(&*event).unwrap_or_default();
            event = Envelope::unreadable(event.context.event_id, json!({ "problem": problem }), body.as_bytes()).into();
        }
        Self {
            event,
            acknowledger,
            duplicates: Vec::new(),
            batch_key: None,
            interest: Interest::Handled,
            read_at,
            _memory: memory,
        }
    }

    pub(crate) fn event(&self) -> Arc<Envelope> {
        Arc::clone(&self.event)
    }

    pub(crate) fn lacks_payload(&self) -> bool {
        self.event.omitted_bytes().is_some()
    }

    /// Acknowledges a delivery of the feed, which needs no runtime.
    #[cfg(test)]
    pub(crate) fn acknowledge_now(self) {
        [self.acknowledger].into_iter().chain(self.duplicates).for_each(|acknowledge| drop(acknowledge()));
    }

    /// Acknowledges the delivery and its duplicates. Call this only after its transaction has committed.
    pub(crate) async fn acknowledge(self, status: &StatusReporter) {
        acknowledge(self.acknowledger, status).await;
        for duplicate in self.duplicates {
            status.record(&Outcome::DUPLICATE);
            acknowledge(duplicate, status).await;
        }
    }
}

async fn acknowledge(acknowledger: Acknowledger, status: &StatusReporter) {
    let result = timeout(SOURCE_TIMEOUT, acknowledger()).await;
    if let Err(error) = result.map_err(SourceError::unavailable).flatten() {
        // The broker will redeliver the event, and the inbox will detect the duplicate.
        let error = chain(&error);
        tracing::warn!(consumer = status.consumer(), error, "failed to acknowledge a processed delivery");
    }
}

fn needs_own_transaction(event: &Envelope) -> bool {
    event.is_erased() || is_erasure(event) || event.event_type == SKIPPED_EVENT
}

/// Deliveries of one aggregate, in arrival order.
pub(crate) struct AggregateBatch {
    pub(crate) key: AggregateKey,
    pub(crate) deliveries: Vec<UnackedDelivery>,
}

pub(crate) enum Task {
    Deliver(UnackedDelivery),
    /// Parks the delivery without an attempt.
    Postpone(UnackedDelivery),
    RetryParked,
}

impl Task {
    fn has_batch_key(&self, key: &str) -> bool {
        matches!(self, Self::Deliver(delivery) if delivery.batch_key.as_deref() == Some(key))
    }

    fn is_unhandled(&self) -> bool {
        matches!(self, Self::Deliver(delivery) if delivery.interest == Interest::Unhandled)
    }

    fn is_batchable(&self) -> bool {
        matches!(self, Self::Deliver(delivery) if delivery.batch_key.is_some())
    }

    fn is_retry(&self) -> bool {
        matches!(self, Self::RetryParked)
    }
}

/// The work done under one concurrency permit.
pub(crate) enum Job {
    Single(AggregateKey, Task),
    Batch(Vec<AggregateBatch>),
    /// Parks deliveries behind their aggregate's parked event.
    Park(AggregateBatch),
}

#[derive(Default)]
pub(crate) struct Scheduler {
    /// The first task of each aggregate that is not running.
    ready: VecDeque<(AggregateKey, Task)>,
    /// The subsequent tasks. An aggregate has an entry exactly while it is ready or running.
    queues: HashMap<AggregateKey, VecDeque<Task>>,
    /// The number of tasks in `ready` and `queues`.
    queued: usize,
    /// The IDs of all queued events and of some earlier ones. Only these need a search for a duplicate.
    recent: HashSet<Uuid>,
    batch_key: Option<BatchKeyFn>,
    /// Whether all deliveries share one queue, as if they belonged to one aggregate.
    is_serial: bool,
    /// An aggregate of the running job that took the last ready task, and until when new deliveries wait for that job.
    latest: Option<(AggregateKey, Instant)>,
    running_batches: Vec<RunningBatch>,
    /// Aggregates with a due event that have not been admitted. They block no delivery and use no read-ahead.
    due: VecDeque<AggregateKey>,
    /// The aggregates whose current job is an admitted retry.
    retrying: HashSet<AggregateKey>,
    jobs_until_retry: usize,
    /// By how much the jobs of an aggregate in `queues` have exceeded [`SLOW_EVENT`].
    overruns: HashMap<AggregateKey, Duration>,
    /// The ready aggregates whose last job has left a parked event.
    blocked: HashSet<AggregateKey>,
}

struct RunningBatch {
    first_aggregate: AggregateKey,
    size: usize,
    /// A batch that takes longer is probably waiting for a lock, and must not delay other aggregates.
    counts_until: Instant,
}

impl Scheduler {
    pub(crate) fn new(batch_key: Option<BatchKeyFn>, is_serial: bool) -> Self {
        Self { batch_key, is_serial, ..Self::default() }
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns whether a retry is waiting, and first attempts have had their share of the jobs.
    pub(crate) fn is_retry_next(&self) -> bool {
        self.has_due() && (self.ready.is_empty() || self.jobs_until_retry == 0)
    }

    pub(crate) fn running_retries(&self) -> usize {
        self.retrying.len()
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the number of tasks that have not started.
    pub(crate) fn queued(&self) -> usize {
        self.queued
    }

    /// Returns the earliest time at which a waiting delivery was read from a log.
    pub(crate) fn oldest_read(&self) -> Option<Instant> {
        self.deliveries().filter_map(|delivery| delivery.read_at).min()
    }

    fn deliveries(&self) -> impl Iterator<Item = &UnackedDelivery> {
        let tasks = self.ready.iter().map(|(_, task)| task).chain(self.queues.values().flatten());
        tasks.filter_map(|task| if let Task::Deliver(delivery) = task { Some(delivery) } else { None })
    }

    /// Queues a delivery, or attaches it to a queued delivery of the same event.
    ///
    /// A broker may keep redelivering the events of a blocked aggregate. Counting these duplicates would fill the
    /// buffer, and dropping them would cause an immediate redelivery.
    pub(crate) fn push_delivery(&mut self, mut delivery: UnackedDelivery) {
        let context = &delivery.event.context;
        let key = if self.is_serial { String::new() } else { context.ordering_key().to_string() };
        self.prune_recent();
        let may_be_queued = !self.recent.insert(context.event_id);
        for task in self.queues.get_mut(&key).filter(|_| may_be_queued).into_iter().flatten() {
            if let Task::Deliver(original) = task
                && original.event.context.event_id == context.event_id
                // The original may be addressed to another consumer, and would then be ignored.
                && original.event.context.headers.get(RECIPIENT_HEADER) == context.headers.get(RECIPIENT_HEADER)
            {
                original.duplicates.push(delivery.acknowledger);
                return;
            }
        }
        delivery.batch_key = match &self.batch_key {
            // A batch detects duplicates by their sequence.
            _ if context.is_foreign() => None,
            // Only a single delivery reads an omitted payload.
            _ if delivery.interest != Interest::Unhandled && delivery.lacks_payload() => None,
            // A batch would end at this event, and all of its later events would then run separately.
            _ if self.is_serial && needs_own_transaction(&delivery.event) => None,
            Some(key_of) => catch_unwind(AssertUnwindSafe(|| key_of(context))).unwrap_or(None),
            None => Some(String::new()),
        };
        self.push(key, Task::Deliver(delivery));
    }

    /// Forgets the events that are no longer queued, once they are a large majority.
    fn prune_recent(&mut self) {
        if self.recent.len() > 4 * self.queued.max(MAX_BATCH_SIZE) {
            self.recent = self.deliveries().map(|delivery| delivery.event.context.event_id).collect();
        }
    }

    /// Adds the result of a poll to the retries that wait for [`admit_retry`](Self::admit_retry).
    pub(crate) fn push_due(&mut self, keys: Vec<AggregateKey>) {
        if self.due.len() < ENOUGH_RETRIES {
            for key in keys {
                if !self.retrying.contains(&key) && !self.due.contains(&key) {
                    self.due.push_back(key);
                }
            }
        }
    }

    /// Makes the first waiting retry the next job, or queues it after the other tasks of its aggregate.
    pub(crate) fn admit_retry(&mut self) {
        let Some(key) = self.due.pop_front() else { return };
        self.jobs_until_retry = JOBS_PER_RETRY;
        if self.queues.contains_key(&key) {
            return self.push_retry(key);
        }
        self.retrying.insert(key.clone());
        self.push_retry(key);
        self.ready.rotate_right(1);
    }

    /// Continues with an aggregate's parked events after its deliveries. If other aggregates are ready, this needs
    /// another admission, so that the backlogs of an outage cannot fill the read-ahead.
    pub(crate) fn defer_retry(&mut self, key: AggregateKey) {
        if self.ready.is_empty() {
            self.push_retry(key);
        } else if !self.due.contains(&key) {
            self.due.push_back(key);
        }
    }

    fn push_retry(&mut self, key: AggregateKey) {
        if !self.queues.get(&key).is_some_and(|queue| queue.iter().any(Task::is_retry)) {
            self.push(key, Task::RetryParked);
        }
    }

    /// Records the time per event of an aggregate's job. A slow aggregate stays slow until its queue is empty.
    pub(crate) fn record_duration(&mut self, key: &str, duration: Duration) {
        // A single long wait, as for a lock or during an outage, must not be enough.
        let duration = duration.min(SLOW_AFTER / 4);
        match self.overruns.get_mut(key) {
            Some(overrun) if *overrun < SLOW_AFTER => *overrun = (*overrun + duration).saturating_sub(SLOW_EVENT),
            None if duration > SLOW_EVENT && !self.is_serial => {
                self.overruns.insert(key.to_owned(), duration.saturating_sub(SLOW_EVENT));
            }
            _ => {}
        }
    }

    /// Returns whether the aggregate is slow and has at least a fifth of the queued tasks.
    fn is_slow_burst(&self, key: &str) -> bool {
        self.overruns.get(key).is_some_and(|overrun| *overrun >= SLOW_AFTER)
            && self.queues.get(key).is_some_and(|queue| queue.len() >= MIN_BURST.max(self.queued / 5))
    }

    fn push(&mut self, key: AggregateKey, task: Task) {
        self.queued += 1;
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.push_back(task);
        } else {
            self.queues.insert(key.clone(), VecDeque::new());
            self.ready.push_back((key, task));
        }
    }

    /// Returns the time until which the ready deliveries should wait for others to share their batch, if at all.
    ///
    /// Too few for a batch wait for the latest job to finish, as in a group commit. An idle consumer therefore never
    /// waits, and neither does one whose latest job is slow or blocked. They also wait while [`MAX_BATCHED`] is reached.
    pub(crate) fn held_until(&self, limits: BatchLimits, now: Instant) -> Option<Instant> {
        let running = self.running_batches.iter().filter(|batch| now < batch.counts_until);
        if running.clone().map(|batch| batch.size).sum::<usize>() >= MAX_BATCHED {
            return running.map(|batch| batch.counts_until).min();
        }
        let until = self.latest.as_ref().map(|(_, until)| *until).filter(|until| now < *until)?;
        let mut waiting = 0;
        for (key, task) in &self.ready {
            waiting += 1 + self.queues.get(key).map_or(0, VecDeque::len);
            if waiting >= limits.min || !task.is_batchable() {
                return None;
            }
        }
        Some(until)
    }

    /// Takes the next job. Its aggregates count as running until they are passed to [`finish`](Self::finish).
    ///
    /// A batch has at most `limits.max` deliveries. Once it has `limits.min`, it leaves enough aggregates and enough of
    /// [`MAX_BATCHED`] for `parallelism` concurrent jobs.
    pub(crate) fn next_job(&mut self, limits: BatchLimits, parallelism: usize, now: Instant) -> Option<Job> {
        let key = self.ready.front()?.0.clone();
        self.jobs_until_retry = self.jobs_until_retry.saturating_sub(1);
        let share = limits.min.max(MAX_BATCHED / parallelism.max(1));
        let job = self.take_job(BatchLimits { max: limits.max.min(share), ..limits }, parallelism);
        if let Some(Job::Batch(batches)) = &job {
            let size = batches.iter().map(|batch| batch.deliveries.len()).sum();
            let batch = RunningBatch { first_aggregate: key.clone(), size, counts_until: now + MAX_DURATION };
            self.running_batches.push(batch);
        }
        // Tasks that remain ready may have waited already, so they are not held again.
        self.latest = self.ready.is_empty().then_some((key, now + MAX_HOLD));
        job
    }

    fn take_job(&mut self, limits: BatchLimits, parallelism: usize) -> Option<Job> {
        let (key, task) = self.ready.pop_front()?;
        self.queued = self.queued.saturating_sub(1);
        if self.blocked.remove(&key)
            && let count @ 1.. = self.count_parkable(&key, &task)
        {
            return Some(Job::Park(self.take_deliveries(key, task, count)));
        }
        let only_unhandled = limits.max == 1 && task.is_unhandled();
        let limits = if only_unhandled { BatchLimits { min: MAX_BATCH_SIZE, max: MAX_BATCH_SIZE } } else { limits };
        let (batch_key, first) = match task {
            Task::Deliver(first) if self.is_slow_burst(&key) => return Some(Job::Single(key, Task::Postpone(first))),
            Task::Deliver(first) if limits.max > 1 && first.batch_key.is_some() => {
                (first.batch_key.clone().unwrap_or_default(), first)
            }
            task => return Some(Job::Single(key, task)),
        };
        let is_serial = self.is_serial;
        let fits = |task: &Task| {
            if is_serial && task.is_unhandled() {
                // No handler runs, so another tenant's event need not end the batch.
                return task.is_batchable();
            }
            task.has_batch_key(&batch_key) && (!only_unhandled || task.is_unhandled())
        };
        let max_aggregates = self.queues.len().div_ceil(parallelism.max(1));
        let mut batches = Vec::new();
        let mut taken = 0;
        let mut skipped = 0;
        let mut next = Some((key, Task::Deliver(first)));
        while let Some((key, Task::Deliver(first))) = next.take() {
            let mut deliveries = vec![first];
            while taken + deliveries.len() < limits.max
                && let Some(queue) = self.queues.get_mut(&key)
                && let Some(Task::Deliver(delivery)) = queue.pop_front_if(|task| fits(task))
            {
                deliveries.push(delivery);
            }
            taken += deliveries.len();
            batches.push(AggregateBatch { key, deliveries });
            if taken < limits.max && (taken < limits.min || batches.len() < max_aggregates) {
                skipped += self.ready.range(skipped..).take_while(|(_, task)| !fits(task)).count();
                next = self.ready.remove(skipped);
            }
        }
        self.queued = self.queued.saturating_sub(taken - 1);
        // Outside a batch, an unhandled event would need its payload, because it may be parked.
        if taken > 1 || batches.iter().flat_map(|batch| &batch.deliveries).any(UnackedDelivery::lacks_payload) {
            return Some(Job::Batch(batches));
        }
        // A single delivery needs fewer statements outside a batch.
        let AggregateBatch { key, mut deliveries } = batches.pop()?;
        Some(Job::Single(key, Task::Deliver(deliveries.pop()?)))
    }

    /// Returns how many tasks after `first` a blocked aggregate should take for parking.
    ///
    /// Only a slow burst overtakes a retry, which would keep it in the read-ahead for the duration of a slow event. A
    /// steady stream would otherwise starve the retry.
    fn count_parkable(&self, key: &str, first: &Task) -> usize {
        match self.queues.get(key) {
            Some(queue) if self.is_slow_burst(key) => queue.len(),
            Some(queue) if !first.is_retry() => queue.iter().take_while(|task| !task.is_retry()).count(),
            _ => 0,
        }
    }

    /// Takes the deliveries among `first` and the next `count` tasks of an aggregate.
    fn take_deliveries(&mut self, key: AggregateKey, first: Task, count: usize) -> AggregateBatch {
        let queue = self.queues.entry(key.clone()).or_default();
        let mut deliveries = Vec::new();
        let tasks: Vec<_> = [first].into_iter().chain(queue.drain(..count)).collect();
        for task in tasks {
            match task {
                Task::Deliver(delivery) | Task::Postpone(delivery) => deliveries.push(delivery),
                Task::RetryParked => queue.push_back(task),
            }
        }
        self.queued = (self.queued + 1).saturating_sub(deliveries.len());
        AggregateBatch { key, deliveries }
    }

    /// Ends an aggregate's job. Unprocessed deliveries return to the front of its queue, to be processed individually.
    pub(crate) fn finish(&mut self, unprocessed: AggregateBatch, is_blocked: bool) {
        let AggregateBatch { key, deliveries } = unprocessed;
        self.retrying.remove(&key);
        self.latest.take_if(|(latest, _)| *latest == key);
        self.running_batches.retain(|batch| batch.first_aggregate != key);
        let Some(queue) = self.queues.get_mut(&key) else { return };
        self.queued += deliveries.len();
        for delivery in deliveries.into_iter().rev() {
            self.recent.insert(delivery.event.context.event_id);
            queue.push_front(Task::Deliver(UnackedDelivery { batch_key: None, ..delivery }));
        }
        if let Some(task) = queue.pop_front() {
            if is_blocked && !self.is_serial {
                self.blocked.insert(key.clone());
            }
            self.ready.push_back((key, task));
        } else {
            self.queues.remove(&key);
            self.overruns.remove(&key);
        }
    }

    /// Drops all tasks that have not started, without acknowledging them. Retries stay due in the database.
    pub(crate) fn discard_queued(&mut self) {
        if self.queued == 0 {
            return;
        }
        for (key, _) in self.ready.drain(..) {
            self.queues.remove(&key);
            self.retrying.remove(&key);
            self.overruns.remove(&key);
        }
        self.blocked.clear();
        self.queues.values_mut().for_each(VecDeque::clear);
        self.queued = 0;
    }

    /// Lets the source give the waiting deliveries to another instance. The events stay queued, because a channel would
    /// not repeat them. The inbox discards whichever copy comes second.
    pub(crate) fn return_to_source(&mut self) {
        for task in self.ready.iter_mut().map(|(_, task)| task).chain(self.queues.values_mut().flatten()) {
            if let Task::Deliver(delivery) = task {
                delivery.acknowledger = Box::new(|| Box::pin(ready(Ok(()))));
                delivery.duplicates.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::base::memory::MemoryBudget;

    /// The limits that handlers reach if they take microseconds, or many milliseconds.
    const FAST: BatchLimits = BatchLimits { min: 256, max: 256 };
    const SLOW: BatchLimits = BatchLimits { min: 4, max: 32 };
    const SINGLE: BatchLimits = BatchLimits { min: 1, max: 1 };
    const PARALLELISM: usize = 16;

    /// Queues one event for each aggregate.
    fn deliver(scheduler: &mut Scheduler, aggregates: impl IntoIterator<Item = u32>) {
        for id in aggregates {
            let mut event = Envelope::new("ledger.added", 1, json!({}));
            event.context.event_id = Uuid::now_v7();
            event.context.aggregate_type = "ledger".into();
            event.context.aggregate_id = id.to_string();
            scheduler.push_delivery(UnackedDelivery::new(
                Incoming::new(event, async || Ok(())),
                MemoryBudget::new(1).reserve(0),
            ));
        }
    }

    /// Starts jobs like the loop, and returns their aggregates.
    fn start(scheduler: &mut Scheduler, limits: BatchLimits, now: Instant) -> Vec<Vec<AggregateKey>> {
        let mut jobs = Vec::new();
        while jobs.len() < PARALLELISM
            && scheduler.held_until(limits, now).is_none()
            && let Some(job) = scheduler.next_job(limits, PARALLELISM, now)
        {
            jobs.push(match job {
                Job::Single(key, _) | Job::Park(AggregateBatch { key, .. }) => vec![key],
                Job::Batch(batches) => batches.into_iter().map(|batch| batch.key).collect(),
            });
        }
        jobs
    }

    fn sizes(jobs: &[Vec<AggregateKey>]) -> Vec<usize> {
        jobs.iter().map(Vec::len).collect()
    }

    /// Returns a scheduler that has started a job for one event at `now`, and the job's aggregates.
    fn busy(now: Instant) -> (Scheduler, Vec<AggregateKey>) {
        let mut scheduler = Scheduler::default();
        deliver(&mut scheduler, 0..1);
        let running = start(&mut scheduler, FAST, now).concat();
        assert_eq!(running.len(), 1, "an idle consumer must not wait");
        (scheduler, running)
    }

    fn finish(scheduler: &mut Scheduler, aggregates: Vec<AggregateKey>) {
        for key in aggregates {
            scheduler.finish(AggregateBatch { key, deliveries: Vec::new() }, false);
        }
    }

    #[test]
    fn fast_handlers_get_few_large_batches() {
        let mut scheduler = Scheduler::default();
        deliver(&mut scheduler, 0..600);
        let now = Instant::now();
        let mut jobs = start(&mut scheduler, FAST, now);
        assert_eq!(sizes(&jobs), [256, 256]);
        finish(&mut scheduler, jobs.remove(0));
        assert_eq!(sizes(&start(&mut scheduler, FAST, now)), [88]);
    }

    #[test]
    fn blocked_batches_do_not_delay_other_aggregates_for_long() {
        let mut scheduler = Scheduler::default();
        let now = Instant::now();
        deliver(&mut scheduler, 0..600);
        start(&mut scheduler, FAST, now);
        assert_eq!(scheduler.held_until(FAST, now), Some(now + MAX_DURATION));
        assert_eq!(sizes(&start(&mut scheduler, FAST, now + MAX_DURATION)), [88]);
    }

    #[test]
    fn concurrent_batches_share_the_limit_on_their_total_size() {
        let mut scheduler = Scheduler::default();
        deliver(&mut scheduler, 0..1_024);
        let limits = BatchLimits { min: 20, max: 128 };
        assert_eq!(sizes(&start(&mut scheduler, limits, Instant::now())), [32; PARALLELISM]);
    }

    #[test]
    fn slow_handlers_use_the_whole_concurrency() {
        for (events, size) in [(64, 4), (160, 10), (1_024, 32)] {
            let mut scheduler = Scheduler::default();
            deliver(&mut scheduler, 0..events);
            assert_eq!(sizes(&start(&mut scheduler, SLOW, Instant::now())), [size; PARALLELISM]);
        }
    }

    #[test]
    fn deliveries_share_a_batch_once_the_latest_job_finishes() {
        let now = Instant::now();
        let (mut scheduler, running) = busy(now);
        for id in 1..100 {
            deliver(&mut scheduler, [id]);
            assert!(start(&mut scheduler, FAST, now).is_empty());
        }
        finish(&mut scheduler, running);
        assert_eq!(sizes(&start(&mut scheduler, FAST, now)), [99]);
    }

    #[test]
    fn idle_consumer_starts_each_event_immediately() {
        let now = Instant::now();
        let (mut scheduler, running) = busy(now);
        finish(&mut scheduler, running);
        deliver(&mut scheduler, 1..2);
        assert_eq!(sizes(&start(&mut scheduler, FAST, now)), [1]);
    }

    #[test]
    fn blocked_job_holds_deliveries_only_briefly() {
        let now = Instant::now();
        let (mut scheduler, _) = busy(now);
        deliver(&mut scheduler, 1..4);
        assert_eq!(scheduler.held_until(FAST, now), Some(now + MAX_HOLD));
        assert_eq!(sizes(&start(&mut scheduler, FAST, now + MAX_HOLD)), [3]);
    }

    #[test]
    fn enough_deliveries_for_a_batch_are_not_held() {
        for (limits, events) in [(FAST, 256), (SLOW, 4), (SINGLE, 1)] {
            let now = Instant::now();
            let (mut scheduler, _) = busy(now);
            deliver(&mut scheduler, 1..=events);
            assert_eq!(sizes(&start(&mut scheduler, limits, now)), [limits.min]);
        }
    }

    #[test]
    fn retry_is_not_held() {
        let now = Instant::now();
        let (mut scheduler, _) = busy(now);
        deliver(&mut scheduler, 1..3);
        scheduler.push_retry("parked".into());
        assert_eq!(sizes(&start(&mut scheduler, FAST, now)), [2, 1]);
    }

    #[test]
    fn retries_use_no_read_ahead_and_a_fifth_of_the_jobs() {
        let mut scheduler = Scheduler::default();
        let mut retries = 0;
        deliver(&mut scheduler, 0..100);
        for poll in 0..10 {
            scheduler.push_due((0..64).map(|id| format!("{poll}/{id}")).collect());
        }
        assert_eq!((scheduler.queued(), scheduler.due.len()), (100, 64));
        for _ in 0..100 {
            if scheduler.is_retry_next() {
                scheduler.admit_retry();
            }
            let job = scheduler.next_job(SINGLE, 1, Instant::now());
            retries += u32::from(matches!(job, Some(Job::Single(_, Task::RetryParked))));
        }
        assert_eq!(retries, 20);
    }

    #[test]
    fn burst_is_postponed_only_if_it_stays_slow_and_is_not_serial() {
        for (millis, is_serial, expected) in [(100, false, true), (5, false, false), (100, true, false)] {
            let mut scheduler = Scheduler::new(None, is_serial);
            let mut is_postponed = false;
            deliver(&mut scheduler, [1; 100]);
            let mut duration = Duration::from_mins(1);
            while let Some(Job::Single(key, task)) = scheduler.next_job(SINGLE, 1, Instant::now()) {
                is_postponed |= matches!(task, Task::Postpone(_));
                scheduler.record_duration(&key, duration);
                finish(&mut scheduler, vec![key]);
                duration = Duration::from_millis(millis);
            }
            assert_eq!((is_postponed, scheduler.overruns.len()), (expected, 0));
        }
    }

    #[test]
    fn duplicates_are_found_without_remembering_every_event() {
        let mut scheduler = Scheduler::new(None, true);
        deliver(&mut scheduler, 0..5);
        for id in 5..3_000 {
            let queued = scheduler.deliveries().last().map(UnackedDelivery::event);
            deliver(&mut scheduler, [id]);
            if let Some(event) = queued {
                let copy = Incoming::new(Envelope::clone(&event), async || Ok(()));
                scheduler.push_delivery(UnackedDelivery::new(copy, MemoryBudget::new(1).reserve(0)));
            }
            assert_eq!(scheduler.queued(), 6);
            assert!(scheduler.next_job(SINGLE, 1, Instant::now()).is_some());
            finish(&mut scheduler, vec![String::new()]);
        }
        assert!(scheduler.recent.len() <= 4 * MAX_BATCH_SIZE + 1);
    }

    #[test]
    fn batch_keys_do_not_wait_for_each_other() {
        let key: BatchKeyFn = Arc::new(|event| Some(event.aggregate_id.len().to_string()));
        let mut scheduler = Scheduler::new(Some(key), false);
        deliver(&mut scheduler, 0..105);
        assert_eq!(sizes(&start(&mut scheduler, FAST, Instant::now())), [10, 90, 5]);
    }
}
