//! The main loop of a consumer that reads from a source.

use std::{
    mem,
    panic::resume_unwind,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture, join_all},
};
use sea_orm::DbBackend;
use tokio::{
    sync::{Mutex, Notify},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    crashes,
    error::ConsumerError,
    expiry::Expiry,
    instance::Instance,
    lag::LagMonitor,
    permits::{Permit, Permits},
    poller::Poller,
    processor::Processor,
    reader::Reader,
    retry::{ProcessError, Retry, rejection_backoff},
    scheduler::{AggregateBatch, Job, Scheduler, Task, UnackedDelivery},
    share::Share,
    throttle::Throttle,
    types::{AggregateKey, Halt, Outcome, PriorAttempt, WorkItem},
    unhandled::Unhandled,
    watchdog::supervise,
};
use crate::{
    fault::{FaultPoint, reach},
    store::inbox::{ParkReason, record::Record},
    transport::{Incoming, Source, SourceError},
};

/// How long aborted jobs get to release their connections. A handler that blocks its thread cannot be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a job continues with parked events before its aggregate's deliveries and other aggregates get a turn.
const TIME_SLICE: Duration = Duration::from_millis(100);

/// The state that the jobs of a turn share. Each job runs in its own task, so that handlers use all threads.
struct JobContext {
    processor: Arc<Processor>,
    throttle: Throttle,
    /// Whether a job has scheduled or made a retry since the poller was last woken.
    needs_poll: AtomicBool,
}

impl JobContext {
    fn new(processor: &Arc<Processor>, slots: usize) -> Arc<Self> {
        let throttle = Throttle::new(&processor.instance().config, slots);
        Arc::new(Self { processor: Arc::clone(processor), throttle, needs_poll: false.into() })
    }
}

/// The deliveries that have not started, and the state of their source.
struct Intake<'a> {
    instance: &'a Instance,
    unhandled: Unhandled<'a>,
    scheduler: Scheduler,
    is_open: bool,
    /// Whether the source is the database transport. A broker may withhold events before the buffer is full.
    is_feed: bool,
    expiry: Expiry,
    /// Whether the turn is ending only to read the waiting events again.
    is_expired: bool,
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
                if let Some(read_at) = incoming.read_at {
                    self.expiry.on_received(read_at);
                }
                let memory = self.instance.memory.reserve(incoming.envelope().memory_size());
                self.unhandled.push(UnackedDelivery::new(incoming, memory), &mut self.scheduler);
            }
            Ok(None) => {}
            Err(error) => self.fail(error.into()),
        }
    }

    /// Ends the turn if events of a log have waited so long that they must be read again.
    fn stop_if_expired(&mut self, stop: &CancellationToken, is_paused: bool) {
        if self.expiry.check(Instant::now(), is_paused, || self.scheduler.oldest_read())
            && (self.is_feed || self.instance.turn().is_catch_up)
            && !stop.is_cancelled()
        {
            self.is_expired = true;
            stop.cancel();
        }
    }

    fn fail(&mut self, error: ConsumerError) {
        self.fatal.get_or_insert(error);
        // Jobs that retry indefinitely would otherwise keep the error from being returned.
        self.instance.shutdown.cancel();
    }

    fn finish_job(&mut self, result: JobResult, stop: &CancellationToken, was_full: bool) {
        match result.deferred_retry {
            Ok(None) | Err(Halt::Shutdown) => {}
            Err(Halt::Superseded) => stop.cancel(),
            Ok(Some(key)) => self.scheduler.defer_retry(key),
            Err(Halt::Fatal(error)) => self.fail(error),
        }
        let may_delay_others = !self.is_feed || was_full;
        // A catch-up postpones nothing, because it ends once its events are acknowledged.
        let may_postpone = may_delay_others && !self.instance.turn().is_catch_up;
        for batch in result.unprocessed {
            if may_postpone {
                self.scheduler.record_duration(&batch.key, result.time_per_event);
            }
            self.scheduler.finish(batch);
        }
    }
}

