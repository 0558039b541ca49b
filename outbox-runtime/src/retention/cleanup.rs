//! One pass over old rows: batch by batch, with pauses, as long as the duty is ours.

use std::{future::Future, pin::pin, time::Duration};

use futures_util::future::{Either, select};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, ExprTrait as _, QueryResult, Value,
    sea_query::{Expr, Query},
};
use uuid::Uuid;

use super::{archive, archive::Sink};
use crate::{
    db::{StoreError, autocommit},
    event::BoxError,
    fault::{Breakage, FaultPoint, is_broken, reach},
    store::{
        cleanup::lease::Term,
        dialect::{Dialect, cleanup::Cursor},
    },
};

/// How fast old rows are taken away. The defaults are meant for a busy database.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::CleanupConfig;
///
/// let by_night = CleanupConfig::default().every(Duration::from_secs(3_600)).rest(0);
/// # let _ = by_night;
/// ```
#[derive(Clone, Copy, Debug)]
pub struct CleanupConfig {
    pub(crate) every: Duration,
    pub(crate) batch: u32,
    pub(crate) rest: u32,
}

impl Default for CleanupConfig {
    fn default() -> Self {
        Self { every: Duration::from_mins(1), batch: 1_000, rest: 4 }
    }
}

impl CleanupConfig {
    /// How long after the end of a pass the next one begins (default 1 min, at least 10 ms, at most a day), whoever
    /// made it.
    pub fn every(mut self, pause: Duration) -> Self {
        self.every = pause.clamp(Duration::from_millis(10), Duration::from_hours(24));
        self
    }

    /// How many rows are looked at, and deleted, at once (default 1000; 1 to 10,000). With an archive they are in
    /// memory meanwhile: choose a smaller batch for payloads of a megabyte.
    pub fn batch(mut self, rows: u32) -> Self {
        self.batch = rows.clamp(1, 10_000);
        self
    }

    /// How many times as long as a batch took to pause after it (default 4: a fifth of the time is work), never longer
    /// than 10 s. Zero: no pause.
    pub fn rest(mut self, times: u32) -> Self {
        self.rest = times;
        self
    }

    fn pause(&self, took: Duration) -> Duration {
        took.saturating_mul(self.rest).min(Duration::from_secs(10))
    }
}

/// What old rows are.
#[derive(Clone, Debug)]
pub(crate) enum Work {
    Log { retention_ms: i64, sink: Option<Sink> },
    Inbox { consumer: String, horizon_ms: i64 },
}

/// How far a pass has come.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) deleted: u64,
    /// Old enough, and not to go yet.
    pub(crate) kept: u64,
    /// An event that cannot be read.
    pub(crate) problem: Option<String>,
}

/// Why a pass ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// There is nothing more.
    Done,
    /// It was asked to.
    Stopped,
    /// The duty is somebody else's by now.
    Lost,
}

#[derive(Debug)]
pub(crate) enum Failure {
    Store(StoreError),
    Sink(BoxError),
}

impl<E: Into<StoreError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Store(error.into())
    }
}

/// Where a pass waits, which is not done here.
pub(crate) trait Rest: Send {
    /// At most so long; at once, and `true`, if it is to end. May be dropped and called again.
    fn rest(&mut self, at_most: Duration) -> impl Future<Output = bool> + Send;
}

/// Takes away what is old. Whoever drops it, or ends it in any other way, loses nothing: a batch is deleted or it is not.
pub(crate) async fn pass(
    term: &Term,
    work: &Work,
    pace: CleanupConfig,
    rest: &mut impl Rest,
    mut tell: impl FnMut(&Progress) + Send,
) -> Result<Ended, Failure> {
    let mut progress = Progress::default();
    let mut cursor = term.dialect().first_cursor();
    let mut renewed = tokio::time::Instant::now();
    loop {
        if rest.rest(Duration::ZERO).await {
            return Ok(Ended::Stopped);
        }
        if renewed.elapsed() >= term.renewal() {
            if !term.renew().await? {
                return Ok(Ended::Lost);
            }
            renewed = tokio::time::Instant::now();
        }
        let began = tokio::time::Instant::now();
        let window = window(term, work, &cursor, pace.batch).await?;
        let mut ids = window.go;
        if let Work::Log { sink: Some(sink), .. } = work
            && !ids.is_empty()
        {
            let (events, problem) = archive::rows(term.db(), term.dialect(), &ids).await?;
            progress.problem = problem.or(progress.problem);
            ids = events.iter().map(|event| event.event_id).collect();
            if !events.is_empty()
                && let Some(ended) = hand_over(term, sink, &events, rest).await?
            {
                return Ok(ended);
            }
            if !events.is_empty() {
                renewed = tokio::time::Instant::now();
            }
        }
        let deleted = if ids.is_empty() { 0 } else { delete(term, work, &ids).await? };
        progress.deleted += deleted;
        progress.kept += window.seen.saturating_sub(deleted);
        tell(&progress);
        match window.last {
            Some(last) if window.seen >= u64::from(pace.batch) => cursor = last,
            _ => return Ok(Ended::Done),
        }
        if rest.rest(pace.pause(began.elapsed()).min(term.renewal())).await {
            return Ok(Ended::Stopped);
        }
    }
}

