//! The cases, one function each.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    Broker,
    session::{PATIENCE, Session},
};
use crate::{
    event::{BoxError, Envelope},
    transport::{PublishError, Publisher},
};

fn claim(holds: bool, what: impl FnOnce() -> String) -> Result<(), BoxError> {
    if holds { Ok(()) } else { Err(what().into()) }
}

/// Publishes `events` numbers after `from` of each aggregate, one after the other, all aggregates side by side.
async fn publish<B: Broker>(
    session: &Session<'_, B>,
    of: &[String],
    from: i64,
    events: i64,
) -> Result<Vec<Envelope>, BoxError> {
    let each = of.iter().map(async |aggregate| {
        let mut published = Vec::new();
        for sequence in from + 1..=from + events {
            let event = session.event(aggregate, sequence);
            session.publish(&event).await?;
            published.push(event);
        }
        Ok::<_, BoxError>(published)
    });
    Ok(try_join_all(each).await?.into_iter().flatten().collect())
}

fn aggregates(count: usize) -> Vec<String> {
    (0..count).map(|nth| format!("{nth}-{}", uuid::Uuid::now_v7())).collect()
}

fn by_id(events: Vec<Envelope>) -> BTreeMap<uuid::Uuid, Envelope> {
    events.into_iter().map(|event| (event.context.event_id, event)).collect()
}

pub(super) async fn order<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let of = aggregates(12);
    // The order itself is checked as they come.
    let mut run = session.run().await?;
    let (published, taken) = tokio::join!(publish(&session, &of, 0, 25), run.take(12 * 25));
    claim(by_id(published?) == by_id(taken?), || "what arrived is not what was published".into())?;
    run.end().await;
    Ok(())
}

pub(super) async fn acknowledgement<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let of = aggregates(4);
    let mut run = session.run().await?;
    let (published, taken) = tokio::join!(publish(&session, &of, 0, 5), run.take(7));
    let (mut wanted, taken) = (by_id(published?), taken?);
    // The next one is in hand, and never acknowledged.
    let in_hand = run.next().await?;
    run.end().await;
    drop(in_hand);
    let mut run = session.run().await?;
    for event in &taken {
        wanted.remove(&event.context.event_id);
    }
    while !wanted.is_empty() {
        let incoming = run.next().await?;
        wanted.remove(&incoming.envelope().context.event_id);
        incoming.acknowledge().await?;
    }
    run.end().await;
    // A broker may be slow to hear of acknowledgements, but not for ever.
    let deadline = Instant::now() + PATIENCE;
    for nth in 1.. {
        let mut run = session.run().await?;
        let last = session.event("last", nth);
        let taking = async {
            let mut came_again = 0;
            while run.next_is_not(&last).await? {
                came_again += 1;
            }
            Ok::<_, BoxError>(came_again)
        };
        let (published, came_again) = tokio::join!(session.publish(&last), taking);
        published?;
        let came_again = came_again?;
        run.end().await;
        if came_again < 20 {
            break;
        }
        claim(Instant::now() < deadline, || "everything that was acknowledged comes again".into())?;
    }
    Ok(())
}

pub(super) async fn duplicate<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let mut run = session.run().await?;
    let (first, second) = (session.event("1", 1), session.event("1", 2));
    let publishing = async {
        for event in [&first, &first, &second, &first, &second] {
            session.publish(event).await?;
        }
        Ok::<_, BoxError>(())
    };
    // Copies are known by their ids; what else they say must be the same, or the order would not hold.
    let (published, taken) = tokio::join!(publishing, run.take(2));
    published?;
    claim(taken? == [first, second], || "a copy differs from its event".into())?;
    run.end().await;
    Ok(())
}

pub(super) async fn text<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let mut run = session.run().await?;
    let id = "Ωmega/~1 \"42\" 100% 🦀";
    let payloads = [json!({ "a": ["ä\n\u{1}", 0.1, i64::MAX], "ключ": null }), Value::Null, json!(""), json!([])];
    let mut wanted = Vec::new();
    for (payload, sequence) in payloads.into_iter().zip(1..) {
        let mut event = session.event(id, sequence);
        event.payload = payload;
        let headers = [
            ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
            ("X-Über", "zwei\r\nZeilen: \"ja\" 100%"),
            ("empty", ""),
        ];
        event.context.headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        wanted.push(event);
    }
    let publishing = async {
        for event in &wanted {
            session.publish(event).await?;
        }
        Ok::<_, BoxError>(())
    };
    let (published, taken) = tokio::join!(publishing, run.take(wanted.len()));
    published?;
    let taken = taken?;
    claim(taken == wanted, || format!("{wanted:?} arrived as {taken:?}"))?;
    run.end().await;
    Ok(())
}

