//! One statement per second that tells all idle loops of a process whether they have work.
//!
//! A service has many loops: the feed, and each consumer's retries, record, deadlines and heartbeat. If each polled its
//! own tables, an idle service would send a thousand statements a minute. A loop instead gives its [`WatchProbe`] a
//! scalar subquery. The watch of the pool selects all of them at once, so it names only the tables that the process
//! uses.
//!
//! One table that is missing or that the role cannot read would fail the statement for every loop. A subquery may
//! therefore read only tables that its loop reads anyway.
//!
//! A reading only spares a loop its own query. If the watch fails or is late, each loop polls by itself, and reports its
//! own errors. Commands and other processes therefore need no signal.

use std::{
    future::pending,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::future::{BoxFuture, OptionFuture};
use sea_orm::{DatabaseConnection, Statement, Value};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    autocommit, classify::is_outage, context::PoolContext, deadline::with_deadlines, dialect::Dialect,
    error::StoreError, failover, row::Row as _, service_pool::ServicePool, tick,
};
use crate::telemetry::{chain, without_logging};

/// How long after its period a probe still waits for a reading.
const MAX_DELAY: Duration = Duration::from_millis(750);

/// The number of consecutive failures after which the additional load is reported.
const WARN_AFTER: u64 = 10;

/// An SQL expression of an integer type, with placeholders from `$1` onwards. It must not lock or write.
///
/// Unless its author defines another meaning, the value is the number of milliseconds until the loop has work, and null
/// if it has none.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Subquery {
    sql: String,
    values: Vec<Value>,
}

impl Subquery {
    pub(crate) fn new(sql: String, values: impl IntoIterator<Item = Value>) -> Self {
        Self { sql, values: values.into_iter().collect() }
    }

    /// Returns a subquery that reports work while `condition` holds.
    pub(crate) fn when(condition: &str, values: impl IntoIterator<Item = Value>) -> Self {
        Self::new(format!("CASE WHEN {condition} THEN 0 END"), values)
    }

    /// Returns the SQL for a statement in which `offset` parameters precede its own.
    fn shifted(&self, offset: usize) -> String {
        let mut parts = self.sql.split('$');
        let mut shifted: String = parts.next().into_iter().collect();
        for part in parts {
            let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
            let number = part.strip_suffix(rest).and_then(|digits| digits.parse::<usize>().ok());
            shifted.extend(["$", &number.map(|number| (number + offset).to_string()).unwrap_or_default(), rest]);
        }
        shifted
    }
}

/// The value of one subquery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) value: Option<i64>,
    pub(crate) sent_at: Instant,
    received_at: Instant,
    /// The database clock during the statement.
    pub(crate) clock: DateTime<Utc>,
}

impl Reading {
    /// Returns when the loop has work.
    pub(crate) fn due_at(self) -> Option<Instant> {
        self.received_at.checked_add(Duration::from_millis(self.value?.try_into().unwrap_or(0)))
    }

    pub(crate) fn is_due(self) -> bool {
        self.value.is_some_and(|millis| millis <= 0)
    }
}

/// The readings of one statement by their tickets. They are `None` if it has failed.
type Readings = Vec<(u64, Option<Reading>)>;

#[derive(Debug)]
struct Slot {
    /// Changes with the subquery, so that a probe cannot take the reading of an earlier one.
    ticket: u64,
    period: Duration,
    /// A probe that is cleared keeps its place in the statement, which would otherwise have to be prepared again.
    subquery: Option<Subquery>,
    is_set: bool,
}

#[derive(Debug, Default)]
struct Slots {
    all: Vec<Slot>,
    last_ticket: u64,
}

#[derive(Debug)]
struct Watch {
    /// Also owns the clone of the application's pool that every part of a [`PoolContext`] needs.
    pool: Arc<ServicePool>,
    slots: Arc<Mutex<Slots>>,
    readings: watch::Sender<Readings>,
    _task: AbortOnDropHandle<()>,
}

