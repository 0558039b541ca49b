//! Repeats a test under many seeds.

use std::{any::Any, cell::RefCell, env, marker::PhantomData, panic::AssertUnwindSafe, pin::Pin, sync::Arc};

use futures_util::FutureExt as _;
use tokio::sync::Mutex;

use super::{
    checks::Checks,
    database::{Databases, refused_query},
    engine::Engine,
    error::{SEED_VARIABLE, TestError, list},
    seeds::Seeds,
    transcript::Transcript,
};
use crate::{
    clock::{
        self,
        test_clock::{TestClock, default_start},
    },
    seed::{self, Plan},
};

/// One run of the test.
struct Run {
    seed: u64,
    /// These outlive their services, for the final checks and the report.
    engines: RefCell<Vec<Arc<Mutex<Engine>>>>,
}

tokio::task_local! {
    static RUN: Run;
}

pub(super) fn current_seed() -> u64 {
    RUN.try_with(|run| run.seed).unwrap_or(0)
}

pub(super) fn register(engine: &Arc<Mutex<Engine>>) {
    let _ = RUN.try_with(|run| run.engines.borrow_mut().push(Arc::clone(engine)));
}

/// Runs `test` once per seed, with the orders and faults that production can cause. After each run, it
/// [checks](#final-checks) the projections and indexes.
///
/// The closure must create a fresh [database](crate::testing::database), its fakes and a
/// [`TestService`](crate::testing::TestService). The final checks still need them, so if a guard such as a temporary
/// directory or a mock server removes one, **return the guard**.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::{prelude::*, testing::{TestError, TestService, database, explore}};
/// # fn shop(_: sea_orm::DatabaseConnection, _: Gateway) -> outbox_runtime::ServiceBuilder { unimplemented!() }
/// # #[derive(Clone, Default)]
/// # struct Gateway;
/// # impl Gateway { fn charged_cents(&self) -> i64 { 4_200 } }
///
/// async fn order_is_charged_once() -> Result<(), TestError> {
///     explore(async || {
///         let db = database("postgres://postgres@localhost/postgres").await?;
///         let gateway = Gateway::default();
///         let app = TestService::new(shop(db.clone(), gateway.clone())).await?;
///         Order::place(4_200).save(&db).await?;
///         app.settle().await?;
///         assert_eq!(gateway.charged_cents(), 4_200);
///         Ok(())
///     })
///     .exclude("sales.id")
///     .await
/// }
/// # fn main() {}
/// ```
///
/// # Seeds
///
/// | Seed | Order | Late in `elapse` | Faults |
/// | --- | --- | --- | --- |
/// | 0 | Oldest event first | None | None |
/// | 1 | Newest event first, consumers in reverse, projections last | All | None |
/// | 2 | Projections first | None | Every handler and `transact` is rolled back, every response lost and every event repeated, once |
/// | 3 | The aggregate with the newest event first | All | Every response is lost once |
/// | 4 | Oldest event first | None | Every step fails before its call, until its error is returned |
/// | 5 | Oldest event first | None | Every timer fires just before it is cancelled or postponed |
/// | 6 | Oldest event first | None | `should_fail` returns `true` for the first call of each name in a step or handler |
/// | 7, 8 | Oldest event first | All, in odd or even calls | None |
/// | 9 to 99 | The late reader last | One reader per seed | None |
/// | From 100 | Random | Random | Random |
///
/// Seeds 4 to 99 are skipped unless an earlier run has used the feature that they vary.
///
/// A reader that is behind an erasure receives the erased events, and an erasure by a handler enables seeds 7 to 99. In
/// seeds 7, 8 and the odd ones from 101, a broker delivers the originals that it has already received.
///
/// Only undelivered events can change places, so call [`elapse`](crate::testing::TestService::elapse) between actions.
/// Aggregates, shared sequences and default projections keep their order, except in an
/// [unordered](crate::consumer::ConsumerBuilder::unordered) consumer.
///
/// When a timer wins the race with a save, its event precedes the events of that save, and the cancellation reports
/// that it has already fired. The clock does not move, so test a handler that compares its event with `now()` with
/// [`fire_next_timer`](crate::testing::TestService::fire_next_timer). If the same timer is later scheduled for a time
/// that would already have passed, a failed run is repeated without that race.
///
/// The timer's event also precedes the earlier events of the save's transaction, which renumbers them. If your code
/// relies on a sequence number that it received before the cancellation, cancel the timer first.
///
/// Seed 2 also repeats `transact_once`, `modify` on a pool and each page of `modify_each`. It spares a call whose
/// policy allows only one attempt, and the calls before the first service has started.
///
/// A step of any kind can fail before its call, with the same error as for a lost response.
///
/// A lost response fails its step with [`EffectError::Unknown`](crate::consumer::effects::EffectError::Unknown) after
/// the call has succeeded, so a fake must deduplicate by key like the real service. Steps that run `at_least_once` lose
/// no responses. The attempt after a fault is immediate and does not count. On PostgreSQL and MySQL, a rollback leaves
/// a gap in generated keys. Only the repeated effects closure sees a later time, by three seconds per lost response.
///
/// A seed repeats its steps if the application is deterministic. If that depends on the date, set
/// [`start_at`](crate::testing::TestServiceBuilder::start_at). Transactions never overlap, so an exploration **does not
/// find lock races**.
///
/// # Final checks
///
/// After the closure has returned, the exploration stops injecting faults and does the following:
///
/// 1. It settles the last deployment on each database.
/// 2. It compares the documents that each index has sent with a fresh load, as JSON. It ignores the order of arrays,
///    the effect of [`now`](crate::now), and fields that differ between two loads.
/// 3. It rebuilds each projection over a year later, and compares its tables.
/// 4. It erases each aggregate whose events have redacted fields, in its tenant, except running sagas. No reader may
///    [ignore](crate::testing::ProblemKind::IgnoresErasure) that, and each projection must then finish another rebuild.
///
/// The comparison detects a handler that reads the clock or a random value, and a reset that forgets an
/// [unmanaged table](crate::consumer::ConsumerBuilder::unmanaged_tables). Unless the table is declared or
/// [excluded](Exploration::exclude), it also refuses SQL on the handler's `Tx` that writes a table, or that names an
/// aggregate's table directly after `FROM` or `JOIN`. Other reads, such as through another pool or a view, are
/// detected only if the row has changed since the live delivery.
///
/// The exploration omits only readers that are paused, had a problem at the end of the last call, or are
/// [unchecked](Exploration::unchecked). Any other reader that cannot be checked fails the test.
/// The checks do not cover the rebuild of a projection that has no log, or of an unmanaged table that only triggers or
/// functions write.
///
/// # Errors
///
/// Awaiting the result returns [`TestError::Seed`] with the steps of the first run that fails or panics.
pub fn explore<'a, T, F>(test: F) -> Exploration<'a, F>
where
    F: AsyncFnMut() -> anyhow::Result<T> + 'a,
{
    Exploration {
        test,
        plan: Plan::default(),
        count: None,
        only: None,
        checks: Checks::default(),
        borrows: PhantomData,
    }
}

