//! Tracing spans and the propagation of trace context through event headers.
//!
//! Without the `opentelemetry` feature, the spans of producer, relay and consumer are not linked.
//!
//! Spans have an error type but no error text. An erasure cannot reach exported traces. Messaging names and attributes
//! are set only on sampled spans, because `tracing` fields would lengthen every log line.
//!
//! With every transport, `messaging.system` is `outbox`, the destination is the aggregate type, and the consumer group
//! is the consumer's name. A `process` span ends before its transaction commits, so it does not show a failed commit.
//!
//! | Span | `error.type` |
//! | --- | --- |
//! | `send` | `rejected` or `unavailable` |
//! | `process`, `outbox.effects` | `handler` (an error or panic), `timeout`, `decode`, `unreadable`, `needs_upgrade` |
//! | `outbox.effect` | `rejected` or `unknown` |

use tracing::Span;

pub(crate) use self::otel::{fail, write_trace};
use crate::event::EventContext;

/// Creates a span with the fields that identify an event.
macro_rules! event_span {
    ($name:literal, $kind:literal, $context:expr, $event_type:expr, $attempt:expr $(, $key:ident = $val:expr)*) => {{
        let context: &EventContext = $context;
        tracing::info_span!(
            $name,
            otel.kind = $kind,
            event_id = %context.event_id,
            event_type = $event_type,
            aggregate_type = context.aggregate_type,
            aggregate_id = context.aggregate_id,
            sequence = context.aggregate_sequence,
            attempt = $attempt
            $(, $key = $val)*
        )
    }};
}

/// Creates the span for one attempt to publish an event. It is no producer span, as the event has another context.
#[cfg(feature = "relay")]
pub(crate) fn publish(context: &EventContext, event_type: &str, attempt: u32) -> Span {
    let span = event_span!("outbox.publish", "client", context, event_type, attempt);
    otel::describe_message(&span, context, None);
    span
}

/// Creates the span for a consumer's transaction for one event.
pub(crate) fn deliver(context: &EventContext, event_type: &str, attempt: u32, consumer: &str) -> Span {
    let span = event_span!("outbox.deliver", "consumer", context, event_type, attempt, consumer = consumer);
    otel::describe_message(&span, context, Some(consumer));
    span
}

/// Creates the span for an event's effects closures, which run between two [`deliver`] spans.
pub(crate) fn effects(context: &EventContext, event_type: &str, attempt: u32, consumer: &str) -> Span {
    let span = event_span!("outbox.effects", "internal", context, event_type, attempt, consumer = consumer);
    otel::continue_trace(&span, &context.headers);
    span
}

/// Creates the span for one external call, nested in the [`effects`] span.
pub(crate) fn effect(step: &str) -> Span {
    tracing::info_span!("outbox.effect", otel.kind = "client", step)
}

/// Creates the span for a handler call, nested in the [`deliver`] span.
pub(crate) fn handle(context: &EventContext, event_type: &str, attempt: u32, consumer: &str) -> Span {
    event_span!("outbox.handle", "internal", context, event_type, attempt, consumer = consumer)
}

/// Creates the span for a call of a batch handler. It links to the events' traces and continues none.
pub(crate) fn handle_batch<'a>(
    consumer: &str,
    events: usize,
    contexts: impl Iterator<Item = &'a EventContext>,
) -> Span {
    let span = tracing::info_span!("outbox.handle_batch", otel.kind = "consumer", consumer, events);
    otel::describe_batch(&span, consumer, contexts);
    span
}

/// Creates the span for saving aggregates and their events.
pub(crate) fn save(aggregate: &str, events: usize) -> Span {
    tracing::info_span!("outbox.save", otel.kind = "internal", aggregate_type = aggregate, events)
}

/// Creates the span for renewing and claiming lane leases.
#[cfg(feature = "relay")]
pub(crate) fn claim(relay: &str) -> Span {
    tracing::debug_span!("outbox.claim", relay)
}

#[cfg(not(feature = "opentelemetry"))]
mod otel {
    use tracing::Span;

    use crate::event::{EventContext, Headers};

    pub(crate) fn write_trace(_: &mut Headers) {}
    pub(crate) fn fail(_: &Span, _: &'static str) {}
    pub(super) fn continue_trace(_: &Span, _: &Headers) {}
    pub(super) fn describe_message(_: &Span, _: &EventContext, _: Option<&str>) {}
    pub(super) fn describe_batch<'a>(_: &Span, _: &str, _: impl Iterator<Item = &'a EventContext>) {}
}

