//! How much may wait in memory, of what, and so whether it is of use to look for more.

use std::sync::Arc;

use hashbrown::HashSet;
use tokio::time::Instant;

use super::{
    engine::Engine,
    pass::{Blocked, Passes},
    queue::{Key, Line, Queue},
};
use crate::{event::Envelope, store::outbox::lanes::Lease, transport::Publisher};

/// Aggregates in memory for a broker that is away: one to try it with, and some more.
const KEPT_FOR_PAUSED: usize = 64;

/// And these, of names that were not refused: where one topic is missing, all else that waits may be for that.
const KEPT_FOR_OTHERS: usize = 4;

/// However many routes there are, one that is closed may keep so many.
const FEWEST_KEPT: usize = 128;

/// Reads that go past what the broker does not take, after each event that it was tried with. In a long outage that is about one a
/// second.
pub(super) const READS_PAST: u32 = 32;

/// What decides whether a row is taken.
pub(super) struct Gate<'g> {
    /// Events whose predecessor is pending.
    pub(super) blocked: &'g Blocked,
    pub(super) passes: &'g mut Passes,
    /// Aggregates whose hold is being written.
    pub(super) is_closed: &'g dyn Fn(&Key) -> bool,
    /// `None`: nobody can tell.
    pub(super) route_of: &'g dyn Fn(&Envelope) -> Option<usize>,
    /// Whether the broker was away on this route for the last that was tried of the aggregate's name.
    pub(super) was_refused: &'g dyn Fn(usize, &Key) -> bool,
    pub(super) rooms: &'g mut Rooms,
    pub(super) now: Instant,
}

/// How much more may wait in memory, by route.
#[derive(Debug)]
pub(super) struct Rooms {
    all: Vec<Room>,
    /// Names of aggregates whose head is in memory, by route where it is closed. Each has one to try the route with, whatever was
    /// refused before.
    names: Vec<HashSet<Arc<str>>>,
}

#[derive(Clone, Copy, Debug)]
enum Room {
    /// All that is read.
    Open,
    /// The only route is closed: so many events of names that were refused, and all others.
    Events(usize),
    /// One of several is closed: so many aggregates, each with its next event, the last of them of other names than those that were
    /// refused.
    Heads(usize),
}

impl Rooms {
    /// What stands behind an event for this route is left in the table.
    pub(super) fn are_for_heads(&self, route: usize) -> bool {
        matches!(self.all.get(route), Some(Room::Heads(_)))
    }

    /// Takes a place for an event whose name was refused or not, and that is the head of its line or not. `false`: there is none.
    pub(super) fn take(&mut self, route: usize, name: &Arc<str>, (was_refused, is_head): (bool, bool)) -> bool {
        let (Some(room), Some(names)) = (self.all.get_mut(route), self.names.get_mut(route)) else { return true };
        let was_refused = was_refused && names.contains(name);
        let has = match room {
            Room::Open => return true,
            Room::Events(_) if !was_refused => true,
            Room::Heads(_) if !is_head => false,
            Room::Events(left) => takes_one(left, 0),
            Room::Heads(left) => takes_one(left, if was_refused { KEPT_FOR_OTHERS } else { 0 }),
        };
        if has && is_head && !names.contains(name) {
            names.insert(Arc::clone(name));
        }
        has
    }
}

/// Of what is left, unless that is the least.
fn takes_one(left: &mut usize, least: usize) -> bool {
    let has = *left > least;
    *left -= usize::from(has);
    has
}

impl Queue {
    /// Waiting lines whose head takes this route, and their lanes.
    pub(super) fn lanes_waiting_for(&self, route: usize) -> HashSet<i16> {
        self.heads().filter(|(_, head)| *head == route).map(|(key, _)| key.lane).collect()
    }

    /// Lines whose head waits in memory for this route.
    fn waiting_for(&self, route: usize) -> usize {
        self.heads().filter(|(_, head)| *head == route).count()
    }

    /// Something waits behind a head that takes this route.
    fn keeps_back(&self, route: usize) -> bool {
        let is_head = |line: &Line| line.waiting.front().is_some_and(|head| head.route == route);
        self.lines.values().any(|line| line.waiting.len() > 1 && is_head(line))
    }

    /// Lines that wait, and the routes of their heads.
    fn heads(&self) -> impl Iterator<Item = (&Key, usize)> {
        self.lines.iter().filter_map(|(key, line)| Some((key, line.waiting.front()?.route)))
    }
}

