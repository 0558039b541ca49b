//! What follows from each thing that has happened.

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::{
    engine::Engine,
    lease::Round,
    mark::Acknowledged,
    pass::Blocked as BlockedEvents,
    queue::Admission,
    read,
    read::{Findings, Plan},
    room::Gate,
    send::way_of,
    wake::Woken,
};
use crate::{
    db::StoreError,
    fault::{Breakage, is_broken},
    notify::signal,
    store::outbox::{lanes::Lease, pending::PendingRow},
    telemetry,
    telemetry::metrics,
    transport::Publisher,
};

impl<P: Publisher> Engine<P> {
    pub(super) fn woken(&mut self, woken: Woken) {
        match woken {
            Woken::Committed => {
                self.dry = false;
                // A hint may have come with it.
                self.pace.soon();
                self.pace.now();
            }
            Woken::Hinted => self.pace.soon(),
            Woken::Repaired => self.holds.look_now(),
            Woken::Deadline => {}
            Woken::Stop => {
                self.stopping = Some(Instant::now() + self.settings.publish_timeout + self.terms.ttl);
                let lanes: Vec<i16> = self.held.keys().copied().collect();
                for lane in lanes {
                    self.drop_waiting(lane);
                }
            }
        }
    }

    pub(super) fn have_found(&mut self, findings: Findings) {
        let (plan, rows, blocked) = match findings {
            Findings::Rows(plan, Ok(rows)) => {
                let doubts = self.passes.doubts(&plan, &rows);
                if self.stopping.is_none() && !doubts.is_empty() {
                    self.reading = Some(read::check(self.db.clone(), plan, rows, doubts, self.terms.ttl).boxed());
                    return;
                }
                (plan, rows, BlockedEvents::new())
            }
            Findings::Checked(plan, rows, Ok(mut blocked)) => {
                if !plan.is_one_snapshot {
                    // The doubt was only whether it had been seen.
                    blocked.retain(|_, predecessor| !self.queue.is_known(predecessor));
                }
                (plan, rows, blocked)
            }
            Findings::Refilled(refill, rows) => return self.have_refilled(&refill, rows),
            Findings::Rows(_, Err(error)) | Findings::Checked(_, _, Err(error)) => {
                self.failed_on_database("the outbox could not be read", error);
                self.pace.failed();
                return;
            }
        };
        self.admit(&plan, rows, &blocked);
    }

    pub(super) fn admit(&mut self, plan: &Plan, rows: Vec<PendingRow>, blocked: &BlockedEvents) {
        if self.stopping.is_some() {
            return;
        }
        // A lane may have been lost, or emptied, since this was planned.
        let mut ours = Vec::new();
        for (lease, generation) in plan.leases.iter().zip(&plan.generations) {
            let is_ours = self.held.get(&lease.lane).is_some_and(|held| held.fence == lease.fence && !held.draining);
            if is_ours && self.passes.generation(lease.lane) == *generation {
                ours.push(lease.lane);
            } else {
                self.passes.forget(lease.lane);
            }
        }
        let more = self.passes.advance(plan, &rows, &ours);
        if !more {
            // All was seen that could be tried instead.
            self.reads_past = 0;
        }
        let busy: BTreeSet<i16> = rows.iter().map(|row| row.lane).collect();
        let rows = rows.into_iter().filter(|row| ours.binary_search(&row.lane).is_ok()).collect();
        self.queue.uncrowd();
        let admission = self.take_rows(rows, blocked);
        self.pace.saw_busy_lanes(busy.len());
        let whole = plan.lanes.iter().all(|lane| lane.after == 0);
        let of_all = plan.lanes.len() == self.held.values().filter(|held| !held.draining).count();
        self.dry = whole
            && of_all
            && !more
            && admission.passed_over == 0
            && admission.followers.is_empty()
            && admission.broken.is_empty()
            && !self.pace.is_woken();
        self.pace.after(admission.taken, more, whole);
    }

    /// Takes rows of lanes that are ours into memory.
    pub(super) fn take_rows(&mut self, rows: Vec<PendingRow>, blocked: &BlockedEvents) -> Admission {
        let mut rooms = self.rooms();
        let (holds, publisher, routes) = (&self.holds, &self.publisher, &self.routes);
        let mut gate = Gate {
            blocked,
            passes: &mut self.passes,
            is_closed: &|key| holds.is_closed(key),
            route_of: &|envelope| way_of(&**publisher, envelope).map(|way| way.min(routes.len() - 1)),
            was_refused: &|route, key| routes.has_refused(route, key),
            rooms: &mut rooms,
            now: Instant::now(),
        };
        let admission = self.queue.admit(rows, &mut gate);
        for (lane, event_id) in &admission.followers {
            if let Some(held) = self.held.get(lane) {
                self.holds.follows(Lease { lane: *lane, fence: held.fence }, *event_id);
            }
        }
        for (event_id, problem) in &admission.broken {
            // Each read meets it again.
            if self.reported.insert(*event_id) {
                telemetry::failure!(%event_id, problem, "a pending event cannot be published; its aggregate waits");
            }
            self.shown.last_error = Some(format!("event {event_id} cannot be published: {problem}").into());
        }
        admission
    }

