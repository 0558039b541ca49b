//! What an event has come from: the trace, and the event or request that caused it. It stands in the headers.

use std::collections::BTreeMap;

use uuid::Uuid;

type Headers = BTreeMap<String, String>;

/// The header that is the same for everything that follows from one request: an event that a handler emits has that of the event
/// it handles, or its id. [`correlated`] sets it. The name is that of `CloudEvents`.
pub const CORRELATION_HEADER: &str = "correlationid";
/// The header with the id of the event whose handler has emitted this one. The name is that of `CloudEvents`.
pub const CAUSATION_HEADER: &str = "causationid";

tokio::task_local! {
    static CAUSE: Headers;
}

/// Gives all events that `work` emits this correlation id: the id of a request, for instance.
///
/// It holds for what `work` does in its own task, not for tasks that it spawns. Consumers do the same for what their handlers emit.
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
pub async fn correlated<W: Future>(id: impl Into<String>, work: W) -> W::Output {
    let mut headers = CAUSE.try_with(Headers::clone).unwrap_or_default();
    // PostgreSQL stores no U+0000, and an id may come with a request.
    headers.insert(CORRELATION_HEADER.to_owned(), id.into().replace('\0', "\u{fffd}"));
    CAUSE.scope(headers, work).await
}

/// Events that `work` emits are caused by this one.
pub(crate) async fn caused_by<W: Future>(event_id: Uuid, headers: &Headers, work: W) -> W::Output {
    let id = event_id.to_string();
    let correlation = headers.get(CORRELATION_HEADER).unwrap_or(&id).clone();
    let headers = Headers::from([(CORRELATION_HEADER.to_owned(), correlation), (CAUSATION_HEADER.to_owned(), id)]);
    CAUSE.scope(headers, work).await
}

/// Headers of an event that is emitted now.
pub(crate) fn headers() -> Headers {
    let mut headers = CAUSE.try_with(Headers::clone).unwrap_or_default();
    super::span::write_trace(&mut headers);
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_no_database_stores_is_replaced() {
        let emitted = correlated("a\0b", async { headers() }).await;
        assert_eq!(emitted.get(CORRELATION_HEADER).map(String::as_str), Some("a\u{fffd}b"));
    }

    #[tokio::test]
    async fn a_request_of_its_own_inside_a_handler_keeps_the_cause() {
        let event_id = Uuid::now_v7();
        let emitted = caused_by(event_id, &Headers::new(), correlated("request-17", async { headers() })).await;
        assert_eq!(emitted.get(CORRELATION_HEADER).map(String::as_str), Some("request-17"));
        assert_eq!(emitted.get(CAUSATION_HEADER), Some(&event_id.to_string()));
    }
}
