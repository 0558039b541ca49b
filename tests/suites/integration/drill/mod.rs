//! Resilience and load tests: frozen and killed processes, clock skew, large backlogs and outages.
//!
//! `tests/run drills` runs them at full scale by setting `OUTBOX_TEST_FULL`.

mod backlog;
mod backlog_stats;
mod clock_skew;
mod duplicate_work;
mod effects;
mod frozen_relay;
mod held_backlog;
mod hold_release;
mod hot_aggregate;
mod killed;
mod late_commits;
mod membership;
mod outage;
mod program;
mod renewal;
mod sqlite;

use std::{collections::HashMap, time::Duration};

use outbox_runtime::{
    Envelope,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::publisher::Recorder;

/// Asserts that each aggregate's sequences start at 1 and have no gaps or duplicates. Returns the number of events per
/// aggregate.
pub fn assert_once_and_in_order(log: &[Envelope]) -> HashMap<String, i64> {
    let mut last: HashMap<String, i64> = HashMap::new();
    for event in log {
        let context = &event.context;
        let last = last.entry(context.aggregate_id.clone()).or_default();
        assert_eq!(context.aggregate_sequence, *last + 1, "{} of {}", event.event_type, context.aggregate_id);
        *last += 1;
    }
    last
}

/// Like [`assert_once_and_in_order`], but allows duplicates that have the same event ID.
pub fn assert_in_order(log: &[Envelope]) -> HashMap<String, i64> {
    let mut last: HashMap<String, i64> = HashMap::new();
    let mut ids = HashMap::new();
    for event in log {
        let context = &event.context;
        let last = last.entry(context.aggregate_id.clone()).or_default();
        assert!(
            context.aggregate_sequence <= *last + 1,
            "{} after {last} of {}",
            context.aggregate_sequence,
            context.aggregate_id
        );
        *last = context.aggregate_sequence.max(*last);
        let id = ids.entry((context.aggregate_id.clone(), context.aggregate_sequence)).or_insert(context.event_id);
        assert_eq!(*id, context.event_id, "a duplicate must keep the original event ID");
    }
    last
}

/// A publisher that waits for the duration returned by `delay` before recording an event.
#[derive(Clone, Debug)]
pub struct SlowPublisher<F> {
    pub recorder: Recorder,
    pub delay: F,
}

impl<F> Publisher for SlowPublisher<F>
where
    F: Fn(&Envelope) -> Option<Duration> + Send + Sync + 'static,
{
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if let Some(time) = (self.delay)(event) {
            tokio::time::sleep(time).await;
        }
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}