    pub(super) fn have_marked(&mut self, batch: Vec<Acknowledged>, held: Result<Vec<i16>, StoreError>) {
        match held {
            Ok(held) => {
                self.marks.are_written();
                let before = self.shown.published;
                signal::published(batch.iter().map(|acknowledged| acknowledged.event_id));
                for Acknowledged { event_id, lease } in batch {
                    // A lane that was lost and claimed again may have brought the event anew.
                    let is_news = self.is_current(lease) && self.queue.forget(event_id);
                    if held.contains(&lease.lane) {
                        self.shown.published += u64::from(is_news);
                        self.holds.marked(event_id, lease);
                    } else if self.held.get(&lease.lane).is_some_and(|held| held.fence == lease.fence) {
                        self.lose(lease.lane);
                    }
                }
                metrics::count(metrics::PUBLISHED, self.shown.published - before);
            }
            Err(error) => {
                self.failed_on_database("acknowledged events could not be marked", error);
                // Of a lane that was lost meanwhile, another relay may have held the event since.
                self.marks.put_back(batch.into_iter().filter(|one| self.is_current(one.lease)).collect());
            }
        }
    }

    pub(super) fn rounded(&mut self, round: Result<Round, StoreError>) {
        let soon = self.terms.ttl / 12;
        self.shown.cut_off = round.is_err();
        match round {
            Ok(round) => {
                if let Some(error) = round.unclaimed {
                    self.failed_on_database("no more lanes could be claimed", error);
                }
                for lane in round.lost {
                    // It may be lost and claimed again in one round; what stood in it is read anew.
                    self.lose(lane);
                }
                let before = std::mem::replace(&mut self.held, round.held);
                let claimed = self.held.keys().filter(|lane| !before.contains_key(lane)).count();
                metrics::count(metrics::CLAIMED_LANES, u64::try_from(claimed).unwrap_or(0));
                // A lane that was to be given away was emptied.
                let is_read = |lane| before.get(lane).is_some_and(|held| !held.draining);
                let gained = self.held.iter().any(|(lane, held)| !held.draining && !is_read(lane));
                for (lane, held) in self.held.iter().filter(|(lane, _)| !before.contains_key(lane)) {
                    self.holds.gained(Lease { lane: *lane, fence: held.fence });
                }
                self.shown.live_relays = round.live_relays;
                let draining: Vec<i16> =
                    self.held.iter().filter(|(_, held)| held.draining).map(|(lane, _)| *lane).collect();
                for lane in draining {
                    self.drop_waiting(lane);
                }
                self.may_release = true;
                self.next_round = Instant::now() + if round.wants_more { soon } else { self.terms.ttl / 3 };
                if gained {
                    self.dry = false;
                    self.pace.now();
                }
            }
            Err(error) => {
                self.failed_on_database("the leases could not be renewed", error);
                self.may_release = false;
                self.next_round = Instant::now() + soon;
            }
        }
    }

    pub(super) fn released(&mut self, leases: &[Lease], done: Result<(), StoreError>) {
        match done {
            Ok(()) => {
                for lease in leases {
                    self.held.remove(&lease.lane);
                    // What was marked last may have left word of more behind it.
                    self.queue.drop_waiting(lease.lane);
                }
                telemetry::notice!(relay = %self.relay_id, lanes = leases.len(), "lanes handed over");
            }
            Err(error) => {
                self.failed_on_database("lanes could not be given back", error);
                self.may_release = false;
            }
        }
    }

    /// Another relay has the lane: nothing of it is sent or marked any more.
    pub(super) fn lose(&mut self, lane: i16) {
        if is_broken(Breakage::NoFence) {
            return;
        }
        if self.held.remove(&lane).is_some() {
            telemetry::warning!(relay = %self.relay_id, lane, "lease_lost: another relay has the lane; nothing of it is sent or marked any more");
            self.shown.lost_lanes += 1;
            metrics::count(metrics::LOST_LANES, 1);
        }
        self.queue.drop_lane(lane);
        self.marks.drop_lane(lane);
        self.passes.forget(lane);
        self.holds.drop_lane(lane);
    }

    /// What waits in memory is left to the next reader of the lane.
    pub(super) fn drop_waiting(&mut self, lane: i16) {
        self.queue.drop_waiting(lane);
        self.passes.forget(lane);
        // Heads of holds among it are found by a look only.
        let queue = &self.queue;
        self.holds.keep_heads(|event_id| queue.is_known(event_id));
        self.holds.look_now();
    }
}
