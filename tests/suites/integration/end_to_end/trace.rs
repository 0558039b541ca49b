//! Propagation of trace context, correlation IDs and causation IDs from a request to a handler.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use opentelemetry::trace::{SpanKind, Status, TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Relay, RetryPolicy, Tx, correlated,
    event::{CAUSATION_HEADER, CORRELATION_HEADER},
    testing::LocalTransport,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
};
use tracing::{Instrument as _, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::layer::SubscriberExt as _;

/// Rejects the first publish.
struct RejectOnce(LocalTransport, AtomicBool);

impl Publisher for RejectOnce {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.1.swap(false, Ordering::SeqCst) {
            return Err(PublishError::rejected_retryable("first attempt fails"));
        }
        self.0.publish(event).await
    }

    fn destination(&self) -> Destination {
        self.0.destination()
    }
}

fn spans<'s>(all: &'s [SpanData], name: &str) -> Vec<&'s SpanData> {
    all.iter().filter(|span| span.name == name).collect()
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn one_trace_covers_request_retry_and_handler() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    // The subscriber must be global: a span that closes on a driver thread closes its parents through that thread's
    // subscriber.
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let conn = db.conn.clone();
    let billing =
        Consumer::builder(db.conn.clone(), "billing").on(async move |_: OrderEvent, delivery: Delivery, tx: &Tx| {
            // Only the original event lacks a causation ID, so the handler emits once.
            if delivery.headers().get(CAUSATION_HEADER).is_none() {
                Order::place(1).save(tx).await?;
            }
            Ok(())
        });
    let mut status = billing.status();
    tokio::spawn(billing.run(transport.source("billing").unwrap()));
    let relay = Relay::builder(conn, RejectOnce(transport, AtomicBool::new(true)));
    let retries = RetryPolicy::default().backoff(Duration::from_millis(10), Duration::from_millis(10));
    let relay = relay.retries(retries).start().await.unwrap();

    let request = async { Order::place(4_200).save(&db.conn).await.unwrap() };
    let span = info_span!("POST /orders");
    // Read the context now, because the SQLite driver thread may keep this span and the save's span open.
    let context = span.context().span().span_context().clone();
    let saved = correlated("request-17", request).instrument(span).await;
    status.wait_for(|status| status.applied == 2).await.unwrap();
    relay.stop().await.unwrap();

    // Both events have the correlation ID, and any causation ID refers to the first event.
    let events = "SELECT count(*) FROM outbox_events";
    assert_eq!(db.count(events).await, 2);
    let headers = format!(
        "SELECT count(*) FROM outbox_events WHERE json_extract(headers, '$.{CORRELATION_HEADER}') = 'request-17' \
         AND (json_extract(headers, '$.{CAUSATION_HEADER}') IS NULL \
           OR json_extract(headers, '$.{CAUSATION_HEADER}') = '{}')",
        saved.events[0].event_id
    );
    assert_eq!(db.count(&headers).await, 2);

    // Closing the pool stops the driver threads, which closes their remaining spans.
    db.conn.clone().close().await.unwrap();
    let all = exporter.get_finished_spans().unwrap();
    let trace = context.trace_id();
    assert!(spans(&all, "outbox.save").iter().all(|span| span.span_context.trace_id() == trace));
    // Two attempts for the original event, and one for the handler's event.
    let published = spans(&all, "send order");
    assert_eq!(published.len(), 3, "{published:?}");
    assert!(published.iter().all(|span| span.span_context.trace_id() == trace && span.span_kind == SpanKind::Client));
    let attempts: Vec<String> = published.iter().map(|span| attribute(span, "attempt")).collect();
    assert_eq!(attempts, ["1", "2", "1"]);
    assert_eq!(attribute(published[0], "error.type"), "rejected");
    assert_eq!((&published[0].status, &published[1].status), (&Status::error(""), &Status::Unset));
    assert_eq!(attribute(published[0], "messaging.operation.type"), "send");
    assert_eq!(published[0].parent_span_id, context.span_id());
    let delivered = spans(&all, "process order");
    let handled = spans(&all, "outbox.handle");
    assert_eq!((delivered.len(), handled.len()), (2, 2));
    assert!(delivered.iter().chain(&handled).all(|span| span.span_context.trace_id() == trace));
    assert_eq!(handled[0].parent_span_id, delivered[0].span_context.span_id());
    assert_eq!(attribute(handled[0], "event_id"), saved.events[0].event_id.to_string());
}

fn attribute(span: &SpanData, name: &str) -> String {
    let found = span.attributes.iter().find(|attribute| attribute.key.as_str() == name);
    found.unwrap_or_else(|| panic!("{} has no {name}", span.name)).value.to_string()
}
