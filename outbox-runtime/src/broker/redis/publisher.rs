//! Redis streams.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redis::{
    Client, RedisResult,
    aio::{ConnectionManager, ConnectionManagerConfig},
};

use crate::{
    broker::{BrokerError, destination::Destination, partition_of, redis_key},
    event::{BoxError, CloudEvents, Envelope},
    transport::{PublishError, Publisher},
};

/// To connect, and to answer: together below the relay's publish time-out of 10 s.
const TIMEOUT: Duration = Duration::from_secs(3);
/// What the server takes at most unless set otherwise (`proto-max-bulk-len`).
const LARGEST: usize = 512 << 20;

/// Publishes to Redis streams, one for each [partition](partition_of): `{outbox}:0` to `{outbox}:31`. The braces keep them together
/// in a cluster.
///
/// An event is acknowledged when the server has it in memory. What that is worth is up to the server: `appendfsync always` writes it
/// to disk first, and [`replicas`](Self::replicas) waits for others to have it. A failover may lose what no replica had.
///
/// Streams grow until somebody trims them: see [`keep`](Self::keep).
///
/// | the server says | the relay |
/// | --- | --- |
/// | message too large (512 MB unless told by [`largest`](Self::largest)) | quarantines the event |
/// | anything else: not reachable, out of memory, read-only, not authorized, no answer in 3 s | waits for the server |
///
/// ```
/// use outbox_runtime::{BrokerError, RedisPublisher, redis::Client};
///
/// async fn publisher() -> Result<RedisPublisher, BrokerError> {
///     RedisPublisher::new(Client::open("redis://127.0.0.1/")?) // it connects when there is something to send
/// }
/// ```
#[derive(Clone)]
pub struct RedisPublisher {
    client: Client,
    connection: Arc<Mutex<Numbered>>,
    stream: Destination,
    form: CloudEvents,
    keep: Option<usize>,
    replicas: usize,
    largest: usize,
}

impl RedisPublisher {
    /// Publishes through this client. To be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`BrokerError::Client`] if the client's settings cannot be used.
    pub fn new(client: Client) -> Result<Self, BrokerError> {
        let connection = Arc::new(Mutex::new(Numbered { number: 0, connection: connect(&client)? }));
        let (stream, form) = (Destination::default(), CloudEvents::default());
        Ok(Self { client, connection, stream, form, keep: None, replicas: 0, largest: LARGEST })
    }

    fn current(&self) -> MutexGuard<'_, Numbered> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection renews itself after few errors only. It keeps one that the server gave while it was made, for ever, and after a
    /// failover it stays with a server that has become a replica. A new one costs nothing until it is used.
    fn failed(&self, number: u64, error: impl Into<BoxError>) -> PublishError {
        let mut current = self.current();
        if current.number == number
            && let Ok(connection) = connect(&self.client)
        {
            *current = Numbered { number: number + 1, connection };
        }
        PublishError::unavailable(error)
    }

    /// The name of an event's streams, without braces and partition; `outbox` for all unless told. It should depend on the event's
    /// aggregate only.
    pub fn stream(mut self, name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.stream = Destination::each(name);
        self
    }

    /// Keeps about this many messages in each of the 32 streams and deletes older ones, **also those that a consumer has not read
    /// yet**. Nothing is deleted unless told: delete by time instead (`XTRIM … MINID`), when all consumers are past it.
    pub fn keep(mut self, messages: usize) -> Self {
        self.keep = Some(messages);
        self
    }

    /// Waits until so many replicas have each event.
    pub fn replicas(mut self, count: usize) -> Self {
        self.replicas = count;
        self
    }

    /// The largest payload in bytes that the server takes: its `proto-max-bulk-len`. It hangs up on larger ones.
    pub fn largest(mut self, bytes: usize) -> Self {
        self.largest = bytes;
        self
    }

    /// The form of messages.
    pub fn form(mut self, form: CloudEvents) -> Self {
        self.form = form;
        self
    }
}

#[derive(Clone)]
struct Numbered {
    number: u64,
    connection: ConnectionManager,
}

fn connect(client: &Client) -> RedisResult<ConnectionManager> {
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT))
        .set_number_of_retries(0);
    ConnectionManager::new_lazy_with_config(client.clone(), config)
}

impl Publisher for RedisPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = self.form.encode(event);
        if message.body.len() > self.largest {
            let text = format!("{} bytes are more than the {} that Redis takes", message.body.len(), self.largest);
            return Err(PublishError::rejected(text));
        }
        let mut add = redis::cmd("XADD");
        add.arg(redis_key(&self.stream.of(event), partition_of(&event.context.aggregate_id)));
        if let Some(keep) = self.keep {
            add.arg("MAXLEN").arg("~").arg(keep);
        }
        add.arg("*").arg("content-type").arg(&*message.content_type);
        for (name, value) in &message.attributes {
            add.arg(format!("ce_{name}")).arg(value);
        }
        add.arg("data").arg(message.body);
        let Numbered { number, mut connection } = self.current().clone();
        if self.replicas == 0 {
            return add.query_async::<()>(&mut connection).await.map_err(|error| self.failed(number, error));
        }
        // Together, so that WAIT stands for this write.
        let wait = TIMEOUT.as_millis() / 2;
        let mut both = redis::pipe();
        both.add_command(add).ignore().cmd("WAIT").arg(self.replicas).arg(u64::try_from(wait).unwrap_or(u64::MAX));
        let (reached,): (usize,) =
            both.query_async(&mut connection).await.map_err(|error| self.failed(number, error))?;
        if reached < self.replicas {
            let text = format!("{reached} of {} replicas have the event", self.replicas);
            // Its replicas may follow another server by now.
            return Err(self.failed(number, text));
        }
        Ok(())
    }

    fn client_timeout(&self) -> Option<Duration> {
        Some(2 * TIMEOUT)
    }

    /// Whoever waits for replicas keeps the connection to itself meanwhile.
    fn max_in_flight(&self) -> Option<usize> {
        (self.replicas > 0).then_some(16)
    }
}

impl fmt::Debug for RedisPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisPublisher").field("stream", &self.stream).field("keep", &self.keep).finish_non_exhaustive()
    }
}
