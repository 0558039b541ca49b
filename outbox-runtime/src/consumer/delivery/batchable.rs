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

/// The events that may join a batch.
pub(super) struct Batchable {
    /// The leading events of each group.
    pub(super) prefixes: Vec<Vec<Arc<Envelope>>>,
    /// The IDs of the events that have no handler.
    pub(super) unhandled: HashSet<Uuid>,
}

pub(super) async fn batchable_prefixes(
    processor: &Processor,
    tx: &Tx,
    groups: &[Vec<Arc<Envelope>>],
) -> Result<Batchable, StoreError> {
    let mut prefixes = Vec::with_capacity(groups.len());
    let mut unhandled = HashSet::new();
    // Most batches have no unknown type, so the consumer's record is read only when it is first needed.
    let mut entry: Option<Entry> = None;
    for events in groups {
        let mut prefix = Vec::with_capacity(events.len());
        'events: for event in events {
            for case in processor.special_cases(event) {
                match case {
                    SpecialCase::UnknownType => {
                        if entry.is_none() {
                            entry = Some(processor.instance().store.registry.get(tx).await?);
                        }
                        if entry.as_ref().is_some_and(|Entry { record, now, .. }| {
                            record.needs_handler(&event.event_type) || !record.wait_at(event).is_over(*now)
                        }) {
                            break 'events;
                        }
                    }
                    SpecialCase::Unhandled => {
                        unhandled.insert(event.context.event_id);
                    }
                    _ => break 'events,
                }
            }
            prefix.push(Arc::clone(event));
        }
        prefixes.push(prefix);
    }
    Ok(Batchable { prefixes, unhandled })
}
