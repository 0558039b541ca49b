//! What follows from the publisher's answers, and from what the table of holds says.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use chrono::{DateTime, Utc};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    engine::Engine,
    hold::{HoldOutcome, Holding},
    item::{Head, Item},
    mark::Acknowledged,
    poison,
    poison::{Quarantined, Sentence},
    queue::Key,
    room::{READS_PAST, Rooms},
    send::{Sent, way_of},
};
use crate::{
    store::outbox::{
        holds::{DueHold, Hold, HoldState, Released, TakenHead, Written},
        lanes::Lease,
    },
    telemetry,
    telemetry::metrics,
    transport::{PublishError, Publisher},
};

fn taken_head(key: &Key, event_id: Uuid, seen: DateTime<Utc>) -> TakenHead {
    TakenHead { name: key.name.to_string(), aggregate_id: key.aggregate_id.to_string(), event_id, seen }
}

fn hold_of(key: &Key, head: &Item, sentence: Sentence, error: Option<String>) -> Hold {
    Hold {
        name: key.name.to_string(),
        aggregate_id: key.aggregate_id.to_string(),
        lane: key.lane,
        event_id: head.id(),
        sequence: head.sequence(),
        state: sentence.state,
        attempts: sentence.attempts,
        retry_after: sentence.retry_after,
        error,
        skip: sentence.skip,
        seen: head.head_of_hold.and_then(|head| head.seen),
    }
}

impl<P: Publisher> Engine<P> {
    pub(super) fn is_current(&self, lease: Lease) -> bool {
        self.held.get(&lease.lane).is_some_and(|held| held.fence == lease.fence)
    }

    fn is_leaving(&self, lane: i16) -> bool {
        self.stopping.is_some() || self.held.get(&lane).is_none_or(|held| held.draining)
    }

    pub(super) fn landed(&mut self, sent: Sent) {
        let Sent { key, lease, mut items, acknowledged, answer, began } = sent;
        let current = self.is_current(lease);
        if let Some(first) = items.first() {
            self.routes.landed(first.route);
        }
        let rest = items.split_off(acknowledged);
        for item in &items {
            if self.routes.succeeded(item.route, &key, began) {
                telemetry::notice!(relay = %self.relay_id, "the broker takes events again");
                self.queue.reopen(item.route);
                self.passes.want_restarts();
                self.pace.now();
            }
            if !current {
                continue;
            }
            match item.head_of_hold.and_then(|head| head.seen) {
                Some(seen) => self.holds.takes(lease, taken_head(&key, item.id(), seen)),
                None => self.marks.push(Acknowledged { event_id: item.id(), lease }),
            }
        }
        let (Err(error), Some(first)) = (answer, rest.first()) else {
            let asks = self.refill_soon(&key);
            if items.last().is_some_and(|last| current && self.queue.ends(&key, last)) {
                self.refills.push_back(key.clone());
            } else if !asks && self.queue.has_room_again(&key) {
                self.passes.want_restart(key.lane);
                self.pace.now();
            }
            self.queue.landed(key, Vec::new());
            return;
        };
        let (route, event_id) = (first.route, first.id());
        let own_matter = match error {
            PublishError::Rejected { .. } if !self.routes.rejected(route, &key) => None,
            PublishError::Rejected { .. } => {
                self.routes.tried_in_vain(route, &key, began);
                return self.refused(key, rest, &error);
            }
            PublishError::Unavailable { .. } => match self.routes.is_own_matter(route, &key, began) {
                None => return self.refused(key, rest, &error),
                wait => wait,
            },
        };
        self.routes.unsettled(route, event_id);
        match own_matter {
            _ if !current => self.queue.landed(key, Vec::new()),
            Some(wait) => self.put_aside(&key, lease, &rest, &error, wait),
            None => self.reject(&key, lease, &rest, &error),
        }
    }

