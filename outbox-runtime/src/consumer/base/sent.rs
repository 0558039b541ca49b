//! Observes the documents that a task sends to an index, for the final checks of an exploration.

use std::{cell::RefCell, collections::BTreeMap};

use chrono::{DateTime, Utc};
use serde::Serialize;
use serde_json::Value;

use crate::clock;

tokio::task_local! {
    static SENT: RefCell<Copies>;
}

/// Documents by the JSON text of their IDs.
pub(crate) type Copies = BTreeMap<String, DocumentCopy>;

#[derive(Clone)]
pub(crate) struct DocumentCopy {
    /// Null for a deleted document. The error is that of its serialization.
    pub(crate) content: Result<Value, String>,
    pub(crate) loaded_at: DateTime<Utc>,
}

pub(crate) fn copy(id: &impl Serialize, document: &impl Serialize) -> (String, DocumentCopy) {
    let content = serde_json::to_value(document).map_err(|error| error.to_string());
    (serde_json::to_string(id).unwrap_or_default(), DocumentCopy { content, loaded_at: clock::now() })
}

/// Runs `future`, and also returns the last state of each document that it has sent.
pub(crate) async fn observe<T>(future: impl Future<Output = T>) -> (T, Copies) {
    SENT.scope(RefCell::default(), async { (future.await, SENT.try_with(RefCell::take).unwrap_or_default()) }).await
}

pub(crate) fn is_observed() -> bool {
    SENT.try_with(|_| ()).is_ok()
}

pub(crate) fn record(copies: Copies) {
    let _ = SENT.try_with(|sent| sent.borrow_mut().extend(copies));
}
