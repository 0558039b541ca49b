//! Requests the rebuild of a projection from its running instances, and follows it.

use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{error::AdminError, repair::Audit};
use crate::{
    backoff::Backoff,
    db::{ConnectionRef, Dialect, StoreError, TxError, begin, is_outage, is_transient, read_committed},
    store::inbox::{
        Inbox,
        erasure::Omission,
        halts::{self, Halt},
        lookup,
        record::{ConsumerProgress, RebuildRequest, Record, Stage},
        registry::{self, Entry, Registry},
        repair::audit_statement,
        states::{Kind, Refusal},
        versions::Fleet,
    },
    telemetry::without_logging,
};

/// How long the instances may retry an event before the rebuild counts as halted.
const HALTED_AFTER: Duration = Duration::from_secs(3);

const KEEPS_OLD_ROWS: &str = "queries see the old rows, which are updated again if the request expires in ten minutes";

/// The events that a [`Rebuild`] did not apply as they are in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebuildReport {
    /// The events of erased aggregates that could not be applied.
    pub omitted: Vec<Omission>,
    /// The IDs of the events that an operator has skipped for this projection.
    pub skipped: Vec<Uuid>,
    /// The IDs of the events whose payload an operator has replaced for this projection.
    pub replaced: Vec<Uuid>,
}

/// An error from a [`Rebuild`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RebuildError {
    /// No instance is running, or several versions are. Nothing was changed, so try again after the rollout.
    #[error("{0}")]
    NotReady(String),
    /// The projection is unknown or paused, lacks a log, a handler or a
    /// [reset](crate::consumer::ConsumerBuilder::reset), or its reset has failed. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The logs lack events that the projection needs or has received. Nothing was changed.
    #[error("cannot rebuild: {0}")]
    IncompleteHistory(String),
    /// An event remains parked. The rebuild continues once it succeeds or is repaired.
    ///
    /// If a rebuild in one transaction has kept the old rows, the projection continues with them when the request
    /// expires, ten minutes after it was made.
    #[error(
        "the rebuild halted at event {event_id}: {problem}; fix the handler or repair the event, so that running \
         instances continue"
    )]
    #[non_exhaustive]
    Halted {
        /// The event's ID.
        event_id: Uuid,
        /// Its last error, which is redacted like a log message, or else why it is parked.
        problem: String,
    },
    /// The request has expired or was replaced, or the projection is waiting. It may have been reset. Check
    /// `outbox consumers list`, and request the rebuild again if necessary.
    #[error("the rebuild was interrupted: {0}")]
    Interrupted(String),
    /// The audit information is invalid. Nothing was changed.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A query failed. The request may have been stored, and repeating it is safe.
    #[error("failed to read or change the projection's record")]
    Store(#[from] StoreError),
}

fn refused(refusal: Refusal) -> RebuildError {
    match refusal {
        Refusal::Paused
        | Refusal::NoLog
        | Refusal::NoReset
        | Refusal::MissingHandler(_)
        | Refusal::Reset(_)
        | Refusal::FailedEvent(_) => RebuildError::Refused(refusal.to_string()),
        Refusal::IncompleteHistory(problem) => RebuildError::IncompleteHistory(problem),
        Refusal::NewerVersion(problem) => RebuildError::Refused(format!("cannot rebuild: {problem}")),
        Refusal::SeveralVersions(_) => RebuildError::NotReady(refusal.to_string()),
        Refusal::Expired | Refusal::Unknown(_) => RebuildError::Interrupted(refusal.to_string()),
    }
}

fn not_found(name: &str) -> RebuildError {
    RebuildError::Refused(format!(
        "cannot rebuild `{name}`: no projection with this name has begun to read; see `outbox consumers list`"
    ))
}