    /// The broker is at fault: nothing is held against the events.
    fn refused(&mut self, key: Key, rest: Vec<Item>, error: &PublishError) {
        let Some(first) = rest.first() else { return };
        metrics::count(metrics::UNAVAILABLE, 1);
        let (route, event_id, lane) = (first.route, first.id(), key.lane);
        let was_open = !self.routes.is_paused(route);
        let what = if matches!(error, PublishError::Rejected { .. }) {
            "events of many aggregates were rejected one after the other, which counts as an outage; the relay waits"
        } else {
            "the broker is unavailable; the relay waits"
        };
        let asked = match error {
            PublishError::Unavailable { retry_after, .. } => *retry_after,
            PublishError::Rejected { .. } => None,
        };
        let is_news = self.routes.failed(route, event_id, asked);
        if is_news {
            self.reads_past = READS_PAST;
            self.failed(what, error);
        } else {
            // One line for a burst of sends that were under way together.
            self.shown.last_error = Some(format!("{what}: {}", telemetry::chain(error)).into());
        }
        self.queue.landed(key.clone(), rest);
        if self.is_leaving(lane) {
            self.drop_waiting(lane);
        } else if is_news
            && !was_open
            && let Some(last) = self.queue.shorten(&key)
        {
            // A long line that nobody takes must not fill the memory that others need. The read that is under way leaves out
            // what it had.
            self.passes.untake(lane, &last.envelope.context);
            self.holds.leave_to_the_next_read(key);
        }
        if self.is_in_the_way(route, is_news, was_open) {
            // What waits for this route leaves room for the others; some of it is read again, to try the route with.
            for lane in self.queue.lanes_waiting_for(route) {
                self.drop_waiting(lane);
            }
            // Events for the others were among them.
            self.pace.now();
        }
    }

    /// The broker is away for this event and not for others: it waits with its aggregate, and nothing is held against it.
    fn put_aside(&mut self, key: &Key, lease: Lease, rest: &[Item], error: &PublishError, wait: Duration) {
        let Some(head) = rest.first() else { return };
        let reason = telemetry::chain(error);
        telemetry::warning!(relay = %self.relay_id, event_id = %head.id(), reason, "the broker takes others and not this event; its aggregate waits");
        self.shown.last_error = Some(format!("event {} was not taken, others were: {reason}", head.id()).into());
        let sentence = Sentence {
            state: HoldState::Retrying,
            attempts: head.head_of_hold.map_or(0, |head| head.attempts),
            retry_after: Some(wait),
            skip: None,
        };
        self.hold(key.clone(), lease, hold_of(key, head, sentence, Some(reason)), rest, None);
    }

    /// The event is at fault: it and its aggregate wait.
    fn reject(&mut self, key: &Key, lease: Lease, rest: &[Item], error: &PublishError) {
        let Some(head) = rest.first() else { return };
        let context = &head.envelope.context;
        let attempt = head.head_of_hold.map_or(0, |head| head.attempts).saturating_add(1);
        let reason = telemetry::chain(error);
        let settings = &self.settings;
        let sentence = poison::judge(settings.poison, &settings.retries, &head.envelope, attempt, error, &reason);
        let news = (sentence.state == HoldState::Quarantined).then(|| Quarantined {
            event_id: head.id(),
            event_type: head.envelope.event_type.clone(),
            aggregate_type: context.aggregate_type.clone(),
            aggregate_id: context.aggregate_id.clone(),
            aggregate_sequence: context.aggregate_sequence,
            attempts: attempt,
            error: reason.clone(),
        });
        telemetry::warning!(relay = %self.relay_id, event_id = %head.id(), attempt, reason, "an event was rejected; its aggregate waits");
        self.shown.last_error = Some(format!("event {} was rejected: {reason}", head.id()).into());
        self.shown.rejected += 1;
        metrics::count(metrics::REJECTED, 1);
        self.hold(key.clone(), lease, hold_of(key, head, sentence, Some(reason)), rest, news);
    }

