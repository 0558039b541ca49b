//! Plays the driver and the jobs around the production [`LoopState`].

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};

use super::{
    clock::{now, sleep, sleep_until},
    database::{Database, Kind, PRODUCER, index_of, record},
    process::{Process, SECOND, chance},
    source::Source,
};
use crate::{
    consumer::{
        base::{
            arrival::DeliveryDecision,
            config::Config,
            memory::MemoryBudget,
            types::{Abort, Interest},
        },
        delivery::batching::BatchLimits,
        scheduling::{
            permits::{Permit, Permits},
            scheduler::{AggregateBatch, Job, Task, UnackedDelivery},
            state::{Capacity, Command, Input, JobEnd, LoopState, Origin, Phase, Polled, Resources},
            throttle::Throttle,
        },
    },
    store::{
        MAX_BUFFER_AGE,
        inbox::{
            record::{BEGINNING, Record},
            registry::ConsumerLease,
        },
    },
    transport::Incoming,
};

/// Catches livelocks.
const MAX_ITERATIONS: usize = 50_000;

pub(super) fn resources(config: &Config) -> Resources {
    Resources {
        permits: Arc::new(Permits::new(config.max_concurrency())),
        throttle: Arc::new(Throttle::new(config, config.max_concurrency())),
        memory: MemoryBudget::new(config.max_buffer_bytes),
        calls: Arc::default(),
    }
}

pub(super) fn capacity(config: &Config) -> Capacity {
    let max = config.max_batch_size();
    Capacity { batch: BatchLimits { min: max.min(4), max }, parallelism: config.max_concurrency() }
}

pub(super) async fn run(process: &Process<'_>, record: &Record, origin: Origin) {
    let source = Source::new(process, record, origin);
    Turn { process, record, origin, source, resources: resources(&process.world.config) }.drive().await;
    process.world.database.borrow_mut().expire_calls(process.id);
    process.presence.assignment.leave();
    process.presence.set_has_events(false);
    process.presence.set_withdrawn(process.shutdown.is_cancelled());
}

/// The indexes of the events that have not started, each with a token that lives as long as its delivery.
type Waiting = Vec<(usize, Weak<()>)>;

struct Turn<'a> {
    process: &'a Process<'a>,
    record: &'a Record,
    origin: Origin,
    source: Source<'a>,
    resources: Resources,
}

