//! Kafka topics that are unsafe, missing or restricted, and injected broker errors.

use outbox_brokers::{
    KafkaPublisher,
    rdkafka::{
        ClientConfig,
        mocking::MockCluster,
        types::{RDKafkaApiKey, RDKafkaRespErr},
    },
};
use outbox_runtime::{
    Delivery, Envelope, Relay, Tx,
    testing::conformance::Broker as _,
    transport::{PublishError, Publisher as _},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, event, until},
    fixtures,
    relay::save_orders,
    wait::within,
};
use tokio::process::Command;

use super::{
    from_beginning,
    kafka::{Kafka, PARTITIONS, init_openssl},
};
use crate::brokers::server::Server;

async fn assert_unavailable(publisher: &KafkaPublisher, cause: &str) {
    let error = publisher.publish(&event("a", 1)).await.unwrap_err();
    assert!(matches!(error, PublishError::Unavailable { .. }), "{error:?}");
    let error = format!("{:#}", anyhow::Error::from(error));
    assert!(error.contains(cause), "{error}");
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_topic_is_refused_until_its_policy_changes() {
    let kafka = Kafka::start().await;
    let db = TestDb::new(Kind::Sqlite).await;
    for policy in ["delete,compact", "compact"] {
        kafka.configure_topic("cleanup.policy", policy).await;
        assert_unavailable(&kafka.publisher().await.unwrap(), &format!("`cleanup.policy={policy}`")).await;
    }
    fixtures::create_tables(&db).await;
    save_orders(&db, 30, 10).await;
    let relay = Relay::builder(db.conn.clone(), kafka.publisher().await.unwrap()).start().await.unwrap();
    let mut status = relay.status();
    let refused =
        status.wait_for(|status| status.health().reason.is_some_and(|reason| reason.contains("cleanup.policy")));
    drop(within(refused).await.unwrap());
    assert_eq!(db.rows("outbox_pending").await, 300);

    kafka.configure_topic("cleanup.policy", "delete").await;
    let consumer = from_beginning(db.conn.clone(), "billing").on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    tokio::spawn(consumer.run(kafka.source("billing").await.unwrap()));
    // A refused event that had reached the topic would be an extra event or a duplicate.
    let last = until(&mut status, |status| status.applied >= 300).await;
    assert_eq!((last.applied, last.duplicates), (300, 0));
    relay.stop().await.unwrap();
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_that_is_created_later_is_checked() {
    let kafka = Kafka::at(&format!("{}-later", Kafka::start().await.destination()));
    let publisher = kafka.publisher().await.unwrap();
    assert_unavailable(&publisher, "Unknown topic").await;
    kafka.with_topic(1).await.configure_topic("cleanup.policy", "compact").await;
    assert_unavailable(&publisher, "cleanup.policy").await;
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatically_created_topic_is_checked() {
    let kafka =
        Kafka::on(vec![Server::start_kafka("auto.create.topics.enable=true\nlog.cleanup.policy=compact").await]);
    let publisher = KafkaPublisher::new(kafka.config()).unwrap();
    assert_unavailable(&publisher, "cleanup.policy").await;
    kafka.configure_topic("cleanup.policy", "delete").await;
    publisher.publish(&event("a", 1)).await.unwrap();
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_works_without_permission_to_read_the_policy() {
    let settings = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                    allow.everyone.if.no.acl.found=true";
    let kafka = Kafka::on(vec![Server::start_kafka(settings).await]).with_topic(1).await;
    // The publisher would refuse this topic if it could read the setting.
    kafka.configure_topic("cleanup.policy", "compact").await;
    let mut grant = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/kafka-class"));
    grant.args([
        "org.apache.kafka.tools.AclCommand",
        "--bootstrap-server",
        kafka.config().get("bootstrap.servers").unwrap(),
    ]);
    grant.args(["--add", "--allow-principal", "User:ANONYMOUS", "--operation", "Write", "--topic", "outbox"]);
    assert!(grant.status().await.unwrap().success());
    KafkaPublisher::new(kafka.config()).unwrap().publish(&event("a", 1)).await.unwrap();
}

/// A new cluster answers `NotCoordinator` until it has created its offsets topic.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn source_recovers_when_the_group_coordinator_is_not_ready() {
    init_openssl();
    let db = TestDb::new(Kind::Sqlite).await;
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("outbox", PARTITIONS, 1).unwrap();
    let kafka = Kafka::at(&format!("{}/outbox", cluster.bootstrap_servers()));
    kafka.publisher().await.unwrap().publish(&event("a", 1)).await.unwrap();
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR; 6]);
    let consumer = from_beginning(db.conn.clone(), "billing").on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    tokio::spawn(consumer.run(kafka.source("billing").await.unwrap()));
    until(&mut status, |status| status.applied == 1).await;
}

/// The mock cluster has no size limit, so this injects the broker's replies: one for a batch that exceeds the topic's
/// limit, and one for an event that does so by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rejected_batch_rejects_only_the_event_at_fault() {
    init_openssl();
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("outbox", 1, 1).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers()).set("message.timeout.ms", "60000");
    // The client waits for all events, and sends them as one batch.
    config.set("linger.ms", "20000").set("batch.num.messages", "301");
    let publisher = KafkaPublisher::new(config).unwrap();
    let events: Vec<_> = (0..301).map(|aggregate| event(&aggregate.to_string(), 1)).collect();
    // After a slow check of the topic, the first events would be sent separately.
    futures_util::future::try_join_all(events.iter().map(|event| publisher.publish(event))).await.unwrap();
    cluster.request_errors(RDKafkaApiKey::Produce, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE; 2]);
    let results = futures_util::future::join_all(events.iter().map(|event| publisher.publish(event))).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(matches!(errors[..], [PublishError::Rejected { .. }]), "{errors:?}");
}
