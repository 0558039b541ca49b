//! Reads a large payload that the feed has omitted.
//!
//! Parsing it can exhaust the memory. In the feed's reader, that would stop every consumer of the process at each
//! start. A job therefore reads the payload after its admission, where [`isolation`](super::isolation) counts a crash.
//!
//! An event without its payload is never passed to a handler or parked. It can only join a batch as an unhandled event.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::json;

use super::{gate::GATE, processor::Processor};
use crate::{
    consumer::base::types::{AttemptError, AttemptInfo, PriorAttempt, WorkItem},
    db::StoreError,
    event::{Envelope, OMITTED_HEADER},
    store::outbox::{history, route::Route},
};

/// Completes the event of `item`, if its payload was omitted. The caller must hold no connection.
pub(crate) async fn load(
    processor: &Processor,
    item: &mut WorkItem,
    prior: &mut PriorAttempt,
) -> Result<(), AttemptError> {
    let (WorkItem::Delivery(event) | WorkItem::Postponed(event)) = item else { return Ok(()) };
    if event.omitted_bytes().is_none() {
        return Ok(());
    }
    let complete = if prior.failed().is_some() && !GATE.is_isolating(event.context.event_id) {
        // The event has even crashed the instance that was to quarantine it.
        unreadable(event, "the process crashed while reading the payload")
    } else if let Some(precaution) = processor.precaution(event) {
        return Err(AttemptError::Suspect(AttemptInfo::new(event, 1), precaution));
    } else {
        read(processor, event).await?
    };
    *event = Arc::new(complete);
    if let PriorAttempt::Failed(failed) = prior {
        failed.info = AttemptInfo::new(event, failed.info.attempt);
    }
    Ok(())
}

fn read<'a>(processor: &'a Processor, event: &'a Envelope) -> BoxFuture<'a, Result<Envelope, StoreError>> {
    Box::pin(async move {
        let ids = [event.context.event_id];
        let row = match processor.instance().feed.get() {
            Some(log) => history::read_ids(log, Route::Feed, &ids, 1).await?.rows.pop(),
            None => None,
        };
        Ok(match row.map(|row| row.event) {
            Some(Ok(mut complete)) => {
                // A replay adds headers to the stored ones.
                complete.context.headers.extend(event.context.headers.clone());
                complete.context.headers.remove(OMITTED_HEADER);
                complete
            }
            Some(Err(error)) => unreadable(event, &error.to_string()),
            None => unreadable(event, "event is missing from the log"),
        })
    })
}

/// Returns a placeholder that is quarantined at the event's place in its sequence.
fn unreadable(event: &Envelope, problem: &str) -> Envelope {
    let details = json!({ "problem": problem, "place": "outbox_events", "event_type": event.event_type });
    let mut context = event.context.clone();
    context.headers.remove(OMITTED_HEADER);
    Envelope { context, ..Envelope::unreadable(event.context.event_id, details, b"") }
}
