//! `PostgreSQL`'s plans, made anew when the tables may have become others.
//!
//! A connection keeps the plan that it has made for a statement until the next ANALYZE of its tables. If they were next to empty
//! then, it is to read all of them, and after a burst of 200,000 events each read of the queue took 1.3 s instead of 6 ms. Another text
//! is another statement with a plan of its own, so a comment at its end is changed.

use std::{
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use hashbrown::HashMap;
use sea_orm::{ConnectionTrait, DbBackend, DbErr, ExecResult, Statement};

/// After so many runs the tables may be of another size, without any of them having been slow.
const MANY: u32 = 1_000;
/// `PostgreSQL` plans the first runs of a text on each connection for themselves, which takes about a millisecond each. Whatever makes
/// those slow is no old plan, but perhaps a long way to the server, which is longer for a new text.
const PLANNED_ANEW: u32 = 5;
/// After so long without much work the next may be of another size.
const QUIET: Duration = Duration::from_secs(10);
/// What takes longer may have a wrong plan. It is also allowed to wait for a lock or a disk: a plan costs a millisecond.
const SLOW: Duration = Duration::from_millis(100);
/// New plans take less than so much of the time that is lost.
const SELDOM: u32 = 10;

#[derive(Debug)]
struct Plan {
    generation: u32,
    /// Since it was made.
    runs: u32,
    renewed: Instant,
    had_much: Option<Instant>,
}

/// By the text of the statement.
static PLANS: LazyLock<Mutex<HashMap<String, Arc<Mutex<Plan>>>>> = LazyLock::new(Mutex::default);

fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

fn plan_of(text: &str) -> Arc<Mutex<Plan>> {
    let mut plans = lock(&PLANS);
    let new = || Arc::new(Mutex::new(Plan { generation: 0, runs: 0, renewed: Instant::now(), had_much: None }));
    Arc::clone(plans.entry_ref(text).or_insert_with(new))
}

impl Plan {
    fn renew(&mut self) {
        self.generation += 1;
        (self.runs, self.renewed) = (0, Instant::now());
    }
}

/// A statement that is run only where there is much: after a quiet time it has a new plan.
pub(crate) fn has_much(text: &str) {
    let (plan, now) = (plan_of(text), Instant::now());
    let mut plan = lock(&plan);
    // Run before without much, it has a plan since then.
    let last = plan.had_much.replace(now).unwrap_or(plan.renewed);
    if now - last > QUIET {
        plan.renew();
    }
}

/// Runs a statement inside a transaction.
pub(crate) async fn execute(tx: &impl ConnectionTrait, mut statement: Statement) -> Result<ExecResult, DbErr> {
    let _running = run(&mut statement);
    tx.execute_raw(statement).await
}

/// A statement on its way, until it is dropped. If that takes long, the next of its text has a new plan.
pub(crate) struct Running {
    plan: Arc<Mutex<Plan>>,
    began: Instant,
}

/// Gives the statement its plan. `None` where plans are not kept.
pub(crate) fn run(statement: &mut Statement) -> Option<Running> {
    if statement.db_backend != DbBackend::Postgres {
        return None;
    }
    let plan = plan_of(&statement.sql);
    let generation = {
        let mut plan = lock(&plan);
        plan.runs += 1;
        if plan.runs > MANY {
            plan.renew();
        }
        plan.generation
    };
    if generation > 0 {
        statement.sql = format!("{} /* {generation} */", statement.sql);
    }
    Some(Running { plan, began: Instant::now() })
}

impl Drop for Running {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        if took < SLOW {
            return;
        }
        let mut plan = lock(&self.plan);
        if plan.runs > PLANNED_ANEW && plan.renewed.elapsed() > took * SELDOM {
            plan.renew();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(statement: &Statement) -> String {
        let mut statement = statement.clone();
        drop(run(&mut statement));
        statement.sql
    }

    #[test]
    fn a_slow_statement_has_a_new_plan_but_not_each_time() {
        let statement = Statement::from_string(DbBackend::Postgres, "slow");
        assert_eq!(text_of(&statement), "slow");
        let slow = |before: Duration| {
            let Some(mut running) = run(&mut statement.clone()) else { return };
            running.began -= SLOW;
            lock(&running.plan).renewed -= before;
        };
        slow(Duration::ZERO);
        assert_eq!(text_of(&statement), "slow");
        slow(SLOW * (SELDOM + 1));
        assert_eq!(text_of(&statement), "slow", "it has no old plan yet");
        (0..PLANNED_ANEW).for_each(|_| drop(text_of(&statement)));
        slow(Duration::ZERO);
        assert_eq!(text_of(&statement), "slow /* 1 */");
        slow(Duration::ZERO);
        assert_eq!(text_of(&statement), "slow /* 1 */");
    }

    #[test]
    fn after_many_runs_there_is_a_new_plan() {
        let statement = Statement::from_string(DbBackend::Postgres, "often");
        (0..MANY).for_each(|_| assert_eq!(text_of(&statement), "often"));
        assert_eq!(text_of(&statement), "often /* 1 */");
    }

    #[test]
    fn much_after_a_quiet_time_has_a_new_plan() {
        let statement = Statement::from_string(DbBackend::Postgres, "much");
        has_much(&statement.sql);
        has_much(&statement.sql);
        assert_eq!(text_of(&statement), "much");
        lock(&plan_of(&statement.sql)).had_much = Instant::now().checked_sub(QUIET * 2);
        has_much(&statement.sql);
        assert_eq!(text_of(&statement), "much /* 1 */");
    }
}
