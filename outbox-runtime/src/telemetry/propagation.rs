//! Propagates correlation IDs, causation IDs and trace context through event headers.

use std::collections::BTreeMap;

use uuid::Uuid;

type Headers = BTreeMap<String, String>;

/// The header shared by all events that result from one request, named after the CloudEvents extension attribute.
///
/// Set it with [`correlated`]. An event emitted by a handler inherits the correlation ID of the event being handled,
/// or uses that event's ID if it has none.
pub const CORRELATION_HEADER: &str = "correlationid";
/// The header with the ID of the event whose handler emitted this one, named after the CloudEvents extension attribute.
pub const CAUSATION_HEADER: &str = "causationid";

tokio::task_local! {
    static INHERITED_HEADERS: Headers;
}

/// Runs `future` and sets the correlation ID of every event that it emits to `id`, typically a request ID.
///
/// The ID is task-local, so spawned tasks do not inherit it. Consumers set it automatically for their handlers.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{CORRELATION_HEADER, correlated};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let order = correlated("request-17", async { Order::place(4_200) }).await;
/// assert_eq!(order.pending()[0].headers()[CORRELATION_HEADER], "request-17");
/// # }
/// ```
#[doc(alias("correlation id", "causation id"))]
pub async fn correlated<F: Future>(id: impl Into<String>, future: F) -> F::Output {
    let mut headers = INHERITED_HEADERS.try_with(Headers::clone).unwrap_or_default();
    // The ID may be untrusted input, and PostgreSQL cannot store U+0000.
    headers.insert(CORRELATION_HEADER.to_owned(), id.into().replace('\0', "\u{fffd}"));
    INHERITED_HEADERS.scope(headers, future).await
}

/// Runs `future` and records the given event as the cause of every event that it emits.
pub(crate) async fn caused_by<F: Future>(event_id: Uuid, headers: &Headers, future: F) -> F::Output {
    let id = event_id.to_string();
    let correlation = headers.get(CORRELATION_HEADER).unwrap_or(&id).clone();
    let headers = Headers::from([(CORRELATION_HEADER.to_owned(), correlation), (CAUSATION_HEADER.to_owned(), id)]);
    INHERITED_HEADERS.scope(headers, future).await
}

/// Returns the correlation, causation and trace headers for an event emitted by the current task.
pub(crate) fn headers() -> Headers {
    let mut headers = INHERITED_HEADERS.try_with(Headers::clone).unwrap_or_default();
    super::span::write_trace(&mut headers);
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nul_in_correlation_id_is_replaced() {
        let emitted = correlated("a\0b", async { headers() }).await;
        assert_eq!(emitted.get(CORRELATION_HEADER).map(String::as_str), Some("a\u{fffd}b"));
    }

    #[tokio::test]
    async fn nested_correlation_keeps_causation_id() {
        let event_id = Uuid::now_v7();
        let emitted = caused_by(event_id, &Headers::new(), correlated("request-17", async { headers() })).await;
        assert_eq!(emitted.get(CORRELATION_HEADER).map(String::as_str), Some("request-17"));
        assert_eq!(emitted.get(CAUSATION_HEADER), Some(&event_id.to_string()));
    }
}
