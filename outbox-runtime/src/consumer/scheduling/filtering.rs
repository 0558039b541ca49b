//! The I/O for the events of aggregates that a consumer does not read. See [`Unhandled`](super::unhandled::Unhandled).

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::join_all;

use super::{scheduler::UnackedDelivery, unhandled::FILTER_DELAY};
use crate::{
    consumer::{
        base::types::{AttemptInfo, Continuity, Interest, Outcome},
        delivery::processor::Processor,
        history::unlinked,
        instance::{retry::UNRESPONSIVE_AFTER, shared::Instance},
    },
    db::{StoreError, with_timeout},
    event::Envelope,
    store::inbox::{
        record::{Record, Wait},
        registry::Entry,
    },
    telemetry::without_logging,
};

/// Reads the record. If one of `events` has a handler after all, or waits for a newer release, adds its aggregate
/// first. An erasure adds none.
pub(crate) async fn check(processor: &Processor, events: Vec<Arc<Envelope>>) -> Option<Box<Record>> {
    let instance @ Instance { db, store, status, .. } = processor.instance();
    let query = async {
        // A release dates its new types before it commits them. A projection that filtered out an event in between
        // would not notice that it needs a rebuild.
        let entry = if instance.config.is_projection() {
            store.registry.load_settled(db).await
        } else {
            store.registry.load(db).await
        };
        let mut entry = entry?;
        for event in &events {
            if entry.record.wait_at(event) == Wait::Undecided {
                entry = unlinked::set_deadline(instance, event).await?;
            }
        }
        let Entry { record, now, .. } = entry;
        let (mut names, mut awaited) = (BTreeSet::new(), BTreeSet::new());
        for event in events.iter().filter(|event| !record.coverage.is_handled_erasure(event)) {
            if record.coverage.handles(&event.event_type) || processor.interest(event) == Interest::Handled {
                names.insert(event.context.ordering_key().name);
            } else if !record.wait_at(event).is_over(now) {
                awaited.insert(event.context.ordering_key().name);
            }
        }
        if names.iter().chain(&awaited).all(|name| record.coverage.reads(name)) {
            return Ok::<_, StoreError>(record);
        }
        let add = |entry: &mut Entry| {
            if instance.config.has_version_of(&entry.record) {
                for name in &names {
                    entry.record.coverage.add_aggregate(name, entry.now);
                }
                for name in &awaited {
                    entry.record.add_awaited_aggregate(name, entry.now);
                }
            }
        };
        Ok(store.registry.update(db, &add).await?.record)
    };
    match with_timeout(UNRESPONSIVE_AFTER, without_logging(query)).await {
        Ok(record) if instance.config.has_version_of(&record) => Some(Box::new(record)),
        // The turn is about to end, and the version that owns the tables may need these events.
        Ok(_) => {
            let _ = instance.sleep(FILTER_DELAY).await;
            None
        }
        Err(error) => {
            status.record_retry(db, &error, "failed to read the consumer's record; retrying");
            let _ = instance.sleep(FILTER_DELAY).await;
            None
        }
    }
}

pub(crate) async fn acknowledge(instance: &Instance, deliveries: Vec<UnackedDelivery>) {
    for delivery in &deliveries {
        let info = AttemptInfo::new(&delivery.event(), 1);
        instance.status.record(&Outcome::Unhandled { info, more_due: false, continuity: Continuity::Next });
    }
    join_all(deliveries.into_iter().map(|delivery| delivery.acknowledge(&instance.status))).await;
}
