//! Visibility, ownership, lag and the checks of a source.

use std::{fs, time::Duration};

use aws_sdk_sqs::types::QueueAttributeName;
use outbox_runtime::{
    event::UNREADABLE_EVENT,
    transport::{ConsumerInfo, Publisher as _, Source as _, SourceError},
};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::time;

use crate::{
    GROUP,
    account::{Account, KINDS, Kind, envelope},
    until,
};

fn consumer(inbox_id: &str) -> ConsumerInfo {
    let mut consumer = ConsumerInfo::new(GROUP);
    consumer.inbox_id = inbox_id.into();
    consumer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn visibility_is_extended_until_the_delivery_is_dropped() {
    let account = Account::emulated(Kind::Queue).await;
    for id in ["1", "2", "3"] {
        account.new_publisher().publish(&envelope(id, "")).await.unwrap();
    }
    account.set_fault("step-clock");
    let mut source = account.new_source();
    // The third message stays in the source's buffer.
    let slow = source.next().await.unwrap().unwrap();
    let abandoned = source.next().await.unwrap().unwrap();
    let has_outlasted = async || account.counters().calls_of("ChangeMessageVisibilityBatch") > 2;
    until("the first timeout has passed", has_outlasted).await;
    assert_eq!(account.depth(GROUP).await, (0, 3));

    drop(abandoned);
    until("the dropped delivery is visible", async || account.depth(GROUP).await == (1, 2)).await;
    slow.acknowledge().await.unwrap();
    source.disconnect().await;
    assert_eq!(account.depth(GROUP).await, (2, 0));
}

/// A paused consumer can keep a delivery for longer than SQS allows.
#[tokio::test]
#[ignore = "requires moto"]
async fn extensions_end_after_twelve_hours() {
    let account = Account::emulated(Kind::Queue).await;
    account.new_publisher().publish(&envelope("1", "")).await.unwrap();
    let mut source = account.new_source();
    let _delivery = source.next().await.unwrap().unwrap();
    time::pause();
    time::advance(Duration::from_hours(12)).await;
    time::resume();
    // Disconnecting waits for every message that is still being extended.
    time::timeout(Duration::from_mins(1), source.disconnect()).await.unwrap();
}

/// Returns the warnings that a source logs while it connects.
async fn warnings(account: &Account, group: &str) -> String {
    let file = NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(file.reopen().unwrap());
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    account.new_source().connect(&ConsumerInfo::new(group)).await.unwrap();
    let log = fs::read_to_string(file.path()).unwrap();
    log.lines().filter(|line| line.contains("outbox_brokers")).collect()
}

#[tokio::test]
#[ignore = "requires moto"]
async fn filter_and_redrive_policies_cause_a_warning() {
    let account = Account::start(Kind::Topic).await;
    account.subscribe(GROUP).await;
    assert_eq!(warnings(&account, GROUP).await, "");

    account.subscribe_with("filtered", "FilterPolicy", r#"{"type":["order.paid"]}"#).await;
    let log = warnings(&account, "filtered").await;
    assert!(log.contains("filter policy, which creates gaps") && !log.contains("redrive"), "{log}");

    account.create_queue("dead").await;
    let policy = json!({ "deadLetterTargetArn": account.queue_arn("dead"), "maxReceiveCount": 5 }).to_string();
    let request = account.queues.set_queue_attributes().queue_url(account.queue_url(GROUP).await);
    Box::pin(request.attributes(QueueAttributeName::RedrivePolicy, policy).send()).await.unwrap();
    let log = warnings(&account, GROUP).await;
    assert!(log.contains("redrive policy, which creates gaps") && !log.contains("filter policy"), "{log}");
}

#[tokio::test]
#[ignore = "requires moto"]
async fn queue_belongs_to_one_consumer() {
    for kind in KINDS {
        let account = Account::start(kind).await;
        account.subscribe(GROUP).await;
        for _ in 0..2 {
            account.new_source().connect(&consumer("first")).await.unwrap();
        }
        let result = account.new_source().connect(&consumer("second")).await;
        let Err(SourceError::Fatal { source, .. }) = &result else { panic!("{result:?}") };
        assert!(source.to_string().contains("belongs to billing of inbox first"), "{source}");
        // The refused consumer leaves no claim.
        account.new_source().connect(&consumer("first")).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "requires moto"]
async fn consumers_that_start_together_cannot_share_a_queue() {
    let account = Account::start(Kind::Queue).await;
    let (mut left, mut right) = (account.new_source(), account.new_source());
    let first = consumer("first");
    let second = consumer("second");
    let results = tokio::join!(left.connect(&first), right.connect(&second));
    let is_refused = matches!(results, (Err(SourceError::Fatal { .. }), _) | (_, Err(SourceError::Fatal { .. })));
    assert!(is_refused, "{results:?}");
}

#[tokio::test]
#[ignore = "requires moto"]
async fn source_is_unavailable_until_its_queue_is_subscribed() {
    let account = Account::start(Kind::Topic).await;
    let mut source = account.new_source();
    for expected in ["`GetQueueUrl` failed", "is not subscribed"] {
        let result = source.connect(&consumer("first")).await;
        let Err(SourceError::Unavailable { source: cause, .. }) = &result else { panic!("{result:?}") };
        let message = cause.to_string();
        assert!(message.contains(expected) && message.contains(&account.queue_arn(GROUP)), "{message}");
        account.create_queue(GROUP).await;
    }
    account.subscribe(GROUP).await;
    source.connect(&consumer("first")).await.unwrap();

    for group in ["billing.v2".to_owned(), "x".repeat(70)] {
        let result = account.new_source().group(group).connect(&consumer("first")).await;
        assert!(matches!(result, Err(SourceError::Fatal { .. })), "{result:?}");
    }
}

/// SNS would discard the events. A service does not publish until its sources have connected.
#[tokio::test]
#[ignore = "requires moto"]
async fn source_is_unavailable_until_its_queue_admits_sns() {
    let account = Account::emulated(Kind::Topic).await;
    account.subscribe(GROUP).await;
    let allow = |principal: &str| {
        let statement = json!({ "Effect": "Allow", "Principal": { "AWS": principal }, "Action": "SQS:*" });
        json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string()
    };
    let mut source = account.new_source();
    for (policy, is_admitted) in
        [(String::new(), false), (allow("arn:aws:iam::123456789012:root"), false), (allow("*"), true)]
    {
        let request = account.queues.set_queue_attributes().queue_url(account.queue_url(GROUP).await);
        Box::pin(request.attributes(QueueAttributeName::Policy, policy).send()).await.unwrap();
        let result = source.connect(&consumer("first")).await;
        if is_admitted {
            result.unwrap();
        } else {
            let Err(SourceError::Unavailable { source: cause, .. }) = &result else { panic!("{result:?}") };
            assert!(cause.to_string().contains("access policy"), "{cause}");
        }
    }
}

#[tokio::test]
#[ignore = "requires moto"]
async fn lag_counts_unacknowledged_messages() {
    let account = Account::emulated(Kind::Queue).await;
    let publisher = account.new_publisher();
    for id in 0..12 {
        publisher.publish(&envelope(&id.to_string(), "")).await.unwrap();
    }
    let mut source = account.new_source();
    source.connect(&consumer("first")).await.unwrap();
    let incoming = source.next().await.unwrap().unwrap();
    assert_eq!(source.lag().unwrap().await.unwrap().events, 12);
    incoming.acknowledge().await.unwrap();
    until("the message is deleted", async || source.lag().unwrap().await.unwrap().events == 11).await;
}

#[tokio::test]
#[ignore = "requires moto"]
async fn notifications_are_unwrapped_and_other_messages_are_unreadable() {
    let account = Account::start(Kind::Topic).await;
    account.subscribe_with(GROUP, "RawMessageDelivery", "false").await;
    let mut source = account.new_source();
    source.connect(&consumer("first")).await.unwrap();
    let event = envelope("1", "\"quoted\" \u{ffff}");
    account.new_publisher().publish(&event).await.unwrap();
    let incoming = source.next().await.unwrap().unwrap();
    assert_eq!(incoming.envelope(), &event);
    incoming.acknowledge().await.unwrap();

    let request = account.queues.send_message().queue_url(account.queue_url(GROUP).await).message_body("hello");
    Box::pin(request.message_group_id("other").message_deduplication_id("other").send()).await.unwrap();
    assert_eq!(source.next().await.unwrap().unwrap().envelope().event_type, UNREADABLE_EVENT);
}

#[tokio::test]
#[ignore = "requires moto"]
async fn trace_context_is_written_and_read_as_message_attributes() {
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    for kind in KINDS {
        let account = Account::start(kind).await;
        account.subscribe(GROUP).await;
        let mut event = envelope("1", "");
        event.context.headers.insert("traceparent".into(), parent.into());
        account.new_publisher().publish(&event).await.unwrap();
        let url = account.queue_url(GROUP).await;
        let request = account.queues.receive_message().queue_url(&url).message_attribute_names("All");
        let sent = Box::pin(request.wait_time_seconds(5).send()).await.unwrap().messages.unwrap().remove(0);
        assert_eq!(sent.message_attributes().unwrap()["traceparent"].string_value(), Some(parent));

        let body = json!({ "specversion": "1.0", "id": "1", "source": "/bank", "type": "paid" }).to_string();
        let request = account.queues.send_message().queue_url(url).message_body(body);
        let request = request.set_message_attributes(sent.message_attributes);
        Box::pin(request.message_group_id("other").message_deduplication_id("other").send()).await.unwrap();
        let mut source = account.new_source();
        source.connect(&consumer("first")).await.unwrap();
        let incoming = source.next().await.unwrap().unwrap();
        assert!(incoming.envelope().context.is_foreign());
        assert_eq!(incoming.envelope().context.headers["traceparent"], parent);
    }
}
