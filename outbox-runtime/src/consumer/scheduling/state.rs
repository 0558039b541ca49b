//! Decides what an instance of a consumer does next: read events, start work, look for retries or stop.
//!
//! This is a state machine that performs no I/O and reads no clock. The driver passes it each [`Input`] and the time,
//! and executes the [`Command`]s that it returns.
//!
//! ```text
//! lifecycle ──▶ driver ── Input, now ──▶ state ──▶ scheduler  one queue per aggregate
//!     │           │    ◀── Command ────            unhandled  events without a handler
//!     ▼           ├──▶ intake ──▶ Source           throttle   rate limits
//! heartbeat       ├──▶ poller ──▶ store            permits    concurrency
//!                 └──▶ jobs ──▶ processor          memory     backpressure
//! ```
//!
//! - A *turn* is a period in which the instance has one role, such as catching up. Each has its own [`LoopState`].
//! - A *job* is a task that applies a batch of deliveries, or retries *parked* events, which were stored for later.
//! - The *feed* is the table of events that the database transport delivers instead of a broker.
//! - The *assignment* is this instance's share of the source. A *lease* is the right to be the only active instance.
//! - The *record* is the stored state that all instances of the consumer share.
//!
//! Normally, the instance takes an assignment, queues the deliveries by aggregate, and starts jobs as its limits allow.
//!
//! It takes no work while it is stopping, paused or stalled. If it kept its assignment, no other instance could process
//! those events. It therefore gives the assignment up, and drops the events that it has not started. Its running jobs
//! continue, and other instances wait only for their locks and calls.
//!
//! There are two exceptions. A pause applies to every instance, so none could use the lease, and its holder keeps it. A
//! broker may not redeliver dropped events in order, so a paused or stalled instance keeps those that it has received
//! from a broker (see [`Origin`]).

use std::{mem, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    permits::{Permit, Permits},
    scheduler::{AggregateBatch, Job, Scheduler, UnackedDelivery},
    throttle::Throttle,
    unhandled::Unhandled,
};
use crate::{
    consumer::{
        base::{
            calls::Calls,
            config::Config,
            memory::MemoryBudget,
            types::{Abort, AggregateKey},
        },
        delivery::batching::BatchLimits,
        instance::retry::UNRESPONSIVE_AFTER,
    },
    event::Envelope,
    store::{MAX_BUFFER_AGE, inbox::record::Record},
};

/// How long running jobs get before the assignment is left. A later acknowledgement may be lost, which causes a
/// duplicate.
const LEAVE_DELAY: Duration = Duration::from_secs(1);

/// The kind of source that a turn reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The database transport, which starts again at its cursors after each [`Command::Join`].
    Feed,
    /// A catch-up. Only a new turn starts again at its checkpoint.
    Logs,
    /// Any other source. It may not repeat a dropped delivery before later ones, so the turn keeps its events.
    Broker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The instance reads its source and starts jobs.
    Working,
    /// An operator has paused all instances.
    Paused,
    /// The instance has no free permit or buffer space, and no job has ended for longer than the timeouts of handlers
    /// and external calls explain.
    Stalled,
    /// The source has closed. The turn ends after the remaining events.
    Draining,
    /// The turn ends after the running jobs, or aborts them at the deadline.
    Ending { deadline: Option<Instant> },
}

pub(crate) enum Input {
    Received(UnackedDelivery),
    SourceClosed,
    JobEnded(JobEnd),
    Polled(Polled),
    /// The reply to [`Command::CheckRecord`], or `None` if the query has failed.
    Checked(Option<Box<Record>>),
    /// The reply to [`Command::Filter`].
    Filtered,
    /// The catch-up has ended, or the consumer's record has changed.
    EndTurn,
    Shutdown,
}

