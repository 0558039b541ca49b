//! Tests that need a private RabbitMQ server: quorum queues and recovery from a server crash.

use outbox_brokers::{
    PARTITIONS, RabbitConnector, RabbitSource,
    lapin::{
        Connection, ConnectionProperties,
        options::QueueDeclareOptions,
        types::{AMQPValue, FieldTable},
    },
    partition_of,
};
use outbox_runtime::{
    testing::conformance::{Broker as _, Case, check},
    transport::{ConsumerInfo, Publisher as _, Source as _, SourceError},
};
use outbox_test_support::{consumer::event, wait::within};
use serde_json::json;

use super::{adapters::Rabbit, server::Server};

async fn assert_conforms(rabbit: Rabbit, cases: &[Case]) {
    for case in cases {
        check(&rabbit, *case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
    }
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn quorum_queues_pass_conformance_cases() {
    assert_conforms(Rabbit::private(true).await, &[Case::Order, Case::Acknowledgement, Case::Duplicate]).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn messages_survive_server_crash() {
    assert_conforms(Rabbit::private(false).await, &[Case::Outage]).await;
}

/// Starts a server that defaults to quorum queues. The groups `limited` and `lowered` have a delivery limit of 20 in
/// any version, and `lifted` has the policy of the guide.
async fn start_with_delivery_limits() -> Server {
    let policy = |group: &str, limit: i32| {
        let (pattern, definition) = (format!("^{group}[.][0-9]+$"), json!({ "delivery-limit": limit }));
        json!({ "vhost": "/", "name": group, "pattern": pattern, "priority": 0, "definition": definition })
    };
    let definitions = json!({
        "vhosts": [{ "name": "/", "metadata": { "default_queue_type": "quorum" } }],
        "users": [{ "name": "guest", "password": "guest", "tags": "" }],
        "permissions": [{ "user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" }],
        "policies": [policy("limited", 20), policy("lowered", 20), policy("lifted", i32::MAX)],
    });
    Server::start_rabbitmq(&definitions.to_string()).await
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn delivery_limit_drops_no_event() {
    let server = start_with_delivery_limits().await;
    let rabbit = Rabbit::at(server.port, "outbox");
    let source = || RabbitSource::new(RabbitConnector::new(rabbit.address()));

    // Earlier releases declared the queues without a limit.
    let connection = Connection::connect(&rabbit.address(), ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let mut arguments = FieldTable::default();
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    for group in ["limited", "lifted"] {
        for partition in 0..PARTITIONS {
            let name = format!("{group}.{partition}");
            channel.queue_declare(name.as_str().into(), durable, arguments.clone()).await.unwrap();
        }
    }
    let assert_refused = async |group: &str| {
        let result = source().connect(&ConsumerInfo::new(group)).await;
        let Err(SourceError::Unavailable { source: cause, .. }) = &result else { panic!("{result:?}") };
        let remedy = format!(r#"'^{group}[.][0-9]+$' '{{"delivery-limit":2147483647}}'"#);
        assert!(cause.to_string().contains(&remedy), "{cause}");
    };
    assert_refused("limited").await;
    // The policy overrides the argument with which the source creates these queues.
    assert_refused("lowered").await;
    for group in ["new", "lifted"] {
        let mut source = source();
        source.connect(&ConsumerInfo::new(group)).await.unwrap();
        source.disconnect().await;
    }

    let published = event("a", 1);
    within(rabbit.publisher().await.unwrap().publish(&published)).await.unwrap();
    for _ in 0..23 {
        assert_refused("limited").await;
        for group in ["new", "lifted"] {
            let mut source = source();
            source.connect(&ConsumerInfo::new(group)).await.unwrap();
            let delivery = within(source.next()).await.unwrap().unwrap();
            assert_eq!(delivery.envelope().context.event_id, published.context.event_id);
            source.disconnect().await;
        }
    }
    let name = format!("limited.{}", partition_of("a"));
    let queue = channel.queue_declare(name.as_str().into(), durable, arguments).await.unwrap();
    assert_eq!(queue.message_count(), 1);
}
