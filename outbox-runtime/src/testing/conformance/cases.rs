//! The implementation of each conformance case.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    broker::Broker,
    session::{STEP_TIMEOUT, Session},
};
use crate::{
    event::{BoxError, Envelope, Headers},
    transport::{PublishError, Publisher, Source as _},
};

/// Maximum time that the slow consumer leaves a delivery unacknowledged.
const SLOW_HANDLER_DELAY: Duration = Duration::from_secs(5);

pub(super) enum Outcome {
    Passed,
    /// Contains the reason.
    Skipped(&'static str),
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), BoxError> {
    if condition { Ok(()) } else { Err(message().into()) }
}

/// Publishes `count` events per aggregate, starting at sequence `after + 1`. Aggregates are published concurrently.
async fn publish<B: Broker>(
    session: &Session<'_, B>,
    aggregates: &[String],
    after: i64,
    count: i64,
) -> Result<Vec<Envelope>, BoxError> {
    let per_aggregate = aggregates.iter().map(async |aggregate| {
        let mut published = Vec::new();
        for sequence in after + 1..=after + count {
            let event = session.event(aggregate, sequence);
            session.publish(&event).await?;
            published.push(event);
        }
        Ok::<_, BoxError>(published)
    });
    Ok(try_join_all(per_aggregate).await?.into_iter().flatten().collect())
}

fn aggregate_ids(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("{index}-{}", uuid::Uuid::now_v7())).collect()
}

fn by_id(events: Vec<Envelope>) -> BTreeMap<uuid::Uuid, Envelope> {
    events.into_iter().map(|event| (event.context.event_id, event)).collect()
}

pub(super) async fn order<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let aggregates = aggregate_ids(12);
    // The subscription checks the order as events arrive.
    let mut subscription = session.subscribe().await?;
    let (published, received) = tokio::join!(publish(&session, &aggregates, 0, 25), subscription.receive(12 * 25));
    ensure(by_id(published?) == by_id(received?), || "received events differ from published events".into())?;
    subscription.close().await;
    Ok(())
}

pub(super) async fn acknowledgement<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let aggregates = aggregate_ids(4);
    let mut subscription = session.subscribe().await?;
    let (published, received) = tokio::join!(publish(&session, &aggregates, 0, 5), subscription.receive(7));
    let mut expected = by_id(published?);
    let received = received?;
    // Receive one more event and never acknowledge it.
    let unacked = subscription.next().await?;
    subscription.close().await;
    drop(unacked);
    let mut subscription = session.subscribe().await?;
    for event in &received {
        expected.remove(&event.context.event_id);
    }
    subscription.receive_all(expected).await?;
    subscription.close().await;
    // A broker may persist acknowledgements with a delay, but must eventually stop redelivering all 20 events.
    let deadline = Instant::now() + STEP_TIMEOUT;
    for index in 1.. {
        let mut subscription = session.subscribe().await?;
        let sentinel = session.event("last", index);
        let (published, redelivered) = tokio::join!(session.publish(&sentinel), subscription.drain_until(&sentinel));
        published?;
        let redelivered = redelivered?;
        subscription.close().await;
        if redelivered < 20 {
            break;
        }
        ensure(Instant::now() < deadline, || "all acknowledged events were redelivered".into())?;
    }
    Ok(())
}

pub(super) async fn reconnect<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    // This source outlives its subscriptions, so only `disconnect` can release its events.
    let first = session.source().await?;
    session.connect(&first).await?;
    let mut subscription = session.read(Arc::clone(&first)).await?;
    for is_handover in [false, true] {
        let published = publish(&session, &aggregate_ids(8), 0, 3).await?;
        let unacked = subscription.next().await?;
        subscription.close().await;
        drop(unacked);
        let disconnected = timeout(STEP_TIMEOUT, first.lock().await.disconnect()).await;
        ensure(disconnected.is_ok(), || format!("the source did not disconnect within {STEP_TIMEOUT:?}"))?;
        let successor = if is_handover { session.source().await? } else { Arc::clone(&first) };
        subscription = session.read(successor).await?;
        subscription.receive_all(by_id(published)).await?;
    }
    subscription.close().await;
    Ok(())
}

