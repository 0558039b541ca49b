//! Publishes to Redis Streams.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use outbox_runtime::{
    BoxError, Envelope,
    event::{CloudEvents, OrderingKey},
    transport::{Destination, PublishError, Publisher},
};
use redis::{Cmd, RedisError, RedisResult};
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::{
    connection::{Connection, RedisConnector},
    keys::{identity_key, stream_key},
};
use crate::{address::Address, partition::partition_of, trace};

/// Applies separately to connecting and to the response. The sum must be shorter than the relay's default publish
/// timeout of 10 seconds.
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_BATCH_SIZE: usize = 100;
/// The server's default `proto-max-bulk-len`.
const DEFAULT_MAX_MESSAGE_SIZE: usize = 512 << 20;

/// Publishes events to one Redis stream per [partition](partition_of), named `{outbox}:0` to `{outbox}:31`.
///
/// The braces are a hash tag that keeps the streams in one cluster slot. Streams are not trimmed by default; see
/// [`max_len`](Self::max_len).
///
/// Up to 100 waiting events of one aggregate are added in one `MULTI` transaction, unless an ACL denies it.
///
/// An event is acknowledged once it is in the memory of the server and of [`min_replicas`](Self::min_replicas)
/// replicas, so a crash can lose it. Configure `appendfsync always` to wait for the disk.
///
/// | Failure | [`PublishError`] |
/// | --- | --- |
/// | Body exceeds [`max_message_size`](Self::max_message_size) | `Rejected`, permanent |
/// | Any other, such as unreachable, out of memory, read-only, not authorized or 3-second timeout | `Unavailable` |
///
/// ```
/// use outbox_brokers::{RedisPublisher, redis::Client};
///
/// let publisher = RedisPublisher::new(Client::open("redis://127.0.0.1/")?);
/// # Ok::<(), outbox_runtime::BoxError>(())
/// ```
#[derive(Clone)]
pub struct RedisPublisher {
    connector: RedisConnector,
    connection: Arc<Mutex<Arc<LazyConnection>>>,
    stream: Address,
    format: CloudEvents,
    max_len: Option<usize>,
    min_replicas: usize,
    max_message_size: usize,
}

impl RedisPublisher {
    /// Creates a publisher that connects on the first publish.
    pub fn new(connector: impl Into<RedisConnector>) -> Self {
        #[cfg(feature = "redis-tls")]
        crate::tls::ensure_crypto_provider();
        let connector: RedisConnector = connector.into();
        // A replaced primary can accept writes for several seconds, and then discards them. No replica confirms those.
        let min_replicas = usize::from(connector.has_failover());
        Self {
            connector,
            connection: Arc::default(),
            stream: Address::default(),
            format: CloudEvents::default(),
            max_len: None,
            min_replicas,
            max_message_size: DEFAULT_MAX_MESSAGE_SIZE,
        }
    }

    fn lock_connection(&self) -> MutexGuard<'_, Arc<LazyConnection>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current connection, and opens it if this is its first use.
    async fn connect(&self) -> Result<(Arc<LazyConnection>, Connection), PublishError> {
        let current = Arc::clone(&self.lock_connection());
        let opened = current.opened.get_or_init(|| self.connector.connect(TIMEOUT, TIMEOUT)).await.clone();
        let connection = opened.map_err(|error| self.reconnect_after_error(&current, error))?;
        Ok((current, connection))
    }

    /// Replaces the failed connection, unless a concurrent publish already has, and wraps `error` as `Unavailable`.
    ///
    /// Any error may mean that a failover has demoted the server, or that the slot has moved.
    fn reconnect_after_error(&self, failed: &Arc<LazyConnection>, error: impl Into<BoxError>) -> PublishError {
        let mut current = self.lock_connection();
        if Arc::ptr_eq(&current, failed) {
            *current = Arc::default();
        }
        PublishError::unavailable(error)
    }

    /// Sets a function that selects the stream name by ordering key, without braces or partition. Defaults to `outbox`
    /// for all events.
    pub fn stream(mut self, name: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        self.stream = Address::per_key(name);
        self
    }

