//! Loads and sends the documents of an index, one call at a time and outside any transaction.
//!
//! Each document is loaded after its last mark or, during a fill, after the index has subscribed. Since calls do not
//! overlap, the last write of a document is the current one, even in an index that compares no versions. A call can
//! still arrive after its sender has timed out or lost the lease. Its version is then lower than those of later calls,
//! because each is committed before its load. For an index without versions, the documents of a failed call are sent
//! again five minutes later. So are those that a turn begins with, which a dead sender may have been sending.
//!
//! Changes, the fill and retries take turns. Each [`Source`] has its own call size and backoff, so that failing
//! documents slow down no others. A failure halves the size, which eventually leaves the document at fault alone in its
//! call. It is then postponed. The same happens during an outage, but only to one document per backoff. If each
//! call takes a timeout, the first postponement is minutes away, so the record also stores when the failures began.

use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, mpsc},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    index::{AnyIndex, Content},
    watchdog::Watchdog,
};
use crate::{
    backoff::FailureBackoff,
    consumer::{
        base::{
            config::MAX_BATCH_SIZE,
            error::{HandlerError, safe},
            types::Failure,
        },
        instance::{retry::MAX_OUTAGE_DELAY, shared::Instance},
    },
    db::{
        StoreError, TransactionGuard, TxError, WatchProbe, begin, copy, in_effects, read_committed, without_deadlines,
    },
    event::{StoredError, changes::CHANGED_EVENT, is_sensitive},
    store::{
        inbox::{
            documents::{Marked, Postponement},
            record::{Fill, Record},
            registry::Entry,
        },
        outbox::subscriptions,
        row_security::Restriction,
    },
    telemetry::{chain, span, without_logging},
};

/// How often the table is checked without a delivery. Only a former holder of the lease can have marked documents then.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Keeps the time of a source without work representable.
const MAX_IDLE_DELAY: Duration = Duration::from_hours(24);
/// How often a new index checks whether it has received the feed's backlog.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(100);
/// The delay while another task keeps the sender from working.
const BLOCKED_DELAY: Duration = Duration::from_millis(20);
/// How many pages of a fill one call of `ids` lists. A row that is created afterwards is marked by its event.
const LISTED_PAGES: usize = 16;

/// Where the documents of a call come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The marked documents, including those that are due for a second call.
    Changes,
    Fill,
    /// The documents that have failed alone.
    Retries,
}

/// The schedule of one source.
struct Pace {
    source: Source,
    /// The maximum number of documents in the next call.
    size: usize,
    /// When the source may have work.
    due_at: Instant,
    backoff: FailureBackoff,
    /// The end of a delay that the index has requested.
    not_before: Instant,
}

impl Pace {
    fn next_at(&self) -> Instant {
        self.backoff.delay(self.due_at.max(self.not_before))
    }

    fn update(&mut self, step: &SendOutcome, max_size: usize, now: Instant) {
        self.due_at = now;
        match *step {
            SendOutcome::Idle(delay) => self.due_at = now + delay.min(MAX_IDLE_DELAY),
            SendOutcome::Sent { is_recorded, .. } => {
                self.size = (self.size + self.size.div_ceil(4)).min(max_size);
                self.backoff.reset();
                self.not_before = if is_recorded { now } else { now + BLOCKED_DELAY };
            }
            SendOutcome::Failed { documents, pause } => {
                self.size = (documents / 2).max(1);
                if let Some(requested) = pause {
                    self.backoff.record_failure(now);
                    self.not_before = now.checked_add(requested).unwrap_or(now + MAX_OUTAGE_DELAY);
                }
            }
            SendOutcome::Superseded => {}
        }
    }
}

/// The result of one turn of a source.
#[derive(Debug)]
enum SendOutcome {
    /// No document is due for this long.
    Idle(Duration),
    Sent {
        #[cfg_attr(not(feature = "testing"), expect(dead_code, reason = "only the trace of a test shows it"))]
        documents: usize,
        /// `false` if some must be sent again, because a delivery had locked their rows.
        is_recorded: bool,
    },
    /// `pause` is the minimum delay if the failure may be an outage.
    Failed { documents: usize, pause: Option<Duration> },
    /// Another instance has the lease, or the turn has ended.
    Superseded,
}