pub(super) async fn duplicate<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let mut subscription = session.subscribe().await?;
    let first = session.event("1", 1);
    let second = session.event("1", 2);
    let publishing = async {
        for event in [&first, &first, &second, &first, &second] {
            session.publish(event).await?;
        }
        Ok::<_, BoxError>(())
    };
    // The subscription drops duplicates after checking that they equal the original.
    let (published, received) = tokio::join!(publishing, subscription.receive(2));
    published?;
    ensure(received? == [first, second], || "received events differ from published events after a duplicate".into())?;
    subscription.close().await;
    Ok(())
}

pub(super) async fn text<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let id = "Ωmega/~1 \"42\" 100% 🦀";
    let payloads = [json!({ "a": ["ä\n\u{1}", 0.1, i64::MAX], "ключ": null }), Value::Null, json!(""), json!([])];
    let mut expected = Vec::new();
    for (payload, sequence) in payloads.into_iter().zip(1..) {
        let mut event = session.event(id, sequence);
        event.payload = payload;
        let headers = [
            ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
            ("X-Über", "zwei\r\nZeilen: \"ja\" 100%"),
            ("empty", ""),
        ];
        event.context.headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        expected.push(event);
    }
    round_trip(&session, expected).await
}

pub(super) async fn headers<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let names = ["tenant", "Tenant", "7", "a.b", "a_b", "a-b", "ce-id", "ce_type", "content-type", "Nats-Msg-Id", "CC"];
    let values = ["", " ", "\t padded ", "a\r\nce-id: 1", "%41+%", "\"a\", \\u0041", "null", "007", "Ω🦀\u{1}\u{7f}"];
    let mut sets: Vec<Headers> = vec![
        names.map(|name| (name.to_owned(), name.to_owned())).into(),
        // The most headers with the longest names, and the longest values with the longest escape sequences.
        (0..32).map(|index| (format!("{index:064}"), "x".repeat(64))).collect(),
        [("a", 1024), ("B", 1024), ("C", 1024), ("D", 1020)]
            .map(|(name, bytes)| (name.to_owned(), "\u{1}".repeat(bytes)))
            .into(),
    ];
    for value in values {
        // CloudEvents encodes the first name as an attribute, and the second as JSON.
        sets.push(["actor", "X-Actor"].map(|name| (name.to_owned(), value.to_owned())).into());
    }
    let mut expected = Vec::new();
    for (headers, sequence) in sets.into_iter().zip(1..) {
        let mut event = session.event("1", sequence);
        event.context.headers = headers;
        expected.push(event);
    }
    round_trip(&session, expected).await
}

/// Publishes the events of one aggregate and checks that they arrive unchanged.
async fn round_trip<B: Broker>(session: &Session<'_, B>, expected: Vec<Envelope>) -> Result<(), BoxError> {
    let mut subscription = session.subscribe().await?;
    let publishing = async {
        for event in &expected {
            session.publish(event).await?;
        }
        Ok::<_, BoxError>(())
    };
    let (published, received) = tokio::join!(publishing, subscription.receive(expected.len()));
    published?;
    let received = received?;
    ensure(received == expected, || format!("published {expected:?}, but received {received:?}"))?;
    subscription.close().await;
    Ok(())
}

pub(super) async fn too_large<B: Broker>(broker: &B) -> Result<Outcome, BoxError> {
    let Some(bytes) = broker.oversized_payload_bytes() else {
        return Ok(Outcome::Skipped("`Broker::oversized_payload_bytes` returns `None`"));
    };
    let session = Session::new(broker).await?;
    let mut subscription = session.subscribe().await?;
    let mut large = session.event("large", 1);
    large.payload = json!("x".repeat(bytes));
    let publishing = async {
        session.publish(&session.event("small", 1)).await?;
        // The broker may close the connection first. `publish` retries until it gets a definite result.
        let result = session.publish(&large).await;
        let error = result.as_ref().err().and_then(|error| error.downcast_ref::<PublishError>());
        let is_rejected = matches!(error, Some(PublishError::Rejected { retryable: false, .. }));
        ensure(is_rejected, || {
            format!("expected a permanent rejection for an event of {bytes} bytes, got {result:?}")
        })?;
        session.publish(&session.event("small", 2)).await
    };
    let (published, received) = tokio::join!(publishing, subscription.receive(2));
    published?;
    received?;
    subscription.close().await;
    Ok(Outcome::Passed)
}