/// Sets names and attributes on the exported span, because `tracing` fields would be repeated in every log line.
#[cfg(feature = "opentelemetry")]
mod otel {
    use std::collections::HashMap;

    use opentelemetry::{
        Context, KeyValue,
        propagation::TextMapPropagator as _,
        trace::{SpanRef, Status, TraceContextExt as _},
    };
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing::Span;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    use crate::event::{CORRELATION_HEADER, EventContext, Headers};

    /// The SDK's default limit.
    const MAX_LINKS: i64 = 128;

    /// Adds the `traceparent` and `tracestate` of the current trace, if any, to `headers`.
    pub(crate) fn write_trace(headers: &mut Headers) {
        let current = Span::current().context();
        let context = if current.span().span_context().is_valid() { current } else { Context::current() };
        let mut carrier = HashMap::new();
        TraceContextPropagator::new().inject_context(&context, &mut carrier);
        headers.extend(carrier.into_iter().filter(|(_, value)| !value.is_empty()));
    }

    /// Marks `span` as failed. It takes no error text, because an erasure cannot reach exported traces.
    pub(crate) fn fail(span: &Span, error_type: &'static str) {
        span.set_attribute("error.type", error_type);
        span.set_status(Status::error(""));
    }

    /// Sets the parent of `span` to the trace context in `headers`.
    pub(super) fn continue_trace(span: &Span, headers: &Headers) {
        if !span.is_disabled()
            && let Some(parent) = read_trace(headers)
        {
            // Fails if no OpenTelemetry layer is installed.
            let _ = span.set_parent(parent);
        }
    }

    /// Continues the event's trace in a `process` span, or in a `send` span if there is no consumer.
    pub(super) fn describe_message(span: &Span, event: &EventContext, consumer: Option<&str>) {
        continue_trace(span, &event.headers);
        let operation = if consumer.is_some() { "process" } else { "send" };
        describe(span, operation, consumer, |span| {
            span.update_name(format!("{operation} {}", event.aggregate_type));
            span.set_attribute(KeyValue::new("messaging.destination.name", event.aggregate_type.clone()));
            span.set_attribute(KeyValue::new("messaging.message.id", event.event_id.to_string()));
            if let Some(id) = event.headers.get(CORRELATION_HEADER) {
                span.set_attribute(KeyValue::new("messaging.message.conversation_id", id.clone()));
            }
            link(span, &event.headers);
        });
    }

    pub(super) fn describe_batch<'a>(span: &Span, consumer: &str, events: impl Iterator<Item = &'a EventContext>) {
        describe(span, "process", Some(consumer), |span| {
            let mut count = 0_i64;
            for event in events {
                count += 1;
                if count <= MAX_LINKS {
                    link(span, &event.headers);
                }
            }
            span.update_name("process");
            span.set_attribute(KeyValue::new("messaging.batch.message_count", count));
        });
    }

    /// Starts `span`, which fixes its parent. If it is sampled, sets the common attributes and calls `details`.
    fn describe(span: &Span, operation: &'static str, consumer: Option<&str>, details: impl FnOnce(&SpanRef<'_>)) {
        let context = span.context();
        let span = context.span();
        if !span.is_recording() {
            return;
        }
        span.set_attribute(KeyValue::new("messaging.system", "outbox"));
        span.set_attribute(KeyValue::new("messaging.operation.name", operation));
        span.set_attribute(KeyValue::new("messaging.operation.type", operation));
        if let Some(consumer) = consumer {
            span.set_attribute(KeyValue::new("messaging.consumer.group.name", consumer.to_owned()));
        }
        details(&span);
    }

    fn link(span: &SpanRef<'_>, headers: &Headers) {
        if let Some(context) = read_trace(headers) {
            span.add_link(context.span().span_context().clone(), Vec::new());
        }
    }

    fn read_trace(headers: &Headers) -> Option<Context> {
        let entry = |name: &str| headers.get(name).map(|value| (name.to_owned(), value.clone()));
        let carrier: HashMap<_, _> = std::iter::once(entry("traceparent")?).chain(entry("tracestate")).collect();
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
        context.has_active_span().then_some(context)
    }
}
