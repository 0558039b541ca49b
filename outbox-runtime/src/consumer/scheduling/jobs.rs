//! Runs one job of the loop: a delivery and the retries that follow it, a batch, or the parking of a burst.

use std::{
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use tokio::{sync::Mutex, time::Instant};

use super::{
    permits::{Permit, Permits},
    scheduler::{AggregateBatch, Job, Task, UnackedDelivery},
    state::{JobEnd, Resources},
    throttle::Throttle,
};
use crate::{
    consumer::{
        base::{
            error::ConsumerError,
            types::{Abort, AggregateKey, Outcome, PriorAttempt, WorkItem},
        },
        delivery::{
            bulk,
            burst::park_blocked,
            isolation::{self, Admission},
            payload,
            processor::Processor,
            watchdog::supervise,
        },
        instance::{
            retry::{AfterSetback, Retry},
            shared::Instance,
        },
    },
    db::with_deadlines,
    fault::{FaultPoint, reach},
};

/// How long a job continues with parked events before its aggregate's deliveries and other aggregates get a turn.
const TIME_SLICE: Duration = Duration::from_millis(100);

/// The state that the jobs of a turn share.
pub(crate) struct JobContext {
    pub(crate) processor: Arc<Processor>,
    pub(crate) resources: Resources,
}

impl JobContext {
    pub(crate) fn new(processor: &Arc<Processor>) -> Arc<Self> {
        let instance @ Instance { config, memory, calls, .. } = processor.instance();
        // External calls use no connection.
        let slots = if processor.handlers().has_effects() { config.max_concurrency() } else { instance.parallelism() };
        let resources = Resources {
            permits: Arc::new(Permits::new(config.max_concurrency())),
            throttle: Arc::new(Throttle::new(config, slots)),
            memory: Arc::clone(memory),
            calls: Arc::clone(calls),
        };
        Arc::new(Self { processor: Arc::clone(processor), resources })
    }
}

/// Attempts the due parked events of one aggregate, outside the loop. Returns whether any of them was resolved.
pub(crate) async fn retry_parked(processor: &Arc<Processor>, key: AggregateKey) -> Result<bool, ConsumerError> {
    let instance = processor.instance();
    let context = JobContext::new(processor);
    let Some(permit) = context.resources.permits.try_acquire() else { return Ok(false) };
    let before = instance.status.current().processed();
    let job = run(context, permit, Job::Single(key, Task::RetryParked));
    match instance.finish_within(instance.config.shutdown_timeout, job).await.and_then(|end| end.abort) {
        Some(Abort::Fatal(error)) => Err(error),
        _ => Ok(instance.status.current().processed() > before),
    }
}

pub(crate) fn run(context: Arc<JobContext>, permit: Permit, job: Job) -> BoxFuture<'static, JobEnd> {
    let started_at = Instant::now();
    match job {
        Job::Single(key, task) => Box::pin(async move {
            let mut end = JobEnd::default();
            let abort = run_task(&context, &Arc::new(Mutex::new(permit)), key.clone(), task, &mut end).await.err();
            end.is_blocked &= context.processor.instance().config.is_key_ordered(&key);
            let unprocessed = vec![AggregateBatch { key, deliveries: Vec::new() }];
            JobEnd { unprocessed, abort, time_per_event: started_at.elapsed(), ..end }
        }),
        Job::Batch(batches) => Box::pin(async move {
            let _permit = permit;
            let size: usize = batches.iter().map(|batch| batch.deliveries.len()).sum();
            let (unprocessed, abort) = run_batch(&context, batches).await;
            let time_per_event = started_at.elapsed() / u32::try_from(size.max(1)).unwrap_or(u32::MAX);
            JobEnd { unprocessed, time_per_event, abort, ..JobEnd::default() }
        }),
        Job::Park(batch) => Box::pin(async move {
            let _permit = permit;
            context.resources.throttle.refund();
            let complete = batch.deliveries.iter().take_while(|delivery| !delivery.lacks_payload());
            let events: Vec<_> = complete.map(UnackedDelivery::event).collect();
            let outcomes = with_deadlines(Box::pin(park_blocked(context.processor.instance(), &events))).await;
            let is_blocked = !outcomes.is_empty();
            let unprocessed = acknowledge(context.processor.instance(), vec![batch], vec![outcomes]).await;
            JobEnd { unprocessed, is_blocked, ..JobEnd::default() }
        }),
    }
}