struct JobResult {
    /// Each aggregate of the job, with the deliveries that it did not process.
    unprocessed: Vec<AggregateBatch>,
    /// The aggregate, if it has more parked events that are due.
    deferred_retry: Result<Option<AggregateKey>, Halt>,
    time_per_event: Duration,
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
    // Stops the poller. Unlike shutdown, it lets buffered deliveries finish after the source closes.
    let draining = CancellationToken::new();
    let permits = Arc::new(Permits::new(config.max_concurrency()));
    // External calls use no connection.
    let slots = if processor.has_effects() { config.max_concurrency() } else { parallelism(instance) };
    let context = JobContext::new(processor, slots);
    let poll_wakeup = Notify::new();
    let poller = Poller::new(instance, &poll_wakeup, draining.clone());
    let scheduler = Scheduler::new(config.batch_key.clone(), config.is_serial());
    let is_feed = reader.subscription().is_some();
    let mut monitor = LagMonitor::new(status.clone(), config.is_projection && !is_feed);
    let unhandled = Unhandled::new(processor, record.clone(), is_feed);
    let (expiry, is_expired) = (Expiry::new(Instant::now()), false);
    let mut intake = Intake { instance, unhandled, scheduler, is_open: true, is_feed, expiry, is_expired, fatal: None };
    let (mut jobs, mut due) = (JoinSet::new(), Some(poller.next_due(false, 0)));
    let (mut is_paused, mut share) = (status.is_paused(), Share::new(instance));
    let mut deadline = pin!(shutdown_deadline(instance));
    loop {
        if mem::replace(&mut is_paused, status.is_paused()) && !is_paused {
            monitor.restart();
        }
        // Collect the deliveries that have already arrived, so that they can share a transaction.
        while intake.is_open
            && share.is_held()
            && !is_paused
            && !stop.is_cancelled()
            && intake.has_capacity(&permits)
            && let Some(received) = monitor.receive(reader, true, false).now_or_never()
        {
            intake.receive(received);
        }
        intake.stop_if_expired(stop, is_paused);
        // An expiry lets running jobs finish, but not suspended ones, which may wait indefinitely.
        let (abort, abandoned) = if intake.is_expired { (&instance.shutdown, permits.suspended()) } else { (stop, 0) };
        let (has_deadline, is_stopping) = (abort.is_cancelled(), stop.is_cancelled());
        let (is_reading, scheduler) = (intake.is_open && !is_stopping, &mut intake.scheduler);
        intake.unhandled.advance(scheduler, is_reading);
        if is_stopping {
            scheduler.discard_queued();
        }
        // A pause keeps the queued deliveries unacknowledged, like an outage of the database.
        let next_start = if is_paused { None } else { start_jobs(&context, scheduler, &permits, &mut jobs) };
        let is_throttled = next_start.is_some();
        if !scheduler.has_due() && context.needs_poll.swap(false, Ordering::AcqRel) {
            poll_wakeup.notify_one();
        }
        if !is_reading {
            draining.cancel();
            if jobs.len() <= abandoned && !is_throttled && due.is_none() && intake.unhandled.is_idle() {
                break;
            }
        }
        let is_full = !intake.has_capacity(&permits);
        let can_read = is_reading && !is_paused && !is_full;
        share.set_saturated(!jobs.is_empty() && (is_full || permits.try_acquire().is_none()));
        let is_idle = jobs.is_empty() && intake.scheduler.queued() == 0;
        let has_share = is_reading && share.is_held();
        tokio::select! {
            Some(result) = jobs.join_next() => match result.map_err(tokio::task::JoinError::try_into_panic) {
                Ok(result) => {
                    share.set_saturated(false);
                    intake.finish_job(result, stop, is_full);
                }
                Err(Ok(panic)) => resume_unwind(panic),
                Err(Err(cancelled)) => intake.fail(ConsumerError::Ended(cancelled)),
            },
            Some(keys) = async { OptionFuture::from(due.as_mut()).await }, if due.is_some() => {
                due = is_reading.then(|| poller.next_due(true, jobs.len()));
                if is_reading {
                    intake.scheduler.push_due(keys);
                }
            }
            received = monitor.receive(reader, can_read, is_idle), if has_share => intake.receive(received),
            () = share.expired(), if has_share => {
                // A measurement that is no longer polled could keep a connection.
                monitor.restart();
                Box::pin(share.withdraw(reader)).await;
            }
            finished = intake.unhandled.next() => if let Some(finished) = finished {
                intake.unhandled.finish(finished, &mut intake.scheduler, is_reading);
            },
            () = permits.released() => {}
            _ = async { OptionFuture::from(next_start.map(sleep_until)).await }, if is_throttled => {}
            () = instance.memory.freed(), if !can_read => {}
            () = sleep_until(intake.expiry.check_at()) => {}
            () = abort.cancelled(), if !has_deadline => {}
            () = &mut deadline, if has_deadline => break,
        }
    }
    let _ = timeout(ABORT_TIMEOUT, jobs.shutdown()).await;
    intake.fatal.map_or(Ok(()), Err)
}

/// Attempts the due parked events of one aggregate, outside the loop. Returns whether any of them was resolved.
pub(super) async fn retry_parked(processor: &Arc<Processor>, key: AggregateKey) -> Result<bool, ConsumerError> {
    let instance = processor.instance();
    let context = JobContext::new(processor, 1);
    let Some(permit) = Arc::new(Permits::new(1)).try_acquire() else { return Ok(false) };
    let permit = Arc::new(Mutex::new(permit));
    let before = instance.status.current().processed();
    let job = Box::pin(run_task(&context, &permit, key, Task::RetryParked));
    match instance.finish_within(instance.config.shutdown_timeout, job).await {
        Some(Err(Halt::Fatal(error))) => Err(error),
        _ => Ok(instance.status.current().processed() > before),
    }
}

