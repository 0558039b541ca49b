//! Consumes from Redis Streams.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use outbox_runtime::{
    Envelope,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, StartFrom, decode_message},
};
use redis::Script;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::{
    connection::{Connection, RedisConnector},
    keys::GroupKeys,
    reader::{Entry, Reader, leave_group},
};
use crate::{
    address::DEFAULT_DESTINATION, attribute::attribute_name, group::Group, resumable::ResumableFuture,
    trace::ReceivedTrace,
};

/// Receives events from Redis Streams. The instances of a consumer form a [group](Self::group) and share the
/// events.
///
/// The 32 streams, one per [partition](crate::partition_of), are divided evenly among the group's instances. Ownership
/// is based on a [lease](Self::lease) that uses the server's clock, and every read checks it atomically. When a stream
/// moves to another instance, its unacknowledged events are redelivered first, in order.
///
/// A new group starts at the consumer's [`StartFrom`], and a lost one resumes at [`ConsumerInfo::started_at`].
///
/// ```
/// use outbox_brokers::{RedisSource, redis::Client};
///
/// let source = RedisSource::new(Client::open("redis://127.0.0.1/")?);
/// # Ok::<(), outbox_runtime::BoxError>(())
/// ```
pub struct RedisSource {
    connector: RedisConnector,
    keys: GroupKeys,
    member: String,
    lease: Duration,
    start_from: StartFrom,
    buffered: VecDeque<Entry>,
    reader: Option<Reader>,
    /// The latest reader's connection, used to acknowledge entries and to leave the group.
    connection: Option<Connection>,
    /// Survives cancellation. Entries fetched by a dropped read would stay pending until the stream changed owner.
    reading: ResumableFuture<Result<(Reader, Vec<Entry>), SourceError>>,
}

impl RedisSource {
    /// Creates a source that reads `{outbox}:0` to `{outbox}:31`. Connects when its consumer starts.
    pub fn new(connector: impl Into<RedisConnector>) -> Self {
        #[cfg(feature = "redis-tls")]
        crate::tls::ensure_crypto_provider();
        Self {
            connector: connector.into(),
            keys: GroupKeys { stream: DEFAULT_DESTINATION.into(), group: Group::default(), is_partitioned: true },
            member: Uuid::now_v7().to_string(),
            lease: Duration::from_secs(15),
            start_from: StartFrom::Beginning,
            buffered: VecDeque::new(),
            reader: None,
            connection: None,
            reading: ResumableFuture::default(),
        }
    }

    /// Sets the group. Defaults to the consumer's name.
    ///
    /// The group belongs to the first consumer that connects to it. Any other fails with [`SourceError::Fatal`].
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.keys.group.explicit = Some(name.into());
        self
    }

    /// Sets the stream name, which must match [the publisher's](crate::RedisPublisher::stream). Defaults to `outbox`.
    pub fn stream(mut self, name: &str) -> Self {
        self.keys.stream = name.into();
        self.keys.is_partitioned = true;
        self
    }

    /// Reads the single stream at `key` instead of partitions. Use this for
    /// foreign events (see `ConsumerBuilder::accept_foreign_events`). One instance reads, and the others are standbys.
    ///
    /// An entry has its body in the field `data`. In binary mode, it also has a field for each attribute, such as
    /// `ce_id`, and optionally `content-type`.
    pub fn plain_stream(mut self, key: &str) -> Self {
        self.keys.stream = key.into();
        self.keys.is_partitioned = false;
        self
    }

    /// Sets how long after this instance's last heartbeat other instances may take over its streams.
    ///
    /// Defaults to 15 seconds. Clamped to between 1 second and one day.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease.clamp(Duration::from_secs(1), Duration::from_hours(24));
        self
    }

    async fn ensure_joined(&mut self) -> Result<(), SourceError> {
        if self.connection.is_none() {
            self.keys.group.check_named()?;
            let connector = self.connector.clone();
            let keys = self.keys.clone();
            let member = self.member.clone();
            let lease = self.lease;
            let start_from = self.start_from;
            let joined = self.reading.resume_or_start(|| async move {
                let connecting = Reader::connect(&connector, keys.clone(), member, lease);
                let mut reader = connecting.await.map_err(SourceError::unavailable)?;
                if let Some(consumer) = keys.group.owner()
                    && let Some(owner) = reader.claim_group(&consumer).await.map_err(SourceError::unavailable)?
                    && owner != consumer
                {
                    let release = format!("delete the key `{}`", keys.consumer());
                    return Err(keys.group.conflict(&format!("consumer {owner}"), &release));
                }
                if start_from == StartFrom::Now {
                    reader.create_groups_at_end().await.map_err(SourceError::unavailable)?;
                }
                reader.rebalance().await.map_err(SourceError::unavailable)?;
                Ok((reader, Vec::new()))
            });
            let (reader, _) = joined.await?;
            self.connection = Some(reader.connection());
            self.reader = Some(reader);
        }
        Ok(())
    }
}

