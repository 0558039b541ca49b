//! Every adapter keeps what a relay and a consumer rely on.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use outbox_runtime::{
    BoxError, Envelope, LocalBus, LocalSource, PublishError, Publisher,
    testing::conformance::{Broker, Case, check},
};

use super::adapters::{Kafka, Nats, Rabbit, Redis};

macro_rules! each_case {
    ($($name:ident: $case:ident),* $(,)?) => {
        mod kafka {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                let interrupts = matches!(Case::$case, Case::Outage | Case::Batch);
                let kafka = if interrupts { Kafka::private().await } else { Kafka::start().await };
                check(&kafka, Case::$case).await.unwrap();
            })*
        }
        mod nats {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&Nats::start().await, Case::$case).await.unwrap();
            })*
        }
        mod rabbitmq {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                let rabbit = Rabbit::start().await;
                let outcome = check(&rabbit, Case::$case).await;
                rabbit.clean().await;
                outcome.unwrap();
            })*
        }
        mod redis {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                check(&Redis::start().await, Case::$case).await.unwrap();
            })*
        }
        #[test]
        fn all_cases_are_tried() {
            assert_eq!(Case::ALL, [$(Case::$case),*]);
        }
    };
}

each_case! {
    events_of_an_aggregate_arrive_in_order: Order,
    what_is_not_acknowledged_comes_again: Acknowledgement,
    a_copy_does_not_stand_in_the_way: Duplicate,
    any_text_arrives_as_it_was: Text,
    a_large_event_is_rejected_and_others_go_on: TooLarge,
    an_outage_ends_by_itself: Outage,
    a_slow_consumer_gets_everything: SlowConsumer,
    a_run_ends_at_the_first_failure: Batch,
}

/// Takes runs, and has a failure in every seventh event.
#[derive(Clone)]
struct InRuns {
    bus: LocalBus,
    count: Arc<AtomicU64>,
    /// What follows a failure is sent all the same.
    is_hasty: bool,
}

impl InRuns {
    fn new(is_hasty: bool) -> Self {
        Self { bus: LocalBus::new(["tests"]).unwrap(), count: Arc::default(), is_hasty }
    }
}

impl Publisher for InRuns {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.count.fetch_add(1, Ordering::SeqCst) % 7 == 6 {
            return Err(PublishError::unavailable("lost on the way"));
        }
        self.bus.publish(event).await
    }

    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        let (mut acknowledged, mut failed) = (0, None);
        for event in events {
            match self.publish(event).await {
                Ok(()) => acknowledged += usize::from(failed.is_none()),
                Err(error) => failed = failed.or(Some(error)),
            }
            if failed.is_some() && !self.is_hasty {
                break;
            }
        }
        (acknowledged, failed.map_or(Ok(()), Err))
    }

    fn max_batch_size(&self) -> usize {
        10
    }
}

impl Broker for InRuns {
    type Publisher = Self;
    type Source = LocalSource;

    async fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    async fn source(&self, _group: &str) -> Result<LocalSource, BoxError> {
        Ok(self.bus.source("tests")?)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_that_lets_later_events_of_a_run_through_is_caught() {
    check(&InRuns::new(false), Case::Batch).await.unwrap();
    let caught = check(&InRuns::new(true), Case::Batch).await.unwrap_err();
    assert!(caught.to_string().contains("came after event"), "{caught}");
}
