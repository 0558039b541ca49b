//! NATS `JetStream`.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_nats::{
    Client,
    jetstream::{
        self, AckKind, Message,
        consumer::{AckPolicy, PullConsumer, pull},
        message::Acker,
    },
};
use futures_util::{
    future::try_join_all,
    stream::{SelectAll, StreamExt as _, select_all},
};
use tokio::{runtime::Handle, time::Instant};

use crate::{
    broker::{OUTBOX, PARTITIONS, decode, percent, resumable::ResumableFuture},
    event::{BoxError, Envelope},
    transport::{Acknowledge, Acknowledged, Incoming, Source, SourceError},
};

/// Delivers events from a `JetStream` stream to the runs of one consumer.
///
/// It makes one durable server-side consumer for each of the 32 [partitions](crate::partition_of), named `GROUP-0` to `GROUP-31`, of
/// which one message at a time is on its way: so the server itself keeps an aggregate's events in order, however many runs share the
/// group, and up to 32 aggregates are in work at once. A message that was given to a run that died comes again after
/// [`redelivery`](Self::redelivery).
///
/// A group that is new begins with the oldest event of the stream. A stream that deletes by age, number or size deletes events that a
/// consumer has not had yet; one with interest or work-queue retention does not.
///
/// ```
/// use outbox_runtime::{BoxError, NatsSource, async_nats};
///
/// async fn source() -> Result<NatsSource, BoxError> {
///     Ok(NatsSource::new(async_nats::connect("127.0.0.1:4222").await?, "billing"))
/// }
/// ```
pub struct NatsSource {
    place: Place,
    messages: Option<Messages>,
    subscribing: ResumableFuture<Result<Messages, BoxError>>,
    returned: Returned,
}

/// How long the server may take to send what it has given to a run that has ended.
const ON_ITS_WAY: Duration = Duration::from_millis(100);

/// What is given back once the subscriptions have ended: the server would send it here again. `None`: they have.
type Returned = Arc<Mutex<Option<Vec<Acker>>>>;

type Messages = SelectAll<pull::Stream>;

#[derive(Debug)]
struct Place {
    client: Client,
    group: String,
    stream: String,
    subject: String,
    redelivery: Duration,
}

impl NatsSource {
    /// Reads the stream `outbox` for this group. Nothing is asked of the server before the first delivery is.
    pub fn new(client: Client, group: impl Into<String>) -> Self {
        let (stream, subject, redelivery) = (OUTBOX.into(), OUTBOX.into(), Duration::from_secs(10));
        let place = Place { client, group: group.into(), stream, subject, redelivery };
        Self {
            place,
            messages: None,
            subscribing: ResumableFuture::default(),
            returned: Arc::new(Mutex::new(Some(Vec::new()))),
        }
    }

    /// Another stream, and what its publisher puts before the partition in subjects.
    pub fn stream(mut self, name: impl Into<String>, subject: impl Into<String>) -> Self {
        (self.place.stream, self.place.subject) = (name.into(), subject.into());
        self
    }

    /// How long the server waits for an acknowledgement before it delivers again, perhaps to another run; 10 s unless told. A handler
    /// that takes longer is not interrupted: the copy waits behind it and is found to be one.
    pub fn redelivery(mut self, wait: Duration) -> Self {
        self.place.redelivery = wait;
        self
    }
}

impl Place {
    fn subscribe(&self) -> impl Future<Output = Result<Messages, BoxError>> + Send + use<> {
        let (context, stream) = (jetstream::new(self.client.clone()), self.stream.clone());
        let config = |partition| pull::Config {
            durable_name: Some(format!("{}-{partition}", self.group)),
            filter_subject: format!("{}.{partition}", self.subject),
            ack_policy: AckPolicy::Explicit,
            ack_wait: self.redelivery,
            max_ack_pending: 1,
            ..Default::default()
        };
        let parts: Vec<pull::Config> = (0..PARTITIONS).map(config).collect();
        async move {
            let stream = &context.get_stream(stream).await?;
            let open = async |config: pull::Config| {
                let consumer: PullConsumer = stream.create_consumer(config).await?;
                Ok::<_, BoxError>(consumer.messages().await?)
            };
            Ok(select_all(try_join_all(parts.into_iter().map(open)).await?))
        }
    }
}

impl Source for NatsSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        let messages = if let Some(messages) = &mut self.messages {
            messages
        } else {
            let messages = self.subscribing.end(|| self.place.subscribe()).await;
            self.messages.insert(messages.map_err(SourceError::unavailable)?)
        };
        let problem: BoxError = match messages.next().await {
            Some(Ok(message)) => {
                let envelope = event(&message);
                let receipt = Receipt { acker: Some(message.split().1), returned: Arc::clone(&self.returned) };
                return Ok(Some(Incoming::new(envelope, receipt)));
            }
            Some(Err(error)) => error.into(),
            None => "the subscription has ended".into(),
        };
        self.messages = None;
        Err(SourceError::unavailable(problem))
    }
}

fn event(message: &Message) -> Envelope {
    let (mut attributes, mut content_type) = (BTreeMap::new(), "");
    for (name, values) in message.headers.iter().flat_map(|headers| headers.iter()) {
        let Some(value) = values.first() else { continue };
        let name: &str = name.as_ref();
        if name.eq_ignore_ascii_case("content-type") {
            content_type = value.as_str();
        } else if let Some(name) = decode::without("ce-", name) {
            attributes.insert(name, percent::decode(value.as_str()).into_owned());
        }
    }
    let place = message.info().map(|info| format!("nats {}/{}", info.stream, info.stream_sequence)).unwrap_or_default();
    decode::event(attributes, content_type, &message.payload, &place)
}

impl Drop for NatsSource {
    fn drop(&mut self) {
        let returned = self.returned.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (mut returned, mut messages) = (returned.unwrap_or_default(), self.messages.take());
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            // Where one was acknowledged while the run ended, the next of its partition is on its way.
            let until = Instant::now() + ON_ITS_WAY;
            while let Some(open) = &mut messages
                && let Some(Some(message)) = tokio::time::timeout_at(until, open.next()).await.ok()
            {
                returned.extend(message.map(|message| message.split().1));
            }
            drop(messages);
            returned.into_iter().for_each(give_back);
        });
    }
}

/// Should it fail, the message comes again after the wait.
fn give_back(acker: Acker) {
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn(async move { acker.ack_with(AckKind::Nak(None)).await });
    }
}

/// Given back if it is dropped: the next message of its partition waits for it.
struct Receipt {
    acker: Option<Acker>,
    returned: Returned,
}

impl Acknowledge for Receipt {
    fn acknowledge(mut self: Box<Self>) -> Acknowledged {
        let acker = self.acker.take();
        Box::pin(async move {
            match acker {
                Some(acker) => acker.double_ack().await.map_err(SourceError::unavailable),
                None => Ok(()),
            }
        })
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let Some(acker) = self.acker.take() else { return };
        match &mut *self.returned.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(returned) => returned.push(acker),
            None => give_back(acker),
        }
    }
}

impl fmt::Debug for NatsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsSource").field("place", &self.place).finish_non_exhaustive()
    }
}