impl Source for RedisSource {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.keys.group.set_consumer(consumer);
        self.start_from = crate::group::start_of(consumer);
        self.ensure_joined().await
    }

    fn lag(&self) -> Option<LagFuture> {
        Some(Box::pin(measure_lag(self.keys.clone(), self.connection.clone()?)))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.ensure_joined().await?;
        loop {
            while let Some(entry) = self.buffered.pop_front() {
                let Some(connection) = &self.connection else { break };
                if let Some(incoming) = into_incoming(entry, &self.keys, connection.clone()).await {
                    return Ok(Some(incoming));
                }
            }
            let connector = &self.connector;
            let keys = &self.keys;
            let member = &self.member;
            let lease = self.lease;
            let reader = &mut self.reader;
            let read = self.reading.resume_or_start(|| {
                let reader = reader.take();
                let connector = connector.clone();
                let keys = keys.clone();
                let member = member.clone();
                async move {
                    let result = match reader {
                        Some(reader) => reader.read().await,
                        // Return before reading, so that an idle source measures its lag on the new connection.
                        None => {
                            Reader::connect(&connector, keys, member, lease).await.map(|reader| (reader, Vec::new()))
                        }
                    };
                    result.map_err(SourceError::unavailable)
                }
            });
            let (reader, entries) = read.await?;
            self.connection = Some(reader.connection());
            self.reader = Some(reader);
            self.buffered.extend(entries);
        }
    }

    /// The next owner of each stream reads its pending entries first, which include the buffered ones.
    async fn disconnect(&mut self) {
        (self.reader, self.reading) = (None, ResumableFuture::default());
        self.buffered.clear();
        if let Some(connection) = self.connection.take() {
            // If this fails, the lease expires.
            let _ = leave_group(self.keys.clone(), self.member.clone(), connection).await;
        }
    }
}

async fn measure_lag(keys: GroupKeys, mut connection: Connection) -> Result<Lag, SourceError> {
    let script = Script::new(include_str!("lag.lua"));
    let mut invocation = script.prepare_invoke();
    for partition in 0..keys.partitions() {
        invocation.key(keys.stream_key(partition));
    }
    invocation.arg(keys.group.name());
    let (events, lost, ids): (i64, i64, Vec<String>) =
        invocation.invoke_async(&mut connection).await.map_err(SourceError::unavailable)?;
    let events = u64::try_from(events).map_err(|_| SourceError::unavailable("Redis does not know the group's lag"))?;
    let mut lag = Lag::new(events, lost == 1);
    for (partition, [pending, delivered, last]) in ids.as_chunks::<3>().0.iter().enumerate() {
        let acknowledged = if pending.is_empty() { parse_id(delivered)? } else { parse_id(pending)?.saturating_sub(1) };
        lag = lag.with_partition(partition.to_string(), acknowledged..parse_id(last)?);
    }
    Ok(lag)
}

/// Converts an entry ID to a number with the same order.
fn parse_id(id: &str) -> Result<u128, SourceError> {
    let (millis, index) = id.split_once('-').unwrap_or((id, "0"));
    let parse = |part: &str| part.parse::<u64>().map(u128::from).map_err(SourceError::unavailable);
    Ok((parse(millis)? << 64) | parse(index)?)
}

/// Converts an entry to a delivery. Returns `None` if the entry was trimmed while pending.
async fn into_incoming(entry: Entry, keys: &GroupKeys, mut connection: Connection) -> Option<Incoming> {
    let Entry { stream, id, fields } = entry;
    let Some(fields) = fields else {
        let consumer = keys.group.consumer();
        tracing::error!(
            consumer,
            stream,
            id,
            "event lost for this consumer: stream entry was trimmed before it was read"
        );
        // Acknowledge the entry so that the loss is not logged again. A failure only repeats the log message.
        let _ = redis::cmd("XACK").arg(stream).arg(keys.group.name()).arg(id).query_async::<()>(&mut connection).await;
        return None;
    };
    let envelope = decode_fields(&fields, &format!("redis {stream}/{id}"));
    let group = keys.group.to_string();
    Some(Incoming::new(envelope, async move || {
        let result = redis::cmd("XACK").arg(stream).arg(group).arg(id).query_async::<()>(&mut connection).await;
        result.map_err(SourceError::unavailable)
    }))
}

fn decode_fields(fields: &[Vec<u8>], location: &str) -> Envelope {
    let mut attributes = BTreeMap::new();
    let mut content_type = String::new();
    let mut body = &[][..];
    let mut trace = ReceivedTrace::default();
    for pair in fields.chunks_exact(2) {
        let [name, value] = pair else { continue };
        let text = || String::from_utf8_lossy(value).into_owned();
        match &**name {
            b"content-type" => content_type = text(),
            b"data" => body = value,
            name => {
                let name = String::from_utf8_lossy(name);
                trace.read(&name, value);
                if let Some(name) = attribute_name(&name) {
                    attributes.insert(name, text());
                }
            }
        }
    }
    if attributes.is_empty() && body.is_empty() {
        // The entry is not a CloudEvent. Quarantine its fields, one name or value per line.
        return decode_message(attributes, &content_type, &fields.join(&b'\n'), location);
    }
    trace.add_to(decode_message(attributes, &content_type, body, location))
}

impl Drop for RedisSource {
    /// Leaves the group in the background, so that other instances need not wait for the lease to expire.
    fn drop(&mut self) {
        if let (Some(connection), Ok(runtime)) = (self.connection.take(), Handle::try_current()) {
            runtime.spawn(leave_group(self.keys.clone(), self.member.clone(), connection));
        }
    }
}

impl fmt::Debug for RedisSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisSource").field("keys", &self.keys).field("member", &self.member).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_without_data_is_quarantined_with_its_fields() {
        let envelope = decode_fields(&[b"payload".to_vec(), b"text".to_vec()], "here");
        assert_eq!(envelope.payload.get("body"), Some(&"payload\ntext".into()));
    }
}
