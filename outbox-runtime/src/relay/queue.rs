//! What the relay has in memory: one line per aggregate, of which only the head may be in flight.

use std::{collections::VecDeque, sync::Arc};

use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    item::Item,
    ready::Ready,
    refill::{Behind, Ended},
    room::Gate,
    route::Routes,
};
use crate::{
    fault::{Breakage, is_broken},
    store::outbox::pending::PendingRow,
};

/// Which line an event stands in.
///
/// An aggregate that was renamed keeps its lane and its sequence, so its events stay in one line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) lane: i16,
    /// The name that its sequence is counted under.
    pub(super) name: Arc<str>,
    pub(super) aggregate_id: Arc<str>,
}

impl Key {
    pub(super) fn new(lane: i16, name: &str, aggregate_id: &str) -> Self {
        Self { lane, name: name.into(), aggregate_id: aggregate_id.into() }
    }
}

/// What comes next.
#[derive(Debug)]
pub(super) enum Next {
    /// Events of one line and one route, to be sent in this order.
    Send(Key, Vec<Item>),
    /// The head of this line is not to be sent yet.
    Early(Key),
}

#[derive(Debug, Default)]
pub(super) struct Line {
    pub(super) waiting: VecDeque<Item>,
    pub(super) in_flight: bool,
    /// Stands in `Queue::ready`.
    listed: bool,
    /// The broker did not take its head, so nothing else of it is kept in memory.
    is_short: bool,
    pub(super) behind: Behind,
}

#[derive(Debug, Default)]
struct Load {
    /// Events of the lane that reading must pass over: waiting, in flight, or acknowledged and not marked.
    known: usize,
    in_flight: usize,
    /// The last read left rows in the table for want of room in their line.
    is_crowded: bool,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) lines: HashMap<Key, Line>,
    /// Per route.
    ready: Vec<Ready>,
    /// Whose turn it is.
    turn: usize,
    /// Events in one line's run.
    max_batch_size: usize,
    known: HashMap<Uuid, i16>,
    /// Since the last read began, which may bring them again.
    forgotten: HashSet<Uuid>,
    lanes: HashMap<i16, Load>,
    pub(super) longest_line: usize,
    /// Lines that were sent to their end before more could be fetched.
    pub(super) ended: HashMap<Key, Ended>,
}

/// What one read brought.
#[derive(Debug, Default)]
pub(super) struct Admission {
    pub(super) taken: usize,
    /// Rows left in the table for want of room in their line.
    pub(super) passed_over: usize,
    /// Rows that cannot be published: event and problem.
    pub(super) broken: Vec<(Uuid, String)>,
    /// Rows behind the held head of their aggregate.
    pub(super) followers: Vec<(i16, Uuid)>,
}

impl Queue {
    pub(super) fn new(longest_line: usize, routes: usize, max_batch_size: usize) -> Self {
        Self {
            lines: HashMap::new(),
            ready: (0..routes.max(1)).map(|_| Ready::default()).collect(),
            turn: 0,
            max_batch_size: max_batch_size.max(1),
            known: HashMap::new(),
            forgotten: HashSet::new(),
            lanes: HashMap::new(),
            longest_line,
            ended: HashMap::new(),
        }
    }