    /// The head of a line is not to be published yet.
    pub(super) fn schedule(&mut self, key: &Key) {
        let Some(fence) = self.held.get(&key.lane).map(|lane| lane.fence) else { return };
        let lease = Lease { lane: key.lane, fence };
        let items = self.queue.take_line(key);
        let Some(head) = items.first() else { return };
        // For us to know; the table takes the event's own time.
        let retry_after = head.not_before.map(|at| at.saturating_duration_since(Instant::now()));
        let sentence = Sentence { state: HoldState::Scheduled, attempts: 0, retry_after, skip: None };
        self.hold(key.clone(), lease, hold_of(key, head, sentence, None), &items, None);
    }

    fn hold(&mut self, key: Key, lease: Lease, hold: Hold, items: &[Item], news: Option<Quarantined>) {
        let behind = self.queue.take_line(&key);
        let events = items.iter().chain(&behind).map(Item::id).collect();
        if let Some(last) = behind.last().or(items.last()) {
            self.passes.untake(key.lane, &last.envelope.context);
        }
        if hold.state != HoldState::Scheduled {
            self.queue.landed(key.clone(), Vec::new());
        }
        self.holds.hold(Holding { key, lease, hold, events, news, goes_alone: false });
    }

    pub(super) fn have_held(&mut self, outcome: HoldOutcome) {
        let was_failing = self.holds.are_failing(self.terms.ttl);
        if outcome.is_ok() {
            self.holds.goes_well();
        } else {
            self.holds.later();
        }
        match outcome {
            HoldOutcome::Settled(heads, settled, outcome) => {
                let mut heads = heads.into_iter();
                // In this order: at its end, what the other gives is not lost.
                for (is_settled, (lease, head)) in settled.into_iter().zip(heads.by_ref()) {
                    if is_settled && self.is_current(lease) {
                        self.marks.push(Acknowledged { event_id: head.event_id, lease });
                    } else {
                        // What it is now is to be sent as well.
                        if self.is_current(lease) {
                            self.queue.forget(head.event_id);
                        }
                        self.holds.look_now();
                    }
                }
                for (lease, head) in heads {
                    if self.is_current(lease) {
                        self.holds.takes(lease, head);
                    }
                }
                if let Err(error) = outcome {
                    self.failed_on_database("heads of held aggregates could not be marked", error);
                }
            }
            HoldOutcome::Written(holds, followers, Ok(written)) => {
                for holding in holds {
                    self.written(holding, &written);
                }
                for (lease, _) in followers {
                    if !written.lanes.contains(&lease.lane) && self.is_current(lease) {
                        self.lose(lease.lane);
                    }
                }
            }
            HoldOutcome::Written(holds, followers, Err(error)) => {
                self.failed_on_database("rejected events could not be held back", error);
                let holds = holds.into_iter().filter(|holding| self.is_current(holding.lease)).collect();
                let followers = followers.into_iter().filter(|(lease, _)| self.is_current(*lease)).collect();
                self.holds.put_back(holds, followers);
            }
            HoldOutcome::Released(key, lease, Ok(released)) => match released {
                Released::Lost if self.is_current(lease) => self.lose(lease.lane),
                Released::Lost => {}
                Released::More | Released::Done => {
                    self.dry = false;
                    self.passes.want_restart(key.lane);
                    self.pace.now();
                    // A long line behind it is for the next relay to go on with.
                    if released == Released::More && self.is_current(lease) && self.stopping.is_none() {
                        self.holds.release(key, lease);
                    }
                }
            },
            HoldOutcome::Released(key, lease, Err(error)) => {
                self.failed_on_database("a held aggregate could not be let go", error);
                // Whoever stops does not wait for a database that refuses it again: the next relay finds the hold.
                if self.is_current(lease) && !(was_failing && self.stopping.is_some()) {
                    self.holds.release(key, lease);
                }
            }
            HoldOutcome::Due(leases, Ok(due)) => {
                self.reads_past = self.reads_past.saturating_sub(1);
                self.holds.has_seen(&due);
                let mut rooms = self.rooms();
                for hold in due {
                    let lease = leases.iter().copied().find(|lease| lease.lane == hold.lane);
                    if let Some(lease) = lease.filter(|lease| self.is_current(*lease) && !self.is_leaving(lease.lane)) {
                        self.resume(hold, lease, &mut rooms);
                    }
                }
            }
            HoldOutcome::Swept(leases, Ok(freed)) => {
                if freed > 0 {
                    telemetry::failure!(relay = %self.relay_id, freed, lanes = ?leases, "pending rows were marked as held without a hold; they were freed");
                    self.pace.now();
                }
            }
            HoldOutcome::Due(_, Err(error)) => self.failed_on_database("held events could not be read", error),
            HoldOutcome::Swept(mut leases, Err(error)) => {
                leases.retain(|lease| self.is_current(*lease));
                self.holds.unswept(leases);
                self.failed_on_database("held events could not be read", error);
            }
        }
    }

