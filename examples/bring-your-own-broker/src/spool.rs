//! A broker backed by a directory. Each event is a file that is written atomically and deleted on acknowledgement.
//!
//! Relays and the consumer may run in separate processes on one machine. Only one consumer is supported; additional
//! instances of it wait on standby.

use std::{
    collections::{BTreeSet, VecDeque},
    fs::{self, File},
    future::ready,
    io::{self, Write as _},
    mem,
    path::PathBuf,
    time::Duration,
};

use outbox_runtime::{
    prelude::*,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, SourceError},
};
use tempfile::NamedTempFile;
use tokio::{task::block_in_place, time::sleep};

/// How often an idle source checks for new files.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Publishes events to a directory, which must already exist.
#[derive(Clone, Debug)]
pub struct Spool {
    dir: PathBuf,
}

impl Spool {
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    pub fn source(&self) -> SpoolSource {
        SpoolSource { spool: self.clone(), reader_lock: None, queue: VecDeque::new(), delivered: BTreeSet::new() }
    }

    /// Lists unacknowledged events. File names start with the sequence number, so each aggregate's events sort in
    /// order.
    pub fn events(&self) -> io::Result<BTreeSet<PathBuf>> {
        let _guard = self.lock()?;
        let files: io::Result<Vec<_>> = fs::read_dir(&self.dir)?.collect();
        let paths = files?.into_iter().map(|file| file.path());
        Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")).collect())
    }

    /// Locks the directory until the returned file is dropped. Without the lock, a listing that overlaps with writes
    /// could include an event but miss its predecessor.
    fn lock(&self) -> io::Result<File> {
        let lock = File::create(self.dir.join("lock"))?;
        lock.lock()?;
        Ok(lock)
    }

    fn write(&self, event: &Envelope) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(&self.dir)?;
        file.write_all(&serde_json::to_vec(event)?)?;
        file.as_file().sync_all()?;
        // A duplicate overwrites the original file. Replayed events have a different deduplication ID.
        let name = format!("{:019}-{}.json", event.context.aggregate_sequence, event.deduplication_id());
        let guard = self.lock()?;
        file.persist(self.dir.join(name))?;
        drop(guard);
        File::open(&self.dir)?.sync_all() // make the rename durable
    }
}

impl Publisher for Spool {
    /// Writes the event without awaiting, so the write cannot complete after the relay has cancelled the future.
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        block_in_place(|| self.write(event)).map_err(PublishError::unavailable)
    }

    fn destination(&self) -> Destination {
        Destination::broker("spool", None)
    }
}

/// Delivers the events of a [`Spool`] to a consumer.
#[derive(Debug)]
pub struct SpoolSource {
    spool: Spool,
    /// Held by the active instance, so that an aggregate's events go to one instance at a time.
    reader_lock: Option<File>,
    queue: VecDeque<PathBuf>,
    /// Files that were delivered and still existed at the last listing.
    delivered: BTreeSet<PathBuf>,
}

impl SpoolSource {
    fn try_next(&mut self) -> anyhow::Result<Option<Incoming>> {
        if self.reader_lock.is_none() {
            let reader_lock = File::create(self.spool.dir.join("reader"))?;
            reader_lock.try_lock()?;
            self.reader_lock = Some(reader_lock);
        }
        // Take the queue so that an error discards it and the next call lists the directory again.
        let mut queue = mem::take(&mut self.queue);
        if queue.is_empty() {
            let events = self.spool.events()?;
            self.delivered.retain(|path| events.contains(path));
            queue = events.difference(&self.delivered).cloned().collect();
        }
        let Some(path) = queue.pop_front() else { return Ok(None) };
        let event: Envelope = serde_json::from_slice(&fs::read(&path)?)?;
        self.queue = queue;
        self.delivered.insert(path.clone());
        Ok(Some(Incoming::new(event, async move || fs::remove_file(path).map_err(SourceError::unavailable))))
    }
}

impl Source for SpoolSource {
    /// Waits for the next event. Cancel safe, because there is no `await` between dequeuing an event and returning it.
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            if let Some(incoming) = block_in_place(|| self.try_next()).map_err(SourceError::unavailable)? {
                return Ok(Some(incoming));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets a new consumer detect older events, and a projection that it has caught up.
    fn lag(&self) -> Option<LagFuture> {
        let events = block_in_place(|| self.spool.events()).map_err(SourceError::unavailable);
        Some(Box::pin(ready(events.map(|events| Lag::new(events.len() as u64, false)))))
    }

    /// Releases the lock and forgets the deliveries, so that the next reader receives the unacknowledged ones.
    async fn disconnect(&mut self) {
        *self = self.spool.source();
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }
}
