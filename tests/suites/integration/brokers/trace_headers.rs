//! The plain trace headers on the brokers for which the CloudEvents SDK has no binding.

use std::collections::BTreeMap;

use outbox_brokers::{async_nats::jetstream, partition_of, redis};
use outbox_runtime::{Envelope, testing::conformance::Broker as _, transport::Publisher as _};
use outbox_test_support::consumer::event;

use super::adapters::{Nats, Redis};

/// Percent-encoding would change the `tracestate`.
const TRACE: [(&str, &str); 2] =
    [("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"), ("tracestate", "a=1%, b=2")];

fn traced_event() -> Envelope {
    let mut event = event("1", 1);
    event.context.headers.extend(TRACE.map(|(name, value)| (name.to_owned(), value.to_owned())));
    event
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_message_has_the_trace_context_without_a_prefix() {
    let nats = Nats::start().await;
    nats.publisher().await.unwrap().publish(&traced_event()).await.unwrap();
    let stream = jetstream::new(nats.client().await).get_stream("outbox").await.unwrap();
    let message = stream.get_raw_message(1).await.unwrap();
    for (name, value) in TRACE {
        assert_eq!(message.headers.get(name).unwrap().as_str(), value);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redis_entry_has_the_trace_context_without_a_prefix() {
    let server = Redis::start().await;
    server.publisher().await.unwrap().publish(&traced_event()).await.unwrap();
    let mut range = redis::cmd("XRANGE");
    range.arg(format!("{{outbox}}:{}", partition_of("1"))).arg("-").arg("+");
    let entries: Vec<redis::Value> = range.query_async(&mut server.connection().await).await.unwrap();
    let (_, fields): (String, BTreeMap<String, String>) = redis::from_redis_value_ref(&entries[0]).unwrap();
    for (name, value) in TRACE {
        assert_eq!(fields[name], value);
    }
}