pub(crate) enum Command {
    /// Takes an assignment.
    Join,
    /// Gives up the assignment. A paused instance keeps its lease, because no other one could use it.
    Leave {
        keeps_lease: bool,
    },
    Start(Job, Permit),
    /// Reads the due retries and the pause.
    Poll {
        running_jobs: usize,
        /// Whether no job has run since the last poll, so that the process's shared idle query can answer this one.
        is_idle: bool,
    },
    /// Reads the consumer's record before these events are filtered out.
    CheckRecord(Vec<Arc<Envelope>>),
    /// Acknowledges the events of aggregates that the consumer does not read.
    Filter(Vec<UnackedDelivery>),
    /// Aborts any remaining jobs, and ends the turn.
    Exit,
}

/// The result of [`Command::Start`].
#[derive(Default)]
pub(crate) struct JobEnd {
    /// Each aggregate of the job, with the deliveries that it did not process.
    pub(crate) unprocessed: Vec<AggregateBatch>,
    pub(crate) time_per_event: Duration,
    /// Whether the aggregate has a parked event, behind which its later deliveries must be parked too.
    pub(crate) is_blocked: bool,
    /// The aggregate, if it has more parked events that are due.
    pub(crate) deferred_retry: Option<AggregateKey>,
    /// Whether the job has scheduled or completed a retry, so that another one may be due before the next poll.
    pub(crate) needs_poll: bool,
    pub(crate) abort: Option<Abort>,
}

/// The result of [`Command::Poll`].
pub(crate) struct Polled {
    pub(crate) due: Vec<AggregateKey>,
    pub(crate) is_paused: bool,
    pub(crate) next_in: Duration,
}

/// The limits and facts that the loop shares with its jobs.
#[derive(Clone)]
pub(crate) struct Resources {
    pub(crate) permits: Arc<Permits>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) calls: Arc<Calls>,
}

/// The limits that change while the loop runs.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub(crate) batch: BatchLimits,
    /// How many transactions can make progress at the same time.
    pub(crate) parallelism: usize,
}

/// A change to the assignment that has not become a command yet.
#[derive(Clone, Copy)]
enum Handover {
    Join,
    LeaveBy(Instant),
}

pub(crate) struct LoopState<'a> {
    config: &'a Config,
    origin: Origin,
    resources: Resources,
    phase: Phase,
    handover: Option<Handover>,
    scheduler: Scheduler,
    unhandled: Unhandled,
    running_jobs: usize,
    /// When the next job can start, if it only waits for that time.
    start_at: Option<Instant>,
    /// When the instance stalls or recovers, unless a job ends first.
    stall_at: Option<Instant>,
    /// No waiting event reaches [`MAX_BUFFER_AGE`] before this time.
    expire_at: Option<Instant>,
    /// `None` during a poll.
    poll_at: Option<Instant>,
    needs_poll: bool,
    /// Whether a job has ended since the last poll began.
    has_worked: bool,
}

