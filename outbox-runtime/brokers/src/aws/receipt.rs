//! Keeps received messages invisible, and deletes them after their acknowledgement.
//!
//! Each response of SQS has a task of its own, which also runs while the consumer is not reading. The messages of a
//! response are normally deleted together, so there are as many deletes as receives.
//!
//! An acknowledgement returns before the delete, because waiting would occupy the consumer's permits. A lost delete
//! only causes a duplicate.

use std::{collections::BTreeMap, error::Error, future::ready, iter::successors, mem, time::Duration};

use aws_sdk_sqs::types::Message;
use outbox_runtime::{
    BoxError, Envelope,
    event::UNREADABLE_EVENT,
    transport::{Incoming, decode_message},
};
use serde_json::Value;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout_at},
};

use super::{queue::Queue, resource::RequestError};
use crate::trace::ReceivedTrace;

/// Maximum time that a delete waits for the rest of its response. Meanwhile, SQS withholds the aggregate's next events.
const LINGER: Duration = Duration::from_secs(1);
/// The time after which SQS makes a received message visible, and refuses to extend or delete it.
const MAX_INVISIBLE: Duration = Duration::from_hours(12);

/// Reports its message to the task when it is dropped.
struct Receipt {
    handle: String,
    is_acknowledged: bool,
    task: mpsc::UnboundedSender<(String, bool)>,
}

impl Receipt {
    fn acknowledge(mut self) {
        self.is_acknowledged = true;
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let _ = self.task.send((mem::take(&mut self.handle), self.is_acknowledged));
    }
}

/// One receive, and the task that settles its messages.
pub(super) struct Reception {
    pub(super) queue: Queue,
    pub(super) consumer: String,
    pub(super) visibility_seconds: u16,
    /// Has a receiver from the response until all of its messages are settled.
    pub(super) unsettled: watch::Sender<()>,
}

impl Reception {
    pub(super) async fn receive(self) -> Result<Vec<Incoming>, RequestError> {
        let messages = self.queue.receive(self.visibility_seconds.into()).await?;
        let (task, settled) = mpsc::unbounded_channel();
        let mut handles = Vec::new();
        let mut deliveries = Vec::new();
        for message in messages {
            let envelope = to_envelope(&message);
            let handle = message.receipt_handle.unwrap_or_default();
            handles.push(handle.clone());
            let receipt = Receipt { handle, is_acknowledged: false, task: task.clone() };
            deliveries.push(Incoming::new(envelope, move || {
                receipt.acknowledge();
                ready(Ok(()))
            }));
        }
        let guard = self.unsettled.subscribe();
        tokio::spawn(self.settle(handles, settled, Instant::now() + MAX_INVISIBLE, guard));
        Ok(deliveries)
    }

    /// Deletes acknowledged messages, releases dropped ones and extends the timeout of the others, until none is left.
    async fn settle(
        self,
        mut held: Vec<String>,
        mut settled: mpsc::UnboundedReceiver<(String, bool)>,
        expires_at: Instant,
        guard: watch::Receiver<()>,
    ) {
        let interval = Duration::from_secs(self.visibility_seconds.into()) / 3;
        let mut extend_at = Instant::now() + interval;
        while !held.is_empty() && Instant::now() < expires_at {
            let mut acknowledged = Vec::new();
            let mut dropped = Vec::new();
            let mut deadline = extend_at;
            while !held.is_empty()
                && let Ok(Some((handle, is_acknowledged))) = timeout_at(deadline, settled.recv()).await
            {
                deadline = deadline.min(Instant::now() + LINGER);
                held.retain(|other| *other != handle);
                if is_acknowledged {
                    acknowledged.push(handle);
                } else {
                    dropped.push(handle);
                }
            }
            self.report(self.queue.delete(&acknowledged).await);
            self.report(self.queue.set_visibility(&dropped, 0).await);
            if extend_at <= Instant::now() {
                extend_at = Instant::now() + interval;
                self.report(self.queue.set_visibility(&held, self.visibility_seconds.into()).await);
            }
        }
        drop(guard);
    }

    /// Logs a failure. It needs no retry, because it can only cause a duplicate or a delay.
    fn report(&self, result: Result<(), BoxError>) {
        let Err(error) = result else { return };
        let first: &(dyn Error + 'static) = &*error;
        let causes: Vec<String> = successors(Some(first), |&cause| cause.source()).map(ToString::to_string).collect();
        let consumer = self.consumer.as_str();
        let error = causes.join(": ");
        tracing::warn!(consumer, error, "failed to update received messages; SQS may deliver them again");
    }
}

fn to_envelope(message: &Message) -> Envelope {
    let body = message.body().unwrap_or_default();
    let location = format!("sqs {}", message.message_id().unwrap_or("?"));
    let decode = |body: &str| decode_message(BTreeMap::new(), "", body.as_bytes(), &location);
    let envelope = decode(body);
    let mut trace = ReceivedTrace::default();
    // Without raw message delivery, SNS wraps the message in a notification.
    if envelope.event_type == UNREADABLE_EVENT
        && let Ok(wrapper) = serde_json::from_str::<Value>(body)
        && wrapper.get("Type").and_then(Value::as_str) == Some("Notification")
        && let Some(inner) = wrapper.get("Message").and_then(Value::as_str)
    {
        for (name, attribute) in wrapper.get("MessageAttributes").and_then(Value::as_object).into_iter().flatten() {
            trace.read(name, attribute.get("Value").and_then(Value::as_str).unwrap_or_default().as_bytes());
        }
        return trace.add_to(decode(inner));
    }
    for (name, attribute) in message.message_attributes().into_iter().flatten() {
        trace.read(name, attribute.string_value().unwrap_or_default().as_bytes());
    }
    trace.add_to(envelope)
}