    /// Takes the rows of one read that may pass the gate. Once a row of an aggregate is not taken, none of its later
    /// ones is.
    pub(super) fn admit(&mut self, rows: Vec<PendingRow>, gate: &mut Gate<'_>) -> Admission {
        let mut admission = Admission::default();
        let mut refused: HashSet<Key> = HashSet::new();
        let mut unsorted: HashSet<Key> = HashSet::new();
        for row in rows {
            let PendingRow { lane, event_id, event, sequence_name, is_held, wait, .. } = row;
            let load = self.lanes.entry(lane).or_default();
            let envelope = match event {
                Ok(envelope) => envelope,
                Err(broken) => {
                    admission.broken.push((event_id, broken.problem));
                    let name = sequence_name.or(broken.aggregate_type);
                    refused.extend(name.zip(broken.aggregate_id).map(|(name, id)| Key::new(lane, &name, &id)));
                    continue;
                }
            };
            if self.known.contains_key(&event_id) || self.forgotten.contains(&event_id) {
                // A pass that restarted may come by again, and what was fetched by number is met by every pass.
                continue;
            }
            let context = &envelope.context;
            let name = sequence_name.as_ref().unwrap_or(&context.aggregate_type);
            let key = Key::new(lane, name, &context.aggregate_id);
            if is_held {
                admission.followers.push((lane, event_id));
                refused.insert(key);
                continue;
            }
            let way = (gate.route_of)(&envelope);
            let (route, is_astray) = (way.unwrap_or(0), way.is_none());
            let line = self.lines.entry(key.clone()).or_default();
            let is_full = line.waiting.len() >= if line.is_short { 1 } else { self.longest_line };
            let is_refused = gate.blocked.contains_key(&event_id) || refused.contains(&key) || (gate.is_closed)(&key);
            let is_head = line.waiting.is_empty() && !line.in_flight;
            // Nothing of it would be sent before its head.
            let is_behind_closed = line.waiting.front().is_some_and(|head| gate.rooms.are_for_heads(head.route));
            let kind = ((gate.was_refused)(route, &key), is_head);
            let is_closed = !is_full && !is_refused && (is_behind_closed || !gate.rooms.take(route, &key.name, kind));
            if is_closed || line.is_short {
                gate.passes.met_closed(lane);
            }
            if is_full || is_refused || is_closed {
                load.is_crowded |= is_full && !line.is_short;
                if is_full && line.behind == Behind::Nothing {
                    line.behind = Behind::Some;
                }
                admission.passed_over += 1;
                if line.waiting.is_empty() && !line.in_flight {
                    self.lines.remove(&key);
                }
                refused.insert(key);
                continue;
            }
            self.known.insert(event_id, lane);
            load.known += 1;
            admission.taken += 1;
            gate.passes.took(lane, &context.aggregate_type, &context.aggregate_id, context.aggregate_sequence);
            let not_before = wait.map(|wait| gate.now + wait);
            let item = Item { envelope, route, is_astray, not_before, head_of_hold: None };
            if line.waiting.back().is_some_and(|last| last.sequence() > item.sequence()) {
                unsorted.insert(key.clone());
            }
            line.waiting.push_back(item);
            self.ended.remove(&key);
            list(line, &mut self.ready, key);
        }
        // Positions follow sequences already; the promise does not hang on it.
        for key in unsorted {
            if let Some(line) = self.lines.get_mut(&key) {
                line.waiting.make_contiguous().sort_by_key(Item::sequence);
            }
        }
        if is_broken(Breakage::OrderByTime) {
            for line in self.lines.values_mut() {
                line.waiting.make_contiguous().sort_by_key(|item| item.envelope.context.occurred_at);
            }
        }
        admission
    }

    /// Takes the head of a hold whose time has come. One that waits already may have been repaired since.
    pub(super) fn admit_head(&mut self, key: Key, item: Item) {
        if self.known.contains_key(&item.id()) {
            let Some(line) = self.lines.get_mut(&key) else { return };
            if let Some(before) = line.waiting.iter_mut().find(|one| one.id() == item.id()) {
                // With another payload it may take another way: where it stood it is passed over.
                line.listed &= before.route == item.route;
                *before = item;
                list(line, &mut self.ready, key);
            }
            return;
        }
        self.known.insert(item.id(), key.lane);
        self.lanes.entry(key.lane).or_default().known += 1;
        let line = self.lines.entry(key.clone()).or_default();
        line.waiting.push_back(item);
        line.waiting.make_contiguous().sort_by_key(Item::sequence);
        list(line, &mut self.ready, key);
    }

