//! The checks that SNS can deliver a topic's events.

use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName;
use outbox_runtime::transport::{ConsumerInfo, PublishError, Publisher as _, Source as _, SourceError};
use tokio::time;

use crate::{
    GROUP,
    account::{Account, Kind, envelope, new_source},
};

async fn encrypt(account: &Account, key: &str) {
    let request = account.queues.set_queue_attributes().queue_url(account.queue_url(GROUP).await);
    Box::pin(request.attributes(QueueAttributeName::KmsMasterKeyId, key).send()).await.unwrap();
}

#[tokio::test]
#[ignore = "requires moto"]
async fn aws_managed_key_is_refused_behind_a_topic() {
    let consumer = ConsumerInfo::new(GROUP);
    let account = Account::emulated(Kind::Topic).await;
    account.subscribe(GROUP).await;
    for key in ["alias/aws/sqs", "arn:aws:kms:us-east-1:123456789012:alias/aws/sqs"] {
        encrypt(&account, key).await;
        for arn in [account.arn.clone(), account.queue_arn(GROUP)] {
            let result = new_source(&account.config, &arn).connect(&consumer).await;
            let Err(SourceError::Fatal { source, .. }) = &result else { panic!("{key}, {arn}: {result:?}") };
            assert!(source.to_string().contains("cannot use the key `alias/aws/sqs`"), "{source}");
            new_source(&account.config, &arn).allow_aws_managed_key().connect(&consumer).await.unwrap();
        }
    }
    encrypt(&account, "alias/shop").await;
    account.new_source().connect(&consumer).await.unwrap();

    let direct = Account::emulated(Kind::Queue).await;
    encrypt(&direct, "alias/aws/sqs").await;
    direct.new_source().connect(&consumer).await.unwrap();
}

#[tokio::test]
#[ignore = "requires moto"]
async fn publishing_continues_while_listing_subscriptions_is_throttled() {
    let account = Account::emulated(Kind::Topic).await;
    account.subscribe(GROUP).await;
    let publisher = account.new_publisher();
    publisher.publish(&envelope("1", "")).await.unwrap();

    account.set_fault("no-listing");
    time::pause();
    time::advance(Duration::from_secs(11)).await;
    time::resume();
    publisher.publish(&envelope("2", "")).await.unwrap();
    assert_eq!(account.counters().calls_of("ListSubscriptionsByTopic"), 2);
    assert_eq!(account.depth(GROUP).await, (2, 0));

    // Without an earlier result, the topic may have no subscription.
    let result = account.new_publisher().publish(&envelope("3", "")).await;
    assert!(matches!(result, Err(PublishError::Unavailable { .. })), "{result:?}");
}