/// The change that a transaction records.
enum Change<'a> {
    None,
    /// Deletes the marks, unless a call may have been made.
    Discarded,
    /// The documents were loaded after this time.
    Sent(&'a [Marked], DateTime<Utc>),
    /// A call with several documents has failed.
    Failed,
    Postponed(&'a Marked, &'a Postponement),
    /// Moves the fill, after postponing the only document of its page if that has failed.
    Fill(Option<Fill>, Option<(&'a Marked, &'a Postponement)>),
}

/// Sends the documents of one turn.
pub(crate) struct Sender {
    index: Arc<dyn AnyIndex>,
    instance: Arc<Instance>,
    watchdog: Arc<Watchdog>,
    /// The record at the start of the turn, with the current state of the fill.
    record: Record,
    /// The row as the last transaction has written it, unless a call has used its version.
    unused: Option<Entry>,
    /// The rest of the last result of `ids`, from the latest page of the fill onwards.
    listed: Vec<String>,
    /// The sources that an earlier turn may have left in the middle of a call.
    inherited: Vec<Source>,
    /// The documents that a late call may overwrite, until a transaction has scheduled their second call.
    in_doubt: Vec<String>,
}

impl Sender {
    pub(super) fn new(
        index: Arc<dyn AnyIndex>,
        instance: Arc<Instance>,
        watchdog: Arc<Watchdog>,
        record: Record,
    ) -> Self {
        Self {
            index,
            instance,
            watchdog,
            record,
            unused: None,
            listed: Vec::new(),
            inherited: Vec::new(),
            in_doubt: Vec::new(),
        }
    }

    fn max_size(&self) -> usize {
        self.instance.config.batch_size.unwrap_or(MAX_BATCH_SIZE)
    }

    fn paces(&self) -> [Pace; 3] {
        let (size, now) = (self.max_size(), Instant::now());
        [Source::Changes, Source::Fill, Source::Retries].map(|source| Pace {
            source,
            size,
            due_at: now,
            backoff: FailureBackoff::default(),
            not_before: now,
        })
    }