impl<'a> LoopState<'a> {
    pub(crate) fn new(config: &'a Config, origin: Origin, record: Record, resources: Resources, now: Instant) -> Self {
        Self {
            config,
            origin,
            resources,
            phase: Phase::Working,
            handover: Some(Handover::Join),
            scheduler: Scheduler::new(config.batch_key.clone(), config.is_serial()),
            unhandled: Unhandled::new(record, origin == Origin::Feed, now),
            running_jobs: 0,
            start_at: None,
            stall_at: None,
            expire_at: None,
            poll_at: Some(now),
            needs_poll: false,
            has_worked: false,
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns whether the driver may pass another delivery.
    pub(crate) fn can_read(&self) -> bool {
        self.phase == Phase::Working && self.handover.is_none() && !self.is_full()
    }

    /// Returns whether every delivery so far has been processed.
    pub(crate) fn is_idle(&self) -> bool {
        self.running_jobs == 0 && self.scheduler.queued() == 0
    }

    /// Returns whether the turn will read no further events.
    pub(crate) fn is_closing(&self) -> bool {
        matches!(self.phase, Phase::Draining | Phase::Ending { .. })
    }

    fn is_full(&self) -> bool {
        self.scheduler.queued() + self.resources.permits.suspended() >= self.config.read_ahead()
            || self.resources.memory.is_full()
            || self.unhandled.is_full()
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Received(delivery) => self.receive(delivery, now),
            Input::SourceClosed if self.is_closing() => {}
            Input::SourceClosed => self.phase = Phase::Draining,
            Input::JobEnded(end) => self.finish_job(end, now),
            Input::Polled(Polled { due, is_paused, next_in }) => {
                self.poll_at = Some(now + next_in);
                self.set_paused(is_paused, now);
                if !self.is_closing() {
                    self.scheduler.push_due(due);
                }
            }
            Input::Checked(record) => {
                // Dropping the deliveries ends the retries of a failed check.
                if record.is_none() && self.is_closing() {
                    self.unhandled.discard();
                }
                self.unhandled.finish_check(record.map(|record| *record), &mut self.scheduler, now);
            }
            Input::Filtered => self.unhandled.finish_filtering(),
            // A catch-up ends when its deliveries are dropped, which must not cut the running jobs short.
            Input::EndTurn if matches!(self.phase, Phase::Ending { .. }) => {}
            Input::EndTurn | Input::Shutdown => self.end_turn(now),
        }
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool, now: Instant) {
        match self.phase {
            Phase::Working | Phase::Stalled if is_paused => self.stop_working(Phase::Paused, now),
            Phase::Paused if !is_paused => self.resume(),
            _ => {}
        }
    }

    /// Returns the next command. Call this until it returns `None` or [`Command::Exit`].
    pub(crate) fn next_command(&mut self, capacity: Capacity, now: Instant) -> Option<Command> {
        self.check_expiry(now);
        self.check_stall(now);
        let must_hurry = self.is_closing() || self.resources.memory.is_full();
        self.unhandled.release_batch(&mut self.scheduler, must_hurry, now);
        if !self.keeps_events() {
            self.scheduler.discard_queued();
        }
        self.next_handover(now)
            .or_else(|| self.next_job(capacity, now))
            .or_else(|| self.unhandled.take_confirmed().map(Command::Filter))
            .or_else(|| self.unhandled.start_check(must_hurry, now).map(Command::CheckRecord))
            .or_else(|| self.next_poll(now))
            .or_else(|| self.is_finished(now).then_some(Command::Exit))
    }

    /// Returns when [`next_command`](Self::next_command) must be called even without an input.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let leave_at = if let Some(Handover::LeaveBy(time)) = self.handover { Some(time) } else { None };
        let phase_deadline = match self.phase {
            Phase::Working | Phase::Paused | Phase::Stalled => self.poll_at,
            Phase::Draining => None,
            Phase::Ending { deadline } => deadline,
        };
        [phase_deadline, leave_at, self.start_at, self.stall_at, self.expire_at, self.unhandled.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn receive(&mut self, delivery: UnackedDelivery, now: Instant) {
        let expire_at = delivery.read_at.filter(|_| self.origin != Origin::Broker).map(|at| at + MAX_BUFFER_AGE);
        if expire_at.is_some_and(|at| at <= now) {
            return self.read_again(now);
        }
        self.expire_at = self.expire_at.into_iter().chain(expire_at).min();
        self.unhandled.push(delivery, &mut self.scheduler, now);
    }

    fn finish_job(&mut self, end: JobEnd, now: Instant) {
        self.running_jobs = self.running_jobs.saturating_sub(1);
        self.needs_poll |= end.needs_poll;
        self.has_worked = true;
        self.stall_at = None;
        // Whether a slow aggregate's deliveries may be parked, so that they do not keep other aggregates waiting.
        let may_postpone = match self.origin {
            Origin::Feed => self.is_full(),
            // A catch-up ends once its events are acknowledged, so it would leave postponed ones behind.
            Origin::Logs => false,
            // A broker may withhold other events before the buffer is full.
            Origin::Broker => true,
        };
        if let Some(key) = end.deferred_retry {
            self.scheduler.defer_retry(key);
        }
        for mut batch in end.unprocessed {
            if may_postpone {
                self.scheduler.record_duration(&batch.key, end.time_per_event);
            }
            if !self.keeps_events() {
                batch.deliveries.clear();
            }
            if self.origin != Origin::Broker {
                let expiries = batch.deliveries.iter().filter_map(|delivery| Some(delivery.read_at? + MAX_BUFFER_AGE));
                self.expire_at = expiries.chain(self.expire_at).min();
            }
            self.scheduler.finish(batch, end.is_blocked);
        }
        match end.abort {
            Some(Abort::Shutdown | Abort::Superseded | Abort::Fatal(_)) => self.end_turn(now),
            None if self.phase == Phase::Stalled => self.resume(),
            _ => {}
        }
    }

    /// Returns whether deliveries may wait in the current phase.
    fn keeps_events(&self) -> bool {
        match self.phase {
            Phase::Working | Phase::Draining => true,
            Phase::Paused | Phase::Stalled => self.origin == Origin::Broker,
            Phase::Ending { .. } => false,
        }
    }

    /// Enters a phase in which the instance takes no work, and gives up its unstarted events and its assignment.
    fn stop_working(&mut self, phase: Phase, now: Instant) {
        self.phase = match (self.origin, phase) {
            (Origin::Logs, Phase::Paused | Phase::Stalled) => Phase::Ending { deadline: None },
            _ => phase,
        };
        self.handover = match (self.origin, phase) {
            // The connection measures the lag, and keeps Kafka from deleting the offsets of an empty group.
            (Origin::Broker, Phase::Paused) => None,
            (_, Phase::Stalled) => Some(Handover::LeaveBy(now)),
            // A shutdown must not postpone the handover that a pause has scheduled.
            _ if matches!(self.handover, Some(Handover::LeaveBy(_))) => self.handover,
            _ => Some(Handover::LeaveBy(now + LEAVE_DELAY)),
        };
        if !self.keeps_events() {
            self.drop_unstarted();
        } else if phase == Phase::Stalled {
            self.scheduler.return_to_source();
        }
    }

    fn drop_unstarted(&mut self) {
        self.scheduler.discard_queued();
        self.resources.permits.abandon_waits();
        // A last check lets the turn acknowledge the events that need no job.
        if !self.is_closing() {
            self.unhandled.discard();
        }
    }

    fn resume(&mut self) {
        self.phase = Phase::Working;
        self.handover = Some(Handover::Join);
    }

    fn end_turn(&mut self, now: Instant) {
        let limit = now.checked_add(self.config.shutdown_timeout);
        match &mut self.phase {
            Phase::Ending { deadline } => *deadline = deadline.or(limit),
            _ => self.stop_working(Phase::Ending { deadline: limit }, now),
        }
    }

    /// Replaces the waiting events with new copies from the log, which an erasure may have changed.
    fn read_again(&mut self, now: Instant) {
        if self.origin == Origin::Feed && self.phase == Phase::Working {
            self.drop_unstarted();
            self.resume();
        } else if self.keeps_events() {
            self.stop_working(Phase::Ending { deadline: None }, now);
        }
    }

    /// Reads the waiting events again once the oldest has reached [`MAX_BUFFER_AGE`]. `expire_at` may belong to an
    /// event that has left the queue, so it is first recomputed.
    fn check_expiry(&mut self, now: Instant) {
        if self.expire_at.take_if(|at| *at <= now).is_some() {
            let oldest = self.scheduler.oldest_read().into_iter().chain(self.unhandled.oldest_read()).min();
            self.expire_at = oldest.map(|at| at + MAX_BUFFER_AGE);
            if self.expire_at.take_if(|at| *at <= now).is_some() {
                self.read_again(now);
            }
        }
    }

    /// Enters [`Phase::Stalled`] after the instance has been saturated for too long, and leaves it after it has had
    /// room for a while. `stall_at` is the timer for both.
    fn check_stall(&mut self, now: Instant) {
        let is_saturated = self.running_jobs > 0 && (self.is_full() || self.resources.permits.is_exhausted());
        let delay = match self.phase {
            Phase::Working if is_saturated => self.config.handler_timeout.saturating_add(UNRESPONSIVE_AFTER),
            // Dropping its events has made room, but may not have removed the cause. Other instances get the first try.
            Phase::Stalled if !is_saturated => UNRESPONSIVE_AFTER,
            _ => {
                self.stall_at = None;
                return;
            }
        };
        if self.stall_at.take_if(|at| *at <= now).is_none() {
            // The timer has not fired. Start it, unless it is running.
            self.stall_at = self.stall_at.or(now.checked_add(delay));
        } else if is_saturated {
            // An external call that is within its timeout explains the wait, and restarts the timer.
            self.stall_at = self.resources.calls.last_active_at(now).map(|at| at + delay).filter(|at| *at > now);
            if self.stall_at.is_none() {
                self.stop_working(Phase::Stalled, now);
            }
        } else {
            self.resume();
        }
    }

    fn next_handover(&mut self, now: Instant) -> Option<Command> {
        let is_paused = self.phase == Phase::Paused;
        let command = match self.handover? {
            Handover::Join => Command::Join,
            Handover::LeaveBy(time) if time <= now || (is_paused && self.running_jobs == 0) => {
                Command::Leave { keeps_lease: is_paused }
            }
            Handover::LeaveBy(_) => return None,
        };
        self.handover = None;
        Some(command)
    }

    fn next_job(&mut self, capacity: Capacity, now: Instant) -> Option<Command> {
        self.start_at = None;
        if matches!(self.phase, Phase::Paused | Phase::Ending { .. }) {
            return None;
        }
        let Self { scheduler, resources: Resources { permits, throttle, .. }, .. } = self;
        while !permits.is_exhausted() {
            // A suspended retry has released its permit, and may wait indefinitely.
            let retries = scheduler.running_retries().saturating_sub(permits.suspended());
            let retry_at = throttle.next_retry(retries, scheduler.has_ready()).filter(|_| scheduler.is_retry_next());
            let ready_at = scheduler.has_ready().then(|| scheduler.held_until(capacity.batch, now).unwrap_or(now));
            let start_at = retry_at.into_iter().chain(ready_at).min()?.max(throttle.next_start());
            if start_at > now {
                self.start_at = Some(start_at);
                break;
            }
            let permit = permits.try_acquire()?;
            if retry_at.is_some_and(|at| at <= now) {
                scheduler.admit_retry();
            } else if throttle.try_start(now) {
                let job = scheduler.next_job(capacity.batch, capacity.parallelism, now)?;
                self.running_jobs += 1;
                return Some(Command::Start(job, permit));
            }
        }
        None
    }

    fn next_poll(&mut self, now: Instant) -> Option<Command> {
        let poll_at = self.poll_at.filter(|_| !self.is_closing())?;
        let is_needed = !self.scheduler.has_due() && mem::take(&mut self.needs_poll);
        (is_needed || poll_at <= now).then(|| {
            self.poll_at = None;
            let is_idle = !mem::take(&mut self.has_worked) && !is_needed && self.running_jobs == 0;
            Command::Poll { running_jobs: self.running_jobs, is_idle }
        })
    }

    fn is_finished(&self, now: Instant) -> bool {
        // A statement that is cancelled would keep its connection after the turn.
        let is_at_rest = self.running_jobs == 0 && self.poll_at.is_some() && self.unhandled.is_idle();
        match self.phase {
            Phase::Working | Phase::Paused | Phase::Stalled => false,
            Phase::Draining => is_at_rest && self.start_at.is_none(),
            Phase::Ending { deadline } => is_at_rest || deadline.is_some_and(|at| at <= now),
        }
    }
}