/// The options of [`explore`]. Await it to run the test.
#[derive(derive_more::Debug)]
#[debug("Exploration {{ .. }}")]
#[must_use = "an exploration runs when it is awaited"]
pub struct Exploration<'a, F> {
    test: F,
    plan: Plan,
    count: Option<u64>,
    only: Option<u64>,
    checks: Checks,
    borrows: PhantomData<&'a ()>,
}

impl<F> Exploration<'_, F> {
    /// Sets the number of seeds to run, not counting skipped ones; 0 is treated as 1. Defaults to the systematic seeds
    /// and two random ones.
    pub fn seeds(mut self, count: u64) -> Self {
        self.count = Some(count.max(1));
        self
    }

    /// Runs only this seed. Defaults to the environment variable `OUTBOX_EXPLORE_SEED`, if that is set.
    pub fn seed(mut self, seed: u64) -> Self {
        self.only = Some(seed);
        self
    }

    /// Injects no failure into the step `name`, because the application deliberately ignores its errors.
    /// [`should_fail`](crate::testing::should_fail) returns `false` inside that step, and for a fake of that name.
    ///
    /// Call this for each step. A trailing `*` matches any suffix.
    pub fn best_effort(mut self, name: &str) -> Self {
        self.plan.best_effort.add(name);
        self
    }

    /// Never fires the timer `name` early when it is cancelled or replaced. Use this if a stale event is acceptable,
    /// such as a reminder that arrives just after the payment.
    ///
    /// Call this for each timer. A trailing `*` matches any suffix.
    pub fn harmless_timer(mut self, name: &str) -> Self {
        self.plan.harmless_timers.add(name);
        self
    }

    /// Leaves `"table.column"`, a whole `"table"` or `"index.field"` out of the final checks. Call this for each one.
    ///
    /// Excluding an aggregate's table allows projections to read it, which is safe only for values that never change.
    /// Excluding an undeclared table allows them to write it.
    pub fn exclude(mut self, name: &str) -> Self {
        self.checks.excluded.push(name.to_owned());
        self
    }

    /// Omits the projection or index `name` from the final checks, or does not erase the aggregate type `name` in them.
    /// Use this for a projection that is never rebuilt. Call this for each name.
    pub fn unchecked(mut self, name: &str) -> Self {
        self.checks.unchecked.push(name.to_owned());
        self
    }
}