    /// Sets one stream name for all events. Unlike with [`stream`](Self::stream), a relay can then detect another
    /// service that publishes the same outbox under a different name.
    pub fn fixed_stream(mut self, name: impl Into<String>) -> Self {
        self.stream = Address::fixed(name.into());
        self
    }

    /// Trims each partition's stream to approximately `entries` entries (`MAXLEN ~`). Disabled by default.
    ///
    /// **Trimming also deletes unread events.** It is safer to run `XTRIM` with a `MINID` that all consumers have
    /// passed.
    pub fn max_len(mut self, entries: usize) -> Self {
        self.max_len = Some(entries.min(isize::MAX.cast_unsigned()));
        self
    }

    /// Sets how many replicas must confirm an event before it is acknowledged (`WAIT`). Defaults to 1 with Sentinel
    /// or Cluster, and to 0 for a single address.
    ///
    /// While too few replicas confirm, publishing fails with `Unavailable`, and each retry stores a duplicate. Set 0
    /// for a cluster without replicas. With more than 0, at most 16 events or batches are in flight.
    pub fn min_replicas(mut self, count: usize) -> Self {
        self.min_replicas = count;
        self
    }

    /// Sets the maximum size of a message body in bytes. Larger events are rejected without being sent.
    ///
    /// Should match `proto-max-bulk-len`, above which the server closes the connection. Defaults to 512 MiB.
    pub fn max_message_size(mut self, bytes: usize) -> Self {
        self.max_message_size = bytes;
        self
    }

    /// Sets how events are encoded. Defaults to [`CloudEvents::default`].
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = format;
        self
    }

    fn encode(&self, event: &Envelope) -> Result<Cmd, PublishError> {
        let message = self.format.encode(event);
        if message.body.len() > self.max_message_size {
            let reason = format!(
                "message of {} bytes exceeds the Redis publisher's `max_message_size` of {}",
                message.body.len(),
                self.max_message_size
            );
            return Err(PublishError::rejected(reason));
        }
        let mut xadd = redis::cmd("XADD");
        xadd.arg(stream_key(&self.stream.resolve(event), partition_of(event.context.ordering_key().id)));
        if let Some(max_len) = self.max_len {
            xadd.arg("MAXLEN").arg("~").arg(max_len);
        }
        xadd.arg("*").arg("content-type").arg(&*message.content_type);
        for (name, value) in &message.attributes {
            xadd.arg(format!("ce_{name}")).arg(value);
        }
        for (name, value) in trace::headers(event) {
            xadd.arg(name).arg(value);
        }
        xadd.arg("data").arg(message.body);
        Ok(xadd)
    }

    /// Checks once per connection whether `MULTI` is permitted. If it is not, the server still executes the commands
    /// that follow it, so a batch would not be atomic.
    async fn permits_transactions(&self) -> Result<bool, PublishError> {
        let (current, mut connection) = self.connect().await?;
        let probe = async || match redis::pipe().cmd("MULTI").cmd("EXEC").exec_async(&mut connection).await {
            Ok(()) => Ok(true),
            Err(error) if is_transaction_denied(&error) => Ok(false),
            Err(error) => Err(self.reconnect_after_error(&current, error)),
        };
        current.permits_transactions.get_or_try_init(probe).await.copied()
    }

    /// Stores all messages or none. They belong to one stream, so the server cannot fail only some of them.
    async fn send(&self, commands: Vec<Cmd>) -> Result<(), PublishError> {
        let mut pipeline = redis::pipe();
        let is_batch = commands.len() > 1;
        if is_batch {
            pipeline.cmd("MULTI").ignore();
        }
        for command in commands {
            pipeline.add_command(command).ignore();
        }
        if is_batch {
            // The client only checks the replies inside this one for errors if it is not ignored.
            pipeline.cmd("EXEC");
        }
        if self.min_replicas > 0 {
            // `WAIT` covers only writes made on the same connection, and does not wait inside `MULTI`.
            pipeline.cmd("WAIT").arg(self.min_replicas).arg(u64::try_from(TIMEOUT.as_millis() / 2).unwrap_or(u64::MAX));
        }
        let (current, mut connection) = self.connect().await?;
        let replies: Vec<redis::Value> =
            pipeline.query_async(&mut connection).await.map_err(|error| self.reconnect_after_error(&current, error))?;
        let confirmed = match replies.last() {
            Some(redis::Value::Int(replicas)) => usize::try_from(*replicas).unwrap_or(0),
            _ => 0,
        };
        if confirmed < self.min_replicas {
            let reason = format!(
                "only {confirmed} of {} replicas acknowledged the event; restore a replica, or lower `min_replicas` \
                 (`--min-replicas`) if the primary is meant to have fewer",
                self.min_replicas
            );
            // Reconnect, because the replicas may be following a new primary.
            return Err(self.reconnect_after_error(&current, reason));
        }
        Ok(())
    }

    /// Returns a random ID that is stored with the streams. Redis's own IDs change with a restart or a failover.
    async fn identify(self) -> Result<Option<String>, PublishError> {
        let key = identity_key(self.stream.fixed_name().unwrap_or("outbox"));
        let (current, mut connection) = self.connect().await?;
        let identity = async {
            redis::cmd("SET").arg(&key).arg(Uuid::now_v7().to_string()).arg("NX").exec_async(&mut connection).await?;
            redis::cmd("GET").arg(&key).query_async(&mut connection).await
        };
        match identity.await {
            Err(error) if error.code() == Some("NOPERM") => Err(PublishError::unavailable(format!(
                "cannot check the identity of Redis: {error}; allow `GET` and `SET` on `{key}`, or set the relay's \
                 `broker_name`"
            ))),
            result => result.map_err(|error| self.reconnect_after_error(&current, error)),
        }
    }
}

