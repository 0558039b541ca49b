//! Runs the conformance suite against a topic and against a queue.

use outbox_brokers::{AwsPublisher, SqsSource};
use outbox_runtime::{
    BoxError,
    testing::conformance::{Broker, Case, check},
};

use crate::account::{Account, KINDS, Kind};

impl Broker for Account {
    type Publisher = AwsPublisher;
    type Source = SqsSource;

    async fn publisher(&self) -> Result<AwsPublisher, BoxError> {
        Ok(self.new_publisher())
    }

    async fn source(&self, group: &str) -> Result<SqsSource, BoxError> {
        self.subscribe(group).await;
        Ok(self.new_source())
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        Ok(self.set_fault("down"))
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.set_fault("none");
        Ok(())
    }

    fn oversized_payload_bytes(&self) -> Option<usize> {
        Some(if self.kind == Kind::Topic { 256 << 10 } else { 1 << 20 })
    }

    fn skipped_cases(&self) -> &[Case] {
        if self.is_emulated() { &[Case::Batch] } else { &[Case::Batch, Case::Outage] }
    }
}

macro_rules! cases {
    ($($name:ident: $case:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "requires moto"]
        async fn $name() {
            for kind in KINDS {
                let account = Account::start(kind).await;
                check(&account, Case::$case).await.unwrap_or_else(|error| panic!("{kind:?}: {error}"));
            }
        }
    )*
        #[test]
        fn every_conformance_case_has_a_test() {
            assert_eq!(Case::ALL, [$(Case::$case),*]);
        }
    };
}

cases!(
    order: Order, acknowledgement: Acknowledgement, duplicate: Duplicate, text: Text, headers: Headers,
    too_large: TooLarge, outage: Outage, slow_consumer: SlowConsumer, batch: Batch, reconnect: Reconnect
);
