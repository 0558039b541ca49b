//! Tests that need a private RabbitMQ server: quorum queues and recovery from a server crash.

use outbox_runtime::testing::conformance::{Case, check};

use super::adapters::Rabbit;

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