impl Turn<'_> {
    /// Calls the state only for the reasons for which the production driver does.
    async fn drive(&self) {
        let Process { world, shutdown, .. } = self.process;
        let mut state = LoopState::new(&world.config, self.origin, record(), self.resources.clone(), now());
        state.set_paused(world.database.borrow().is_paused, now());
        let mut operations = FuturesUnordered::new();
        if self.origin == Origin::Logs {
            operations.push(self.save_checkpoints().boxed_local());
        } else if self.record.can_be_superseded() {
            operations.push(self.watch().boxed_local());
        }
        let mut waiting = Waiting::new();
        let mut is_shut_down = false;
        for _ in 0..MAX_ITERATIONS {
            while let Some(command) = state.next_command(capacity(&world.config), now()) {
                if matches!(command, Command::Exit) {
                    return;
                }
                operations.extend(self.execute(command, state.phase(), &mut waiting));
            }
            self.process.presence.set_has_events(!state.is_idle());
            self.check_rest(state.phase(), &mut waiting);
            let deadline = state.next_deadline();
            assert!(deadline.is_none_or(|at| at > now()), "the driver would spin");
            let can_read = state.can_read();
            let next = self.source.next();
            tokio::select! {
                biased;
                () = shutdown.cancelled(), if !is_shut_down => {
                    is_shut_down = true;
                    state.handle(Input::Shutdown, now());
                }
                Some(input) = operations.next() => state.handle(input, now()),
                incoming = next, if can_read => state.handle(self.receive(incoming, &mut waiting), now()),
                () = sleep_until(deadline.unwrap_or_else(now)), if deadline.is_some() => {}
                () = self.resources.permits.released() => {}
                () = self.resources.memory.freed(), if !can_read => {}
            }
            while state.can_read()
                && let Some(incoming) = self.source.pop()
            {
                state.handle(self.receive(incoming, &mut waiting), now());
            }
        }
        panic!("the driver would spin");
    }

    async fn watch(&self) -> Input {
        while self.process.retry(|db| db.record.is_same_turn(self.record)).await {
            sleep(SECOND).await;
        }
        Input::EndTurn
    }

    async fn save_checkpoints(&self) -> Input {
        loop {
            let rest = self.source.checkpoint();
            let save = |db: &mut Database| {
                let is_current = db.lease(self.process.id) == ConsumerLease::Own && db.record.is_same_turn(self.record);
                if is_current {
                    db.record.catch_up.set_unread(PRODUCER, rest.clone());
                    if rest.is_empty() {
                        db.record.finish_catch_up(BEGINNING);
                    }
                }
                is_current
            };
            if self.process.query(save).await != Some(true) || rest.is_empty() {
                return Input::EndTurn;
            }
            let saved_at = now();
            // Like a page, a checkpoint covers many events.
            loop {
                sleep(SECOND / 2).await;
                let next = self.source.checkpoint();
                if next.is_empty() || (next != rest && now() - saved_at > SECOND * 2) {
                    break;
                }
            }
        }
    }

    fn kind(&self, index: usize) -> Kind {
        self.process.world.database.borrow().feed[index].kind
    }

    fn receive(&self, mut incoming: Incoming, waiting: &mut Waiting) -> Input {
        let index = index_of(&incoming.envelope);
        let token = Arc::new(());
        // An ending turn keeps its filtered events for a last check.
        if self.kind(index) != Kind::Filtered {
            waiting.push((index, Arc::downgrade(&token)));
        }
        let acknowledge = incoming.acknowledger;
        incoming.acknowledger = Box::new(move || {
            drop(token);
            acknowledge()
        });
        let mut delivery = UnackedDelivery::new(incoming, self.resources.memory.reserve(1));
        if !matches!(self.kind(index), Kind::Handled(_)) {
            delivery.interest = Interest::Unhandled;
        }
        Input::Received(delivery)
    }

    fn check_rest(&self, phase: Phase, waiting: &mut Waiting) {
        let since = self.process.resting_since.get().unwrap_or_else(now);
        self.process.resting_since.set((phase != Phase::Working).then_some(since));
        if phase != Phase::Working && self.origin != Origin::Broker {
            assert!(waiting.drain(..).all(|(_, token)| token.strong_count() == 0), "events kept in {phase:?}");
            assert!(now() - since < SECOND || self.resources.permits.suspended() == 0, "waits kept in {phase:?}");
        }
    }

    fn execute(&self, command: Command, phase: Phase, waiting: &mut Waiting) -> Option<LocalBoxFuture<'_, Input>> {
        let process @ Process { world, presence, .. } = self.process;
        match command {
            Command::Join => {
                process.trace("join");
                presence.set_withdrawn(false);
                self.source.join();
                None
            }
            Command::Leave { keeps_lease } => {
                process.trace(("leave", phase));
                let is_obstructed = now() - process.obstructed_until.get() < world.config.handler_timeout + SECOND * 5;
                assert!(phase != Phase::Stalled || is_obstructed, "a busy instance stalled");
                presence.set_withdrawn(!keeps_lease);
                self.source.leave();
                None
            }
            Command::Start(job, permit) => {
                for delivery in deliveries(&job) {
                    let index = index_of(&delivery.event());
                    process.trace(("start", index));
                    let is_fresh = self.origin == Origin::Broker || now() - delivery.read_at.unwrap() <= MAX_BUFFER_AGE;
                    assert!(is_fresh, "expired copy of {index} started");
                    waiting.retain(|(other, _)| *other != index);
                }
                Some(self.run(job, permit).map(Input::JobEnded).boxed_local())
            }
            Command::Poll { .. } => Some(Box::pin(async move {
                let reply = process.query(|db| (db.due(), db.is_paused)).await;
                let (due, is_paused) = reply.unwrap_or((Vec::new(), phase == Phase::Paused));
                process.is_paused.set(is_paused);
                Input::Polled(Polled { next_in: if due.is_empty() { SECOND * 2 } else { SECOND }, due, is_paused })
            })),
            Command::CheckRecord(_) => Some(process.query(|_| Box::new(record())).map(Input::Checked).boxed_local()),
            Command::Filter(deliveries) => Some(Box::pin(async {
                deliveries.into_iter().for_each(UnackedDelivery::acknowledge_now);
                Input::Filtered
            })),
            Command::Exit => None,
        }
    }

    fn fence(&self, db: &Database) -> Result<(), Abort> {
        if db.record.generation() != self.record.generation() {
            return Err(Abort::Superseded);
        }
        let Process { id, world, config, .. } = self.process;
        assert!(
            config.version() == db.record.projection.version(),
            "version: a delivery wrote to the tables of another"
        );
        assert!(!world.config.is_serial() || db.lease(*id) == ConsumerLease::Own, "lease: a delivery ran without it");
        Ok(())
    }

    async fn run(&self, job: Job, mut permit: Permit) -> JobEnd {
        let started_at = now();
        let size = deliveries(&job).len().max(1) as u32;
        let is_batch = matches!(job, Job::Batch(_));
        sleep_until(self.process.starved_until.get()).await;
        let mut end = JobEnd::default();
        end.unprocessed = match job {
            Job::Batch(batches) => self.run_batch(batches, DeliveryDecision::Apply).await,
            Job::Park(batch) => self.run_batch(vec![batch], DeliveryDecision::Blocked).await,
            Job::Single(key, task) => {
                let continues = !matches!(task, Task::Deliver(_));
                end.needs_poll = matches!(task, Task::RetryParked);
                end.abort = self.run_task(&key, task, &mut permit).await.err();
                if continues && end.abort.is_none() && self.head(&key).is_some() {
                    end.needs_poll = false;
                    end.deferred_retry = Some(key.clone());
                }
                vec![AggregateBatch { key, deliveries: Vec::new() }]
            }
        };
        let AggregateBatch { key, deliveries } = &end.unprocessed[0];
        end.is_blocked = !is_batch && deliveries.is_empty() && self.head(key).is_some();
        self.process.ended_jobs.set(self.process.ended_jobs.get() + 1);
        JobEnd { time_per_event: (now() - started_at) / size, ..end }
    }

    fn head(&self, key: &str) -> Option<usize> {
        self.process.world.database.borrow().head(key)
    }

    async fn run_task(&self, key: &str, task: Task, permit: &mut Permit) -> Result<(), Abort> {
        let process = self.process;
        let (index, runs_if) = match &task {
            Task::Deliver(delivery) => (Some(index_of(&delivery.event())), Some(DeliveryDecision::Apply)),
            Task::Postpone(delivery) => (Some(index_of(&delivery.event())), None),
            Task::RetryParked => (process.retry(|db| db.head(key)).await, Some(DeliveryDecision::AlreadyParked)),
        };
        let Some(index) = index else { return Ok(()) };
        let duration = if let Kind::Handled(duration) = self.kind(index) { duration } else { Duration::ZERO };
        let begin = |db: &mut Database| {
            self.fence(db).map(|()| (Some(db.decide(index)) == runs_if).then(|| db.try_call(index, process.id)))
        };
        let commit = |db: &mut Database| {
            db.feed[index].caller.take_if(|caller| *caller == process.id);
            self.fence(db).map(|()| match db.decide(index) {
                decision if Some(decision) == runs_if => db.apply(index),
                DeliveryDecision::Apply | DeliveryDecision::Blocked => db.park(index),
                DeliveryDecision::Duplicate | DeliveryDecision::AlreadyParked => {}
                decision => panic!("order: {index} is a {decision:?}"),
            })
        };
        let call = loop {
            match process.retry(begin).await {
                Ok(Some(false)) => process.obstruct(Duration::ZERO),
                result => break result,
            }
            permit.suspend(sleep(SECOND / 4).map(Ok)).await?;
        };
        if matches!(call, Ok(Some(_))) {
            sleep(duration).await;
        } else {
            self.resources.throttle.refund();
        }
        process.retry(commit).await?;
        if let Task::Deliver(delivery) | Task::Postpone(delivery) = task {
            delivery.acknowledge_now();
        }
        Ok(())
    }

    /// Commits the leading deliveries that have the `expected` decision, and returns the others.
    async fn run_batch(&self, mut batches: Vec<AggregateBatch>, expected: DeliveryDecision) -> Vec<AggregateBatch> {
        self.resources.throttle.refund();
        let settle = |db: &mut Database, index: usize| {
            let is_slow = matches!(db.feed[index].kind, Kind::Handled(duration) if duration > SECOND / 20);
            match self.fence(db).ok().map(|()| db.decide(index)).filter(|decision| *decision == expected) {
                Some(DeliveryDecision::Blocked) => db.park(index),
                Some(_) if !is_slow && chance(0.95) => db.apply(index),
                _ => return false,
            }
            true
        };
        let commit = |db: &mut Database| -> Vec<_> {
            let groups = batches.iter().map(|batch| batch.deliveries.iter().map(|one| index_of(&one.event())));
            groups.map(|group| group.take_while(|index| settle(db, *index)).count()).collect()
        };
        let counts = self.process.query(commit).await.unwrap_or_default();
        for (batch, count) in batches.iter_mut().zip(counts) {
            batch.deliveries.drain(..count).for_each(UnackedDelivery::acknowledge_now);
        }
        batches
    }
}

fn deliveries(job: &Job) -> Vec<&UnackedDelivery> {
    match job {
        Job::Single(_, Task::Deliver(delivery) | Task::Postpone(delivery)) => vec![delivery],
        Job::Single(_, Task::RetryParked) => Vec::new(),
        Job::Batch(batches) => batches.iter().flat_map(|batch| &batch.deliveries).collect(),
        Job::Park(batch) => batch.deliveries.iter().collect(),
    }
}