/// The server aborts an empty transaction only if it refuses `EXEC`.
fn is_transaction_denied(error: &RedisError) -> bool {
    let replies = error.clone().into_server_errors();
    replies.is_some_and(|replies| replies.iter().any(|(_, reply)| matches!(reply.code(), "NOPERM" | "EXECABORT")))
}

#[derive(Default)]
struct LazyConnection {
    /// Also stores an error, so that concurrent publishes do not each wait for their own attempt.
    opened: OnceCell<RedisResult<Connection>>,
    permits_transactions: OnceCell<bool>,
}

impl Publisher for RedisPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.send(vec![self.encode(event)?]).await
    }

    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        let size = match events.len() {
            0 | 1 => 1,
            count => match self.permits_transactions().await {
                Ok(true) => count,
                Ok(false) => 1,
                Err(error) => return (0, Err(error)),
            },
        };
        let mut acknowledged = 0;
        for chunk in events.chunks(size) {
            let mut commands = Vec::with_capacity(size);
            let encoded = chunk.iter().try_for_each(|event| self.encode(event).map(|command| commands.push(command)));
            let count = commands.len();
            if count > 0
                && let Err(error) = self.send(commands).await
            {
                return (acknowledged, Err(error));
            }
            acknowledged += count;
            if encoded.is_err() {
                return (acknowledged, encoded);
            }
        }
        (acknowledged, Ok(()))
    }

    fn max_batch_size(&self) -> usize {
        MAX_BATCH_SIZE
    }

    /// Limits concurrency when waiting for replicas, because each `WAIT` blocks the shared connection.
    fn max_in_flight(&self) -> Option<usize> {
        (self.min_replicas > 0).then_some(16)
    }

    fn destination(&self) -> Destination {
        let publisher = self.clone();
        Destination::broker("Redis", self.stream.fixed_name())
            .client_timeout(2 * TIMEOUT)
            .identified_by(move || publisher.clone().identify())
    }
}

impl fmt::Debug for RedisPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisPublisher")
            .field("stream", &self.stream)
            .field("max_len", &self.max_len)
            .finish_non_exhaustive()
    }
}