/// Starts as many jobs as the limits allow. Returns when the next one can start, if it only waits for that time.
fn start_jobs(
    context: &Arc<JobContext>,
    scheduler: &mut Scheduler,
    permits: &Arc<Permits>,
    jobs: &mut JoinSet<JobResult>,
) -> Option<Instant> {
    let JobContext { processor, throttle, .. } = &**context;
    let (limits, parallelism) = (processor.batch_limits(), parallelism(processor.instance()));
    loop {
        let (permit, now) = (permits.try_acquire()?, Instant::now());
        // A suspended retry has no slot, and may wait indefinitely.
        let retries = scheduler.running_retries().saturating_sub(permits.suspended());
        let retry_at = throttle.next_retry(retries, scheduler.has_ready()).filter(|_| scheduler.is_retry_next());
        let ready_at = scheduler.has_ready().then(|| scheduler.held_until(limits, now).unwrap_or(now));
        let start_at = retry_at.into_iter().chain(ready_at).min()?.max(throttle.next_start());
        if start_at > now {
            return Some(start_at);
        }
        if retry_at.is_some_and(|at| at <= now) {
            scheduler.admit_retry();
        } else if throttle.try_start(now) {
            let job = scheduler.next_job(limits, parallelism, now)?;
            jobs.spawn(run_job(Arc::clone(context), permit, job).in_current_span());
        }
    }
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
    /// The default concurrency exceeds the default pool, so it only causes a warning below this many transactions.
    const MIN_SHARE: usize = 4;

    let Instance { name, db, config, quota, .. } = instance;
    let (consumer, max_connections, concurrency) = (&**name, quota.pool_size(), config.max_concurrency());
    let (consumers, limit) = (quota.consumers(), quota.limit());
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

fn run_job(context: Arc<JobContext>, permit: Permit, job: Job) -> BoxFuture<'static, JobResult> {
    let started_at = Instant::now();
    match job {
        Job::Single(key, task) => Box::pin(async move {
            let deferred_retry = run_task(&context, &Arc::new(Mutex::new(permit)), key.clone(), task).await;
            let unprocessed = vec![AggregateBatch { key, deliveries: Vec::new() }];
            JobResult { unprocessed, deferred_retry, time_per_event: started_at.elapsed() }
        }),
        Job::Batch(batches) => Box::pin(async move {
            let _permit = permit;
            let size: usize = batches.iter().map(|batch| batch.deliveries.len()).sum();
            let unprocessed = run_batch(&context, batches).await;
            let time_per_event = started_at.elapsed() / u32::try_from(size.max(1)).unwrap_or(u32::MAX);
            JobResult { unprocessed, deferred_retry: Ok(None), time_per_event }
        }),
    }
}

/// Processes the task's delivery, if any, and then the aggregate's due parked events. Returns the key if more are due.
async fn run_task(
    context: &Arc<JobContext>,
    permit: &Arc<Mutex<Permit>>,
    mut key: AggregateKey,
    task: Task,
) -> Result<Option<AggregateKey>, Halt> {
    let instance = context.processor.instance();
    // The throttle has admitted the job's first attempt.
    let mut is_admitted = matches!(task, Task::RetryParked);
    let is_postponed = matches!(task, Task::Postpone(_));
    if let Task::Deliver(delivery) | Task::Postpone(delivery) = task {
        let event = delivery.event();
        if instance.is_for_another(&event) {
            context.throttle.refund();
            delivery.acknowledge(&instance.status).await;
            return Ok(None);
        }
        let item = if is_postponed { WorkItem::Postponed(event) } else { WorkItem::Delivery(event) };
        let outcome = process_supervised(context, permit, &item).await?;
        if reach(FaultPoint::AfterApply).await.is_ok() {
            delivery.acknowledge(&instance.status).await;
        }
        if instance.config.keeps_feed_order()
            && matches!(outcome, Outcome::Parked { reason, .. } if reason.is_own_problem())
        {
            return Err(Halt::Superseded);
        }
        if !outcome.has_more_due() {
            return Ok(is_postponed.then_some(key));
        }
        key = item.key();
    }
    let (item, started_at) = (WorkItem::Parked(key.clone()), Instant::now());
    // The aggregate's queued deliveries would fill the buffer if they waited for all parked events. A catch-up has no
    // time slice, because its end would drop the deferred retry. In the feed's order, later deliveries must wait.
    let has_time_slice = !instance.turn().is_catch_up && !instance.config.keeps_feed_order();
    for _ in 0..2 * instance.config.read_ahead() {
        let must_yield = has_time_slice && started_at.elapsed() >= TIME_SLICE;
        if !mem::take(&mut is_admitted) && (must_yield || !context.throttle.try_start(Instant::now())) {
            break;
        }
        // The remaining events stay due in the database, for another instance or for the end of the pause.
        if instance.shutdown.is_cancelled()
            || instance.status.is_paused()
            || !process_supervised(context, permit, &item).await?.has_more_due()
        {
            return Ok(None);
        }
    }
    Ok(Some(key))
}