/// Makes a running instance clear a projection and apply its logs again.
///
/// The instance uses one transaction [if it can](crate::consumer::ConsumerBuilder::allow_incomplete_rebuild), so that
/// queries see either the old rows or the new ones. **Otherwise the tables are incomplete meanwhile.**
///
/// Exactly one version must be running, and it owns the tables afterwards. After a change of the code, raise the
/// [version](crate::consumer::ConsumerBuilder::version) instead.
///
/// ```
/// use outbox_runtime::admin::{Rebuild, RebuildError, repair::Audit};
///
/// async fn rebuild(db: &sea_orm::DatabaseConnection, audit: Audit<'_>) -> Result<(), RebuildError> {
///     let report = Rebuild::new("totals").run(db, audit).await?;
///     println!("skipped {:?} and replaced {:?} again", report.skipped, report.replaced);
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Rebuild {
    name: String,
    accepts_partial_history: bool,
    forgets_repairs: bool,
}

impl Rebuild {
    /// Prepares a rebuild of the projection with this name.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), accepts_partial_history: false, forgets_repairs: false }
    }

    /// Sets whether to rebuild although the logs lack events. Defaults to `false`.
    ///
    /// **This permanently deletes the data that came from those events**, unless snapshot events restore it.
    pub fn accept_partial_history(mut self, accept: bool) -> Self {
        self.accepts_partial_history = accept;
        self
    }

    /// Sets whether to apply the original events, even if an operator has skipped or replaced them for this projection.
    /// By default, a rebuild repeats those repairs.
    ///
    /// This is permanent: later rebuilds ignore those repairs too, and earlier dismissals no longer apply.
    pub fn forget_repairs(mut self, forget: bool) -> Self {
        self.forgets_repairs = forget;
        self
    }

    /// Stores and audits the request without waiting. It replaces any earlier one, and expires after ten minutes.
    ///
    /// # Errors
    /// Fails if the projection is unknown or paused, or unless exactly one version is running.
    pub async fn request(&self, db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), RebuildError> {
        self.submit(db, audit).await.map(drop)
    }

    /// Requests the rebuild and waits until the logs are applied, without a timeout. Dropping the future does not
    /// withdraw the request.
    ///
    /// # Errors
    /// Fails like [`request`](Self::request), if an instance refuses the reset, or if the rebuild halts at an event.
    pub async fn run(&self, db: &DatabaseConnection, audit: Audit<'_>) -> Result<RebuildReport, RebuildError> {
        self.run_with_progress(db, audit, |_, _| {}).await
    }

    /// Like [`run`](Self::run), but calls `on_progress` several times per second after the reset. If queries see
    /// incomplete tables, its second argument is the reason.
    ///
    /// # Errors
    /// Fails like `run`.
    #[doc(hidden)]
    pub async fn run_with_progress(
        &self,
        db: &DatabaseConnection,
        audit: Audit<'_>,
        on_progress: impl Fn(&ConsumerProgress, Option<&str>) + Send + Sync,
    ) -> Result<RebuildReport, RebuildError> {
        let (name, id) = self.submit(db, audit).await?;
        Watch { db, store: Inbox::of(db, &name)?, id, on_progress: &on_progress, parked: None }.run().await
    }

    /// Returns the projection's stored name and the request's ID.
    fn submit<'a>(
        &'a self,
        db: &'a DatabaseConnection,
        audit: Audit<'a>,
    ) -> BoxFuture<'a, Result<(String, Uuid), RebuildError>> {
        Box::pin(async move {
            let Self { accepts_partial_history, forgets_repairs, .. } = *self;
            let id = Uuid::now_v7();
            let change = |entry: &mut Entry, fleet: &Fleet| {
                if entry.record.stage() == Stage::New {
                    return Err(not_found(&self.name));
                }
                if entry.is_paused {
                    return Err(refused(Refusal::Paused));
                }
                let version = only_version(&self.name, fleet)?;
                entry.record.projection.request_rebuild(RebuildRequest {
                    id,
                    accepts_partial_history,
                    forgets_repairs,
                    ..RebuildRequest::new(version, entry.now)
                });
                let partial = if accepts_partial_history { " --accept-partial-history" } else { "" };
                let forget = if forgets_repairs { " --forget-repairs" } else { "" };
                Ok(Some(format!("version {version}{partial}{forget}")))
            };
            let (name, _) = update(db, &self.name, "rebuild", audit, &change).await?;
            Ok((name, id))
        })
    }
}

