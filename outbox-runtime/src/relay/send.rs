//! Events on their way to the broker.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::{item::Item, queue::Key, wake};
use crate::{
    event::Envelope,
    fault::{FaultPoint, reach},
    store::outbox::lanes::Lease,
    telemetry::{
        metrics, span,
        span::{Instrument as _, Span},
    },
    transport::{PublishError, Publisher},
};

fn span_of(item: &Item) -> Span {
    let Envelope { context, event_type, .. } = &item.envelope;
    span::publish(context, event_type, 1 + item.head_of_hold.map_or(0, |head| head.attempts))
}

/// The way that an event takes. `None`: the publisher panicked, as it will when the event is sent.
pub(super) fn way_of<P: Publisher>(publisher: &P, envelope: &Envelope) -> Option<usize> {
    catch_unwind(AssertUnwindSafe(|| publisher.route(envelope))).ok()
}

/// How a send ended: so many events from the front were acknowledged.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) key: Key,
    pub(super) lease: Lease,
    pub(super) items: Vec<Item>,
    pub(super) acknowledged: usize,
    pub(super) answer: Result<(), PublishError>,
    pub(super) began: Instant,
}

/// Publishes events of one aggregate. After `limit` the publisher's future is dropped, which its contract allows;
/// what it had acknowledged by then is sent again.
pub(super) async fn send<P: Publisher>(
    publisher: Arc<P>,
    key: Key,
    lease: Lease,
    mut items: Vec<Item>,
    limit: Duration,
) -> Sent {
    let began = Instant::now();
    // Each event is a part of its own trace; what the publisher says belongs to the first.
    let mut others: Vec<Span> = items.iter().map(span_of).collect();
    let span = if others.is_empty() { Span::none() } else { others.swap_remove(0) };
    let outcome = if let Err(error) = reach(FaultPoint::BeforePublish).await {
        (0, Err(PublishError::unavailable(error)))
    } else if let [item] = &mut *items {
        let publishing =
            async { publisher.publish(&item.envelope).await.map_or_else(|error| (0, Err(error)), |()| (1, Ok(()))) };
        in_time(limit, publishing).instrument(span).await
    } else {
        let run: Vec<Envelope> = items.iter().map(|item| item.envelope.clone()).collect();
        in_time(limit, async { publisher.publish_batch(&run).await }).instrument(span).await
    };
    drop(others);
    metrics::took(metrics::PUBLISH_SECONDS, began.elapsed());
    for item in items.iter().take(outcome.0) {
        metrics::took(metrics::PUBLISH_LAG_SECONDS, metrics::since(item.envelope.context.occurred_at));
    }
    let after = if outcome.0 > 0 { reach(FaultPoint::AfterAcknowledgement).await } else { Ok(()) };
    let (acknowledged, answer) = after.map_or_else(|error| (0, Err(PublishError::unavailable(error))), |()| outcome);
    // A publisher that acknowledged some and says nothing of the rest has not taken the rest.
    let answer = match answer {
        Ok(()) if acknowledged < items.len() => {
            Err(PublishError::unavailable("the publisher left events of a run without an answer"))
        }
        answer => answer,
    };
    let acknowledged = acknowledged.min(items.len());
    Sent { key, lease, items, acknowledged, answer, began }
}

pub(crate) type Answer = (usize, Result<(), PublishError>);

/// `publishing` makes the call itself: a publisher may panic before it gives a future.
pub(crate) async fn in_time(limit: Duration, publishing: impl Future<Output = Answer>) -> Answer {
    // A panic is this event's failure, not the end of the relay.
    match wake::within(limit, AssertUnwindSafe(publishing).catch_unwind()).await {
        Some(Ok(answer)) => answer,
        Some(Err(panic)) => (0, Err(panicked(&*panic))),
        None => {
            let text = format!("no acknowledgement within {} ms", limit.as_millis());
            (0, Err(PublishError::unavailable(text)))
        }
    }
}

/// What a publisher said when it panicked.
fn panicked(payload: &(dyn Any + Send)) -> PublishError {
    let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(|s| &**s));
    PublishError::rejected_retryable(format!("the publisher panicked: {}", text.unwrap_or("no message")))
}
