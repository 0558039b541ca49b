//! Propagates custom headers, correlation IDs, causation IDs and trace context from a task to its events.
//!
//! Handlers do not inherit custom headers. Another service chose them, so they may be invalid here or untrue of the new
//! event. Only correlation, causation and trace context propagate.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use uuid::Uuid;

use crate::event::{
    AggregateDescriptor, COMMAND_HEADER, CORRELATION_HEADER, HeaderBuilder, Headers, TENANT_HEADER, Tenancy,
    with_tenant_prefix,
};

tokio::task_local! {
    static SCOPE: HeaderBuilder;
    static HAS_EMITTED: Arc<AtomicBool>;
}

/// Runs `future` and adds `headers` to every event that it emits, saves or appends.
///
/// Scopes nest, and the innermost value wins. Saving an event never replaces a header that it already has. An invalid
/// header makes the save fail with a [`HeaderError`](crate::event::HeaderError).
///
/// The scope is task-local, so spawned tasks do not inherit it. Events emitted by a consumer's handler do not inherit
/// the custom headers of the event being handled; call this function in the handler to forward them.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::with_headers;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let order = with_headers([("tenant", "acme")], async { Order::place(4_200) }).await;
/// assert_eq!(order.pending()[0].headers()["tenant"], "acme");
/// # }
/// ```
#[doc(alias = "metadata")]
pub async fn with_headers<F: Future>(
    headers: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    future: F,
) -> F::Output {
    let mut scope = read_scope(HeaderBuilder::clone);
    for (name, value) in headers {
        scope.insert_custom(name.into(), value.into());
    }
    SCOPE.scope(scope, future).await
}

/// Runs `future` and sets the correlation ID of every event that it emits, saves or appends, typically to a request ID.
///
/// The ID is scoped like [`with_headers`] and limited to 1,024 bytes. It overrides the ID that a handler inherits.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::{correlated, event::CORRELATION_HEADER};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let order = correlated("request-17", async { Order::place(4_200) }).await;
/// assert_eq!(order.pending()[0].headers()[CORRELATION_HEADER], "request-17");
/// # }
/// ```
#[doc(alias("correlation id", "causation id"))]
pub async fn correlated<F: Future>(id: impl Into<String>, future: F) -> F::Output {
    let mut scope = read_scope(HeaderBuilder::clone);
    // The ID may be untrusted input, and PostgreSQL cannot store U+0000.
    scope.insert(CORRELATION_HEADER.to_owned(), id.into().replace('\0', "\u{fffd}"));
    SCOPE.scope(scope, future).await
}

/// Runs `future` and marks every event that it emits, saves or appends as a reply to the saga command with this ID.
///
/// Events that a handler emits are marked automatically. Use this to reply later, for example from a webhook, with the
/// stored result of `Delivery::saga_command`. The ID is scoped like [`with_headers`], and overrides the one that a
/// handler inherits.
pub async fn in_reply_to<F: Future>(command: Uuid, future: F) -> F::Output {
    let mut scope = read_scope(HeaderBuilder::clone);
    scope.insert(COMMAND_HEADER.to_owned(), command.to_string());
    SCOPE.scope(scope, future).await
}

/// Runs `future` and assigns every event that it emits, saves or appends to a sequence of `tenant`.
///
/// Use this if tenants share an outbox and their primary keys can be equal. The sequence's ID becomes
/// `<tenant>/<aggregate ID>`, which is limited to 255 characters, and the event gets the
/// [`TENANT_HEADER`]. Its aggregate ID does not change. A shared sequence still covers all
/// tenants. In the sequence's ID, a tenant's `~` becomes `~0` and its `/` becomes `~1`. Each tenant also has its
/// own keys in [`transact_once`](crate::transact_once).
///
/// This applies to aggregates that are declared with `#[aggregate(tenant)]`, which cannot be used outside the scope.
/// One with `tenant = false` ignores the scope, and any other is refused inside it. The tenant is scoped like
/// [`with_headers`], so handlers and spawned tasks do not inherit it.
///
/// An event gets the tenant that is current when it is emitted. Inside the scope, `history` omits the events from
/// before the aggregate had `tenant`. A saga's start event is quarantined if another tenant has used its key.
pub async fn with_tenant<F: Future>(tenant: impl Into<String>, future: F) -> F::Output {
    let mut scope = read_scope(HeaderBuilder::clone);
    let tenant: String = tenant.into();
    scope.insert(TENANT_HEADER.to_owned(), tenant.clone());
    // `insert` omits an invalid value and fails the next save. Calls that save no event, such as cancelling a timer,
    // would then select the rows of the enclosing scope's tenant, or those without one.
    scope.unchecked_mut().insert(TENANT_HEADER.to_owned(), tenant);
    SCOPE.scope(scope, future).await
}