impl<'a, T: 'a, F> IntoFuture for Exploration<'a, F>
where
    F: AsyncFnMut() -> anyhow::Result<T> + 'a,
{
    type Output = Result<(), TestError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<(), TestError>> + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { mut test, plan, count, only, checks, .. } = self;
        Box::pin(async move {
            let mut seeds = Seeds::new(plan, count, only.or(seed_from_environment()?));
            // The fixtures of the closure already need the clock.
            let test_clock = TestClock::install();
            let start = default_start();
            let databases = Arc::new(Databases::default());
            let runs = async {
                while let Some((seed, _run)) = seeds.start_next()? {
                    test_clock.set(start);
                    let scenario = Box::pin(test()).inspect(|_| seed::set_active(false));
                    let checked =
                        Box::pin(RUN.scope(Run { seed, engines: RefCell::default() }, run_once(scenario, &checks)));
                    seeds.finish(databases.lend(checked).await)?;
                }
                Ok::<(), TestError>(())
            };
            let result = runs.await;
            result.and(databases.remove().await)
        })
    }
}

fn seed_from_environment() -> Result<Option<u64>, TestError> {
    let Some(text) = env::var(SEED_VARIABLE).ok().filter(|text| !text.is_empty()) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| TestError::Invalid(format!("`{SEED_VARIABLE}` is `{text}`; set a number")))
}

async fn run_once<T>(test: impl Future<Output = anyhow::Result<T>>, checks: &Checks) -> Result<(), TestError> {
    let result = AssertUnwindSafe(test).catch_unwind().await;
    let engines = RUN.try_with(|run| run.engines.take()).unwrap_or_default();
    let failure = match result {
        Ok(Ok(_)) if engines.is_empty() => {
            return Err(TestError::Invalid(
                "the closure of `explore` must start a `TestService` in its own task".into(),
            ));
        }
        Ok(Ok(_guard)) => match AssertUnwindSafe(checks.run(&engines)).catch_unwind().await {
            Ok(checked) => checked.err().as_ref().map(describe),
            Err(panic) => Some(describe_panic(&*panic)),
        },
        Ok(Err(error)) => Some(describe(&error)),
        Err(panic) => Some(describe_panic(&*panic)),
    };
    // A refused query comes first, because it may have caused the other failure.
    let Some(failure) = refused_query().await.or(failure) else { return Ok(()) };
    let mut started_at = clock::now();
    let mut steps = Vec::new();
    for engine in &engines {
        let engine = engine.lock().await;
        let (start, own) = engine.history();
        started_at = started_at.min(start);
        steps.extend_from_slice(own);
    }
    Err(TestError::Seed { seed: current_seed(), failure, transcript: Transcript::new(started_at, steps, Vec::new()) })
}

fn describe(error: &anyhow::Error) -> String {
    let causes = error.chain().map(|cause| match cause.downcast_ref::<TestError>() {
        // The report has the steps already.
        Some(TestError::Problems(transcript)) => {
            format!("the service has unfinished work\n{}", list(transcript.problems()))
        }
        _ => cause.to_string(),
    });
    causes.collect::<Vec<_>>().join(": ")
}

fn describe_panic(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("the test panicked").to_owned()
}
