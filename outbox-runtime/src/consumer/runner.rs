//! The main loop of a consumer that reads from a source.

use std::{mem, panic::resume_unwind, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture, join_all},
};
use sea_orm::DbBackend;
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    batching::BatchLimits,
    error::ConsumerError,
    instance::Instance,
    lag::LagMonitor,
    permits::{Permit, Permits},
    poller::Poller,
    processor::Processor,
    reader::Reader,
    retry::{ProcessError, Retry, rejection_backoff},
    scheduler::{AggregateBatch, Job, Scheduler, Task, UnackedDelivery},
    throttle::Throttle,
    types::{AggregateKey, Halt, Outcome, PriorAttempt, WorkItem},
    unhandled::Unhandled,
};
use crate::{
    fault::{FaultPoint, reach},
    store::inbox::{ParkReason, record::Record},
    transport::{Incoming, Source, SourceError},
};

/// How long aborted jobs get to release their connections. A handler that blocks its thread cannot be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// What the jobs of a turn share. Each runs in its own task, so that handlers use all threads of the runtime.
struct JobContext {
    processor: Arc<Processor>,
    throttle: Throttle,
    retry_scheduled: Notify,
}

/// The deliveries that have not started, and the state of their source.
struct Intake<'a> {
    instance: &'a Instance,
    unhandled: Unhandled<'a>,
    scheduler: Scheduler,
    is_open: bool,
    fatal: Option<ConsumerError>,
}

impl Intake<'_> {
    fn has_capacity(&self, permits: &Permits) -> bool {
        self.scheduler.queued() + permits.suspended() < self.instance.config.read_ahead()
            && !self.instance.memory.is_full()
            && !self.unhandled.is_full()
    }

    /// Queues a delivery or stores the source's error.
    fn receive(&mut self, received: Result<Option<Incoming>, SourceError>) {
        self.is_open = matches!(received, Ok(Some(_)));
        match received {
            Ok(Some(incoming)) => {
                let memory = self.instance.memory.reserve(incoming.envelope().memory_size());
                self.unhandled.push(UnackedDelivery::new(incoming, memory), &mut self.scheduler);
            }
            Ok(None) => {}
            Err(error) => self.fail(error.into()),
        }
    }

    fn fail(&mut self, error: ConsumerError) {
        self.fatal.get_or_insert(error);
        // Jobs that retry indefinitely would otherwise keep the error from being returned.
        self.instance.shutdown.cancel();
    }

    fn finish_job(&mut self, result: JobResult, stop: &CancellationToken) {
        match result.deferred_retry {
            Ok(None) | Err(Halt::Shutdown) => {}
            Err(Halt::Superseded) => stop.cancel(),
            Ok(Some(key)) => self.scheduler.defer_retry(key),
            Err(Halt::Fatal(error)) => self.fail(error),
        }
        for batch in result.unprocessed {
            self.scheduler.finish(batch);
        }
    }
}

struct JobResult {
    /// Each aggregate of the job, with the deliveries that it did not process.
    unprocessed: Vec<AggregateBatch>,
    /// The aggregate, if it reached the limit of consecutive retries or the throttle.
    deferred_retry: Result<Option<AggregateKey>, Halt>,
}