    /// The next events of a lane that `may_send` allows, on a route that has one of the `free` slots.
    pub(super) fn next(
        &mut self,
        (routes, free): (&Routes, usize),
        mut may_send: impl FnMut(i16) -> bool,
        now: Instant,
    ) -> Option<Next> {
        for _ in 0..self.ready.len() {
            let route = self.turn;
            self.turn = (self.turn + 1) % self.ready.len();
            if !routes.is_usable(route, now) || !routes.has_slot(route, free) {
                continue;
            }
            while let Some(key) =
                self.ready.get_mut(route).and_then(|ready| ready.next(&self.lines, (route, routes), &mut may_send))
            {
                let Some(line) = self.lines.get_mut(&key) else { continue };
                line.listed = false;
                match line.waiting.front() {
                    Some(head) if head.route != route => {
                        // An earlier event came in front of it.
                        list(line, &mut self.ready, key);
                        continue;
                    }
                    Some(head) if !line.in_flight && head.is_early(now) => return Some(Next::Early(key)),
                    Some(_) if !line.in_flight => {}
                    _ => continue,
                }
                let in_one_run = |item: &Item| item.route == route && item.not_before.is_none() && !item.goes_alone();
                let more = line.waiting.iter().skip(1).take_while(|item| in_one_run(item)).count();
                let is_alone = line.waiting.front().is_some_and(Item::goes_alone);
                let run = if is_alone { 1 } else { (more + 1).min(self.max_batch_size) };
                let items: Vec<Item> = line.waiting.drain(..run).collect();
                line.in_flight = true;
                self.lanes.entry(key.lane).or_default().in_flight += 1;
                return Some(Next::Send(key, items));
            }
        }
        None
    }

    /// What was in flight has landed; `back` found the broker away and is the head again, to be tried after others.
    pub(super) fn landed(&mut self, key: Key, back: Vec<Item>) {
        if let Some(load) = self.lanes.get_mut(&key.lane) {
            load.in_flight = load.in_flight.saturating_sub(1);
        }
        let Some(line) = self.lines.get_mut(&key) else { return };
        line.in_flight = false;
        let has_come_back = !back.is_empty();
        line.is_short &= has_come_back;
        for item in back.into_iter().rev() {
            // A lane that was given up meanwhile has forgotten its events: they stay in the table.
            if self.known.contains_key(&item.id()) {
                line.waiting.push_front(item);
            }
        }
        let route = line.waiting.front().map(|head| head.route);
        match route.and_then(|route| self.ready.get_mut(route)) {
            None => drop(self.lines.remove(&key)),
            Some(ready) if has_come_back && !line.listed => {
                line.listed = true;
                ready.push_refused(key);
            }
            Some(_) => list(line, &mut self.ready, key),
        }
    }

    /// The broker takes events on this route again.
    pub(super) fn reopen(&mut self, route: usize) {
        if let Some(ready) = self.ready.get_mut(route) {
            ready.reopen();
        }
    }

    /// Takes a line's waiting events out of the line. They stay known until they are forgotten.
    pub(super) fn take_line(&mut self, key: &Key) -> Vec<Item> {
        let Some(line) = self.lines.get_mut(key) else { return Vec::new() };
        let items = line.waiting.drain(..).collect();
        if !line.in_flight {
            self.lines.remove(key);
        }
        items
    }

    /// Only the head of the line is kept, until the broker takes it. The last event that was dropped, if any was.
    pub(super) fn shorten(&mut self, key: &Key) -> Option<Item> {
        let line = self.lines.get_mut(key)?;
        line.is_short = true;
        let dropped = line.waiting.split_off(line.waiting.len().min(1));
        if !dropped.is_empty() {
            line.behind = Behind::Some;
        }
        for item in &dropped {
            self.known.remove(&item.id());
        }
        if let Some(load) = self.lanes.get_mut(&key.lane) {
            load.known = load.known.saturating_sub(dropped.len());
        }
        dropped.into_iter().next_back()
    }

