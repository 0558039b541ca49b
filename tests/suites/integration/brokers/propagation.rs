//! Trace context propagates through each broker, including for replayed events.

use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use outbox_runtime::{
    Delivery, Relay, Tx,
    replay::{Replay, Selection},
    testing::conformance::Broker,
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

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};

/// Requires a single-threaded runtime, because the subscriber is thread-local.
async fn assert_single_trace(broker: &impl Broker) {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    // SQLite's worker threads would keep spans open, and close them without this thread's subscriber.
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let billing = from_beginning(db.conn.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let mut status = billing.status();
    tokio::spawn(billing.run(broker.source("billing").await.unwrap()));
    let relay = Relay::builder(db.conn.clone(), broker.publisher().await.unwrap()).start().await.unwrap();

    let span = info_span!("POST /orders");
    let trace = span.context().span().span_context().trace_id();
    async { Order::place(4_200).save(&db.conn).await.unwrap() }.instrument(span).await;
    status.wait_for(|status| status.applied == 1).await.unwrap();
    relay.stop().await.unwrap();
    Replay::publish(db.conn.clone(), Selection::all(), broker.publisher().await.unwrap()).run().await.unwrap();
    status.wait_for(|status| status.duplicates == 1).await.unwrap();

    let all = exporter.get_finished_spans().unwrap();
    let delivered: Vec<_> = all.iter().filter(|span| span.name == "process order").collect();
    assert!(!delivered.is_empty());
    assert!(delivered.iter().all(|span| span.span_context.trace_id() == trace), "{delivered:?}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn trace_propagates_through_kafka() {
    assert_single_trace(&Kafka::start().await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn trace_propagates_through_nats() {
    assert_single_trace(&Nats::start().await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn trace_propagates_through_rabbitmq() {
    let rabbit = Rabbit::start().await;
    assert_single_trace(&rabbit).await;
    rabbit.clean().await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn trace_propagates_through_redis() {
    assert_single_trace(&Redis::start().await).await;
}
