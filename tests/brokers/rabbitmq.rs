//! `RabbitMQ` servers of a test's own: one with quorum queues, and one that is killed and started again.

use outbox_runtime::testing::conformance::{Case, check};

use super::adapters::Rabbit;

async fn keeps(rabbit: Rabbit, cases: &[Case]) {
    for case in cases {
        check(&rabbit, *case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn quorum_queues_keep_what_is_relied_on() {
    keeps(Rabbit::of_its_own(true).await, &[Case::Order, Case::Acknowledgement, Case::Duplicate]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn a_killed_server_has_everything_when_it_is_back() {
    keeps(Rabbit::of_its_own(false).await, &[Case::Outage]).await;
}