    /// A read begins: it does not see what was deleted by now.
    pub(super) fn read_begins(&mut self) {
        self.forgotten.clear();
    }

    /// Its pending row is deleted, or left to another relay. `false`: it was forgotten before.
    pub(super) fn forget(&mut self, event_id: Uuid) -> bool {
        let Some(lane) = self.known.remove(&event_id) else { return false };
        self.forgotten.insert(event_id);
        if let Some(load) = self.lanes.get_mut(&lane) {
            load.known = load.known.saturating_sub(1);
        }
        true
    }

    /// Drops what waits in a lane; its rows stay in the table. What is in flight lands as it will.
    pub(super) fn drop_waiting(&mut self, lane: i16) {
        let known = &mut self.known;
        let mut dropped = 0;
        self.ready.iter_mut().for_each(|ready| ready.drop_lane(lane));
        self.ended.retain(|key, _| key.lane != lane);
        self.lines.retain(|key, line| {
            if key.lane == lane {
                for item in line.waiting.drain(..) {
                    known.remove(&item.id());
                    dropped += 1;
                }
                // What it has asked for is not fetched.
                (line.behind, line.listed) = (Behind::Nothing, false);
            }
            key.lane != lane || line.in_flight
        });
        if let Some(load) = self.lanes.get_mut(&lane) {
            load.known = load.known.saturating_sub(dropped);
            load.is_crowded = false;
        }
    }

    /// Drops a lane that is not ours any more, with what is in flight and what waits to be marked.
    pub(super) fn drop_lane(&mut self, lane: i16) {
        self.drop_waiting(lane);
        self.known.retain(|_, of| *of != lane);
        if let Some(load) = self.lanes.get_mut(&lane) {
            load.known = 0;
        }
    }

    /// Ids of these lanes that a new pass must leave out.
    pub(super) fn known_ids(&self, mut of: impl FnMut(i16) -> bool) -> Vec<Uuid> {
        self.known.iter().filter(|(_, lane)| of(**lane)).map(|(id, _)| *id).collect()
    }

    /// Waits in memory, is in flight, or acknowledged and not marked.
    pub(super) fn is_known(&self, event_id: &Uuid) -> bool {
        self.known.contains_key(event_id)
    }

    pub(super) fn known_len(&self) -> usize {
        self.known.len()
    }

    /// Events of the lane that a new pass must leave out.
    pub(super) fn known_in(&self, lane: i16) -> usize {
        self.lanes.get(&lane).map_or(0, |load| load.known)
    }

    /// The line was too long for some of the last read's rows, and is short again.
    pub(super) fn has_room_again(&self, key: &Key) -> bool {
        self.lanes.get(&key.lane).is_some_and(|load| load.is_crowded)
            && self.lines.get(key).is_none_or(|line| {
                // Else more of it is fetched by number.
                line.behind == Behind::Nothing && line.waiting.len() <= self.longest_line / 2
            })
    }

    /// A read begins to be taken: which lines are too long is seen anew.
    pub(super) fn uncrowd(&mut self) {
        for load in self.lanes.values_mut() {
            load.is_crowded = false;
        }
    }

    /// Nothing of the lane is in flight or waits to be marked.
    pub(super) fn is_settled(&self, lane: i16) -> bool {
        self.lanes.get(&lane).is_none_or(|load| load.in_flight == 0 && load.known == 0)
    }

    /// Lanes with something in flight.
    pub(super) fn lanes_in_flight(&self) -> impl Iterator<Item = i16> {
        self.lanes.iter().filter(|(_, load)| load.in_flight > 0).map(|(lane, _)| *lane)
    }
}

fn list(line: &mut Line, ready: &mut [Ready], key: Key) {
    if line.listed || line.in_flight {
        return;
    }
    if let Some(head) = line.waiting.front()
        && let Some(ready) = ready.get_mut(head.route)
    {
        line.listed = true;
        ready.push(key);
    }
}
