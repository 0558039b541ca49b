//! Decides which step runs next, and when the clock moves.
//!
//! The engine runs one step at a time: a delivery, or else a retry, the due documents of indexes, the due timers or the
//! due saga deadlines. Deliveries come first, so that a retry never uses an attempt, and a saga never times out, only
//! because the schedule has reordered the events. The clock moves when no step is left. Only `elapse` lets time pass
//! while deliveries are waiting, for the readers that the seed makes *late*.
//!
//! A reordering can make a correct handler fail until another event has arrived. The engine therefore retries a failed
//! event *early* after any progress, and rolls that attempt back if it fails again, so that it does not count.
//! Neither applies if an external call has failed, because the number of calls would then depend on the seed.
//!
//! A handler can likewise fail only because another reader is late, which must not exhaust its retries. While any
//! reader is late, an event that has used an attempt is therefore only retried early. Before the test's next call
//! reports a problem, the engine runs the retries that would have fitted into the lost time.

use std::{collections::HashSet, mem, sync::Arc};

use anyhow::anyhow;
use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    chains::MAX_REPETITIONS,
    deployment::{Deployment, TEST, start_clock},
    erasure::ignored_erasures,
    error::{TestError, endless_chain, missing_events, unexplained_writes},
    outbox::Outbox,
    problem::{Problem, ProblemKind},
    queue::Message,
    recorder::Recorder,
    schedule::Schedule,
    transcript::{Transcript, TranscriptStep},
    worker::{Worker, next_work},
};
use crate::{
    aggregate::{changes::unexplained::Snapshots, missing_events::Journal, races},
    clock::{self, test_clock::TestClock},
    consumer::{instance::shared::Instance, stepping::stepper::Mode},
    db::StoreError,
    event::{Envelope, secret},
    recurring::Runner,
    retention::{CleanupConfig, secrets::Sweeper},
    seed,
    service::{Blueprint, start_runner},
    store::stepping::{self, Deadline},
    timers::fire_due,
};

/// The end of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Time(DateTime<Utc>),
    NextTimer,
}

pub(super) struct Engine {
    clock: TestClock,
    journal: Journal,
    snapshots: Snapshots,
    started_at: DateTime<Utc>,
    outboxes: Vec<Outbox>,
    workers: Vec<Worker>,
    recurring: Vec<Runner>,
    inboxes: HashSet<String>,
    schedule: Schedule,
    recorder: Recorder,
    /// The time for which readers have been late since the service last settled.
    lateness: TimeDelta,
    /// The start of the first `elapse` whose steps no call has returned.
    elapsed_since: Option<DateTime<Utc>>,
    /// The number of steps that earlier calls have returned.
    reported_steps: usize,
    /// The names that had a problem at the end of the last call.
    reported_problems: Vec<String>,
}

