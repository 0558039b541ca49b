//! The spans and durations of handlers and external calls.

use std::{future::pending, time::Duration};

use axum::{Json, Router, routing::post};
use metrics_util::debugging::{DebuggingRecorder, Snapshotter};
use opentelemetry::trace::{Status, TracerProvider as _};
use opentelemetry_otlp::{Protocol, WithExportConfig as _};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData, SpanExporter as _};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Relay, Tx,
    consumer::{
        ConsumerBuilder,
        effects::{CallError, Effects},
        permanent,
    },
    correlated,
    event::CAUSATION_HEADER,
    metrics,
    testing::LocalTransport,
    transport::Incoming,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, event, event_of, fast_retries, until},
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
    metrics::metric_counts,
    wait::within,
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};
use tracing::{Instrument as _, info_span};
use tracing_subscriber::layer::SubscriberExt as _;

const SECRET: &str = "ada@example.com";

struct Telemetry {
    exporter: InMemorySpanExporter,
    snapshotter: Snapshotter,
}

impl Telemetry {
    /// Installs a recorder and a subscriber globally, because SQLite's threads close spans too.
    fn install() -> Self {
        let exporter = InMemorySpanExporter::default();
        let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();
        let recorder = DebuggingRecorder::new();
        let snapshotter = recorder.snapshotter();
        recorder.install().unwrap();
        metrics::describe();
        Self { exporter, snapshotter }
    }

    /// Closes the pool, whose threads may keep spans open, and returns all spans in the order of their start.
    async fn spans(&self, db: &TestDb) -> Vec<SpanData> {
        db.conn.clone().close().await.unwrap();
        let mut spans = self.exporter.get_finished_spans().unwrap();
        spans.sort_by_key(|span| span.start_time);
        assert!(!format!("{spans:?}").contains(SECRET));
        spans
    }

    /// Returns the event type and the number of samples of each series of handler durations.
    fn durations(&self) -> Vec<String> {
        let all = metric_counts(&self.snapshotter).into_iter();
        all.filter(|(name, ..)| name == metrics::HANDLER_DURATION_SECONDS)
            .map(|(_, labels, samples)| format!("{} {samples}", labels[2]))
            .collect()
    }
}

fn attribute(span: &SpanData, name: &str) -> Option<String> {
    span.attributes.iter().find(|pair| pair.key.as_str() == name).map(|pair| pair.value.to_string())
}

/// Returns the `error.type`, or `ok`, of each span with this name, and checks that its status agrees.
fn outcomes(spans: &[SpanData], name: &str) -> Vec<String> {
    let outcome = |span: &SpanData| {
        let error = attribute(span, "error.type");
        assert_eq!(span.status, if error.is_some() { Status::error("") } else { Status::Unset });
        error.unwrap_or_else(|| "ok".to_owned())
    };
    spans.iter().filter(|span| span.name == name).map(outcome).collect()
}

fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(1).retries(fast_retries().max_attempts(1))
}

/// Queues all events and then runs the consumer until it has processed them.
async fn consume(consumer: ConsumerBuilder, events: Vec<Envelope>) {
    let (deliveries, source) = mpsc::channel(events.len());
    for event in events {
        deliveries.send(Incoming::new(event, async || Ok(()))).await.unwrap();
    }
    drop(deliveries);
    within(tokio::spawn(consumer.run(source))).await.unwrap().unwrap();
}

/// Sends spans through the OTLP exporter and returns them as an HTTP collector receives them.
async fn export(spans: Vec<SpanData>) -> Vec<Value> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let collect = move |Json(body): Json<Value>| {
        sender.send(body).unwrap();
        std::future::ready(Json(json!({})))
    };
    let router: Router = Router::new().route("/v1/traces", post(collect));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1/traces", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    let builder = opentelemetry_otlp::SpanExporter::builder().with_http().with_protocol(Protocol::HttpJson);
    builder.with_endpoint(url).build().unwrap().export(spans).await.unwrap();
    let body = within(requests.recv()).await.unwrap();
    body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap().clone()
}

