//! Runs one recurring event. Each has its own task, so a backlog or a failure does not delay the others.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, sea_query::ValueTuple};
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::schedule::{Missed, Schedule, catch_panic};
use crate::{
    aggregate::{Append, Appended, SaveError, build_appended, check_timer_name},
    db::{Dialect, StoreError, Subquery, WatchProbe, is_blocked_by_handler, with_timeout},
    event::{EventOf, MISSED_HEADER, redacted_error},
    notify::signal,
    store::{
        migrations::check_outbox,
        outbox::{
            append::NewEvent,
            firing,
            recurring::{RecurringTimer, StoredOccurrence},
        },
        stats::verify,
    },
    telemetry::{chain, propagation, without_logging},
    timers::{MAX_POLL_INTERVAL, MIN_POLL_INTERVAL, OPERATION_TIMEOUT, STOP_TIMEOUT, blame_timer, pause},
};

type BuildEvent = dyn Fn(&str, DateTime<Utc>) -> Result<Vec<NewEvent>, SaveError> + Send + Sync;

/// A recurring event of a service that has not started.
pub(crate) struct Declaration {
    db: DatabaseConnection,
    aggregate: &'static str,
    name: String,
    schedule: Schedule,
    build: Box<BuildEvent>,
}

impl Declaration {
    pub(crate) fn new<A: Append, E: EventOf<A>>(
        db: DatabaseConnection,
        name: &str,
        schedule: Schedule,
        event: impl Fn(DateTime<Utc>) -> E + Send + Sync + 'static,
    ) -> Self {
        let aggregate = A::__NAME;
        let sequence_name = A::__SEQUENCE_NAME;
        let build = move |id: &str, due_at: DateTime<Utc>| {
            build_appended(aggregate, sequence_name, vec![Appended::new(ValueTuple::One(id.into()), event(due_at))])
        };
        Self::untyped(db, aggregate, name, schedule, Box::new(build))
    }

    /// `build` receives the name and the due time.
    pub(crate) fn untyped(
        db: DatabaseConnection,
        aggregate: &'static str,
        name: &str,
        schedule: Schedule,
        build: Box<BuildEvent>,
    ) -> Self {
        Self { db, aggregate, name: name.to_owned(), schedule, build }
    }

    pub(crate) fn db(&self) -> &DatabaseConnection {
        &self.db
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Builds an event without the tenant and headers of the task that has started the service.
    async fn event(&self, due_at: DateTime<Utc>) -> Result<NewEvent, String> {
        let build = async { catch_panic("building the event", || (self.build)(&self.name, due_at)) };
        let (events, _) = propagation::without_cause(build).await;
        let mut event = events?.map_err(|error| chain(&error))?.pop().ok_or("no event was built")?;
        if self.schedule.missed() == Missed::Last {
            event.headers.insert(MISSED_HEADER.to_owned(), "last".to_owned());
        }
        Ok(event)
    }

    /// Checks the declaration, and returns an example of its event.
    async fn validate(&self, now: DateTime<Utc>) -> Result<NewEvent, String> {
        check_timer_name(&self.name).map_err(|error| chain(&error))?;
        if propagation::requires_tenant(self.aggregate) {
            return Err(format!(
                "aggregate `{}` requires a tenant; use one without, and iterate over the tenants in the handler",
                self.aggregate
            ));
        }
        let first = self.schedule.next(now)?;
        self.event(first.map_or(now, |first| first.due_at)).await
    }
}

/// Why a recurring event could not start or fire.
pub(crate) enum Failure {
    /// The application's schedule or event is at fault.
    Declaration(String),
    Store(StoreError),
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Appends nothing.
    Store,
    Fire,
}

/// When a runner polls next.
struct Next {
    delay: Duration,
    /// Set if the poll had nothing to do. Shows whether that is still so.
    watch: Option<Subquery>,
}

impl Next {
    const NOW: Self = Self { delay: Duration::ZERO, watch: None };
    const RETRY: Self = Self { delay: MAX_POLL_INTERVAL, watch: None };
}

pub(crate) struct Runner {
    declaration: Declaration,
    timer: RecurringTimer,
    /// By the database clock.
    started_at: DateTime<Utc>,
}

impl Runner {
    /// Checks the declaration and stores its next occurrence. Appends nothing.
    pub(crate) async fn start(declaration: Declaration) -> Result<Self, Failure> {
        check_outbox(&declaration.db).await?;
        let started_at = verify::now(&declaration.db).await?;
        let example = declaration.validate(started_at).await;
        let name = declaration.name.clone();
        let example =
            example.map_err(|problem| Failure::Declaration(format!("recurring event `{name}`: {problem}")))?;
        let runner = Self { declaration, timer: RecurringTimer::new(name, example), started_at };
        runner.store_next().await?;
        Ok(runner)
    }

    /// Spawns the task. The returned future stops it, waiting briefly for its transaction. Dropping that aborts it.
    ///
    /// The task appends nothing until `started` is cancelled. A new consumer that registered after its job's first
    /// occurrence would find an older event, and wait for an operator to give it a start.
    pub(crate) fn spawn(self, started: CancellationToken) -> impl Future<Output = ()> {
        let shutdown = CancellationToken::new();
        let task = AbortOnDropHandle::new(crate::task::spawn(self.run(started, shutdown.clone())));
        async move {
            shutdown.cancel();
            let _ = timeout(STOP_TIMEOUT, task).await;
        }
    }

