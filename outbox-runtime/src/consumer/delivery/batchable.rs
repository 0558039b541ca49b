//! Chooses the events that may join a batch.
//!
//! Some events need a decision of their own, for example whether to park them or to run their effects first. A batch
//! makes no such decision. It therefore ends an aggregate's events before the first [`SpecialCase`] that it does not
//! support, and leaves the rest to single deliveries.

use std::{collections::HashSet, sync::Arc};

use uuid::Uuid;

use super::processor::{Processor, SpecialCase};
use crate::{
    db::{StoreError, Tx},
    event::Envelope,
    store::inbox::registry::Entry,
};

/// Returns the leading events whose special cases a batch supports, and adds the ones without a handler to
/// `unhandled`. Reads `entry` when it is first needed.
pub(super) async fn batchable_prefix(
    processor: &Processor,
    tx: &Tx,
    events: &[Arc<Envelope>],
    entry: &mut Option<Entry>,
    unhandled: &mut HashSet<Uuid>,
) -> Result<Vec<Arc<Envelope>>, StoreError> {
    let mut prefix = Vec::with_capacity(events.len());
    for event in events {
        for case in processor.special_cases(event) {
            match case {
                SpecialCase::UnknownType => {
                    if entry.is_none() {
                        *entry = Some(processor.instance().store.registry.get(tx).await?);
                    }
                    if entry.as_ref().is_some_and(|Entry { record, now, .. }| {
                        record.needs_handler(&event.event_type) || !record.wait_at(event).is_over(*now)
                    }) {
                        return Ok(prefix);
                    }
                }
                SpecialCase::Unhandled => {
                    unhandled.insert(event.context.event_id);
                }
                _ => return Ok(prefix),
            }
        }
        prefix.push(Arc::clone(event));
    }
    Ok(prefix)
}
