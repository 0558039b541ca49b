//! Combines the concurrent publishes of different aggregates into one request.
//!
//! A batch can fail in part, so a second event of an aggregate could be stored without the first. The publish that
//! opens a batch also sends it. There is no background task, so nothing is sent after the relay has stopped.

use std::{
    fmt,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use outbox_runtime::{Envelope, event::CloudEvents, transport::PublishError};
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::trace;

const MAX_ENTRIES: usize = 10;
/// The default limit of SNS. A larger message is sent alone, because a topic or queue may allow it.
pub(super) const MAX_BATCH_BYTES: usize = 256 << 10;
/// The highest limit that a topic or queue can have.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The time for which a batch accepts further messages.
const LINGER: Duration = Duration::from_millis(2);
/// The data type of message attributes.
pub(super) const ATTRIBUTE_TYPE: &str = "String";

pub(super) struct Message {
    pub(super) group_id: String,
    pub(super) deduplication_id: String,
    pub(super) body: String,
    pub(super) attributes: Vec<(&'static str, String)>,
}

impl Message {
    /// Encodes an event. `format` must use structured mode.
    pub(super) fn new(event: &Envelope, format: &CloudEvents) -> Result<Self, PublishError> {
        let json = String::from_utf8(format.encode(event).body).map_err(PublishError::rejected)?;
        // SQS allows only the characters of XML. JSON already escapes the other forbidden ones.
        let body = json.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff");
        if body.len() > MAX_MESSAGE_BYTES {
            let reason = format!("the message has {} bytes, but AWS allows at most {MAX_MESSAGE_BYTES}", body.len());
            return Err(PublishError::rejected(reason));
        }
        // A group ID is limited to 128 ASCII characters.
        let group_id = format!("{:032x}", xxh3_128(event.context.ordering_key().to_string().as_bytes()));
        let attributes = trace::headers(event).map(|(name, value)| (name, value.to_owned())).collect();
        let mut message = Self { group_id, deduplication_id: event.deduplication_id(), body, attributes };
        // The body has the trace context too, so its copy must not make a message too large.
        if message.size() > MAX_BATCH_BYTES {
            message.attributes.clear();
        }
        Ok(message)
    }

    /// Returns the bytes that count towards the size limits.
    fn size(&self) -> usize {
        let attributes = self.attributes.iter().map(|(name, value)| name.len() + ATTRIBUTE_TYPE.len() + value.len());
        self.body.len() + attributes.sum::<usize>()
    }
}

/// Returns a message's result to its publish, and is closed if that was cancelled.
pub(super) type Reply = oneshot::Sender<Result<(), PublishError>>;

#[derive(Default)]
pub(super) struct Batcher(Mutex<Option<OpenBatch>>);

struct OpenBatch {
    sender: mpsc::UnboundedSender<(Message, Reply)>,
    group_ids: Vec<String>,
    bytes: usize,
}

impl Batcher {
    /// Adds a message to the open batch, or returns a new batch that the caller must send.
    pub(super) fn add(&self, message: Message, reply: Reply) -> Option<Batch> {
        let group_id = message.group_id.clone();
        let bytes = message.size();
        let mut entry = (message, reply);
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(open) = current.as_mut()
            && open.group_ids.len() < MAX_ENTRIES
            && open.bytes + bytes <= MAX_BATCH_BYTES
            && !open.group_ids.contains(&group_id)
        {
            let Err(closed) = open.sender.send(entry) else {
                open.group_ids.push(group_id);
                open.bytes += bytes;
                return None;
            };
            entry = closed.0;
        }
        let (sender, others) = mpsc::unbounded_channel();
        *current = Some(OpenBatch { sender, group_ids: vec![group_id], bytes });
        Some(Batch { first: entry, others })
    }
}

impl fmt::Debug for Batcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

pub(super) struct Batch {
    first: (Message, Reply),
    others: mpsc::UnboundedReceiver<(Message, Reply)>,
}

impl Batch {
    /// Waits for further messages, and returns all whose publish has not been cancelled.
    pub(super) async fn close(self) -> (Vec<Message>, Vec<Reply>) {
        let Self { first, mut others } = self;
        sleep(LINGER).await;
        others.close();
        let mut entries = vec![first];
        while let Some(entry) = others.recv().await {
            entries.push(entry);
        }
        entries.into_iter().filter(|(_, reply)| !reply.is_closed()).unzip()
    }
}
