//! Redis streams.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use redis::{Client, aio::MultiplexedConnection};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::reader::{Entry, Keys, Reader};
use crate::{
    broker::{OUTBOX, decode, resumable::ResumableFuture},
    event::Envelope,
    transport::{Incoming, Source, SourceError},
};

/// Delivers events from Redis streams to the runs of one consumer.
///
/// The runs share the 32 streams ([partitions](crate::partition_of)) evenly. Each stream belongs to one run at a time, by a lease on the
/// server's clock; the server refuses to let anybody else read it. When a run is gone, or another joins, streams change hands together
/// with everything that was not acknowledged, in order.
///
/// A group that is new begins with the oldest event.
///
/// ```
/// use outbox_runtime::{RedisSource, redis::Client};
///
/// // It connects when the first delivery is asked for.
/// let source = RedisSource::new(Client::open("redis://127.0.0.1/")?, "billing");
/// # Ok::<(), outbox_runtime::BoxError>(())
/// ```
pub struct RedisSource {
    client: Client,
    keys: Keys,
    member: String,
    lease: Duration,
    ready: VecDeque<Entry>,
    reader: Option<Reader>,
    /// Of the last reader.
    commands: Option<MultiplexedConnection>,
    /// A read that is dropped half-way would lose what it was given until the next takeover.
    reading: ResumableFuture<redis::RedisResult<(Reader, Vec<Entry>)>>,
}

impl RedisSource {
    /// Reads the streams `{outbox}:0` to `{outbox}:31` for this group.
    pub fn new(client: Client, group: impl Into<String>) -> Self {
        Self {
            client,
            keys: Keys::new(OUTBOX, group.into()),
            member: Uuid::now_v7().to_string(),
            lease: Duration::from_secs(15),
            ready: VecDeque::new(),
            reader: None,
            commands: None,
            reading: ResumableFuture::default(),
        }
    }

    /// Other streams: the name that their publisher gives them.
    pub fn stream(mut self, name: &str) -> Self {
        self.keys = Keys::new(name, std::mem::take(&mut self.keys.group));
        self
    }

    /// After so long without a sign of life others take over the streams of a run; 15 s unless told, at least 1 s.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease.max(Duration::from_secs(1));
        self
    }
}

impl Source for RedisSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            while let Some(entry) = self.ready.pop_front() {
                let Some(commands) = &self.commands else { break };
                if let Some(incoming) = incoming(entry, &self.keys, commands.clone()).await {
                    return Ok(Some(incoming));
                }
            }
            let (client, keys, member, lease) = (&self.client, &self.keys, &self.member, self.lease);
            let reader = &mut self.reader;
            let read = self.reading.end(|| {
                let (reader, client, keys, member) = (reader.take(), client.clone(), keys.clone(), member.clone());
                async move {
                    let reader = match reader {
                        Some(reader) => reader,
                        None => Reader::connect(&client, keys, member, lease).await?,
                    };
                    reader.read().await
                }
            });
            let (reader, entries) = read.await.map_err(SourceError::unavailable)?;
            self.commands = Some(reader.commands());
            self.reader = Some(reader);
            self.ready.extend(entries);
        }
    }
}

/// `None`: the server has deleted the event before anybody had read it.
async fn incoming(entry: Entry, keys: &Keys, mut commands: MultiplexedConnection) -> Option<Incoming> {
    let Entry { stream, id, fields } = entry;
    let Some(fields) = fields else {
        tracing::error!(
            stream,
            id,
            "an event was trimmed from its stream before it was read: it is lost for this consumer"
        );
        // Else it would be reported again and again; if this fails, it is.
        let _ = redis::cmd("XACK").arg(stream).arg(&keys.group).arg(id).query_async::<()>(&mut commands).await;
        return None;
    };
    let envelope = event(&fields, &format!("redis {stream}/{id}"));
    let group = keys.group.clone();
    Some(Incoming::new(envelope, async move || {
        let acknowledged = redis::cmd("XACK").arg(stream).arg(group).arg(id).query_async::<()>(&mut commands).await;
        acknowledged.map_err(SourceError::unavailable)
    }))
}

fn event(fields: &[Vec<u8>], place: &str) -> Envelope {
    let (mut attributes, mut content_type, mut body) = (BTreeMap::new(), String::new(), &[][..]);
    for pair in fields.chunks_exact(2) {
        let [name, value] = pair else { continue };
        let text = || String::from_utf8_lossy(value).into_owned();
        match &**name {
            b"content-type" => content_type = text(),
            b"data" => body = value,
            name => {
                if let Some(name) = decode::without("ce_", &String::from_utf8_lossy(name)) {
                    attributes.insert(name, text());
                }
            }
        }
    }
    decode::event(attributes, &content_type, body, place)
}

impl Drop for RedisSource {
    /// Leaves at once what it had to others.
    fn drop(&mut self) {
        if let (Some(commands), Ok(runtime)) = (self.commands.take(), Handle::try_current()) {
            runtime.spawn(self.keys.clone().leave(self.member.clone(), commands));
        }
    }
}

impl fmt::Debug for RedisSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisSource").field("keys", &self.keys).field("member", &self.member).finish_non_exhaustive()
    }
}
