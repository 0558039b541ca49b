//! Reads the logs as a [`Source`], and saves a checkpoint after each page that has been acknowledged.
//!
//! A catch-up subscribes first and then reads the log, and the inbox drops the overlap. A subscription to the feed
//! keeps cleanup away meanwhile. Other logs are never written: cleanup records a deletion in `outbox_expired` before
//! making it, and the reader checks that table after each read.
//!
//! Rewinding the subscription might seem simpler than a separate checkpoint. However, several instances write its
//! cursors asynchronously, and a late write would undo the rewind.
//!
//! An operator may have skipped or replaced an event when the projection first received it. A rebuild finds those
//! repairs in `outbox_consumer_repairs`, and repeats them.

use std::{collections::BTreeMap, mem};

use futures_util::future::{BoxFuture, try_join};
use tokio::{sync::mpsc, time::Instant};

use super::{
    logs::Logs,
    pages::{History, Page},
};
use crate::{
    consumer::instance::shared::Instance,
    db::StoreError,
    fault::{FaultPoint, reach},
    store::{
        inbox::{
            record::{CatchUp, Record},
            registry::Entry,
            repeats::LatestRepair,
        },
        outbox::history::{self, LogRow},
    },
    transport::{ConsumerInfo, Incoming, LagFuture, Source, SourceError},
};

/// How many pages may overtake a slow delivery.
const MAX_OPEN_PAGES: usize = 64;

pub(crate) struct LogSource {
    pages: mpsc::Receiver<Vec<Incoming>>,
    page: std::vec::IntoIter<Incoming>,
}

impl Source for LogSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        if self.page.len() == 0 {
            self.page = self.pages.recv().await.unwrap_or_default().into_iter();
        }
        Ok(self.page.next())
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

/// A page that has been passed to the source.
struct OpenPage {
    events: usize,
    /// See [`Page::passed`].
    passed: u64,
    is_last: bool,
    /// Closes when each delivery has been acknowledged or dropped.
    acknowledgements: mpsc::UnboundedReceiver<()>,
    /// The progress after this page.
    checkpoint: CatchUp,
}

/// Returns a source, and the future that feeds it. The future ends when the catch-up is complete, or has to resume from
/// its stored checkpoint.
pub(crate) fn start<'a>(
    instance: &'a Instance,
    logs: &'a Logs,
    record: &'a Record,
) -> (LogSource, BoxFuture<'a, Result<(), StoreError>>) {
    let (sender, pages) = mpsc::channel(1);
    let (opened, open_pages) = mpsc::channel(MAX_OPEN_PAGES);
    let feed = async move {
        let reading = read(instance, logs, record.clone(), &sender, opened);
        try_join(reading, save_checkpoints(instance, record, open_pages)).await.map(drop)
    };
    (LogSource { pages, page: Vec::new().into_iter() }, Box::pin(feed))
}

/// Returns the remaining events without saving a checkpoint, for a caller that applies them itself.
pub(crate) async fn peek(instance: &Instance, logs: &Logs, record: &Record) -> Result<Vec<Incoming>, StoreError> {
    const UNLIMITED: usize = tokio::sync::Semaphore::MAX_PERMITS;
    let (sender, mut pages) = mpsc::channel(UNLIMITED);
    let (opened, _open_pages) = mpsc::channel(UNLIMITED);
    read(instance, logs, record.clone(), &sender, opened).await?;
    Ok(std::iter::from_fn(|| pages.try_recv().ok()).flatten().collect())
}

async fn read(
    instance: &Instance,
    logs: &Logs,
    mut record: Record,
    source: &mpsc::Sender<Vec<Incoming>>,
    opened: mpsc::Sender<OpenPage>,
) -> Result<(), StoreError> {
    let Instance { db, config, store, .. } = instance;
    let joins = record.joins_mid_stream();
    let repairs =
        if record.is_projection() { store.repeats.list(db, record.repairs_since()).await? } else { BTreeMap::new() };
    let mut history = History::new(logs, &record, config);
    loop {
        let Page { mut rows, passed, read_at } = history.next_page().await?;
        // Cleanup records a deletion before it makes it, so this sees whatever the reads have missed.
        logs.check(&mut record).await?;
        if record.waiting().is_some() || record.joins_mid_stream() != joins {
            return Ok(());
        }
        for row in &mut rows {
            if let Some(repair) = repairs.get(&row.event_id) {
                repeat(instance, logs, *repair, row).await?;
            }
        }
        history.save(&mut record.catch_up);
        record.catch_up.count_read(passed);
        let events = rows.len();
        let is_last = history.is_finished();
        let (acknowledge, acknowledgements) = mpsc::unbounded_channel();
        let page = rows
            .into_iter()
            .map(move |row| Incoming { read_at: Some(read_at), ..delivery(row, acknowledge.clone()) })
            .collect();
        let open = OpenPage { events, passed, is_last, acknowledgements, checkpoint: record.catch_up.clone() };
        if opened.send(open).await.is_err() || (events > 0 && source.send(page).await.is_err()) || is_last {
            return Ok(());
        }
    }
}

/// Skips or replaces an event, as an operator did before the projection was reset.
async fn repeat(instance: &Instance, logs: &Logs, repair: LatestRepair, row: &mut LogRow) -> Result<(), StoreError> {
    let mut markers = Vec::new();
    if let Ok(event) = &row.event {
        for log in logs.by_id().values() {
            markers.extend(
                history::erasures_after(log, event.context.ordering_key(), event.context.aggregate_sequence).await?,
            );
        }
    }
    if let Some(repaired) = instance.store.repeats.load(&instance.db, repair, &markers).await? {
        row.event = Ok(repaired);
    }
    Ok(())
}

fn delivery(row: LogRow, acknowledge: mpsc::UnboundedSender<()>) -> Incoming {
    Incoming::new(row.into_envelope(), async move || {
        let _ = acknowledge.send(());
        Ok(())
    })
}

async fn save_checkpoints(
    instance: &Instance,
    record: &Record,
    mut pages: mpsc::Receiver<OpenPage>,
) -> Result<(), StoreError> {
    let registry = &instance.store.registry;
    let mut saved_at = Instant::now();
    let mut speed = None;
    let is_current = |entry: &Entry| registry.is_reader(entry) && entry.record.is_same_turn(record);
    while let Some(OpenPage { events, passed, is_last, mut acknowledgements, checkpoint }) = pages.recv().await {
        for _ in 0..events {
            let Some(()) = acknowledgements.recv().await else { return Ok(()) };
        }
        let micros = mem::replace(&mut saved_at, Instant::now()).elapsed().as_micros() / u128::from(passed.max(1));
        speed = Some(speed.map_or(micros, |average: u128| (7 * average + micros) / 8));
        let save = |entry: &mut Entry| {
            if is_current(entry) {
                let micros_per_event = speed.and_then(|micros| micros.try_into().ok());
                entry.record.catch_up.advance_to(&checkpoint, micros_per_event);
                if is_last {
                    entry.record.finish_catch_up(entry.now);
                }
            }
        };
        reach(FaultPoint::DuringCatchUp).await?;
        if !is_current(&registry.update(&instance.db, &save).await?) {
            break;
        }
    }
    Ok(())
}