pub(super) async fn outage<B: Broker>(broker: &B) -> Result<Outcome, BoxError> {
    let session = Session::new(broker).await?;
    let aggregates = aggregate_ids(6);
    let mut subscription = session.subscribe().await?;
    let (published, received) = tokio::join!(publish(&session, &aggregates, 0, 3), subscription.receive(18));
    let mut published = published?;
    let mut received = received?;
    if !broker.interrupt().await? {
        subscription.close().await;
        return Ok(Outcome::Skipped("`Broker::interrupt` returns `false`"));
    }
    let limit =
        session.publisher().destination().client_timeout.unwrap_or(Duration::from_secs(10)) + Duration::from_secs(5);
    let lost = session.event("lost", 1);
    let started_at = Instant::now();
    let result = timeout(limit, session.publisher().publish(&lost)).await;
    let is_unavailable = matches!(result, Ok(Err(PublishError::Unavailable { .. })));
    ensure(is_unavailable, || {
        format!("expected `Unavailable` during an outage, got {result:?} after {:?}", started_at.elapsed())
    })?;
    let (restored, more, next) = tokio::join!(broker.restore(), publish(&session, &aggregates, 3, 3), async {
        // The broker may have accepted the event even though publishing it failed.
        let mut next = Vec::new();
        while next.len() < 18 {
            let incoming = subscription.next().await?;
            if incoming.envelope().context.event_id != lost.context.event_id {
                next.push(incoming.envelope().clone());
            }
            incoming.acknowledge().await?;
        }
        Ok::<_, BoxError>(next)
    });
    restored?;
    published.extend(more?);
    received.extend(next?);
    ensure(by_id(published) == by_id(received), || "received events differ from published events".into())?;
    subscription.close().await;

    // Published events must survive an outage even if no consumer has read them yet.
    let unread = publish(&session, &aggregates, 6, 3).await?;
    broker.interrupt().await?;
    broker.restore().await?;
    let mut subscription = session.subscribe().await?;
    subscription.receive_all(by_id(unread)).await?;
    subscription.close().await;
    Ok(Outcome::Passed)
}

pub(super) async fn slow_consumer<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let aggregates = aggregate_ids(40);
    let mut subscription = session.subscribe().await?;
    let first = session.event("first", 1);
    let (published, unacked) = tokio::join!(session.publish(&first), subscription.next());
    published?;
    let unacked = unacked?;
    // Publish more events than a source prefetches while one delivery is unacknowledged.
    let mut publishing = pin!(publish(&session, &aggregates, 0, 25));
    // Some brokers acknowledge a publish only after the event has been consumed.
    let (published, received) = if let Ok(published) = timeout(SLOW_HANDLER_DELAY, publishing.as_mut()).await {
        unacked.acknowledge().await?;
        (published?, subscription.receive(1_000).await?)
    } else {
        unacked.acknowledge().await?;
        let (published, received) = tokio::join!(publishing, subscription.receive(1_000));
        (published?, received?)
    };
    ensure(by_id(published) == by_id(received), || "received events differ from published events".into())?;
    subscription.close().await;
    Ok(())
}

pub(super) async fn batch<B: Broker>(broker: &B) -> Result<Outcome, BoxError> {
    let session = Session::new(broker).await?;
    let max_batch_size = session.publisher().max_batch_size();
    if max_batch_size < 2 {
        return Ok(Outcome::Skipped("`Publisher::max_batch_size` is 1"));
    }
    let aggregates = aggregate_ids(4);
    let count = i64::try_from(max_batch_size.min(100)).unwrap_or(100) * 5;
    let mut subscription = session.subscribe().await?;
    let publishing = try_join_all(aggregates.iter().map(async |aggregate| {
        let events: Vec<Envelope> = (1..=count).map(|sequence| session.event(aggregate, sequence)).collect();
        session.publish_batches(&events, max_batch_size.min(100)).await?;
        Ok::<_, BoxError>(events)
    }));
    let interrupting = async { if broker.interrupt().await? { broker.restore().await } else { Ok(()) } };
    let total = aggregates.len() * usize::try_from(count)?;
    let receiving = async {
        let mut received = Vec::new();
        while received.len() < total {
            let incoming = subscription.next().await?;
            received.push(incoming.envelope().clone());
            // This can fail during the outage.
            let _ = incoming.acknowledge().await;
        }
        Ok(received)
    };
    // Fail as soon as an event arrives out of order, since publishing could otherwise block on the stopped consumer.
    let (published, (), received) = tokio::try_join!(publishing, interrupting, receiving)?;
    let published = published.into_iter().flatten().collect();
    ensure(by_id(published) == by_id(received), || "received events differ from published events".into())?;
    subscription.close().await;
    Ok(Outcome::Passed)
}
