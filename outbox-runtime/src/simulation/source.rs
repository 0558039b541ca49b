//! The source of one turn: the feed, the log of a catch-up, or a broker.

use std::{cell::Cell, sync::Arc};

use super::{
    clock::{now, sleep},
    database::{Acknowledged, PRODUCER},
    process::{Process, SECOND},
};
use crate::{
    consumer::scheduling::state::Origin,
    store::{inbox::record::Record, outbox::segments::Segment},
    transport::{AckFuture, Incoming},
};

/// The broker delivers each unacknowledged event to every instance, which is the worst case of a rebalance.
pub(super) struct Source<'a> {
    process: &'a Process<'a>,
    origin: Origin,
    /// The positions that a catch-up reads.
    history: Vec<i64>,
    /// The next offset in `history` or in the broker's queue.
    next: Cell<usize>,
    acknowledged: Acknowledged,
}

impl<'a> Source<'a> {
    pub(super) fn new(process: &'a Process<'a>, record: &Record, origin: Origin) -> Self {
        let positions = |segment: &Segment| match *segment {
            Segment::Feed { next, end } => next..end,
            Segment::Time(_) => panic!("the simulated log has no times"),
        };
        let history = record.catch_up.unread(PRODUCER).into_iter().flatten().flat_map(positions).collect();
        let acknowledged =
            if origin == Origin::Broker { Arc::clone(&process.world.database.borrow().broker) } else { Arc::default() };
        Self { process, origin, history, next: Cell::new(0), acknowledged }
    }

    pub(super) fn join(&self) {
        if self.origin == Origin::Feed {
            self.process.presence.assignment.join();
        }
    }

    pub(super) fn leave(&self) {
        self.process.presence.assignment.leave();
        self.next.set(0);
    }

    pub(super) fn pop(&self) -> Option<Incoming> {
        let Process { world, buffer, presence, .. } = self.process;
        let db = world.database.borrow();
        let offset = self.first_unacknowledged(self.next.get());
        let index = match self.origin {
            Origin::Feed => return buffer.pop(presence.assignment.id(now())).unwrap(),
            Origin::Logs => *self.history.get(offset)? as usize,
            Origin::Broker => db.broker_start.unwrap() + offset,
        };
        let envelope = Arc::clone(&db.feed.get(index)?.envelope);
        self.next.set(offset + 1);
        let acknowledged = Arc::clone(&self.acknowledged);
        let acknowledge = move || -> AckFuture {
            acknowledged.lock().unwrap().insert(offset);
            Box::pin(async { Ok(()) })
        };
        Some(Incoming { envelope, acknowledger: Box::new(acknowledge), read_at: Some(now()) })
    }

    pub(super) async fn next(&self) -> Incoming {
        loop {
            match self.pop() {
                Some(incoming) => return incoming,
                None if self.origin == Origin::Feed => self.process.buffer.changed.notified().await,
                None => sleep(SECOND / 2).await,
            }
        }
    }

    /// Returns the part of a catch-up that follows its acknowledged events.
    pub(super) fn checkpoint(&self) -> Vec<Segment> {
        let runs = self.history[self.first_unacknowledged(0)..].chunk_by(|left, right| left + 1 == *right);
        runs.map(|run| Segment::Feed { next: run[0], end: run[0] + run.len() as i64 }).collect()
    }

    fn first_unacknowledged(&self, mut offset: usize) -> usize {
        let acknowledged = self.acknowledged.lock().unwrap();
        while acknowledged.contains(&offset) {
            offset += 1;
        }
        offset
    }
}