/// Processes the task's delivery, if any, and then the aggregate's due parked events. Notes the results in `end`.
async fn run_task(
    context: &Arc<JobContext>,
    permit: &Arc<Mutex<Permit>>,
    mut key: AggregateKey,
    task: Task,
    end: &mut JobEnd,
) -> Result<(), Abort> {
    let instance = context.processor.instance();
    let started_at = Instant::now();
    // The throttle has admitted the job's first attempt.
    let mut is_admitted = matches!(task, Task::RetryParked);
    let is_postponed = matches!(task, Task::Postpone(_));
    if let Task::Deliver(delivery) | Task::Postpone(delivery) = task {
        let event = delivery.event();
        if instance.is_for_another(&event) {
            context.resources.throttle.refund();
            delivery.acknowledge(&instance.status).await;
            return Ok(());
        }
        // The arrival of an occurrence makes the failed ones of its schedule due.
        let is_occurrence = instance.outdates_others(&event);
        let item = if is_postponed { WorkItem::Postponed(event) } else { WorkItem::Delivery(event) };
        let outcome = process_supervised(context, permit, &item).await?;
        end.needs_poll = outcome.has_failed() || is_occurrence;
        end.is_blocked = outcome.leaves_parked();
        if reach(FaultPoint::AfterApply).await.is_ok() {
            delivery.acknowledge(&instance.status).await;
        }
        if instance.config.keeps_feed_order()
            && matches!(outcome, Outcome::Parked { reason, .. } if reason.is_own_problem())
        {
            return Err(Abort::Superseded);
        }
        if !outcome.has_more_due() {
            end.deferred_retry = is_postponed.then_some(key);
            return Ok(());
        }
        key = item.key();
    }
    let item = WorkItem::Parked(key.clone());
    // The aggregate's queued deliveries would fill the buffer if they waited for all parked events. A catch-up has no
    // time slice, because its end would drop the deferred retry. In the feed's order, later deliveries must wait.
    let has_time_slice = !instance.turn().is_catch_up && !instance.config.keeps_feed_order();
    for _ in 0..2 * instance.config.read_ahead() {
        let must_yield = has_time_slice && started_at.elapsed() >= TIME_SLICE;
        if !mem::take(&mut is_admitted) && (must_yield || !context.resources.throttle.try_start(Instant::now())) {
            break;
        }
        // The remaining events stay due in the database, for another instance or for the end of the pause.
        if instance.shutdown.is_cancelled() || instance.status.is_paused() {
            return Ok(());
        }
        let outcome = process_supervised(context, permit, &item).await?;
        end.is_blocked = outcome.leaves_parked();
        if !outcome.has_more_due() {
            end.needs_poll = true;
            return Ok(());
        }
    }
    end.deferred_retry = Some(key);
    Ok(())
}

/// Processes `item`, and starts over if a handler blocks its thread. The next attempt then quarantines the event.
async fn process_supervised(
    context: &Arc<JobContext>,
    permit: &Arc<Mutex<Permit>>,
    item: &WorkItem,
) -> Result<Outcome, Abort> {
    loop {
        // A blocked task cannot be dropped, so it must not own the permit.
        let context = Arc::clone(context);
        let permit = Arc::downgrade(permit);
        let item = item.clone();
        let attempts = Box::pin(async move { process_until_committed(&context, &permit, item).await });
        if let Some(result) = supervise(attempts).await {
            return result;
        }
    }
}

async fn suspend(permit: &Weak<Mutex<Permit>>, instance: &Instance, delay: Duration) -> Result<(), Abort> {
    let permit = permit.upgrade().ok_or(Abort::Shutdown)?;
    permit.lock().await.suspend(instance.sleep(delay)).await
}