impl Watch {
    /// Returns the watch that all clones of `db` share.
    fn of(db: &DatabaseConnection) -> Arc<Self> {
        PoolContext::of(db).get_or_create(|| {
            let (pool, slots, readings) = (ServicePool::of(db), Arc::default(), watch::Sender::default());
            let task = tokio::spawn(run(pool.idle().clone(), Arc::clone(&slots), readings.clone()));
            Self { pool, slots, readings, _task: AbortOnDropHandle::new(task) }
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(db: DatabaseConnection, slots: Arc<Mutex<Slots>>, sender: watch::Sender<Readings>) -> BoxFuture<'static, ()> {
    Box::pin(with_deadlines(without_logging(async move {
        let Ok(dialect) = Dialect::of(&db) else { return };
        let (mut read_at, mut failures) = (Instant::now(), 0_u64);
        loop {
            sleep(tick::align(tick::PERIOD)).await;
            let waited = read_at.elapsed() + tick::PERIOD / 2;
            let (statement, tickets) = {
                let slots = &lock(&slots).all;
                if !slots.iter().any(|slot| slot.is_set && slot.period <= waited) {
                    continue;
                }
                compose(dialect, slots)
            };
            read_at = Instant::now();
            let result = read(&db, &statement, tickets.len()).await;
            // The loops report an outage themselves.
            let error = result.as_ref().err().filter(|error| !error.database_error().is_some_and(is_outage));
            failures = if error.is_some() { failures + 1 } else { 0 };
            if let Some(error) = error.filter(|_| failures == WARN_AFTER) {
                tracing::warn!(error = chain(error), "failed to check for work; polling each table separately");
            }
            let readings = result.unwrap_or_default();
            let readings =
                tickets.into_iter().enumerate().map(|(index, ticket)| (ticket, readings.get(index).copied()));
            sender.send_replace(readings.collect());
        }
    })))
}

/// Returns the statement, and the ticket of each subquery in it.
fn compose(dialect: Dialect, slots: &[Slot]) -> (Statement, Vec<u64>) {
    let integer = if dialect == Dialect::MySql { "SIGNED" } else { "bigint" };
    let mut columns = vec![dialect.stable_now().to_owned(), failover::is_read_only_sql(dialect).to_owned()];
    let (mut values, mut tickets) = (Vec::new(), Vec::new());
    for Slot { ticket, subquery, is_set, .. } in slots {
        let Some(subquery) = subquery else { continue };
        values.push(Value::from(*is_set));
        let (flag, sql) = (values.len(), subquery.shifted(values.len()));
        columns.push(format!("CAST(CASE WHEN ${flag} THEN {sql} END AS {integer})"));
        values.extend(subquery.values.iter().cloned());
        tickets.push(*ticket);
    }
    let columns: Vec<_> = columns.iter().enumerate().map(|(index, sql)| format!("{sql} AS watch_{index}")).collect();
    (dialect.statement(format!("SELECT {}", columns.join(",\n")), values), tickets)
}

/// Returns no readings from a read-only server, which may be a former primary that no longer receives changes.
async fn read(db: &DatabaseConnection, statement: &Statement, count: usize) -> Result<Vec<Reading>, StoreError> {
    let sent_at = Instant::now();
    let Some(row) = autocommit::query_one(db, statement).await? else { return Ok(Vec::new()) };
    if row.get(1)? {
        failover::reconnect(db, 1);
        return Ok(Vec::new());
    }
    let (clock, received_at) = (row.get(0)?, Instant::now());
    (0..count).map(|index| Ok(Reading { value: row.get(index + 2)?, sent_at, received_at, clock })).collect()
}

/// One loop's part of the watch.
#[derive(Debug)]
pub(crate) struct WatchProbe {
    watch: Arc<Watch>,
    ticket: u64,
    period: Duration,
    readings: watch::Receiver<Readings>,
    /// Since when the loop has had no result. `None` while no subquery is set.
    waiting_since: Option<Instant>,
}

impl WatchProbe {
    /// Creates a probe that is read at least once per `period`, in whole seconds. The shortest one of a pool applies.
    pub(crate) fn new(db: &DatabaseConnection, period: Duration) -> Self {
        let watch = Watch::of(db);
        let ticket = {
            let mut slots = lock(&watch.slots);
            slots.last_ticket += 1;
            let ticket = slots.last_ticket;
            slots.all.push(Slot { ticket, period, subquery: None, is_set: false });
            ticket
        };
        Self { readings: watch.readings.subscribe(), watch, ticket, period, waiting_since: None }
    }

    /// Returns the pool on which the loop can run other periodic statements without keeping connections open.
    pub(crate) fn db(&self) -> &DatabaseConnection {
        self.watch.pool.idle()
    }

    /// Sets the subquery. If it differs from the current one, later readings come from statements that begin afterwards.
    pub(crate) fn set(&mut self, subquery: Subquery) {
        self.waiting_since = Some(Instant::now());
        let Slots { all, last_ticket } = &mut *lock(&self.watch.slots);
        if let Some(slot) = all.iter_mut().find(|slot| slot.ticket == self.ticket)
            && !(slot.is_set && slot.subquery.as_ref() == Some(&subquery))
        {
            *last_ticket += 1;
            self.ticket = *last_ticket;
            *slot = Slot { ticket: self.ticket, period: self.period, subquery: Some(subquery), is_set: true };
        }
    }

    /// Stops evaluating the subquery, because the loop is busy.
    pub(crate) fn clear(&mut self) {
        if self.waiting_since.take().is_some()
            && let Some(slot) = lock(&self.watch.slots).all.iter_mut().find(|slot| slot.ticket == self.ticket)
        {
            slot.is_set = false;
        }
    }

    /// Returns the last reading, unless the watch has failed or is late.
    pub(crate) fn latest(&self) -> Option<Reading> {
        self.waiting_since?;
        let reading = self.readings.borrow().iter().find(|(ticket, _)| *ticket == self.ticket)?.1?;
        (reading.sent_at.elapsed() < self.period + MAX_DELAY).then_some(reading)
    }

    /// Returns whether a recent reading shows no work.
    pub(crate) fn is_idle(&self) -> bool {
        self.latest().is_some_and(|reading| !reading.is_due())
    }

    /// Waits for a reading that it has not returned before. Returns `None` about once per period while the watch fails or
    /// is late. Never returns while no subquery is set. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Reading> {
        let Some(since) = self.waiting_since else { return pending().await };
        let mut reading = None;
        while reading.is_none() && timeout_at(since + self.period + MAX_DELAY, self.readings.changed()).await.is_ok() {
            reading = self.latest();
            let has_failed = self.readings.borrow().iter().any(|(ticket, one)| *ticket == self.ticket && one.is_none());
            if has_failed && since.elapsed() + tick::PERIOD / 2 >= self.period {
                break;
            }
        }
        self.waiting_since = Some(Instant::now());
        reading
    }

    /// Waits until the loop should poll: at `due_at`, at an earlier time that a reading gives, or if the watch fails.
    pub(crate) async fn wait(&mut self, mut due_at: Option<Instant>) {
        loop {
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(due_at.map(sleep_until)) => return,
                reading = self.next() => match reading {
                    Some(reading) => due_at = due_at.into_iter().chain(reading.due_at()).min(),
                    None => return,
                },
            }
        }
    }
}

impl Drop for WatchProbe {
    fn drop(&mut self) {
        lock(&self.watch.slots).all.retain(|slot| slot.ticket != self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_shifted_and_json_paths_are_kept() {
        let subquery = Subquery::new("$1 + $10 + '$[0]' + $1".into(), []);
        assert_eq!(subquery.shifted(9), "$10 + $19 + '$[0]' + $10");
    }
}