    fn written(&mut self, holding: Holding, written: &Written) {
        let Holding { key, lease, hold, events, news, .. } = holding;
        if !self.is_current(lease) {
            return;
        }
        if !written.lanes.contains(&key.lane) {
            self.lose(key.lane);
            return;
        }
        for event_id in events {
            self.queue.forget(event_id);
        }
        if written.repaired.contains(&hold.event_id) {
            // It is due as the repair has left it.
            self.holds.written(&key, None);
            self.holds.look_now();
            return;
        }
        self.holds.written(&key, hold.retry_after);
        if let Some(news) = news {
            self.shown.quarantined += 1;
            metrics::count_of(metrics::QUARANTINED, "event_type", &news.event_type);
            telemetry::failure!(
                relay = %self.relay_id, event_id = %news.event_id, event_type = %news.event_type, attempts = news.attempts,
                error = %news.error, "an event was quarantined; its aggregate waits for a repair"
            );
            if let Some(listener) = &self.settings.on_quarantine
                && catch_unwind(AssertUnwindSafe(|| (listener.0)(&news))).is_err()
            {
                telemetry::failure!(relay = %self.relay_id, "the listener for quarantined events panicked");
            }
        }
    }

    /// The time of a hold has come: its head is sent again, or what waits behind a published one is let go.
    fn resume(&mut self, due: DueHold, lease: Lease, rooms: &mut Rooms) {
        let DueHold { name, aggregate_id, lane, attempts, retry_at, is_repairable, head, .. } = due;
        let key = Key::new(lane, &name, &aggregate_id);
        let Some(row) = head else {
            self.holds.release(key, lease);
            return;
        };
        if self.holds.is_outdated(&key, row.event_id) {
            return;
        }
        match row.event {
            Ok(envelope) => {
                let way = way_of(&*self.publisher, &envelope).map(|way| way.min(self.routes.len() - 1));
                let (route, is_astray) = (way.unwrap_or(0), way.is_none());
                let was_refused = self.routes.has_refused(route, &key);
                if self.queue.is_known(&row.event_id) || rooms.take(route, &key.name, (was_refused, true)) {
                    let head = Head { attempts, seen: is_repairable.then_some(retry_at) };
                    let item = Item { envelope, route, is_astray, not_before: None, head_of_hold: Some(head) };
                    self.holds.has_head(row.event_id, key.clone());
                    self.queue.admit_head(key, item);
                }
            }
            Err(broken) => {
                telemetry::failure!(event_id = %row.event_id, problem = broken.problem, "a held event cannot be published; its aggregate waits");
                self.shown.last_error =
                    Some(format!("event {} cannot be published: {}", row.event_id, broken.problem).into());
            }
        }
    }
}