impl<P: Publisher> Engine<P> {
    /// How many aggregates may wait in memory for a paused route. Those that were tried in vain do not count, so that one that
    /// the broker takes is found behind them.
    fn kept(&self, route: usize) -> usize {
        (KEPT_FOR_PAUSED.min(self.settings.batch / 8 + 1) + self.routes.refused(route)).min(self.most_kept())
    }

    /// All that are closed together keep about half a batch, so that there is room for the others.
    fn most_kept(&self) -> usize {
        let (batch, routes) = (self.settings.batch, self.routes.len());
        if routes > 1 { (batch / (2 * routes) + 1).max(FEWEST_KEPT.min(batch / 4 + 1)) } else { batch }
    }

    /// What waits for a broker that is away must not fill the memory that others need.
    pub(super) fn rooms(&self) -> Rooms {
        let routes = &self.routes;
        let room = |route: usize| {
            if !routes.is_paused(route) {
                Room::Open
            } else if routes.len() == 1 {
                Room::Events(self.settings.batch.saturating_sub(self.queue.known_len()))
            } else {
                Room::Heads((self.kept(route) + KEPT_FOR_OTHERS).saturating_sub(self.queue.waiting_for(route)))
            }
        };
        let all: Vec<Room> = (0..routes.len()).map(room).collect();
        let mut names = vec![HashSet::new(); all.len()];
        if routes.paused() > 0 {
            for (key, route) in self.queue.heads().filter(|(_, route)| routes.is_paused(*route)) {
                names.get_mut(route).map(|names: &mut HashSet<Arc<str>>| names.insert(Arc::clone(&key.name)));
            }
        }
        Rooms { all, names }
    }

    /// The broker did not take an event on this route: whether what waits for it fills the memory that others need. `is_news`: the
    /// pause begins with this event, since the route `was_open`, or goes on since it was tried with it.
    pub(super) fn is_in_the_way(&self, route: usize, is_news: bool, was_open: bool) -> bool {
        let known = self.queue.known_len();
        if self.routes.len() == 1 {
            // A short outage costs no second read, and a long one no more than one for each name.
            let is_other = |(key, _): (&Key, usize)| !self.routes.has_refused(route, key);
            return is_news && !was_open && known > self.enough() && !self.queue.heads().any(is_other);
        }
        // Behind a few of its heads there may be many events for the others.
        let is_full = known > self.settings.batch / 2 && self.queue.keeps_back(route);
        was_open || is_full || self.queue.waiting_for(route) > self.kept(route) + KEPT_FOR_OTHERS
    }

    /// With more events than these to be sent, nothing is read.
    fn enough(&self) -> usize {
        let (batch, routes) = (self.settings.batch, &self.routes);
        let closed = if routes.len() > 1 { routes.paused() * (self.most_kept() + KEPT_FOR_OTHERS) } else { 0 };
        // A read brings the same number from each lane, which may be that much more than a batch. The next is made while these
        // are on their way.
        batch + self.held.len().min(batch / 8) + closed
    }

    /// There is room, and what is found can be sent, or is needed to try a broker with that is away.
    fn has_use_for_more(&self) -> bool {
        let (known, is_any_open) = (self.queue.known_len(), self.routes.paused() < self.routes.len());
        let kept: usize = (0..self.routes.len()).map(|route| self.kept(route)).sum();
        // Of what the broker has taken only the ids are left.
        let unsent = known.saturating_sub(self.marks.len().min(self.settings.batch * 2));
        self.stopping.is_none()
            && unsent <= self.enough()
            // What is known may all be of one kind, and be what the broker does not take.
            && (is_any_open || known < kept || self.reads_past > 0)
    }

    pub(super) fn may_read(&self) -> bool {
        self.reading.is_none() && !self.held.is_empty() && self.has_use_for_more()
    }

    /// For heads of holds. It takes turns with the leases, so that a relay works on few connections.
    pub(super) fn may_look(&self) -> bool {
        self.leasing.is_none() && self.has_use_for_more() && self.held.values().any(|held| !held.draining)
    }

    /// Lanes whose events may be sent.
    pub(super) fn sendable(&self) -> Vec<Lease> {
        let held = self.held.iter().filter(|(_, held)| !held.draining);
        held.map(|(lane, held)| Lease { lane: *lane, fence: held.fence }).collect()
    }
}