pub(super) async fn too_large<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let Some(bytes) = broker.too_large() else { return Ok(()) };
    let session = Session::new(broker).await?;
    let mut run = session.run().await?;
    let mut large = session.event("large", 1);
    large.payload = json!("x".repeat(bytes));
    let publishing = async {
        session.publish(&session.event("small", 1)).await?;
        // The first answer may be that the connection is gone, with all that was on it; it is not for ever.
        let answer = session.publish(&large).await;
        let refusal = answer.as_ref().err().and_then(|error| error.downcast_ref::<PublishError>());
        let is_rejected = matches!(refusal, Some(PublishError::Rejected { retryable: false, .. }));
        claim(is_rejected, || format!("an event of {bytes} bytes was answered by {answer:?}"))?;
        session.publish(&session.event("small", 2)).await
    };
    let (published, taken) = tokio::join!(publishing, run.take(2));
    published?;
    taken?;
    run.end().await;
    Ok(())
}

pub(super) async fn outage<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let of = aggregates(6);
    let mut run = session.run().await?;
    let (published, taken) = tokio::join!(publish(&session, &of, 0, 3), run.take(18));
    let (mut published, mut taken) = (published?, taken?);
    if !broker.interrupt().await? {
        run.end().await;
        return Ok(());
    }
    let limit = session.publisher.client_timeout().unwrap_or(Duration::from_secs(10)) + Duration::from_secs(5);
    let lost = session.event("lost", 1);
    let began = Instant::now();
    let answer = timeout(limit, session.publisher.publish(&lost)).await;
    let is_unavailable = matches!(answer, Ok(Err(PublishError::Unavailable { .. })));
    claim(is_unavailable, || format!("without a server the answer was {answer:?} after {:?}", began.elapsed()))?;
    let (back, more, next) = tokio::join!(broker.restore(), publish(&session, &of, 3, 3), async {
        // The one without an answer may have been taken all the same.
        let mut next = Vec::new();
        while next.len() < 18 {
            let incoming = run.next().await?;
            if incoming.envelope().context.event_id != lost.context.event_id {
                next.push(incoming.envelope().clone());
            }
            incoming.acknowledge().await?;
        }
        Ok::<_, BoxError>(next)
    });
    back?;
    published.extend(more?);
    taken.extend(next?);
    claim(by_id(published) == by_id(taken), || "what arrived is not what was published".into())?;
    run.end().await;

    // What was acknowledged is kept, also if nobody has read it yet.
    let kept = publish(&session, &of, 6, 3).await?;
    broker.interrupt().await?;
    broker.restore().await?;
    let mut run = session.run().await?;
    let mut missing = by_id(kept);
    while !missing.is_empty() {
        let incoming = run.next().await?;
        missing.remove(&incoming.envelope().context.event_id);
        incoming.acknowledge().await?;
    }
    run.end().await;
    Ok(())
}

pub(super) async fn slow_consumer<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let of = aggregates(40);
    let mut run = session.run().await?;
    let first = session.event("first", 1);
    let (published, in_hand) = tokio::join!(session.publish(&first), run.next());
    published?;
    let in_hand = in_hand?;
    // More than any prefetch, behind one that is still in work.
    let mut publishing = pin!(publish(&session, &of, 0, 25));
    // A broker may answer only when its consumers have taken the event.
    let (published, taken) = if let Ok(published) = timeout(IN_WORK, publishing.as_mut()).await {
        in_hand.acknowledge().await?;
        (published?, run.take(1_000).await?)
    } else {
        in_hand.acknowledge().await?;
        let (published, taken) = tokio::join!(publishing, run.take(1_000));
        (published?, taken?)
    };
    claim(by_id(published) == by_id(taken), || "what arrived is not what was published".into())?;
    run.end().await;
    Ok(())
}

/// How long a slow consumer works at one event.
const IN_WORK: Duration = Duration::from_secs(5);

pub(super) async fn run<B: Broker>(broker: &B) -> Result<(), BoxError> {
    let session = Session::new(broker).await?;
    let most = session.publisher.max_batch_size();
    if most < 2 {
        return Ok(());
    }
    let of = aggregates(4);
    let events = i64::try_from(most.min(100)).unwrap_or(100) * 5;
    let mut run = session.run().await?;
    let publishing = try_join_all(of.iter().map(async |aggregate| {
        let events: Vec<Envelope> = (1..=events).map(|sequence| session.event(aggregate, sequence)).collect();
        session.publish_runs(&events, most.min(100)).await?;
        Ok::<_, BoxError>(events)
    }));
    let disturbing = async { if broker.interrupt().await? { broker.restore().await } else { Ok(()) } };
    let taking = run.take(of.len() * usize::try_from(events)?);
    // What is taken too early ends it: the rest would wait for a consumer that is gone.
    let (published, (), taken) = tokio::try_join!(publishing, disturbing, taking)?;
    let published = published.into_iter().flatten().collect();
    claim(by_id(published) == by_id(taken), || "what arrived is not what was published".into())?;
    run.end().await;
    Ok(())
}