/// Gives a projection's tables, as they are, to its one running version, and records this in the audit log. Returns
/// `false` and changes nothing if that version owns them already.
///
/// The existing rows remain those that the other version has computed. Use this if a rebuild is impossible.
///
/// # Errors
/// Fails if the projection is unknown, or unless exactly one version is running.
pub async fn keep_tables(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<bool, RebuildError> {
    let change = |entry: &mut Entry, fleet: &Fleet| -> Result<_, RebuildError> {
        let version = only_version(name, fleet)?;
        if version == entry.record.projection.version() {
            return Ok(None);
        }
        entry.record.projection.keep_tables(version);
        Ok(Some(format!("version {version}")))
    };
    let (_, is_changed) = update(db, name, "keep_tables", audit, &change).await?;
    Ok(is_changed)
}

fn only_version(name: &str, fleet: &Fleet) -> Result<u32, RebuildError> {
    match fleet.versions().as_slice() {
        [] => Err(RebuildError::NotReady(format!(
            "cannot change projection `{name}`: no instance is running; start one first"
        ))),
        [version] => Ok(*version),
        several => Err(refused(Refusal::SeveralVersions(several.to_vec()))),
    }
}

/// Returns the subject of the audit entry, or `None` if it has changed nothing.
type EntryUpdate<'a> = &'a (dyn Fn(&mut Entry, &Fleet) -> Result<Option<String>, RebuildError> + Sync);

/// Applies `change` under the lock of the projection's row. Returns its stored name, and whether it has changed.
fn update<'a>(
    db: &'a DatabaseConnection,
    name: &'a str,
    kind: &'a str,
    audit: Audit<'a>,
    change: EntryUpdate<'a>,
) -> BoxFuture<'a, Result<(String, bool), RebuildError>> {
    Box::pin(async move {
        audit.validate_for(db)?;
        let stored = registry::find(db, name).await?.ok_or_else(|| not_found(name))?.name;
        let transaction = async {
            let registry = Registry::of(db, &stored)?;
            let tx = begin(db, read_committed(db)).await?;
            let mut entry = registry.lock(&tx).await?;
            let fleet = Fleet::load(&tx, &stored).await?;
            let result = match entry.record.upgrade_reason() {
                Some(reason) => Err(RebuildError::Interrupted(reason)),
                None if matches!(entry.record.kind(), Kind::Projection { .. }) => change(&mut entry, &fleet),
                None if entry.record.is_index() => Err(RebuildError::Refused(format!(
                    "`{name}` is an index, which has no tables; to send its documents again, run \
                     `outbox consumers fill NAME --reason TEXT`"
                ))),
                None => Err(not_found(name)),
            };
            if let Ok(Some(subject)) = &result {
                registry.write(&tx, &entry).await?;
                let fields = [kind, audit.actor, audit.reason];
                tx.execute_raw(audit_statement(Dialect::of(db)?, &stored, Uuid::nil(), Some(subject.as_str()), fields))
                    .await?;
            }
            tx.commit().await.map_err(TxError::from_commit)?;
            Ok::<_, StoreError>(result)
        };
        let is_changed = transaction.await??.is_some();
        Ok((stored, is_changed))
    })
}

type OnProgress<'a> = &'a (dyn Fn(&ConsumerProgress, Option<&str>) + Sync);

/// Follows one request.
struct Watch<'a> {
    db: &'a DatabaseConnection,
    store: Inbox,
    id: Uuid,
    on_progress: OnProgress<'a>,
    /// The event that the previous poll found in the way, and when it was first found.
    parked: Option<(Uuid, Instant)>,
}

