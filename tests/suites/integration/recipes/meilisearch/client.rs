//! Sends the writes of an index to Meilisearch.

// ANCHOR: client
use std::time::Duration;

use anyhow::{Context as _, Result};
use outbox_runtime::consumer::{IndexWrite, permanent, safe};
use reqwest::{Client, RequestBuilder, StatusCode, header::CONTENT_TYPE};
use serde::Serialize;
use serde_json::Value;

/// The errors that the content of a document causes.
const DOCUMENT_ERRORS: [&str; 5] = [
    "invalid_document_geo_field",
    "invalid_document_id",
    "invalid_vector_dimensions",
    "invalid_vectors_type",
    "missing_document_id",
];

pub struct Meilisearch {
    pub http: Client,
    /// For example, `http://localhost:7700`.
    pub url: String,
    pub key: String,
    pub index: String,
}

impl Meilisearch {
    pub async fn write(&self, writes: Vec<IndexWrite<impl Serialize, impl Serialize>>) -> Result<()> {
        let (mut deleted, mut documents) = (Vec::new(), Vec::new());
        for write in writes {
            match write.document {
                Some(document) => documents.push(document),
                None => deleted.push(write.id),
            }
        }
        // Delete first, so that a rejected document cannot delay an erasure.
        if !deleted.is_empty() {
            self.run_task("documents/delete-batch", serde_json::to_vec(&deleted)?).await?;
        }
        // `POST` replaces each document. `PUT` would keep the fields that it no longer has.
        if !documents.is_empty() {
            // If the index is lost, adding documents could create one without your settings and other documents.
            self.call(self.http.get(format!("{}/indexes/{}", self.url, self.index))).await?;
            self.run_task("documents?primaryKey=id", serde_json::to_vec(&documents)?).await?;
        }
        Ok(())
    }

    /// Enqueues a task and waits for its result. The index's `handler_timeout` limits the wait.
    async fn run_task(&self, path: &str, body: Vec<u8>) -> Result<()> {
        let request = self.http.post(format!("{}/indexes/{}/{path}", self.url, self.index));
        let enqueued = self.call(request.header(CONTENT_TYPE, "application/json").body(body)).await?;
        let uid = enqueued["taskUid"].as_u64().context("Meilisearch returned no task")?;
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let task = self.call(self.http.get(format!("{}/tasks/{uid}", self.url))).await?;
            match task["status"].as_str().context("Meilisearch returned no status")? {
                "enqueued" | "processing" => {}
                "succeeded" => return Ok(()),
                status => {
                    // Omit the error's message, because it can quote personal data.
                    let code = task["error"]["code"].as_str().unwrap_or(status);
                    let error = safe(format!("Meilisearch task {uid} failed: {code}"));
                    return Err(if DOCUMENT_ERRORS.contains(&code) { permanent(error) } else { error });
                }
            }
        }
    }

    async fn call(&self, request: RequestBuilder) -> Result<Value> {
        let response = request.bearer_auth(&self.key).send().await?;
        // The library splits the call, and rejects only a document that is too large by itself.
        if response.status() == StatusCode::PAYLOAD_TOO_LARGE {
            return Err(permanent(safe("the request exceeds Meilisearch's size limit")));
        }
        Ok(serde_json::from_slice(&response.error_for_status()?.bytes().await?)?)
    }
}
// ANCHOR_END: client