/// Processes `item`, and starts over if a handler blocks its thread. The next attempt then quarantines the event.
async fn process_supervised(
    context: &Arc<JobContext>,
    permit: &Arc<Mutex<Permit>>,
    item: &WorkItem,
) -> Result<Outcome, Halt> {
    loop {
        // A blocked task cannot be dropped, so it must not own the permit.
        let (context, permit, item) = (Arc::clone(context), Arc::downgrade(permit), item.clone());
        let attempts = Box::pin(async move { process_until_committed(&context, &permit, &item).await });
        if let Some(result) = supervise(attempts).await {
            return result;
        }
    }
}

async fn suspend(permit: &Weak<Mutex<Permit>>, instance: &Instance, delay: Duration) -> Result<(), Halt> {
    let permit = permit.upgrade().ok_or(Halt::Shutdown)?;
    permit.lock().await.suspend(instance, delay).await
}

/// Retries `item` indefinitely. Releases the permit while waiting on a problem that affects only this aggregate.
async fn process_until_committed(
    context: &JobContext,
    permit: &Weak<Mutex<Permit>>,
    item: &WorkItem,
) -> Result<Outcome, Halt> {
    let JobContext { processor, throttle, needs_poll } = context;
    let instance = processor.instance();
    let mut retry = Retry::new(instance).with_disconnect_probe();
    let mut rejection_delays = rejection_backoff();
    let mut prior = PriorAttempt::None;
    let (is_retry, started_at) = (matches!(item, WorkItem::Parked(_)), Instant::now());
    loop {
        let result = crashes::process(processor, item, &mut prior, &mut retry).await;
        match result {
            Ok(outcome) => {
                instance.status.record(&outcome);
                let has_failed = matches!(
                    outcome,
                    Outcome::Parked { is_failure: true, .. } | Outcome::Parked { reason: ParkReason::Unavailable, .. }
                );
                let has_run_effects = matches!(prior, PriorAttempt::EffectsCompleted(_));
                if has_failed && is_retry {
                    // The time may include an outage of the database.
                    let duration = started_at.elapsed().min(instance.config.handler_timeout);
                    throttle.record_failed_retry(duration, Instant::now());
                } else if !has_failed && !has_run_effects && !matches!(outcome, Outcome::Applied { .. }) {
                    throttle.refund();
                }
                if has_failed || (is_retry && !outcome.has_more_due()) {
                    needs_poll.store(true, Ordering::Release);
                }
                return Ok(outcome);
            }
            Err(ProcessError::Failed(failed)) => prior = PriorAttempt::Failed(failed),
            // Another parked event became the next one while a suspect was waiting.
            Err(ProcessError::Suspect(_)) => {}
            Err(ProcessError::Contended(delay)) => suspend(permit, instance, delay).await?,
            Err(ProcessError::Rejected(error)) => {
                instance.status.record_write_error(&item.key(), &error);
                suspend(permit, instance, rejection_delays.next()).await?;
            }
            Err(ProcessError::Halt(halt)) => return Err(halt),
        }
    }
}

/// Applies and acknowledges as many deliveries as possible in one transaction, and returns the others.
async fn run_batch(context: &JobContext, mut batches: Vec<AggregateBatch>) -> Vec<AggregateBatch> {
    let JobContext { processor, throttle, .. } = context;
    let status = &processor.instance().status;
    // With a rate limit, only events without a handler are batched.
    throttle.refund();
    let Ok(guard) = crashes::admit(processor.instance(), None).await else { return batches };
    batches.sort_by(|left, right| left.key.cmp(&right.key));
    let groups = batches.iter().map(|batch| batch.deliveries.iter().map(UnackedDelivery::event).collect()).collect();
    let processor = Arc::clone(processor);
    let attempt = Box::pin(async move { processor.process_batch(groups).await });
    let mut outcomes = supervise(attempt).await.unwrap_or_default().into_iter();
    drop(guard);
    let mut applied = Vec::new();
    for batch in &mut batches {
        let committed = outcomes.next().unwrap_or_default();
        for outcome in &committed {
            status.record(outcome);
        }
        applied.extend(batch.deliveries.drain(..committed.len().min(batch.deliveries.len())));
    }
    if !applied.is_empty() && reach(FaultPoint::AfterApply).await.is_ok() {
        join_all(applied.into_iter().map(|delivery| delivery.acknowledge(status))).await;
    }
    batches
}