/// Attempts `item` as [`Retry::decide`] directs, until a transaction commits or the job has to stop.
async fn process_until_committed(
    context: &JobContext,
    permit: &Weak<Mutex<Permit>>,
    mut item: WorkItem,
) -> Result<Outcome, Abort> {
    let JobContext { processor, resources: Resources { throttle, .. } } = context;
    let instance = processor.instance();
    let mut retry = Retry::new(instance).with_disconnect_probe();
    let mut admission = Admission::new(processor);
    let mut suspect = None;
    let mut prior = PriorAttempt::None;
    let is_retry = matches!(item, WorkItem::Parked(_));
    let started_at = Instant::now();
    let result = loop {
        let attempted = match admission.enter(&item, suspect.take(), &mut prior).await {
            Ok(()) => match payload::load(processor, &mut item, &mut prior).await {
                Ok(()) => processor.attempt(&item, &mut prior, &mut retry).await,
                Err(error) => Err(error.into()),
            },
            Err(setback) => Err(setback),
        };
        let setback = match attempted {
            Ok(outcome) => break Ok(outcome),
            Err(setback) => setback,
        };
        if let WorkItem::Delivery(event) = &item
            && setback.is_connection_lost(&prior)
            && let Err(abort) = instance.return_to_cursor(event)
        {
            break Err(abort);
        }
        let had_failed = prior.failed().is_some();
        match retry.decide(setback, &mut prior, admission.is_isolated()).await {
            // An outage has discarded the failure, so the crashes must be counted again before a handler runs.
            Ok(AfterSetback::Attempt) if had_failed && prior.failed().is_none() && admission.is_isolated() => {
                admission.leave(None).await;
            }
            Ok(AfterSetback::Attempt | AfterSetback::RecordFailure) => {}
            Ok(AfterSetback::Protect(info, precaution)) => suspect = Some((info, precaution)),
            Ok(AfterSetback::Suspend { delay, rejection }) => {
                admission.leave(None).await;
                if let Some(error) = rejection {
                    instance.status.record_write_error(&item.key(), &error);
                }
                suspend(permit, instance, delay).await?;
            }
            Err(abort) => break Err(abort),
        }
    };
    admission.leave(result.as_ref().ok()).await;
    let outcome = result?;
    instance.status.record(&outcome);
    let has_failed = outcome.has_failed();
    let has_run_effects = matches!(prior, PriorAttempt::EffectsCompleted(_));
    if has_failed && is_retry {
        // The time may include an outage of the database.
        let duration = started_at.elapsed().min(instance.config.handler_timeout);
        throttle.record_failed_retry(duration, Instant::now());
    } else if !has_failed && !has_run_effects && !matches!(outcome, Outcome::Applied { .. }) {
        throttle.refund();
    }
    Ok(outcome)
}

/// Applies and acknowledges as many deliveries as possible in one transaction, and returns the others.
async fn run_batch(context: &JobContext, mut batches: Vec<AggregateBatch>) -> (Vec<AggregateBatch>, Option<Abort>) {
    let processor = &context.processor;
    // With a rate limit, only events without a handler are batched.
    context.resources.throttle.refund();
    let Ok(guard) = isolation::admit(processor.instance(), None).await else { return (batches, None) };
    batches.sort_by_cached_key(|batch| batch.key.clone());
    let groups: Vec<Vec<_>> =
        batches.iter().map(|batch| batch.deliveries.iter().map(UnackedDelivery::event).collect()).collect();
    let Ok(tracked) = isolation::track(processor, &groups.concat()).await else { return (batches, None) };
    let processor = Arc::clone(processor);
    let attempt = Box::pin(async move { bulk::process_batch(&processor, groups).await });
    let result = supervise(attempt).await.transpose();
    drop((tracked, guard));
    match result {
        Ok(outcomes) => (acknowledge(context.processor.instance(), batches, outcomes.unwrap_or_default()).await, None),
        Err(abort) => (batches, Some(abort)),
    }
}

/// Acknowledges the leading deliveries of each batch that have an outcome, and returns the others.
async fn acknowledge(
    instance: &Instance,
    mut batches: Vec<AggregateBatch>,
    outcomes: Vec<Vec<Outcome>>,
) -> Vec<AggregateBatch> {
    let status = &instance.status;
    let mut outcomes = outcomes.into_iter();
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