/// Reads, schedules and runs jobs until the source closes or `stop` is cancelled, and then waits for running jobs.
/// `stop` must be a child of the shutdown token.
pub(super) async fn work<S: Source>(
    processor: &Arc<Processor>,
    reader: &mut Reader<S>,
    record: &Record,
    stop: &CancellationToken,
) -> Result<(), ConsumerError> {
    let instance = processor.instance();
    let Instance { config, status, .. } = instance;
    let parallelism = parallelism(instance);
    // Stops the poller. Unlike shutdown, it lets buffered deliveries finish after the source closes.
    let draining = CancellationToken::new();
    let permits = Arc::new(Permits::new(config.max_concurrency()));
    let throttle = Throttle::new(config);
    let context = Arc::new(JobContext { processor: Arc::clone(processor), throttle, retry_scheduled: Notify::new() });
    let (throttle, poller) = (&context.throttle, Poller::new(instance, &context.retry_scheduled, draining.clone()));
    let mut monitor = LagMonitor::new(status.clone(), config.is_projection);
    let scheduler = Scheduler::new(config.batch_key.clone(), config.is_serial());
    let unhandled = Unhandled::new(processor, record.clone(), reader.subscription().is_some());
    let mut intake = Intake { instance, unhandled, scheduler, is_open: true, fatal: None };
    let (mut jobs, mut due) = (JoinSet::new(), Some(poller.next_due(false, 0)));
    let mut is_paused = status.is_paused();
    let mut deadline = pin!(shutdown_deadline(instance));
    loop {
        if mem::replace(&mut is_paused, status.is_paused()) && !is_paused {
            monitor.restart();
        }
        let limits = if throttle.is_probing() { BatchLimits::SINGLE } else { processor.batch_limits() };
        // Collect the deliveries that have already arrived, so that they can share a transaction.
        while intake.is_open
            && !is_paused
            && !stop.is_cancelled()
            && intake.has_capacity(&permits)
            && let Some(received) = monitor.receive(reader, true).now_or_never()
        {
            intake.receive(received);
        }
        let is_stopping = stop.is_cancelled();
        let (is_reading, scheduler) = (intake.is_open && !is_stopping, &mut intake.scheduler);
        intake.unhandled.advance(scheduler, is_reading);
        if is_stopping {
            scheduler.discard_queued();
        }
        if throttle.is_probing() {
            scheduler.promote_delivery();
        }
        let now = Instant::now();
        // A pause keeps the queued deliveries unacknowledged, like an outage of the database.
        while !is_paused
            && scheduler.has_ready()
            && scheduler.held_until(limits, now).is_none()
            && let Some(permit) = permits.try_acquire()
            && throttle.try_start(now, jobs.len() > permits.suspended())
            && let Some(job) = scheduler.next_job(limits, parallelism, now)
        {
            jobs.spawn(run_job(Arc::clone(&context), permit, job).in_current_span());
        }
        let next_start = throttle.next_start().max(scheduler.held_until(limits, now).unwrap_or(now));
        let has_ready = !is_paused && scheduler.has_ready();
        let is_throttled = has_ready && next_start > now;
        status.set_backing_off(has_ready && throttle.is_probing());
        if !is_reading {
            draining.cancel();
            if jobs.is_empty() && !is_throttled && due.is_none() && intake.unhandled.is_idle() {
                break;
            }
        }
        let can_read = is_reading && !is_paused && intake.has_capacity(&permits);
        tokio::select! {
            Some(result) = jobs.join_next() => match result.map_err(tokio::task::JoinError::try_into_panic) {
                Ok(result) => intake.finish_job(result, stop),
                Err(Ok(panic)) => resume_unwind(panic),
                Err(Err(cancelled)) => intake.fail(ConsumerError::Ended(cancelled)),
            },
            Some(keys) = async { OptionFuture::from(due.as_mut()).await }, if due.is_some() => {
                let all_active = keys.iter().all(|key| intake.scheduler.is_active(key));
                due = is_reading.then(|| poller.next_due(all_active, jobs.len()));
                keys.into_iter().filter(|_| is_reading).for_each(|key| intake.scheduler.push_retry(key));
            }
            received = monitor.receive(reader, can_read), if is_reading => intake.receive(received),
            finished = intake.unhandled.next() => if let Some(finished) = finished {
                intake.unhandled.finish(finished, &mut intake.scheduler, is_reading);
            },
            () = permits.released() => {}
            () = async { sleep_until(next_start).await }, if is_throttled => {}
            () = instance.memory.freed(), if !can_read => {}
            () = stop.cancelled(), if !is_stopping => {}
            () = &mut deadline, if is_stopping => break,
        }
    }
    let _ = timeout(ABORT_TIMEOUT, jobs.shutdown()).await;
    intake.fatal.map_or(Ok(()), Err)
}

/// Completes when the shutdown timeout has elapsed since the first poll.
async fn shutdown_deadline(instance: &Instance) {
    let (consumer, limit) = (&*instance.name, instance.config.shutdown_timeout);
    sleep(limit).await;
    tracing::warn!(consumer, ?limit, "shutdown timed out; rolling back unfinished deliveries");
}

/// Returns how many transactions can make progress at the same time.
fn parallelism(instance: &Instance) -> usize {
    if instance.db.get_database_backend() == DbBackend::Sqlite {
        return 1;
    }
    instance.config.max_concurrency().min(instance.quota.limit())
}

pub(super) fn warn_if_pool_is_small(instance: &Instance, has_effects: bool) {
    let (consumer, max_connections) = (&*instance.name, instance.quota.pool_size());
    // External calls use no connection, so they can benefit from a higher concurrency.
    let concurrency = instance.config.concurrency.filter(|_| !has_effects).unwrap_or(1);
    if concurrency > instance.quota.limit() {
        tracing::warn!(
            consumer,
            concurrency,
            max_connections,
            "`concurrency` would exhaust the connection pool; running fewer handlers until `max_connections` is raised"
        );
    } else if max_connections == 1 && instance.db.get_database_backend() != DbBackend::Sqlite {
        // A single connection is the default on SQLite, which allows only one writer anyway.
        tracing::warn!(consumer, "each handler exhausts the pool of one connection; raise `max_connections`");
    }
}