    /// Sends documents until `stop` is cancelled or the turn has ended. Lets the running call finish.
    ///
    /// `feed` is the database of the source, if that is the database transport.
    pub(crate) async fn run(mut self, feed: Option<DatabaseConnection>, stop: CancellationToken) {
        let instance = Arc::clone(&self.instance);
        let Instance { name, db, store, status, presence, .. } = &*instance;
        self.inherited = vec![Source::Changes, Source::Fill, Source::Retries];
        if let Err(error) = self.skip_backlog(feed.as_ref(), &stop).await {
            tracing::warn!(
                consumer = &**name,
                error = chain(&error),
                "failed to skip the events that precede the fill"
            );
        }
        let mut changes = status.subscribe();
        let mut applied = changes.borrow().applied;
        let mut paces = self.paces();
        let mut probe = WatchProbe::new(db, IDLE_INTERVAL);
        probe.set(store.documents.watch());
        let mut check_at = Instant::now() + IDLE_INTERVAL;
        while !stop.is_cancelled() {
            let current = *changes.borrow_and_update();
            let now = Instant::now();
            if std::mem::replace(&mut applied, current.applied) != current.applied {
                make_due(&mut paces, Source::Changes, now);
            }
            if check_at <= now {
                check_at = now + IDLE_INTERVAL;
                if !probe.is_idle() || self.record.index.fill().is_some() {
                    for pace in &mut paces {
                        pace.due_at = now;
                    }
                }
            }
            let due = paces.iter_mut().enumerate().find(|(_, pace)| pace.next_at() <= now && !current.paused);
            let Some(((index, pace), _lease)) = due.zip(presence.keep_lease()) else {
                // The lease must be checked again before the next call.
                self.unused = None;
                let next_at = paces.iter().map(Pace::next_at).min().filter(|_| !current.paused);
                let next_at = next_at.map_or(check_at, |at| at.min(check_at)).max(now + BLOCKED_DELAY);
                stop.run_until_cancelled(timeout_at(next_at, changes.changed())).await;
                continue;
            };
            match self.step(pace.source, pace.size).await {
                Ok(SendOutcome::Superseded) => return,
                Ok(result) => {
                    pace.update(&result, self.max_size(), Instant::now());
                    if matches!(result, SendOutcome::Failed { documents: 1, .. }) {
                        make_due(&mut paces, Source::Retries, now);
                    }
                }
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(consumer = &**name, error, "failed to read or record the index's work; retrying");
                    status.record_error(&error);
                    pace.backoff.record_failure(Instant::now());
                }
            }
            paces.rotate_left(index + 1);
        }
    }

    /// Sends every due document without any backoff. Returns how many it has sent.
    #[cfg(feature = "testing")]
    pub(crate) async fn drain(mut self) -> Result<usize, StoreError> {
        self.skip_backlog(None, &CancellationToken::new()).await?;
        let mut sent = 0;
        for mut pace in self.paces() {
            loop {
                let step = self.step(pace.source, pace.size).await?;
                match step {
                    SendOutcome::Idle(_) | SendOutcome::Superseded | SendOutcome::Failed { documents: 0, .. } => break,
                    SendOutcome::Sent { documents, .. } => sent += documents,
                    SendOutcome::Failed { .. } => {}
                }
                pace.update(&step, self.max_size(), Instant::now());
            }
        }
        Ok(sent)
    }

    /// Lets a new index receive the events that were waiting for the feed's first reader, and discards their marks.
    /// The index is still empty, so its fill makes them redundant.
    async fn skip_backlog(
        &mut self,
        feed: Option<&DatabaseConnection>,
        stop: &CancellationToken,
    ) -> Result<(), StoreError> {
        let Instance { db, store, status, .. } = &*self.instance;
        if self.record.index.fill().is_none() || store.registry.load(db).await?.has_taken_version() {
            return Ok(());
        }
        self.inherited.clear();
        if let Some((feed, subscription)) = feed.zip(self.record.input().subscription()) {
            let mut lag = subscriptions::lag(feed, subscription).await?;
            // New events can keep the lag from reaching zero.
            let end = status.current().processed().saturating_add(lag);
            while lag > 0 && status.current().processed() < end {
                if timeout(BACKLOG_INTERVAL, stop.cancelled()).await.is_ok() {
                    return Ok(());
                }
                lag = without_logging(subscriptions::lag(feed, subscription)).await?;
            }
        }
        self.commit(Change::Discarded, &[]).await.map(drop)
    }

    fn step(&mut self, source: Source, size: usize) -> BoxFuture<'_, Result<SendOutcome, StoreError>> {
        match source {
            Source::Changes | Source::Retries => self.send_marked(source, size).boxed(),
            Source::Fill => self.send_page(size).boxed(),
        }
    }

    async fn send_marked(&mut self, source: Source, size: usize) -> Result<SendOutcome, StoreError> {
        let Instance { db, store, quota, .. } = &*self.instance;
        let connection = quota.acquire().await;
        let mut rows = without_logging(store.documents.next(db, source == Source::Retries, size)).await?;
        drop(connection);
        let next_in = rows.first().map_or(Duration::MAX, |row| row.due_in);
        rows.retain(|row| row.due_in.is_zero());
        if rows.is_empty() {
            self.inherited.retain(|other| *other != source);
            return Ok(SendOutcome::Idle(next_in));
        }
        let Some(entry) = self.take_version().await? else { return Ok(SendOutcome::Superseded) };
        let version = entry.index_version;
        let ids: Vec<_> = rows.iter().map(|row| row.document_id.clone()).collect();
        let Err(failure) = self.send(source, &ids, version).await else {
            let is_recorded = self.commit(Change::Sent(&rows, entry.now), &ids).await?;
            return Ok(is_recorded.map_or(SendOutcome::Superseded, |is_recorded| SendOutcome::Sent {
                documents: ids.len(),
                is_recorded,
            }));
        };
        let committed = if let [row] = rows.as_slice() {
            let postponement = self.give_up(row, &failure, version).await;
            self.commit(Change::Postponed(row, &postponement), &ids).await?
        } else {
            self.commit(Change::Failed, &ids).await?
        };
        Ok(committed.map_or(SendOutcome::Superseded, |_| failed(ids.len(), &failure)))
    }

    async fn send_page(&mut self, size: usize) -> Result<SendOutcome, StoreError> {
        let Some(fill) = self.record.index.fill().cloned() else { return Ok(SendOutcome::Idle(Duration::MAX)) };
        let Some(entry) = self.take_version().await? else { return Ok(SendOutcome::Superseded) };
        let version = entry.index_version;
        let ids = match self.next_ids(&fill, size).await {
            Ok(ids) => ids,
            Err(failure) => {
                let error = self.redact(&failure.describe());
                tracing::warn!(consumer = &*self.instance.name, error, "failed to list the IDs of the index; retrying");
                let change = Change::Fill(Some(Fill { error: Some(error), ..fill }), None);
                let step =
                    SendOutcome::Failed { documents: 0, pause: Some(failure.outage_delay().unwrap_or_default()) };
                return Ok(self.commit(change, &[]).await?.map_or(SendOutcome::Superseded, |_| step));
            }
        };
        let documents = ids.len();
        let next = ids.last().map(|last| fill.advance(last, documents));
        let result = if ids.is_empty() { Ok(()) } else { self.send(Source::Fill, &ids, version).await };
        let (step, failure) = match (result, ids.as_slice()) {
            (Ok(()), _) => (SendOutcome::Sent { documents, is_recorded: true }, None),
            (Err(failure), [id]) => {
                let row = Marked::new(id.clone());
                let postponement = self.give_up(&row, &failure, version).await;
                (failed(1, &failure), Some((row, postponement)))
            }
            (Err(failure), _) => {
                let step = failed(documents, &failure);
                return Ok(self.commit(Change::Failed, &ids).await?.map_or(SendOutcome::Superseded, |_| step));
            }
        };
        if let (Some(next), None) = (&next, &failure)
            && self.in_doubt.is_empty()
            && self.try_advance(entry, next.clone()).await?
        {
            return Ok(step);
        }
        let change = Change::Fill(next, failure.as_ref().map(|(row, postponement)| (row, postponement)));
        Ok(self.commit(change, &ids).await?.map_or(SendOutcome::Superseded, |_| step))
    }

    /// Returns up to `size` IDs that follow the position of the fill.
    async fn next_ids(&mut self, fill: &Fill, size: usize) -> Result<Vec<String>, Failure> {
        let after = fill.after.as_deref();
        if let Some(last_sent) = self.listed.iter().position(|id| Some(id.as_str()) == after) {
            self.listed.drain(..=last_sent);
        }
        // A copy of the database must not change the index of the original.
        if self.listed.is_empty() && !copy::is_enabled() {
            let Instance { db, config, .. } = &*self.instance;
            let list = || self.call(self.index.page(after, size * LISTED_PAGES, db, config.handler_timeout));
            let listed = list().await;
            #[cfg(feature = "testing")]
            let listed =
                if listed.is_err() && self.instance.probe.has_prevented_call() { list().await } else { listed };
            self.listed = listed?;
            if after.is_none() && self.listed.is_empty() {
                self.check_visibility().await?;
            }
        }
        Ok(self.listed.iter().take(size).cloned().collect())
    }

    /// Fails if the fill is empty because row-level security hides a table. Only the SQL of `ids` names its tables.
    fn check_visibility(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let Instance { db, config, .. } = &*self.instance;
            let failed = |error: StoreError| Failure::from_handler(error.into());
            let mut restrictions = Restriction::on_reads(db).await.map_err(failed)?;
            if restrictions.is_empty() {
                return Ok(());
            }
            let (sender, statements) = mpsc::channel();
            let mut observed = db.clone();
            observed.set_metric_callback(move |info| drop(sender.send(info.statement.sql.clone())));
            self.call(self.index.page(None, 1, &observed, config.handler_timeout)).await?;
            let sql = statements.try_iter().collect::<Vec<_>>().join(" ");
            restrictions.retain(|restriction| restriction.is_named_in(&sql));
            let problem = Restriction::describe_hiding(db, restrictions).await.map_err(failed)?;
            problem.map_or(Ok(()), |problem| Err(Failure::from_handler(safe(problem))))
        })
    }

    /// Reports a document that has failed alone, and deletes it from the index if it may contain erased data.
    async fn give_up(&self, row: &Marked, failure: &Failure, version: i64) -> Postponement {
        let Instance { name, config, .. } = &*self.instance;
        let ids = std::slice::from_ref(&row.document_id);
        let is_deleted = row.is_erased
            && failure.outage_delay().is_none()
            && self.write(ids, version, Content::Deleted).await.is_ok();
        let is_rejected = failure.is_permanent() && (is_deleted || !row.is_erased);
        let attempt = row.attempt_count.saturating_add(1);
        let delay = config.retries.for_consumer().delay_forever(attempt);
        let delay = if is_rejected { delay } else { config.retries.bounded(delay.min(MAX_OUTAGE_DELAY)) };
        let delay = delay.max(failure.outage_delay().unwrap_or_default()).max(BLOCKED_DELAY);
        tracing::warn!(
            consumer = &**name,
            document = row.document_id,
            attempt,
            is_rejected,
            is_deleted,
            retry_in = ?delay,
            "failed to send a document to the index; continuing with the others"
        );
        Postponement { error: failure.describe(), delay, is_rejected, is_deleted }
    }

    /// Sends the current documents, and remembers them if a call that contains them may still arrive.
    async fn send(&mut self, source: Source, ids: &[String], version: i64) -> Result<(), Failure> {
        let result = self.write(ids, version, Content::Current).await;
        if self.inherited.contains(&source) || result.as_ref().is_err_and(|failure| !failure.is_permanent()) {
            self.in_doubt.extend_from_slice(ids);
            self.in_doubt.sort_unstable();
            self.in_doubt.dedup();
        }
        self.inherited.retain(|other| *other != source);
        result
    }

    async fn write(&self, ids: &[String], version: i64, content: Content) -> Result<(), Failure> {
        let Instance { name, db, config, status, .. } = &*self.instance;
        if copy::is_enabled() {
            return Ok(());
        }
        let span = span::handle_batch(name, ids.len(), std::iter::empty());
        let started_at = Instant::now();
        let write = self.index.write(ids, version, content, db, config.handler_timeout);
        let result = self.call(write).instrument(span.clone()).await;
        // An injected failure postpones no document.
        #[cfg(feature = "testing")]
        let result = if result.is_err() && self.instance.probe.has_prevented_call() {
            self.call(self.index.write(ids, version, content, db, config.handler_timeout)).await
        } else {
            result
        };
        status.record_handler("(send)", started_at);
        if let Err(failure) = &result {
            span::fail(&span, failure.error_type());
            let error = self.redact(&failure.describe());
            tracing::warn!(consumer = &**name, documents = ids.len(), error, "failed to load or send documents");
            status.record_error("failed to load or send documents; see `outbox consumers documents NAME`");
        }
        result
    }

    /// Runs application code, and converts a panic to a failure.
    async fn call<T>(&self, call: BoxFuture<'_, Result<T, HandlerError>>) -> Result<T, Failure> {
        // Releasing a connection may have woken a task that only this thread can run, and the index may block it.
        tokio::task::yield_now().await;
        let call = without_deadlines(in_effects(&self.instance.db, AssertUnwindSafe(call).catch_unwind()));
        match self.watchdog.watch(None, call).await {
            Ok(result) => result.map_err(Failure::from_handler),
            Err(panic) => Err(Failure::from_panic(&*panic)),
        }
    }

    /// Hides an error like that of an event, if any of the index's events has redacted fields.
    fn redact(&self, error: &StoredError) -> String {
        let is_own = |name: &&&str| !name.starts_with("outbox.") || **name == CHANGED_EVENT;
        let types = &self.instance.config.event_types;
        if types.iter().filter(is_own).any(|name| is_sensitive(name)) {
            error.redacted(None)
        } else {
            error.text().to_owned()
        }
    }

    /// Returns the row with the version for the next call, or `None` if the turn has ended.
    async fn take_version(&mut self) -> Result<Option<Entry>, StoreError> {
        if self.unused.is_none() {
            self.commit(Change::None, &[]).await?;
        }
        Ok(self.unused.take())
    }

    /// Records the result of a call for `ids`, and takes the next version. Returns whether it has recorded all
    /// documents, or `None` if the turn has ended.
    async fn commit(&mut self, change: Change<'_>, ids: &[String]) -> Result<Option<bool>, StoreError> {
        let instance = Arc::clone(&self.instance);
        let Instance { db, store, quota, .. } = &*instance;
        let _connection = quota.acquire().await;
        let tx = begin(db, read_committed(db)).await?;
        let mut entry = store.registry.lock(&tx).await?;
        if !store.registry.is_reader(&entry) || !entry.record.is_same_turn(&self.record) {
            // Without versions, the call may have overwritten newer documents of the next holder.
            store.documents.mark(&tx, ids, false).await?;
            store.documents.repeat(&tx, &self.in_doubt).await?;
            tx.commit().await.map_err(TxError::from_commit)?;
            return Ok(None);
        }
        let is_recorded = self.record_change(&tx, change, &mut entry).await?;
        // Without IDs, this may precede a call whose rows are already read, and whose success would delete them.
        let scheduled = if ids.is_empty() { 0 } else { self.in_doubt.len() };
        if scheduled > 0 {
            store.documents.repeat(&tx, &self.in_doubt).await?;
        }
        store.registry.write_with_next_version(&tx, &mut entry).await?;
        tx.commit().await.map_err(TxError::from_commit)?;
        self.in_doubt.drain(..scheduled);
        self.keep(entry);
        Ok(Some(is_recorded))
    }

    /// Stores the position after a page that was sent with the version of `entry`, without a transaction. Returns
    /// `false` if the row has changed meanwhile, as after a takeover.
    async fn try_advance(&mut self, mut entry: Entry, next: Fill) -> Result<bool, StoreError> {
        let Instance { db, store, quota, .. } = &*self.instance;
        entry.record.index.set_fill(Some(next));
        entry.record.index.record_success();
        let connection = quota.acquire().await;
        let written = without_logging(store.registry.try_write_with_next_version(db, entry)).await?;
        drop(connection);
        Ok(written.map(|entry| self.keep(entry)).is_some())
    }

    fn keep(&mut self, entry: Entry) {
        self.record.index.set_fill(entry.record.index.fill().cloned());
        self.unused = Some(entry);
    }

    async fn record_change(&self, tx: &TransactionGuard, change: Change<'_>, entry: &mut Entry) -> Result<bool, DbErr> {
        let documents = &self.instance.store.documents;
        match change {
            Change::None | Change::Discarded => {}
            Change::Sent(..) | Change::Fill(_, None) => entry.record.index.record_success(),
            Change::Failed | Change::Postponed(..) | Change::Fill(_, Some(_)) => {
                entry.record.index.record_failure(entry.now);
            }
        }
        match change {
            Change::Discarded if !entry.has_taken_version() => documents.discard(tx).await?,
            Change::None | Change::Discarded | Change::Failed => {}
            Change::Sent(rows, loaded_after) => return documents.complete(tx, rows, loaded_after).await,
            Change::Postponed(row, postponement) => documents.postpone(tx, row, postponement).await?,
            Change::Fill(next, failure) => {
                if let Some((row, postponement)) = failure {
                    documents.insert(tx, row).await?;
                    documents.postpone(tx, row, postponement).await?;
                }
                // The fill may have corrected failed documents, whose reports end with their next attempt.
                if next.is_none() {
                    tx.execute_raw(documents.reschedule()).await?;
                }
                entry.record.index.set_fill(next);
            }
        }
        Ok(true)
    }
}

