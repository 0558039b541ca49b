//! Acknowledged events leave the queue, where the lease stands.

use crate::{
    events::Events,
    flaw::Flaw,
    pair::{Pair, Side},
    promise::Promise,
    state::State,
};

/// A statement that deletes pending rows, whose answer is on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Completion {
    pub(crate) fence: u8,
    pub(crate) events: Pair<Events>,
    /// The lease stood.
    has_marked: bool,
}

impl State {
    /// `mark::flush` and `pending::mark`.
    pub(crate) fn mark(&mut self, me: Side, flaw: Option<Flaw>) {
        let relay = &mut self.relays[me];
        let Some(held) = relay.held else { return };
        let lines = &mut relay.lines;
        let events = Pair(std::mem::take(&mut lines.0.acknowledged), std::mem::take(&mut lines.1.acknowledged));
        let has_marked = self.tables.lane.stands(held.fence) || flaw == Some(Flaw::NoFence);
        relay.marking = Some(Completion { fence: held.fence, events, has_marked });
        if !has_marked {
            return;
        }
        for side in Side::BOTH {
            let rows = &mut self.tables.rows[side];
            let gone = events[side].and(rows.pending);
            let is_unsent = gone.last().is_some_and(|last| last > self.acknowledged[side]);
            let is_old = rows.replaced.take_if(|event| gone.has(*event)).is_some();
            if is_unsent || is_old {
                self.breaks(Promise::Delivery);
            }
        }
        self.tables.delete(events);
    }

    /// `Engine::have_marked`.
    pub(crate) fn hear_mark(&mut self, me: Side, flaw: Option<Flaw>) {
        let relay = &mut self.relays[me];
        let Some(marking) = relay.marking.take() else { return };
        let is_current = relay.is_current(marking.fence);
        for side in Side::BOTH {
            let line = &mut relay.lines[side];
            for event in marking.events[side].iter() {
                if is_current || flaw == Some(Flaw::LateAnswerForgets) {
                    line.forget(event);
                }
                if marking.has_marked && line.heads.remove(event) {
                    line.marked.insert(event);
                    line.is_to_release = true;
                }
            }
        }
        if !marking.has_marked && is_current {
            relay.lose();
        }
    }

    /// It was run, and the relay takes it for a failure: all of it is tried again.
    pub(crate) fn miss_mark(&mut self, me: Side) {
        let relay = &mut self.relays[me];
        let Some(marking) = relay.marking.take().filter(|marking| relay.is_current(marking.fence)) else { return };
        for side in Side::BOTH {
            let line = &mut relay.lines[side];
            line.acknowledged = line.acknowledged.with(marking.events[side]);
        }
    }
}
