//! The requests of a source to its queue.

use std::collections::HashMap;

use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry, Message,
    QueueAttributeName,
};
use outbox_runtime::BoxError;

use super::resource::{LONG_POLL_SECONDS, RequestError, Resource};

#[derive(Clone, Debug)]
pub(super) struct Queue {
    resource: Resource,
    url: String,
}

impl Queue {
    pub(super) async fn open(resource: Resource) -> Result<Self, BoxError> {
        let url = resource.queue_url().await?;
        Ok(Self { resource, url })
    }

    pub(super) fn arn(&self) -> String {
        self.resource.to_string()
    }

    pub(super) async fn tags(&self) -> Result<HashMap<String, String>, RequestError> {
        let request = self.resource.queues.list_queue_tags().queue_url(&self.url);
        Ok(self.resource.call("ListQueueTags", request.send()).await?.tags.unwrap_or_default())
    }

    pub(super) async fn tag(&self, key: &str, value: &str) -> Result<(), RequestError> {
        let request = self.resource.queues.tag_queue().queue_url(&self.url).tags(key, value);
        self.resource.call("TagQueue", request.send()).await.map(drop)
    }

    /// Returns the values of those attributes that are set, in any order.
    pub(super) async fn attributes(&self, names: Vec<QueueAttributeName>) -> Result<Vec<String>, RequestError> {
        let request = self.resource.queues.get_queue_attributes().queue_url(&self.url).set_attribute_names(Some(names));
        let response = self.resource.call("GetQueueAttributes", request.send()).await?;
        Ok(response.attributes.unwrap_or_default().into_values().collect())
    }

    /// Waits for up to 10 messages, and hides them from other instances for `seconds`.
    pub(super) async fn receive(&self, seconds: i32) -> Result<Vec<Message>, RequestError> {
        let request = self.resource.polling.receive_message().queue_url(&self.url).visibility_timeout(seconds);
        let request = request.message_attribute_names("traceparent").message_attribute_names("tracestate");
        let request = request.max_number_of_messages(10).wait_time_seconds(LONG_POLL_SECONDS);
        Ok(self.resource.call("ReceiveMessage", request.send()).await?.messages.unwrap_or_default())
    }

    /// Deletes up to 10 messages.
    pub(super) async fn delete(&self, handles: &[String]) -> Result<(), BoxError> {
        if handles.is_empty() {
            return Ok(());
        }
        let mut request = self.resource.queues.delete_message_batch().queue_url(&self.url);
        for (index, handle) in handles.iter().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder().id(index.to_string()).receipt_handle(handle);
            request = request.entries(entry.build()?);
        }
        let response = self.resource.call("DeleteMessageBatch", request.send()).await?;
        check_entries(response.failed())
    }

    /// Makes up to 10 messages visible again in `seconds`.
    pub(super) async fn set_visibility(&self, handles: &[String], seconds: i32) -> Result<(), BoxError> {
        if handles.is_empty() {
            return Ok(());
        }
        let mut request = self.resource.queues.change_message_visibility_batch().queue_url(&self.url);
        for (index, handle) in handles.iter().enumerate() {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder().id(index.to_string());
            request = request.entries(entry.receipt_handle(handle).visibility_timeout(seconds).build()?);
        }
        let response = self.resource.call("ChangeMessageVisibilityBatch", request.send()).await?;
        check_entries(response.failed())
    }
}

fn check_entries(failed: &[BatchResultErrorEntry]) -> Result<(), BoxError> {
    let Some(first) = failed.first() else { return Ok(()) };
    Err(format!("SQS returned `{}` for a message: {}", first.code(), first.message().unwrap_or("no details")).into())
}