fn make_due(paces: &mut [Pace], source: Source, now: Instant) {
    for pace in paces.iter_mut().filter(|pace| pace.source == source) {
        pace.due_at = now;
    }
}

/// Searches for a rejected document without a pause. Any other error may be an outage, unless a smaller call succeeds.
fn failed(documents: usize, failure: &Failure) -> SendOutcome {
    let may_be_outage = documents == 1 && !failure.is_permanent();
    SendOutcome::Failed { documents, pause: failure.outage_delay().or(may_be_outage.then_some(Duration::ZERO)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::base::error::{permanent, unavailable_for};

    fn pace(now: Instant) -> Pace {
        Pace { source: Source::Fill, size: 256, due_at: now, backoff: FailureBackoff::default(), not_before: now }
    }

    #[test]
    fn call_size_halves_after_any_failure_and_recovers() {
        let now = Instant::now();
        let mut pace = pace(now);
        for (documents, expected) in [(256, 128), (3, 1), (1, 1)] {
            pace.update(&SendOutcome::Failed { documents, pause: None }, 256, now);
            assert_eq!(pace.size, expected);
        }
        for _ in 0..22 {
            pace.update(&SendOutcome::Sent { documents: 1, is_recorded: true }, 256, now);
        }
        assert_eq!(pace.size, 256);
    }

    #[test]
    fn only_a_possible_outage_pauses_the_calls() {
        let minute = Duration::from_mins(1);
        for (documents, error, expected) in [
            (8, permanent("invalid"), Duration::ZERO..=Duration::ZERO),
            (1, permanent("invalid"), Duration::ZERO..=Duration::ZERO),
            (8, HandlerError::msg("reset"), Duration::ZERO..=Duration::ZERO),
            (1, HandlerError::msg("reset"), Duration::from_millis(1)..=Duration::from_secs(5)),
            (8, unavailable_for(minute, "busy"), minute..=minute),
        ] {
            let now = Instant::now();
            let mut pace = pace(now);
            pace.update(&failed(documents, &Failure::from_handler(error)), 256, now);
            assert!(expected.contains(&(pace.next_at() - now)), "{documents} documents, {expected:?}");
        }
    }
}
