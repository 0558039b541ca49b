//! Repeats a test under many seeds.

use std::{
    any::Any, cell::RefCell, collections::HashSet, env, marker::PhantomData, panic::AssertUnwindSafe, pin::Pin,
    sync::Arc,
};

use futures_util::FutureExt as _;
use tokio::sync::Mutex;

use super::{
    engine::Engine,
    error::{SEED_VARIABLE, TestError, list},
    trace::Trace,
};
use crate::clock::{
    self,
    test_clock::{TestClock, default_start},
    test_run::TestRun,
};

const DEFAULT_SEEDS: u64 = 16;

/// One run of the test.
struct Run {
    seed: u64,
    /// These outlive their services, for the rebuilds and the report.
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
/// [rebuilds and compares](crate::testing::TestService::check_rebuilds) the projections.
///
/// The closure must create a fresh database, its fakes and a [`TestService`](crate::testing::TestService). The rebuilds
/// need that database, so if a guard such as a temporary directory removes it, **return the guard**. Alternatively, end
/// the closure with `check_rebuilds`.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{prelude::*, testing::{TestError, TestService, explore}};
/// # async fn fresh_database() -> anyhow::Result<sea_orm::DatabaseConnection> { unimplemented!() }
/// # fn shop(_: sea_orm::DatabaseConnection, _: Gateway) -> outbox_runtime::ServiceBuilder { unimplemented!() }
/// # #[derive(Clone, Default)]
/// # struct Gateway;
/// # impl Gateway { fn charged_cents(&self) -> i64 { 4_200 } }
///
/// async fn order_is_charged_once() -> Result<(), TestError> {
///     explore(async || {
///         let db = fresh_database().await?;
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
/// | Seed | Order | Faults |
/// | --- | --- | --- |
/// | 0 | Oldest event first, as without an exploration | None |
/// | 1 | Newest event first, consumers in reverse, projections last | None |
/// | 2 | Projections first | Every handler is rolled back, every response lost and every event repeated, once |
/// | 3 | The aggregate with the newest event first | Every response is lost once |
/// | Others | Random | Random |
///
/// Only undelivered events can change places, so save them without settling in between. Aggregates, shared sequences
/// and default projections keep their order, except in an
/// [unordered](crate::consumer::ConsumerBuilder::unordered) consumer.
/// Deliveries precede the timers and saga deadlines of the same time; to act after a timer has fired, use
/// [`fire_next_timer`](crate::testing::TestService::fire_next_timer).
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
/// # Errors
///
/// Awaiting the result returns [`TestError::Seed`] with the steps of the first run that fails or panics.
pub fn explore<'a, T, F>(test: F) -> Exploration<'a, F>
where
    F: AsyncFnMut() -> anyhow::Result<T> + 'a,
{
    Exploration { test, count: DEFAULT_SEEDS, only: None, excluded: Vec::new(), borrows: PhantomData }
}

/// The options of [`explore`]. Await it to run the test.
#[derive(derive_more::Debug)]
#[debug("Exploration {{ .. }}")]
#[must_use = "an exploration runs when it is awaited"]
pub struct Exploration<'a, F> {
    test: F,
    count: u64,
    only: Option<u64>,
    excluded: Vec<String>,
    borrows: PhantomData<&'a ()>,
}

impl<F> Exploration<'_, F> {
    /// Sets the number of seeds, which start at 0. Defaults to 16; 0 is treated as 1. The first four are systematic.
    pub fn seeds(mut self, count: u64) -> Self {
        self.count = count.max(1);
        self
    }

    /// Runs only this seed. Defaults to the environment variable `OUTBOX_EXPLORE_SEED`, if that is set.
    pub fn seed(mut self, seed: u64) -> Self {
        self.only = Some(seed);
        self
    }

    /// Leaves `"table.column"` or a whole `"table"` out of the comparison of rebuilds. Call this for each one.
    ///
    /// Excluding an aggregate's table allows projections to read it, which is safe only for values that never change.
    /// Excluding an undeclared table allows them to write it.
    pub fn exclude(mut self, name: &str) -> Self {
        self.excluded.push(name.to_owned());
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
        let Self { mut test, count, only, excluded, .. } = self;
        Box::pin(async move {
            let seeds = only.or(seed_from_environment()?).map_or(0..=count - 1, |seed| seed..=seed);
            // The fixtures of the closure already need the clock.
            let test_clock = TestClock::install();
            let start = default_start();
            for seed in seeds {
                let _run = TestRun::begin()
                    .ok_or_else(|| TestError::Invalid("another exploration is running on this runtime".into()))?;
                test_clock.set(start);
                RUN.scope(Run { seed, engines: RefCell::default() }, run_once(Box::pin(test()), &excluded)).await?;
            }
            Ok(())
        })
    }
}

fn seed_from_environment() -> Result<Option<u64>, TestError> {
    let Some(text) = env::var(SEED_VARIABLE).ok().filter(|text| !text.is_empty()) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| TestError::Invalid(format!("`{SEED_VARIABLE}` is `{text}`; set a number")))
}

async fn run_once<T>(test: impl Future<Output = anyhow::Result<T>>, excluded: &[String]) -> Result<(), TestError> {
    let result = AssertUnwindSafe(test).catch_unwind().await;
    let engines = RUN.try_with(|run| run.engines.take()).unwrap_or_default();
    let failure = match result {
        Ok(Ok(_)) if engines.is_empty() => {
            return Err(TestError::Invalid(
                "the closure of `explore` must start a `TestService` in its own task".into(),
            ));
        }
        Ok(Ok(_guard)) => match Box::pin(check_rebuilds(&engines, excluded)).await {
            Ok(()) => return Ok(()),
            Err(error @ (TestError::Store(_) | TestError::Consumer { .. })) => {
                format!("{error:?}\nthe rebuilds need the database; if a guard removes it, return that guard")
            }
            Err(error) => describe(&error.into()),
        },
        Ok(Err(error)) => describe(&error),
        Err(panic) => describe_panic(&*panic),
    };
    let mut started_at = clock::now();
    let mut steps = Vec::new();
    for engine in &engines {
        let engine = engine.lock().await;
        let (start, own) = engine.history();
        started_at = started_at.min(start);
        steps.extend_from_slice(own);
    }
    Err(TestError::Seed { seed: current_seed(), failure, trace: Trace::new(started_at, steps, Vec::new()) })
}

/// Checks the last deployment on each database.
async fn check_rebuilds(engines: &[Arc<Mutex<Engine>>], excluded: &[String]) -> Result<(), TestError> {
    let mut replaced = HashSet::new();
    for engine in engines.iter().rev() {
        let mut engine = engine.lock().await;
        if engine.needs_rebuild_check() && engine.inboxes().is_disjoint(&replaced) {
            engine.check_rebuilds(excluded).await?;
        }
        replaced.extend(engine.inboxes().iter().cloned());
    }
    Ok(())
}

fn describe(error: &anyhow::Error) -> String {
    match error.downcast_ref::<TestError>() {
        // The report has the steps already.
        Some(TestError::Problems(trace)) => format!("the service has unfinished work\n{}", list(trace.problems())),
        _ => format!("{error:#}"),
    }
}

fn describe_panic(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("the test panicked").to_owned()
}
