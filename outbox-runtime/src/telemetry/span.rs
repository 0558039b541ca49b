//! Spans, and how the trace gets into the headers of an event and out of them again.
//!
//! Without the feature `tracing` there are none; without `opentelemetry` each part of the way is a trace of its own.

use std::collections::BTreeMap;

#[cfg(feature = "tracing")]
pub(crate) use ::tracing::{Instrument, Span};
#[cfg(not(feature = "tracing"))]
pub(crate) use nothing::{Instrument, Span};

use crate::event::{EventContext, Headers};

/// Makes a span with the fields that all of an event have, as a part of the trace in which the event was emitted.
macro_rules! event_span {
    ($name:literal, $kind:literal, $context:expr, $event_type:expr, $attempt:expr $(, $more:ident = $value:expr)*) => {{
        let context: &EventContext = $context;
        #[cfg(feature = "tracing")]
        let span = ::tracing::info_span!(
            $name,
            otel.kind = $kind,
            event_id = %context.event_id,
            event_type = $event_type,
            aggregate_type = context.aggregate_type,
            aggregate_id = context.aggregate_id,
            sequence = context.aggregate_sequence,
            attempt = $attempt
            $(, $more = $value)*
        );
        #[cfg(not(feature = "tracing"))]
        let span = {
            let _ = (context, $event_type, $attempt $(, $value)*);
            Span
        };
        span
    }};
}

/// The broker is given an event.
pub(crate) fn publish(context: &EventContext, event_type: &str, attempt: u32) -> Span {
    let span = event_span!("outbox.publish", "producer", context, event_type, attempt);
    continue_trace(&span, &context.headers);
    span
}

/// A consumer's transaction for one event.
pub(crate) fn deliver(context: &EventContext, event_type: &str, attempt: u32, consumer: &str) -> Span {
    let span = event_span!("outbox.deliver", "consumer", context, event_type, attempt, consumer = consumer);
    continue_trace(&span, &context.headers);
    span
}

/// A consumer's handlers, inside of it.
pub(crate) fn handle(context: &EventContext, event_type: &str, attempt: u32, consumer: &str) -> Span {
    event_span!("outbox.handle", "internal", context, event_type, attempt, consumer = consumer)
}

/// Rows and events are written.
pub(crate) fn save(aggregate: &str, events: usize) -> Span {
    #[cfg(feature = "tracing")]
    return ::tracing::info_span!("outbox.save", otel.kind = "internal", aggregate_type = aggregate, events);
    #[cfg(not(feature = "tracing"))]
    {
        let _ = (aggregate, events);
        Span
    }
}

/// A relay renews and claims lanes.
pub(crate) fn claim(relay: &str) -> Span {
    #[cfg(feature = "tracing")]
    return ::tracing::debug_span!("outbox.claim", relay);
    #[cfg(not(feature = "tracing"))]
    {
        let _ = relay;
        Span
    }
}

/// Writes `traceparent` and `tracestate` of the trace that is current, if there is one.
#[cfg(feature = "opentelemetry")]
pub(super) fn write_trace(headers: &mut BTreeMap<String, String>) {
    use opentelemetry::{Context, propagation::TextMapPropagator as _, trace::TraceContextExt as _};
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    let of_span = Span::current().context();
    let context = if of_span.span().span_context().is_valid() { of_span } else { Context::current() };
    let mut written = std::collections::HashMap::new();
    opentelemetry_sdk::propagation::TraceContextPropagator::new().inject_context(&context, &mut written);
    headers.extend(written.into_iter().filter(|(_, value)| !value.is_empty()));
}

#[cfg(not(feature = "opentelemetry"))]
pub(super) fn write_trace(_: &mut BTreeMap<String, String>) {}

/// The trace that the headers name goes on with this span.
#[cfg(feature = "opentelemetry")]
fn continue_trace(span: &Span, headers: &Headers) {
    use opentelemetry::propagation::TextMapPropagator as _;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    if span.is_disabled() || !headers.contains_key("traceparent") {
        return;
    }
    let headers: std::collections::HashMap<String, String> = headers.clone().into_iter().collect();
    let context = opentelemetry_sdk::propagation::TraceContextPropagator::new().extract(&headers);
    // It fails where no OpenTelemetry layer listens.
    let _ = span.set_parent(context);
}

#[cfg(not(feature = "opentelemetry"))]
fn continue_trace(_: &Span, _: &Headers) {}

#[cfg(not(feature = "tracing"))]
mod nothing {
    #[derive(Clone, Debug)]
    pub(crate) struct Span;

    impl Span {
        pub(crate) fn none() -> Self {
            Self
        }
    }

    pub(crate) trait Instrument: Sized {
        fn instrument(self, _: Span) -> Self {
            self
        }
    }

    impl<T: Future> Instrument for T {}
}
