//! Batches, limits and failures of publishing.

use futures_util::{FutureExt as _, future::join_all};
use outbox_brokers::{AwsPublisher, BrokerError};
use outbox_runtime::transport::{ConsumerInfo, PublishError, Publisher as _, Source as _};

use crate::{
    GROUP,
    account::{Account, KINDS, Kind, envelope},
    database::{Db, backlog, purchase},
    until,
};

const QUARANTINED: &str = "outbox_holds WHERE state = 'quarantined'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn lost_reply_is_sent_again_with_the_same_id() {
    for kind in KINDS {
        let account = Account::emulated(kind).await;
        let db = Db::new().await;
        account.subscribe(GROUP).await;
        let id = db.append(&[purchase(1, "")]).await[0].to_string();
        account.set_fault("lose-replies");
        let relay = db.start_relay(&account).await;
        until("the event is sent again", async || account.counters().deduplication_ids.len() > 1).await;
        assert_eq!(account.depth(GROUP).await, (1, 0));
        assert_eq!(db.count("outbox_pending").await, 1);

        // moto forgets an ID when its message is deleted, as AWS does after five minutes.
        let consumer = db.start_consumer(&account).await;
        until("the inbox detects a duplicate", async || consumer.status().borrow().duplicates > 0).await;
        account.set_fault("none");
        until("the event is completed", async || db.count("outbox_pending").await == 0).await;
        until("the queue is empty", async || account.depth(GROUP).await == (0, 0)).await;
        assert!(account.counters().deduplication_ids.iter().all(|sent| *sent == id));
        db.assert_applied(1).await;
        relay.stop().await.unwrap();
        consumer.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn failed_entries_leave_only_their_events_pending() {
    for kind in KINDS {
        let account = Account::emulated(kind).await;
        let db = Db::new().await;
        account.subscribe(GROUP).await;
        account.set_fault("fail-entries");
        let notes = ["", "fail:InternalError", "fail:InvalidParameter", "fail:Throttled", ""];
        let events: Vec<_> = (1..).zip(notes).map(|(customer, note)| purchase(customer, note)).collect();
        db.append(&events).await;
        let relay = db.start_relay(&account).await;
        until("the invalid event is quarantined", async || db.count(QUARANTINED).await == 1).await;
        until("the others are completed", async || db.count("outbox_pending").await == 3).await;
        assert_eq!(account.depth(GROUP).await, (2, 0));

        account.set_fault("none");
        until("the temporary failures are completed", async || db.count("outbox_pending").await == 1).await;
        assert_eq!(account.depth(GROUP).await, (4, 0));
        assert_eq!(relay.status().borrow().rejected, 1);
        relay.stop().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "requires moto"]
async fn batch_has_one_result_and_at_most_one_event_per_aggregate() {
    let account = Account::emulated(Kind::Topic).await;
    account.subscribe(GROUP).await;
    account.set_fault("fail-entries");
    let publisher = account.new_publisher();
    let events = [("1", "fail:InvalidParameter"), ("2", ""), ("3", "fail:InternalError"), ("2", "")];
    let events = events.map(|(id, text)| envelope(id, text));
    let results = join_all(events.iter().map(|event| publisher.publish(event))).await;
    let is_expected = matches!(
        results.as_slice(),
        [Err(PublishError::Rejected { retryable: false, .. }), Ok(()), Err(PublishError::Unavailable { .. }), Ok(())]
    );
    assert!(is_expected, "{results:?}");
    assert_eq!(account.counters().calls_of("PublishBatch"), 2);
}

#[tokio::test]
#[ignore = "requires moto"]
async fn cancelled_publish_is_not_sent() {
    let account = Account::emulated(Kind::Queue).await;
    let publisher = account.new_publisher();
    let [first, second, third] = ["1", "2", "3"].map(|id| envelope(id, ""));
    // The first publish abandons its own batch, and the third abandons that of the second.
    assert!(publisher.publish(&first).now_or_never().is_none());
    let (result, cancelled) =
        tokio::join!(biased; publisher.publish(&second), async { publisher.publish(&third).now_or_never() });
    assert!(result.is_ok() && cancelled.is_none(), "{result:?}");
    assert_eq!(account.counters().deduplication_ids, [second.deduplication_id()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn throttling_and_expired_credentials_are_outages() {
    for kind in KINDS {
        let account = Account::emulated(kind).await;
        let db = Db::new().await;
        account.subscribe(GROUP).await;
        let relay = db.start_relay(&account).await;
        for (fault, code) in [("throttle", "ThrottlingException"), ("expire", "ExpiredToken")] {
            account.set_fault(fault);
            db.append(&backlog(5, 2)).await;
            let is_reported = async || relay.health().reason.is_some_and(|reason| reason.contains(code));
            until("the relay reports the outage", is_reported).await;
            let before = account.counters().total();
            until("the relay has retried", async || account.counters().total() > before + 2).await;
            assert_eq!(db.count("outbox_pending").await, 10);
            assert_eq!(db.count("outbox_holds WHERE attempt_count > 0").await, 0);
            account.set_fault("none");
            until("the events are completed", async || db.count("outbox_pending").await == 0).await;
        }
        assert_eq!(relay.status().borrow().rejected, 0);
        assert_eq!(account.depth(GROUP).await, (20, 0));
        relay.stop().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "requires moto"]
async fn signature_error_omits_the_session_token() {
    for kind in KINDS {
        let account = Account::emulated(kind).await;
        account.set_fault("wrong-key");
        let error = account.new_publisher().publish(&envelope("1", "")).await.unwrap_err();
        for text in [format!("{error:?}"), format!("{:#}", anyhow::Error::new(error))] {
            assert!(text.contains("SignatureDoesNotMatch") && text.contains("injected"), "{text}");
            assert!(!text.contains("secret-token"), "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn oversized_payload_holds_only_its_aggregate() {
    for (kind, limit) in [(Kind::Topic, 256 << 10), (Kind::Queue, 1 << 20)] {
        let account = Account::start(kind).await;
        let db = Db::new().await;
        account.subscribe(GROUP).await;
        let mut events = vec![purchase(1, &"x".repeat(limit)), purchase(1, ""), purchase(2, ""), purchase(2, "")];
        // Each of these is allowed, but no two fit in one request.
        events.extend((3..6).map(|customer| purchase(customer, &"x".repeat(limit * 3 / 4))));
        db.append(&events).await;
        let relay = db.start_relay(&account).await;
        until("the event is quarantined", async || db.count(QUARANTINED).await == 1).await;
        until("the other aggregates are completed", async || db.count("outbox_pending").await == 2).await;
        until("their events have arrived", async || account.depth(GROUP).await == (5, 0)).await;
        assert_eq!(db.count("outbox_holds WHERE state = 'quarantined' AND sequence_id = '1'").await, 1);
        relay.stop().await.unwrap();
    }
}

/// The emulator rejects these characters, such a group ID and this many attributes, as AWS does.
#[tokio::test]
#[ignore = "requires moto"]
async fn noncharacters_long_ids_and_headers_arrive_intact() {
    for kind in KINDS {
        let account = Account::start(kind).await;
        account.subscribe(GROUP).await;
        let mut event = envelope(&"ä".repeat(255), "\u{ffff} \\\u{fffe} \\uffff \u{1} 🦀");
        event.context.headers = (0..11).map(|index| (format!("header{index}"), "\u{ffff}".to_owned())).collect();
        account.new_publisher().publish(&event).await.unwrap();
        let mut source = account.new_source();
        source.connect(&ConsumerInfo::new(GROUP)).await.unwrap();
        assert_eq!(source.next().await.unwrap().unwrap().envelope(), &event);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn topic_without_a_subscription_is_an_outage() {
    let account = Account::start(Kind::Topic).await;
    let db = Db::new().await;
    db.append(&backlog(3, 1)).await;
    let relay = db.start_relay(&account).await;
    let is_reported = async || {
        let health = relay.health();
        !health.ready && health.reason.is_some_and(|reason| reason.contains("has no subscription"))
    };
    until("the relay is not ready", is_reported).await;
    assert_eq!(db.count("outbox_pending").await, 3);
    assert_eq!(relay.status().borrow().published, 0);

    account.subscribe(GROUP).await;
    until("the events have arrived", async || account.depth(GROUP).await == (3, 0)).await;
    until("the relay is ready", async || relay.health().ready).await;
    relay.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "requires moto"]
async fn only_fifo_resources_in_the_configured_region_are_accepted() {
    let account = Account::emulated(Kind::Topic).await;
    for arn in [
        "shop.fifo",
        "arn:aws:sns:us-east-1:123456789012:shop",
        "arn:aws:sqs:eu-west-1:123456789012:shop.fifo",
        "arn:aws:kinesis:us-east-1:123456789012:shop.fifo",
        "arn:aws:sns:us-east-1:123456789012:shop.fifo:subscription",
    ] {
        let result = AwsPublisher::new(&account.config, arn);
        assert!(matches!(result, Err(BrokerError::InvalidConfig { .. })), "{arn}: {result:?}");
    }
}
