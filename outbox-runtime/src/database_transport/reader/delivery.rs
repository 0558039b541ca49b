//! Reads pages of the feed, and passes their events to the buffers of the sources and to the tails.
//!
//! A failed read affects only the sources at its position.

use std::{collections::HashMap, sync::Arc};

use tokio::time::Instant;

use super::state::{RETRY_DELAY, ReaderState, step};
use crate::{
    database_transport::{error::is_permanent, page, subscriber::Subscriber, tail::Tail},
    db::StoreError,
};

/// A consumer reads the payload of a larger event itself, if it needs it.
const MAX_EVENT_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct PageDelivery {
    /// The time and error of the last failed read at each position where a source waits.
    failed_reads: HashMap<i64, (Instant, Arc<StoreError>)>,
}

impl PageDelivery {
    /// Returns the lowest position from `after` onwards at which a source or tail needs events.
    pub(super) fn demand(&self, state: &ReaderState, after: i64) -> Option<i64> {
        let is_due = |at: &i64| {
            (after..state.last.end).contains(at)
                && self.failed_reads.get(at).is_none_or(|(failed_at, _)| failed_at.elapsed() >= RETRY_DELAY)
        };
        let of_tails = state.tails.iter().filter_map(Tail::position);
        state.subscribers.iter().filter_map(Subscriber::demand).chain(of_tails).filter(is_due).min()
    }

    /// Passes a page to the sources that need it, and returns the position reached.
    ///
    /// Returns only permanent errors, and a lost connection at the position of an exclusive source.
    pub(super) async fn read(&mut self, state: &mut ReaderState, start: i64) -> Result<i64, StoreError> {
        state.schedule.record_read(Instant::now());
        // A source that is read without a consumer needs every payload.
        let has_only_consumers = state.subscribers.iter().all(|one| one.consumer.assignment.is_some());
        let max_event_bytes = if has_only_consumers { MAX_EVENT_BYTES } else { usize::MAX };
        let error = match step(Box::pin(page::read(&state.db, &state.last, start, max_event_bytes))).await {
            Ok(Some((entries, end))) => {
                for subscriber in &mut state.subscribers {
                    if subscriber.demand().is_some_and(|position| (start..end).contains(&position)) {
                        subscriber.receive(&entries, end);
                    }
                }
                for tail in &mut state.tails {
                    tail.receive(&entries, start, end);
                }
                return Ok(end);
            }
            Ok(None) => {
                // Other instances have usually read the position while this one was frozen.
                state.rewind(|one| one.position() == Some(start));
                StoreError::RowMissing { table: "outbox_feed" }
            }
            Err(error) if is_permanent(&error) => return Err(error),
            // Another source's page may keep breaking the connection, which must not hold back a projection.
            Err(error) if error.is_connection_lost() && is_needed_in_order(&state.subscribers, start) => {
                return Err(error);
            }
            Err(error) => error,
        };
        for tail in state.tails.iter_mut().filter(|tail| tail.position() == Some(start)) {
            tail.fail(&error);
            state.schedule.polls.poll_now(Instant::now());
        }
        if error.is_connection_lost() {
            state.schedule.polls.poll_now(Instant::now());
        }
        self.failed_reads.insert(start, (Instant::now(), Arc::new(error)));
        Ok(start)
    }

    /// Tells each source whether its read is failing, and its lag if the known end of the feed is current.
    pub(super) fn report(&mut self, state: &ReaderState, is_end_current: bool) {
        self.failed_reads.retain(|at, _| state.subscribers.iter().any(|one| one.position() == Some(*at)));
        for subscriber in &state.subscribers {
            let reached = subscriber.reached.filter(|_| is_end_current);
            subscriber.buffer.set_lag(reached.and_then(|position| (state.last.end - position).try_into().ok()));
            let failure = subscriber.position().and_then(|at| self.failed_reads.get(&at));
            subscriber.buffer.set_outage(failure.map(|(_, error)| error));
        }
    }
}

fn is_needed_in_order(subscribers: &[Subscriber], position: i64) -> bool {
    subscribers.iter().any(|one| one.consumer.is_exclusive && one.position() == Some(position))
}
