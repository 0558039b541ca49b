//! The checks that SNS can deliver a topic's events.

use aws_sdk_sqs::types::QueueAttributeName;
use outbox_runtime::transport::{ConsumerInfo, Source as _, SourceError};

use crate::{
    GROUP,
    account::{Account, Kind, new_source},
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