/// Returns the names of a span's ancestors and its own.
fn path(spans: &[Value], span: &Value) -> String {
    let name = span["name"].as_str().unwrap();
    let Some(parent) = spans.iter().find(|other| other["spanId"] == span["parentSpanId"]) else {
        return name.to_owned();
    };
    assert_eq!(parent["traceId"], span["traceId"]);
    format!("{} > {name}", path(spans, parent))
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn collector_receives_one_trace_from_request_to_second_handler() {
    let telemetry = Telemetry::install();
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let consumer = billing(&db)
        .effects(async |_: OrderEvent, _: Delivery, effects: Effects| {
            effects.idempotent("charge", async |_| Ok(())).await?;
            Ok(())
        })
        .on(async |_: OrderEvent, delivery: Delivery, tx: &Tx| {
            if !delivery.headers().contains_key(CAUSATION_HEADER) {
                Order::place(1).save(tx).await?;
            }
            Ok(())
        });
    let consumer = consumer.start(transport.source("billing").unwrap()).await.unwrap();
    until(&mut consumer.status(), |status| status.caught_up).await;
    let relay = Relay::builder(db.conn.clone(), transport.clone()).start().await.unwrap();
    let request = Box::pin(async { Order::place(4_200).save(&db.conn).await.unwrap() });
    let saved = correlated("request-17", request).instrument(info_span!("request")).await;
    until(&mut consumer.status(), |status| status.applied == 2).await;
    relay.stop().await.unwrap();
    consumer.stop().await.unwrap();

    let spans = export(telemetry.spans(&db).await).await;
    let paths: Vec<_> = spans.iter().map(|span| path(&spans, span)).collect();
    for emitter in ["request", "request > process order > outbox.handle"] {
        for rest in ["outbox.save", "outbox.effects > outbox.effect", "process order > outbox.handle"] {
            assert!(paths.contains(&format!("{emitter} > {rest}")), "{emitter} > {rest}: {paths:#?}");
        }
    }
    let process = spans.iter().find(|span| span["name"] == "process order").unwrap();
    assert_eq!(process["links"][0]["spanId"], process["parentSpanId"]);
    let event_id = saved.events[0].event_id.to_string();
    for (key, value) in [
        ("messaging.system", "outbox"),
        ("messaging.operation.name", "process"),
        ("messaging.operation.type", "process"),
        ("messaging.destination.name", "order"),
        ("messaging.consumer.group.name", "billing"),
        ("messaging.message.conversation_id", "request-17"),
        ("messaging.message.id", event_id.as_str()),
    ] {
        let pair = process["attributes"].as_array().unwrap().iter().find(|pair| pair["key"] == key).expect(key);
        assert_eq!(pair["value"]["stringValue"], value);
    }
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn failed_handlers_are_timed_and_have_an_error_type_without_text() {
    let telemetry = Telemetry::install();
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer =
        billing(&db).handler_timeout(Duration::from_secs(2)).on(async |_: Added, delivery: Delivery, _: &Tx| {
            if delivery.aggregate_id() == "hangs" {
                pending::<()>().await;
            }
            if delivery.aggregate_id() == "panics" {
                // Unlike `panic!`, this prints no backtrace, which could outlast the timeout.
                std::panic::resume_unwind(Box::new(SECRET));
            }
            if delivery.aggregate_id() == "fails" { Err(permanent(SECRET)) } else { Ok(()) }
        });
    let mut events = ["malformed", "succeeds", "fails", "panics", "hangs"].map(|id| event(id, 1)).to_vec();
    events[0].payload = json!({ "amount": SECRET });
    events.push(event_of("ledger.added", 2, "newer", 1));
    consume(consumer, events).await;
    let mut found = outcomes(&telemetry.spans(&db).await, "process ledger");
    found.sort();
    assert_eq!(found, ["decode", "handler", "handler", "needs_upgrade", "ok", "timeout"]);
    assert_eq!(telemetry.durations(), ["event_type=(other) 4"]);
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn only_steps_that_make_a_call_have_a_span() {
    let telemetry = Telemetry::install();
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer =
        billing(&db).retries(fast_retries()).effects(async |_: Added, delivery: Delivery, effects: Effects| {
            effects.idempotent("charge", async |_| Ok(())).await?;
            let attempt = delivery.attempt();
            effects
                .idempotent("ship", async |_| match attempt {
                    1 => Err(CallError::rejected(SECRET)),
                    2 => Err(CallError::from(SECRET)),
                    _ => Ok(()),
                })
                .await?;
            Ok(())
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    let spans = telemetry.spans(&db).await;
    let steps: Vec<_> = spans.iter().filter_map(|span| attribute(span, "step")).collect();
    assert_eq!(steps, ["charge", "ship", "ship", "ship"]);
    assert_eq!(outcomes(&spans, "outbox.effect"), ["ok", "rejected", "unknown", "ok"]);
    assert_eq!(outcomes(&spans, "outbox.effects"), ["handler", "handler", "ok"]);
    assert!(outcomes(&spans, "process ledger").iter().all(|outcome| outcome == "ok"));
}

#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn failed_batch_is_one_sample_and_links_each_split_event_once() {
    let telemetry = Telemetry::install();
    let db = TestDb::new(Kind::Sqlite).await;
    let traces = ["1".repeat(32), "2".repeat(32)];
    let mut events = Vec::new();
    for (trace, sequence) in traces.iter().zip(1..) {
        let mut split = event_of("ledger.added_twice", 1, "a", sequence);
        split.context.headers.insert("traceparent".to_owned(), format!("00-{trace}-00f067aa0ba902b7-01"));
        events.push(split);
    }
    let consumer =
        billing(&db).batch_size(50).on_batch(async |_: Vec<(Added, Delivery)>, _: &Tx| Err(permanent(SECRET)));
    consume(consumer, events).await;
    let spans = telemetry.spans(&db).await;
    assert_eq!(outcomes(&spans, "process"), ["handler"]);
    let batch = spans.iter().find(|span| span.name == "process").unwrap();
    assert_eq!(attribute(batch, "messaging.batch.message_count").unwrap(), "2");
    let links: Vec<_> = batch.links.iter().map(|link| link.span_context.trace_id().to_string()).collect();
    assert_eq!(links, traces);
    assert_eq!(telemetry.durations(), ["event_type=(batch) 1", "event_type=(other) 1"]);
}

#[tokio::test]
async fn undeclared_event_types_share_one_series() {
    let recorder = DebuggingRecorder::new();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();
    let db = TestDb::new(Kind::Sqlite).await;
    let events = (1..=1_000).map(|number| event_of(&format!("ledger.type_{number}"), 1, "a", number)).collect();
    consume(billing(&db).batch_size(50).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(())), events).await;
    let mut series = metric_counts(&recorder.snapshotter());
    series.retain(|(name, ..)| name == metrics::HANDLER_DURATION_SECONDS);
    assert_eq!(series.len(), 1);
    assert_eq!(series[0].1[2], "event_type=(other)");
    // A batch that runs out of time is repeated.
    assert!(series[0].2 >= 1_000);
}