/// Returns the sequence ID of an aggregate in the current scope.
pub(crate) fn tenant_sequence_id(aggregate: &str, aggregate_id: &str) -> String {
    if Tenancy::of(aggregate) == Tenancy::Ignored {
        return aggregate_id.to_owned();
    }
    read_scope(|scope| with_tenant_prefix(aggregate_id, scope.headers()).into_owned())
}

/// Returns whether the headers of the current scope are valid.
pub(crate) fn is_scope_valid() -> bool {
    read_scope(|scope| scope.validate(&HeaderBuilder::default()).is_ok())
}

/// Returns whether `aggregate` is declared with `tenant`.
pub(crate) fn requires_tenant(aggregate: &str) -> bool {
    AggregateDescriptor::all().any(|known| known.requires_tenant && known.name == aggregate)
}

/// Returns whether `aggregate` is declared with `tenant`, but the current scope has none.
pub(crate) fn is_tenant_missing(aggregate: &str) -> bool {
    requires_tenant(aggregate) && !read_scope(|scope| scope.headers().contains_key(TENANT_HEADER))
}

/// Returns the problem if the declaration of `aggregate` does not allow its use in the current scope.
pub(crate) fn check_tenant(aggregate: &str) -> Result<(), &'static str> {
    Tenancy::of(aggregate).check(read_scope(|scope| scope.headers().contains_key(TENANT_HEADER)))
}

/// Runs `future` in a new scope that records the given event as the cause of every event that it emits.
pub(crate) async fn caused_by<F: Future>(event_id: Uuid, headers: &Headers, future: F) -> F::Output {
    let scope = HeaderBuilder::caused_by(event_id.to_string(), headers);
    SCOPE.scope(scope, future).await
}

/// Runs `future` in a new, empty scope. Also returns whether it tried to store an event, which then lacks its cause.
pub(crate) async fn without_cause<F: Future>(future: F) -> (F::Output, bool) {
    let has_emitted = Arc::new(AtomicBool::new(false));
    let output = HAS_EMITTED.scope(Arc::clone(&has_emitted), SCOPE.scope(HeaderBuilder::default(), future)).await;
    (output, has_emitted.load(Ordering::Relaxed))
}

/// Tells an enclosing [`without_cause`] that the current task is about to store an event.
pub(crate) fn report_event() {
    let _ = HAS_EMITTED.try_with(|has_emitted| has_emitted.store(true, Ordering::Relaxed));
}

/// Calls `read` with the headers of the current scope, which are empty if there is none.
pub(crate) fn read_scope<T>(read: impl Fn(&HeaderBuilder) -> T) -> T {
    SCOPE.try_with(&read).unwrap_or_else(|_| read(&HeaderBuilder::default()))
}

/// Returns the scope's headers and the trace context for an event emitted by the current task.
pub(crate) fn headers() -> HeaderBuilder {
    let mut headers = read_scope(HeaderBuilder::clone);
    let mut trace = Headers::new();
    super::span::write_trace(&mut trace);
    headers.extend_valid(trace);
    headers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::CAUSATION_HEADER;

    #[tokio::test]
    async fn nul_in_correlation_id_is_replaced() {
        let emitted = correlated("a\0b", async { headers() }).await;
        assert_eq!(emitted.headers().get(CORRELATION_HEADER).map(String::as_str), Some("a\u{fffd}b"));
    }

    #[tokio::test]
    async fn nested_correlation_keeps_causation_id() {
        let event_id = Uuid::now_v7();
        let emitted = caused_by(event_id, &Headers::new(), correlated("request-17", async { headers() })).await;
        assert_eq!(emitted.headers().get(CORRELATION_HEADER).map(String::as_str), Some("request-17"));
        assert_eq!(emitted.headers().get(CAUSATION_HEADER), Some(&event_id.to_string()));
    }

    #[tokio::test]
    async fn explicit_correlation_at_save_replaces_only_an_inherited_id() {
        let handler = async {
            for (emitted, expected) in [(headers(), "save"), (correlated("emit", async { headers() }).await, "emit")] {
                let stored = correlated("save", async { read_scope(|scope| emitted.build(scope)) }).await;
                assert_eq!(stored.unwrap_or_default().get(CORRELATION_HEADER).map(String::as_str), Some(expected));
            }
        };
        caused_by(Uuid::now_v7(), &Headers::new(), handler).await;
    }
}