impl<'a> Watch<'a> {
    fn run(mut self) -> BoxFuture<'a, Result<RebuildReport, RebuildError>> {
        Box::pin(async move {
            let backend = self.db.get_database_backend();
            let mut delays = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));
            loop {
                match without_logging(self.poll().boxed()).await {
                    Ok(Some(report)) => return Ok(report),
                    Ok(None) => {}
                    Err(RebuildError::Store(error))
                        if !error.is_closed()
                            && error
                                .database_error()
                                .is_some_and(|cause| is_outage(cause) || is_transient(backend, cause)) => {}
                    Err(error) => return Err(error),
                }
                sleep(delays.next()).await;
            }
        })
    }

    async fn poll(&mut self) -> Result<Option<RebuildReport>, RebuildError> {
        let db = self.db;
        let previous = self.parked.take();
        let entry = self.store.registry.load(db).await?;
        let Entry { name, record, .. } = &entry;
        let Some(request) = record.projection.latest_request().filter(|request| request.id == self.id) else {
            return Err(RebuildError::Interrupted("another rebuild has replaced it".into()));
        };
        if let Some(refusal) = &request.refusal {
            return Err(refused(refusal.clone()));
        }
        if let Some(reason) = if request.is_pending { record.upgrade_reason() } else { record.wait_reason(false) } {
            return Err(RebuildError::Interrupted(reason));
        }
        if request.is_pending {
            // A running instance may be in a slow reset. Otherwise it reports the expiry itself.
            let is_abandoned = request.has_expired(entry.now)
                && !Fleet::load(&ConnectionRef::pool(db), name).await?.versions().contains(&request.version);
            if is_abandoned {
                return Err(refused(Refusal::Expired));
            }
            let Some(event_id) = record.projection.failed_event() else { return Ok(None) };
            let Some(halt) = halts::at(db, name, event_id).await? else { return Ok(None) };
            if !self.note_halt(previous, &halt) && halt.due_in <= Some(HALTED_AFTER) {
                return Ok(None);
            }
            let problem = format!("{} ({KEEPS_OLD_ROWS})", describe(&halt));
            return Err(RebuildError::Halted { event_id, problem });
        }
        (self.on_progress)(&entry.progress(), request.obstacle.as_deref());
        let is_live = record.stage() == Stage::Live;
        if is_live && !lookup::has_parked(db, name, record.catch_up.finished_at().or(Some(entry.now))).await? {
            return Ok(Some(report(db, &self.store, record).await?));
        }
        if entry.is_paused || !(is_live || record.keeps_feed_order()) {
            return Ok(None);
        }
        let mut first = halts::first_failure(db, name).await?;
        let needs_repair = first.as_ref().is_some_and(|halt| halt.due_in.is_none());
        if first.is_none() && is_live {
            first = halts::first_gap(db, name).await?;
        }
        let Some(halt) = first else { return Ok(None) };
        if self.note_halt(previous, &halt) || needs_repair {
            return Err(halted(db, &self.store, &halt).await?);
        }
        Ok(None)
    }

    /// Notes that this poll has found `halt`, and returns whether the polls have found it for long enough.
    fn note_halt(&mut self, previous: Option<(Uuid, Instant)>, halt: &Halt) -> bool {
        let since = previous.filter(|(id, _)| *id == halt.event_id).map_or_else(Instant::now, |(_, since)| since);
        self.parked = Some((halt.event_id, since));
        since.elapsed() >= HALTED_AFTER
    }
}

fn describe(halt: &Halt) -> String {
    match &halt.last_error {
        Some(error) => error.redacted(halt.event_type.as_deref()),
        None => format!("it is parked as `{}`", halt.reason.as_str()),
    }
}

async fn halted(db: &DatabaseConnection, store: &Inbox, halt: &Halt) -> Result<RebuildError, StoreError> {
    let problem = describe(halt);
    let problem = match store.erasures.omissions(db).await?.last() {
        Some(Omission { event_id, .. }) => format!(
            "{problem} (the handler also rejected the erased event {event_id}, which only another rebuild retries)"
        ),
        None => problem,
    };
    Ok(RebuildError::Halted { event_id: halt.event_id, problem })
}

async fn report(db: &DatabaseConnection, store: &Inbox, record: &Record) -> Result<RebuildReport, StoreError> {
    let mut report = RebuildReport { omitted: store.erasures.omissions(db).await?, ..RebuildReport::default() };
    for (event_id, repair) in store.repeats.list(db, record.repairs_since()).await? {
        if repair.is_skip { report.skipped.push(event_id) } else { report.replaced.push(event_id) }
    }
    Ok(report)
}