fn run_job(context: Arc<JobContext>, mut permit: Permit, job: Job) -> BoxFuture<'static, JobResult> {
    match job {
        Job::Single(key, task) => Box::pin(async move {
            let deferred_retry = run_task(&context, &mut permit, key.clone(), task).await;
            JobResult { unprocessed: vec![AggregateBatch { key, deliveries: Vec::new() }], deferred_retry }
        }),
        Job::Batch(batches) => Box::pin(async move {
            let _permit = permit;
            JobResult { unprocessed: run_batch(&context, batches).await, deferred_retry: Ok(None) }
        }),
    }
}

/// Processes the task's delivery, if any, and then the aggregate's due parked events. Returns the key if more are due.
async fn run_task(
    context: &JobContext,
    permit: &mut Permit,
    mut key: AggregateKey,
    task: Task,
) -> Result<Option<AggregateKey>, Halt> {
    let instance = context.processor.instance();
    // The throttle has admitted the job's first attempt.
    let mut is_admitted = matches!(task, Task::RetryParked);
    if let Task::Deliver(delivery) = task {
        if instance.is_for_another(&delivery.event()) {
            delivery.acknowledge(&instance.status).await;
            return Ok(None);
        }
        let item = WorkItem::Delivery(delivery.event());
        let outcome = process_until_committed(context, permit, &item).await?;
        if reach(FaultPoint::AfterApply).await.is_ok() {
            delivery.acknowledge(&instance.status).await;
        }
        if !outcome.has_more_due() {
            return Ok(None);
        }
        key = item.key();
    }
    let item = WorkItem::Parked(key.clone());
    // The aggregate's queued deliveries would fill the buffer if they waited for all parked events. They are parked in
    // turn, so the limit must exceed their number for the backlog to shrink.
    for _ in 0..2 * instance.config.read_ahead() {
        if !mem::take(&mut is_admitted) && !context.throttle.try_start(Instant::now(), false) {
            break;
        }
        // The remaining events stay due in the database, for another instance or for the end of the pause.
        if instance.shutdown.is_cancelled()
            || instance.status.is_paused()
            || !process_until_committed(context, permit, &item).await?.has_more_due()
        {
            return Ok(None);
        }
    }
    Ok(Some(key))
}

/// Retries `item` indefinitely. Releases the permit while waiting on a problem that affects only this aggregate.
async fn process_until_committed(context: &JobContext, permit: &mut Permit, item: &WorkItem) -> Result<Outcome, Halt> {
    let JobContext { processor, throttle, retry_scheduled } = context;
    let instance = processor.instance();
    let mut retry = Retry::new(instance).with_disconnect_probe();
    let mut rejection_delays = rejection_backoff();
    let mut prior = PriorAttempt::None;
    loop {
        let result = processor.process(item, &mut prior, &mut retry).await;
        match result {
            Ok(outcome) => {
                instance.status.record(&outcome);
                let requested = prior.failed().and_then(|failed| failed.failure.outage_delay());
                throttle.record(&outcome, requested.unwrap_or_default(), Instant::now());
                if matches!(outcome, Outcome::Parked { reason: ParkReason::Failing | ParkReason::Unavailable, .. }) {
                    retry_scheduled.notify_one();
                }
                return Ok(outcome);
            }
            Err(ProcessError::Failed(failed)) => prior = PriorAttempt::Failed(failed),
            Err(ProcessError::Contended(delay)) => permit.suspend(instance, delay).await?,
            Err(ProcessError::Rejected(error)) => {
                instance.status.record_write_error(&item.key(), &error);
                permit.suspend(instance, rejection_delays.next()).await?;
            }
            Err(ProcessError::Halt(halt)) => return Err(halt),
        }
    }
}

/// Applies and acknowledges as many deliveries as possible in one transaction, and returns the others.
async fn run_batch(context: &JobContext, mut batches: Vec<AggregateBatch>) -> Vec<AggregateBatch> {
    let JobContext { processor, throttle, .. } = context;
    let status = &processor.instance().status;
    batches.sort_by(|left, right| left.key.cmp(&right.key));
    let groups = batches.iter().map(|batch| batch.deliveries.iter().map(UnackedDelivery::event).collect()).collect();
    let mut outcomes = processor.process_batch(groups).await.into_iter();
    let mut applied = Vec::new();
    for batch in &mut batches {
        let committed = outcomes.next().unwrap_or_default();
        for outcome in &committed {
            status.record(outcome);
            throttle.record(outcome, Duration::ZERO, Instant::now());
        }
        applied.extend(batch.deliveries.drain(..committed.len().min(batch.deliveries.len())));
    }
    if !applied.is_empty() && reach(FaultPoint::AfterApply).await.is_ok() {
        join_all(applied.into_iter().map(|delivery| delivery.acknowledge(status))).await;
    }
    batches
}