/// Gives the batch to the sink and renews the duty while that takes. `Some`: the pass ends, and nothing was deleted.
async fn hand_over(
    term: &Term,
    sink: &Sink,
    events: &[archive::ArchivedEvent],
    rest: &mut impl Rest,
) -> Result<Option<Ended>, Failure> {
    let mut taking = pin!(sink.take(events));
    loop {
        match select(&mut taking, pin!(rest.rest(term.renewal()))).await {
            Either::Left((taken, _)) => {
                taken.map_err(Failure::Sink)?;
                break;
            }
            Either::Right((true, _)) => return Ok(Some(Ended::Stopped)),
            Either::Right((false, _)) if !term.renew().await? => return Ok(Some(Ended::Lost)),
            Either::Right((false, _)) => {}
        }
    }
    Ok((!term.renew().await?).then_some(Ended::Lost))
}

/// Some rows past the horizon, in the order of their age.
struct Window {
    seen: u64,
    /// Those that may go.
    go: Vec<Uuid>,
    last: Option<Cursor>,
}

async fn window(term: &Term, work: &Work, after: &Cursor, most: u32) -> Result<Window, StoreError> {
    let (db, dialect) = (term.db(), term.dialect());
    let (at, tie, most) = (after.at.clone(), after.tie.clone(), i64::from(most));
    let rows = match work {
        Work::Log { retention_ms, .. } => {
            let values: [Value; 4] = [(*retention_ms).into(), at, tie, most.into()];
            ask(db, dialect, dialect.cleanup().log_window, &values).await?
        }
        Work::Inbox { consumer, horizon_ms } => {
            let values: [Value; 5] = [consumer.as_str().into(), (*horizon_ms).into(), at, tie, most.into()];
            ask(db, dialect, dialect.cleanup().inbox_window, &values).await?
        }
    };
    let mut go = Vec::with_capacity(rows.len());
    for row in &rows {
        if row.try_get::<bool>("", "goes")? || is_broken(Breakage::CleanupByAge) {
            go.push(dialect.get_uuid(row, "event_id")?);
        }
    }
    let last = rows.last().map(|row| dialect.cursor(row)).transpose()?;
    Ok(Window { seen: rows.len() as u64, go, last })
}

async fn ask(
    db: &DatabaseConnection,
    dialect: Dialect,
    text: &str,
    values: &[Value],
) -> Result<Vec<QueryResult>, StoreError> {
    autocommit::query_all(db, || dialect.statement(text, values.iter().cloned())).await
}

/// What may still go of these, if the duty is still ours.
async fn delete(term: &Term, work: &Work, ids: &[Uuid]) -> Result<u64, StoreError> {
    let (db, dialect) = (term.db(), term.dialect());
    reach(FaultPoint::DuringCleanup).await?;
    if is_broken(Breakage::CleanupByAge) {
        let ids = ids.iter().map(|id| dialect.uuid(*id));
        db.execute(Query::delete().from_table("outbox_pending").and_where(Expr::col("event_id").is_in(ids))).await?;
    }
    match work {
        Work::Log { retention_ms, .. } => dialect.delete_log(db, *retention_ms, ids, term).await,
        Work::Inbox { consumer, horizon_ms } => dialect.delete_inbox(db, consumer, *horizon_ms, ids, term).await,
    }
}

/// When to look next, after a look that found the duty taken or not due: one of all who share it looks about once in
/// `every`, however many they are. Whoever made the last pass is the first to look.
pub(crate) fn next_look(wait: Duration, every: Duration, live: u64, me: &str, nth: u64) -> Duration {
    let spread = every.saturating_mul(u32::try_from(live).unwrap_or(u32::MAX));
    let draw = xxhash_rust::xxh3::xxh3_64_with_seed(me.as_bytes(), nth) % 1_000;
    wait.saturating_add(spread / 1_000 * u32::try_from(draw).unwrap_or(0)).min(Duration::from_hours(24))
}