impl Engine {
    pub(super) fn start(
        mut services: Vec<Blueprint>,
        start: Option<DateTime<Utc>>,
        seed: u64,
    ) -> BoxFuture<'static, Result<Self, TestError>> {
        Box::pin(async move {
            let databases = services
                .iter()
                .flat_map(|service| &service.consumers)
                .map(|(consumer, _)| consumer.verification_target().0)
                .collect();
            let mut producers = Vec::new();
            for service in &services {
                producers.extend(service.db.clone());
                producers.extend(service.duties.iter().map(|(db, _)| db.clone()));
                producers.extend(service.consumers.iter().filter_map(|(_, feed)| feed.clone()));
            }
            let test_clock = start_clock(databases, producers, start).await?;
            let mut recurring = Vec::new();
            for service in &mut services {
                for declaration in std::mem::take(&mut service.recurring) {
                    recurring.push(start_runner(declaration).await?);
                }
            }
            let Deployment { outboxes, workers, recorder, inboxes, .. } = Deployment::start(services).await?;
            let journal = Journal::install();
            let mut snapshots = Snapshots::default();
            snapshots.refresh(&journal, outboxes.iter().map(Outbox::db).collect()).await?;
            seed::set_active(true);
            Ok(Self {
                clock: test_clock,
                journal,
                snapshots,
                started_at: clock::now(),
                outboxes,
                workers,
                recurring,
                inboxes,
                schedule: Schedule::new(seed),
                recorder,
                lateness: TimeDelta::zero(),
                elapsed_since: None,
                reported_steps: 0,
                reported_problems: Vec::new(),
            })
        })
    }

    /// Returns the time of the start, and all steps since.
    pub(super) fn history(&self) -> (DateTime<Utc>, &[TranscriptStep]) {
        (self.started_at, self.recorder.steps())
    }

    pub(super) fn inboxes(&self) -> &HashSet<String> {
        &self.inboxes
    }

    pub(super) fn outboxes(&self) -> &[Outbox] {
        &self.outboxes
    }

    pub(super) fn workers(&self) -> &[Worker] {
        &self.workers
    }

    pub(super) fn projections(&mut self) -> impl Iterator<Item = &mut Worker> {
        self.workers.iter_mut().filter(|worker| is_projection(worker))
    }

    /// Works towards `goal`. Fails unless exactly the `expected` names then have a problem.
    pub(super) async fn run(&mut self, goal: Goal, expected: &[String]) -> Result<Transcript, TestError> {
        let transcript = self.run_tolerating(goal, expected).await?;
        match expected.iter().find(|name| !self.reported_problems.contains(name)) {
            Some(name) => Err(TestError::Other(anyhow!("expected `{name}` to have a problem, but it has none"))),
            None => Ok(transcript),
        }
    }

    /// Works towards `goal`. Fails if a name that is not `expected` then has a problem.
    fn run_tolerating<'a>(
        &'a mut self,
        goal: Goal,
        expected: &'a [String],
    ) -> BoxFuture<'a, Result<Transcript, TestError>> {
        Box::pin(async move {
            let started_at = clock::now();
            self.begin_call().await?;
            self.work(goal).await?;
            if matches!(goal, Goal::Time(_)) {
                self.make_up_retries(expected).await?;
            }
            self.store_progress().await?;
            // A missing event comes first, because it may be the cause of a problem.
            let databases: Vec<_> = self.outboxes.iter().map(Outbox::db).collect();
            if let Some(error) = self.journal.take_reparenting(&databases).await {
                let context = "a child was deleted in one transaction, and added to another parent in a later one";
                return Err(TestError::Other(anyhow::Error::new(error).context(context)));
            }
            let missing = self.journal.take(&databases).await;
            if !missing.is_empty() {
                return Err(missing_events(&missing));
            }
            self.check_tracked_rows().await?;
            let problems = self.problems().await?;
            self.reported_problems = problems.iter().map(|problem| problem.name.clone()).collect();
            let transcript = self.take_transcript(started_at, problems);
            if self.reported_problems.iter().any(|name| !expected.contains(name)) {
                return Err(TestError::Problems(transcript));
            }
            Ok(transcript)
        })
    }

    /// Fails if a row with `changes(…)` differs from its last state and its events. Its current state counts afterwards.
    pub(super) async fn check_tracked_rows(&mut self) -> Result<(), TestError> {
        let found = self.snapshots.refresh(&self.journal, self.outboxes.iter().map(Outbox::db).collect()).await?;
        if found.is_empty() { Ok(()) } else { Err(unexplained_writes(&found)) }
    }

    /// Lets the next [check](Self::check_tracked_rows) accept the rows as they are.
    pub(super) fn forget_tracked_rows(&mut self) {
        self.snapshots = Snapshots::default();
    }

    /// Works until `end` without the readers that the seed makes late. Leaves its steps and problems to the next call.
    pub(super) fn elapse(&mut self, end: DateTime<Utc>) -> BoxFuture<'_, Result<(), TestError>> {
        Box::pin(async move {
            self.elapsed_since.get_or_insert_with(clock::now);
            self.begin_call().await?;
            let count = self.workers.len();
            seed::with_plan(|plan| plan.readers = plan.readers.max(count));
            let mut names = Vec::new();
            for index in self.schedule.late_workers(count) {
                if let Some(worker) = self.workers.get_mut(index) {
                    worker.is_late = true;
                    names.push(worker.name().to_owned());
                }
            }
            if !names.is_empty() {
                self.recorder.note(format!("  late: {}", names.join(", ")));
                self.lateness += end - clock::now();
            }
            let result = self.work(Goal::Time(end)).await;
            self.release_late_workers();
            result?;
            Ok(self.store_progress().await?)
        })
    }

    /// Settles without faults before the final checks. The problems that the last call has reported may remain.
    pub(super) async fn finish(&mut self) -> Result<(), TestError> {
        self.schedule = Schedule::new(0);
        let tolerated = self.reported_problems.clone();
        self.run_tolerating(Goal::Time(clock::now()), &tolerated).await.map(drop)
    }

    /// Runs one reader for a wait, until it has processed `event` or else everything that is due. Leaves its steps and
    /// problems to the next call.
    pub(super) fn run_reader(&mut self, reader: usize, event: Option<Uuid>) -> BoxFuture<'_, Result<(), TestError>> {
        Box::pin(async move {
            self.begin_call().await?;
            if event.is_none() {
                let timers = self.timers().await?;
                self.fire_timers(&timers).await?;
            }
            for (index, worker) in self.workers.iter_mut().enumerate() {
                worker.is_late = index != reader;
            }
            let result = self.deliver_until(reader, event).await;
            self.release_late_workers();
            result?;
            Ok(self.store_progress().await?)
        })
    }

    async fn deliver_until(&mut self, reader: usize, event: Option<Uuid>) -> Result<(), TestError> {
        while let Some(worker) = self.workers.get(reader).filter(|worker| event.is_none_or(|id| worker.may_await(id))) {
            // A failing handler may need the result of another reader.
            if worker.retries().next().is_some() {
                self.release_late_workers();
            }
            if !self.deliver(|worker| !worker.is_late).await? {
                break;
            }
        }
        self.send_documents().await?;
        Ok(())
    }

    fn release_late_workers(&mut self) {
        for worker in &mut self.workers {
            worker.is_late = false;
        }
    }

    /// Runs the retries for which there would have been time if no reader had been late. Does not move the clock.
    async fn make_up_retries(&mut self, expected: &[String]) -> Result<(), TestError> {
        const MAX_ROUNDS: usize = 100;
        let mut remaining = mem::take(&mut self.lateness);
        for _ in 0..MAX_ROUNDS {
            let mut workers: Vec<_> = self.workers.iter_mut().collect();
            workers.retain(|worker| expected.iter().all(|name| name != worker.name()));
            let next = workers.iter().filter_map(|worker| worker.next_retry()).min();
            let Some(wait) = next.map(|time| time - clock::now()).filter(|wait| *wait <= remaining) else { break };
            remaining -= wait;
            for worker in workers {
                worker.hasten_retries(wait).await?;
            }
            self.work(Goal::Time(clock::now())).await?;
        }
        Ok(())
    }

    async fn work(&mut self, goal: Goal) -> Result<(), TestError> {
        let mut rounds = 0;
        loop {
            if self.deliver(|worker| !worker.is_late).await? || self.send_documents().await? {
                continue;
            }
            rounds += 1;
            if rounds > 2 * MAX_REPETITIONS {
                return Err(endless_chain("a timer or saga deadline keeps becoming due at the same time"));
            }
            // One release can postpone an occurrence, which another one then moves back.
            if self.store_occurrences().await? {
                self.store_occurrences().await?;
            }
            self.restore_races().await?;
            let timers = self.timers().await?;
            if timers.iter().any(is_due) {
                self.fire_timers(&timers).await?;
                if goal == Goal::NextTimer {
                    return Ok(());
                }
                continue;
            }
            let deadlines = self.saga_deadlines().await?;
            if self.poll_sagas(&deadlines).await? {
                continue;
            }
            let next =
                self.next_time(timers.iter().chain(&deadlines).chain(self.workers.iter().flat_map(Worker::documents)));
            self.clock.set(match (goal, next) {
                (Goal::Time(end), _) if clock::now() < end => next.unwrap_or(end).min(end),
                (Goal::NextTimer, Some(next)) if !timers.is_empty() => next,
                // A failed handler is the better explanation for a missing timer.
                (Goal::NextTimer, _) if self.unreported_problems(|_| true).is_empty() => {
                    return Err(TestError::Invalid("no timer is scheduled, or no service fires timers".into()));
                }
                _ => return Ok(()),
            });
            rounds = 0;
        }
    }

    /// Reads the changes that the test has made since the last call.
    async fn begin_call(&mut self) -> Result<(), TestError> {
        self.publish(None).await?;
        for worker in &mut self.workers {
            worker.begin_turn(&mut self.recorder).await?;
            worker.update_turn(&mut self.recorder).await?;
        }
        Ok(())
    }

    /// Records the new events and queues them. `emitter` is `None` for the test, which may also have replayed events.
    async fn publish(&mut self, emitter: Option<&str>) -> Result<(), TestError> {
        // The commit of a plain SeaORM transaction cannot be observed.
        races::end_transaction();
        for (index, outbox) in self.outboxes.iter_mut().enumerate() {
            let has_events = outbox.observe(&mut self.recorder, emitter.unwrap_or(TEST)).await?;
            if !has_events && emitter.is_some() {
                continue;
            }
            let in_feed = outbox.publish_to_feed().await?;
            let published = outbox.publish().await?;
            for (feed, messages) in [(Some(index), in_feed), (None, published)] {
                for message in messages {
                    for worker in &mut self.workers {
                        worker.offer(feed, &message, &mut self.recorder);
                    }
                }
            }
            outbox.update_queues(&mut self.workers, &self.schedule, emitter.is_some()).await?;
        }
        Ok(())
    }

    /// Adds an event from outside the test to the broker.
    pub(super) async fn receive(&mut self, event: Envelope) -> Result<(), TestError> {
        if !self.workers.iter().any(|worker| worker.feed().is_none() && worker.stepper().handles(&event)) {
            let problem = format!("no consumer on a broker handles `{}`", event.event_type);
            return Err(TestError::Invalid(format!(
                "{problem}; with `DatabaseTransport`, append the event to its outbox"
            )));
        }
        self.publish(None).await?;
        let message = Message { event: Arc::new(event), position: None };
        self.recorder.record_event(&message.event, TEST)?;
        for worker in &mut self.workers {
            worker.offer(None, &message, &mut self.recorder);
        }
        Ok(())
    }

    /// Runs one delivery or retry of the selected workers. Returns `false` if they have none.
    async fn deliver(&mut self, is_selected: fn(&Worker) -> bool) -> Result<bool, TestError> {
        let Some((worker, work)) = next_work(&mut self.workers, is_selected, &mut self.schedule, &self.recorder) else {
            return Ok(false);
        };
        worker.run(work, &mut self.schedule, &mut self.recorder).await?;
        worker.update_turn(&mut self.recorder).await?;
        if !is_projection(worker) {
            let name = worker.name().to_owned();
            self.publish(Some(&name)).await?;
        }
        Ok(true)
    }

    /// Lets the indexes send their due documents. Returns whether there were any.
    async fn send_documents(&mut self) -> Result<bool, StoreError> {
        let mut has_sent = false;
        for worker in &mut self.workers {
            has_sent |= worker.send_documents(&mut self.recorder).await?;
        }
        Ok(has_sent)
    }

    /// Returns whether the timer of a recurring event has changed.
    async fn store_occurrences(&self) -> Result<bool, StoreError> {
        let mut has_changed = false;
        for runner in &self.recurring {
            has_changed |= runner.store_next().await?;
        }
        Ok(has_changed)
    }

    /// Makes the timers due that have won a race against a transaction that then rolled back.
    async fn restore_races(&self) -> Result<(), StoreError> {
        for timer_id in races::take_fired() {
            for outbox in &self.outboxes {
                stepping::make_timer_due(outbox.db(), timer_id).await?;
            }
        }
        Ok(())
    }

    async fn timers(&self) -> Result<Vec<Deadline>, StoreError> {
        let mut timers = Vec::new();
        for outbox in &self.outboxes {
            if outbox.fires_timers() {
                timers.extend(stepping::timers(outbox.db()).await?);
            }
        }
        for runner in &self.recurring {
            timers.extend(runner.deadline().await?);
        }
        Ok(timers)
    }

    async fn fire_timers(&mut self, timers: &[Deadline]) -> Result<(), TestError> {
        for Deadline { name, subject, .. } in timers.iter().filter(|timer| is_due(timer)) {
            self.recorder.note(format!("timer `{name}` of {subject} is due"));
        }
        for outbox in &self.outboxes {
            if outbox.fires_timers() {
                fire_due(outbox.db(), &CancellationToken::new()).await?;
            }
        }
        for runner in &self.recurring {
            runner.fire_due().await?;
        }
        self.recorder.timers_due_at = timers.iter().filter(|timer| is_due(timer)).map(|timer| timer.since).max();
        let result = self.publish(Some("a timer that is already due")).await;
        self.recorder.timers_due_at = None;
        result
    }

    fn live_instances(&self) -> Vec<&Instance> {
        let live = self.workers.iter().filter(|worker| !worker.is_late && worker.stepper().mode() == Mode::Live);
        live.map(Worker::instance).collect()
    }

    async fn saga_deadlines(&self) -> Result<Vec<Deadline>, StoreError> {
        let mut deadlines = Vec::new();
        for Instance { db, config, .. } in self.live_instances() {
            for saga in config.sagas() {
                deadlines.extend(stepping::saga_deadlines(db, saga.name()).await?);
            }
        }
        deadlines.sort_by_cached_key(|deadline| self.recorder.rank(&deadline.subject));
        Ok(deadlines)
    }

    /// Handles due deadlines and deletes expired instances. Returns whether there were any.
    async fn poll_sagas(&mut self, deadlines: &[Deadline]) -> Result<bool, TestError> {
        let recorder = &self.recorder;
        let sort = |keys: &mut [String]| keys.sort_by_cached_key(|key| recorder.rank(key));
        let mut handled = 0;
        for Instance { db, quota, sagas, shutdown, .. } in self.live_instances() {
            for saga in sagas {
                handled += saga.poll(db, quota, shutdown, &sort).await?;
            }
        }
        if handled > 0 {
            for Deadline { name, subject, .. } in deadlines.iter().filter(|deadline| is_due(deadline)) {
                self.recorder.note(format!("deadline of saga `{name}` for {subject} is due"));
            }
            self.publish(Some("a saga's deadline")).await?;
        }
        Ok(handled > 0)
    }

    /// Returns the next time at which a retry or one of `deadlines` is due.
    fn next_time<'a>(&self, deadlines: impl Iterator<Item = &'a Deadline>) -> Option<DateTime<Utc>> {
        let now = clock::now();
        // A month has 86,400 retries at intervals of 30 seconds, so the intervals of unlimited ones keep growing.
        let delayed = |due_at: DateTime<Utc>, is_unlimited: bool, since: DateTime<Utc>| {
            if is_unlimited { due_at.max(now + ((now - since) / 8).max(TimeDelta::milliseconds(1))) } else { due_at }
        };
        let mut times: Vec<_> =
            deadlines.filter_map(|next| Some(delayed(next.due_at?, next.last_error.is_some(), next.since))).collect();
        for worker in &self.workers {
            times.extend(
                worker.retries().filter_map(|row| Some(delayed(row.retry_at?, worker.retries_forever(row), row.since))),
            );
        }
        times.into_iter().filter(|time| *time > now).min()
    }

    /// Stores what the next deployment and the functions of `admin` need to know, and clears the secrets that are due.
    async fn store_progress(&self) -> Result<(), StoreError> {
        for worker in &self.workers {
            if let Some(feed) = worker.feed()
                && let Some(outbox) = self.outboxes.get(feed.outbox)
            {
                outbox.acknowledge(feed.subscription, worker.position()).await?;
            }
            worker.stepper().maintain(worker.is_drained()).await?;
        }
        for outbox in self.outboxes.iter().filter(|_| !secret::linked_types().is_empty()) {
            let instances = self.workers.iter().map(Worker::instance);
            let inboxes = instances.map(|instance| (instance.name.to_string(), instance.db.clone())).collect();
            Box::pin(Sweeper::new(outbox.db().clone(), inboxes, CleanupConfig::default()).run_once()).await?;
        }
        Ok(())
    }

    async fn problems(&self) -> Result<Vec<Problem>, StoreError> {
        let mut problems: Vec<_> = self.workers.iter().flat_map(Worker::problems).collect();
        problems.extend(ignored_erasures(&self.outboxes, &self.workers).await?);
        let timers = self.timers().await?;
        let sagas = self.saga_deadlines().await?;
        for (kind, deadlines) in [(ProblemKind::Failing, timers), (ProblemKind::Stuck, sagas)] {
            for Deadline { name, subject, last_error, .. } in deadlines {
                problems.extend(last_error.map(|error| Problem { name, kind, message: format!("{subject}: {error}") }));
            }
        }
        Ok(problems)
    }

    fn unreported_problems(&self, is_selected: fn(&Worker) -> bool) -> Vec<Problem> {
        let problems = self.workers.iter().filter(|worker| is_selected(worker)).flat_map(Worker::problems);
        problems.filter(|problem| !self.reported_problems.contains(&problem.name)).collect()
    }

    fn take_transcript(&mut self, started_at: DateTime<Utc>, problems: Vec<Problem>) -> Transcript {
        let steps = self.recorder.steps().get(self.reported_steps..).unwrap_or_default().to_vec();
        self.reported_steps += steps.len();
        // The steps of `elapse` precede the call.
        Transcript::new(self.elapsed_since.take().unwrap_or(started_at), steps, problems)
    }

    /// Lets the projections catch up. Fails if one has a new problem, or any reader ignores an erasure, unless it is
    /// `exempt`.
    pub(super) async fn run_projections(&mut self, exempt: &[String]) -> Result<(), TestError> {
        self.begin_call().await?;
        while self.deliver(is_projection).await? {}
        let mut problems = ignored_erasures(&self.outboxes, &self.workers).await?;
        problems.retain(|problem| !self.reported_problems.contains(&problem.name));
        problems.extend(self.unreported_problems(is_projection));
        problems.retain(|problem| !exempt.contains(&problem.name));
        if problems.is_empty() {
            Ok(())
        } else {
            Err(TestError::Problems(self.take_transcript(clock::now(), problems)))
        }
    }
}

fn is_projection(worker: &Worker) -> bool {
    worker.instance().config.is_projection()
}

fn is_due(deadline: &Deadline) -> bool {
    deadline.due_at.is_some_and(|time| time <= clock::now())
}
