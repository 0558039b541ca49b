//! One line per aggregate: two deliveries of the same aggregate are never in work at once, unless they share a transaction.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use super::{batch::Lot, settled::Settled, status::Counter};
use crate::{
    event::RawEvent,
    telemetry::chain,
    transport::{Acknowledge, Incoming},
};

/// Which aggregate: type and id.
pub(super) type Key = (String, String);

/// Something to do for one aggregate.
pub(super) enum Work {
    /// A delivery from the source.
    Delivery(Parcel),
    /// A parked event's time has come.
    Due(Key),
}

/// A delivery, and how to acknowledge it and the copies of it that came meanwhile.
pub(super) struct Parcel {
    pub(super) event: Arc<RawEvent>,
    acknowledger: Box<dyn Acknowledge>,
    copies: Vec<Box<dyn Acknowledge>>,
    /// It has given trouble in a batch, or its aggregate has.
    is_alone: bool,
}

impl Parcel {
    pub(super) fn alone(self) -> Self {
        Self { is_alone: true, ..self }
    }

    /// Once it is settled.
    pub(super) async fn acknowledge(self, counter: &Counter) {
        acknowledge(self.acknowledger).await;
        for copy in self.copies {
            counter.count(&Settled::Duplicate { more: false });
            acknowledge(copy).await;
        }
    }
}

async fn acknowledge(acknowledger: Box<dyn Acknowledge>) {
    if let Err(error) = acknowledger.acknowledge().await {
        // It is delivered again and found to be a duplicate.
        let cause = chain(&error);
        tracing::warn!(cause, "a settled delivery could not be acknowledged");
        drop(cause);
    }
}

/// What is started at once.
pub(super) enum Started {
    One(Key, Work),
    Together(Vec<Lot>),
}

/// Work that has not started, and the aggregates that have work started.
#[derive(Default)]
pub(super) struct Lines {
    /// Aggregates with work that is ready or started, and what waits behind it.
    busy: HashMap<Key, VecDeque<Work>>,
    ready: VecDeque<(Key, Work)>,
    waiting: usize,
}

impl Lines {
    pub(super) fn is_busy(&self, key: &Key) -> bool {
        self.busy.contains_key(key)
    }

    /// Not started yet.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Something may start.
    pub(super) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// A copy of a delivery that waits in line joins it: a broker may send an event again and again, for as long as
    /// its aggregate waits. So copies are not counted, and cost an acknowledgement each; dropped, they would come again at once.
    pub(super) fn deliver(&mut self, incoming: Incoming) {
        let Incoming { envelope, acknowledger } = incoming;
        let context = &envelope.context;
        let key = (context.aggregate_type.clone(), context.aggregate_id.clone());
        let line = self.busy.get_mut(&key);
        let twin = line.into_iter().flatten().find_map(|work| match work {
            Work::Delivery(first) if first.event.context.event_id == context.event_id => Some(&mut first.copies),
            _ => None,
        });
        if let Some(copies) = twin {
            copies.push(acknowledger);
            return;
        }
        let event = Arc::new(envelope.into_raw());
        self.arrive(key, Work::Delivery(Parcel { event, acknowledger, copies: Vec::new(), is_alone: false }));
    }

    pub(super) fn arrive(&mut self, key: Key, work: Work) {
        self.waiting += 1;
        if let Some(behind) = self.busy.get_mut(&key) {
            behind.push_back(work);
        } else {
            self.busy.insert(key.clone(), VecDeque::new());
            self.ready.push_back((key, work));
        }
    }

    /// The time of a parked event has come. It goes before whatever else waits in its line: a busy aggregate would never have its
    /// retry.
    pub(super) fn due(&mut self, key: Key) {
        match self.busy.get_mut(&key) {
            Some(behind) if behind.iter().any(|work| matches!(work, Work::Due(_))) => {}
            Some(behind) => {
                self.waiting += 1;
                behind.push_front(Work::Due(key));
            }
            None => self.arrive(key.clone(), Work::Due(key)),
        }
    }

    /// An aggregate in work has more parked events than it may take up in a row: the next come after its deliveries, also if a look has
    /// put them before these meanwhile.
    pub(super) fn due_later(&mut self, key: Key) {
        if let Some(behind) = self.busy.get_mut(&key) {
            let before = behind.len();
            behind.retain(|work| !matches!(work, Work::Due(_)));
            self.waiting = self.waiting.saturating_sub(before - behind.len());
        }
        self.arrive(key.clone(), Work::Due(key));
    }

    /// The next work whose aggregate has none started, or as many deliveries as may share a transaction.
    pub(super) fn start(&mut self, most: usize) -> Option<Started> {
        let mut lots: Vec<Lot> = Vec::new();
        let mut room = most;
        while most > 1 && room > 0 && self.ready.front().is_some_and(|(_, work)| is_sociable(work)) {
            let Some((key, Work::Delivery(first))) = self.ready.pop_front() else { break };
            let mut parcels = vec![first];
            if let Some(behind) = self.busy.get_mut(&key) {
                while parcels.len() < room && behind.front().is_some_and(is_sociable) {
                    let Some(Work::Delivery(next)) = behind.pop_front() else { break };
                    parcels.push(next);
                }
            }
            room = room.saturating_sub(parcels.len());
            lots.push((key, parcels));
        }
        self.waiting = self.waiting.saturating_sub(most - room);
        if room + 1 == most
            && let Some((key, mut parcels)) = lots.pop()
        {
            // One costs less by itself.
            return parcels.pop().map(|parcel| Started::One(key, Work::Delivery(parcel)));
        }
        if !lots.is_empty() {
            return Some(Started::Together(lots));
        }
        let (key, work) = self.ready.pop_front()?;
        self.waiting = self.waiting.saturating_sub(1);
        Some(Started::One(key, work))
    }

    /// The aggregate's started work has ended, but for these deliveries.
    pub(super) fn finish(&mut self, (key, rest): Lot) {
        let Some(behind) = self.busy.get_mut(&key) else { return };
        self.waiting += rest.len();
        for parcel in rest.into_iter().rev() {
            behind.push_front(Work::Delivery(parcel));
        }
        match behind.pop_front() {
            Some(work) => self.ready.push_back((key, work)),
            None => {
                self.busy.remove(&key);
            }
        }
    }

    /// Gives back, unacknowledged, whatever has not started.
    pub(super) fn give_back(&mut self) {
        self.ready.clear();
        self.busy.values_mut().for_each(VecDeque::clear);
        self.waiting = 0;
    }
}

/// It may share a transaction.
fn is_sociable(work: &Work) -> bool {
    matches!(work, Work::Delivery(parcel) if !parcel.is_alone)
}