    async fn run(self, started: CancellationToken, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(started.cancelled()).await;
        let mut signals = signal::subscribe();
        let mut probe = WatchProbe::new(&self.declaration.db, MAX_POLL_INTERVAL);
        let mut is_failing = false;
        while !shutdown.is_cancelled() {
            let repairs = signals.borrow().repairs;
            let polled_at = Instant::now();
            let result = with_timeout(OPERATION_TIMEOUT, without_logging(self.poll(Mode::Fire))).await;
            let failure = result.as_ref().err().filter(|_| !is_blocked_by_handler(&self.declaration.db));
            if let Some(error) = failure
                && !is_failing
            {
                let timer = self.declaration.name();
                tracing::warn!(timer, error = chain(error), "failed to fire timers; retrying");
            }
            is_failing = failure.is_some();
            let Next { delay, watch } = result.unwrap_or(Next::RETRY);
            let is_watched = watch.map(|subquery| probe.set(subquery)).is_some();
            // A backlog leaves half of the time to saves and deliveries.
            let minimum = polled_at.elapsed().max(delay.min(MIN_POLL_INTERVAL));
            let repaired = async { drop(signals.wait_for(|counters| counters.repairs != repairs).await) };
            shutdown.run_until_cancelled(pause(minimum, delay, is_watched.then_some(&mut probe), repaired)).await;
        }
    }

    /// Stores the next occurrence, or moves the stored one to a time of this schedule. Returns whether it has done so.
    pub(crate) async fn store_next(&self) -> Result<bool, StoreError> {
        Ok(self.poll(Mode::Store).await?.delay.is_zero())
    }

    /// Appends all due occurrences.
    #[cfg(feature = "testing")]
    pub(crate) async fn fire_due(&self) -> Result<(), StoreError> {
        while self.poll(Mode::Fire).await?.delay.is_zero() {}
        Ok(())
    }

    /// Returns the time of the next attempt to fire.
    #[cfg(feature = "testing")]
    pub(crate) async fn deadline(&self) -> Result<Option<crate::store::stepping::Deadline>, StoreError> {
        let stored = self.timer.read(&self.declaration.db).await?;
        Ok(stored.map(|stored| crate::store::stepping::Deadline {
            name: self.declaration.name.clone(),
            subject: self.declaration.aggregate.to_owned(),
            due_at: Some(stored.fire_at),
            last_error: stored.last_error,
            since: stored.occurrence.due_at,
        }))
    }

    /// Takes at most one step, and stores its error on the timer.
    ///
    /// A stored error does not delay the step, because it may come from another release.
    async fn poll(&self, mode: Mode) -> Result<Next, StoreError> {
        let db = &self.declaration.db;
        let stored = self.timer.read(db).await?;
        let now = verify::now(db).await?;
        let problem = match self.try_step(mode, stored.as_ref(), now).await {
            Ok(next) => return Ok(next),
            Err(Failure::Declaration(problem)) => problem,
            Err(Failure::Store(error)) if stored.is_none() => return Err(error),
            Err(Failure::Store(error)) => blame_timer(db, error)?,
        };
        if stored.as_ref().and_then(|stored| stored.last_error.as_ref()) != Some(&problem) {
            let timer = self.declaration.name();
            let error = redacted_error(Some(self.timer.event_type()), &problem);
            tracing::error!(timer, error, "recurring event failed; retrying later");
        }
        if let Some(stored) = stored {
            firing::record_failure(db, stored.timer_id, &problem).await?;
        }
        Ok(Next::RETRY)
    }

    async fn try_step(&self, mode: Mode, seen: Option<&StoredOccurrence>, now: DateTime<Utc>) -> Result<Next, Failure> {
        let Declaration { db, schedule, .. } = &self.declaration;
        let plan = |stored: Option<&StoredOccurrence>, now: DateTime<Utc>| {
            let step = schedule.plan(stored, self.started_at, now);
            if mode == Mode::Store && stored.is_some_and(|stored| stored.is_due(now)) {
                // The attempt to fire reports any error.
                return Ok(step.ok().flatten().filter(|step| step.append.is_none()));
            }
            step.map_err(Failure::Declaration)
        };
        if plan(seen, now)?.is_none() {
            let remaining = seen.and_then(|seen| (seen.occurrence.due_at - now).to_std().ok());
            let watch = Some(self.timer.watch(Dialect::of(db)?, seen));
            return Ok(Next { delay: remaining.unwrap_or(Duration::MAX), watch });
        }
        let Some(locked) = self.timer.lock(db).await? else { return Ok(Next::RETRY) };
        // Another replica may have taken the step in the meantime.
        let Some(step) = plan(locked.stored.as_ref(), locked.now)? else {
            locked.tx.abort().await;
            return Ok(Next::NOW);
        };
        let event = match step.append {
            Some(due_at) => Some(self.declaration.event(due_at).await.map_err(Failure::Declaration)?),
            None => None,
        };
        self.timer.commit(locked.tx, event, step.next).await?;
        signal::committed();
        Ok(Next::NOW)
    }
}
