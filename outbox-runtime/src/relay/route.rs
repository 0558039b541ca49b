//! Ways to a broker that are closed for a while: nothing is sent on them but one event at a time, to see.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;
use uuid::Uuid;

use super::queue::Key;
use crate::backoff::{Backoff, RetryPolicy};

/// The routes of a publisher, by their numbers.
#[derive(Debug)]
pub(super) struct Routes {
    all: Vec<Route>,
    first: Duration,
    longest: Duration,
    /// Rejections of this many aggregates in a row, without a success, are the broker's fault.
    suspicious: usize,
}

#[derive(Debug, Default)]
struct Route {
    pause: Option<Pause>,
    /// Aggregates rejected since the last success.
    rejected: HashSet<Key>,
    /// Events taken since the start.
    taken: u64,
    /// When the youngest of them was sent.
    taken_sent: Option<Instant>,
    /// Events refused since the start.
    refusals: u64,
    /// Aggregates whose next event found the broker away.
    refused: HashMap<Key, Refusals>,
    /// Names of aggregates of which none was taken since one was refused.
    names: HashMap<String, Name>,
    in_flight: usize,
}

/// How often others were taken between the refusals of an event.
#[derive(Debug, Default)]
struct Refusals {
    times: u32,
    /// What was taken by the last of them.
    taken: u64,
    /// The number of the last.
    last: u64,
}

/// The same of a name, whose topic may be missing. Many of its events are refused together, and others that were sent with them are
/// taken even when the broker goes away: nothing counts that was sent before the last that did.
#[derive(Debug)]
struct Name {
    times: u32,
    counted: Instant,
    last: u64,
}

/// Refused so often while others were taken, an event is not a sign of an outage any more.
const OWN_MATTER: u32 = 3;
/// Aggregates whose refusals are remembered. Beyond that all are forgotten, and counted anew.
const MOST_REFUSED: usize = 10_000;

/// A broker that asks for more is asked again after this.
const LONGEST_ASKED: Duration = Duration::from_hours(1);

#[derive(Debug)]
struct Pause {
    until: Instant,
    waits: Backoff,
    /// The one event that is on its way.
    probe: Option<Uuid>,
}

impl Route {
    /// The broker was away for an event of this name: how often it was while it took others.
    fn refuses(&mut self, name: &str, sent: Instant) -> u32 {
        self.refusals += 1;
        let (last, now) = (self.refusals, Instant::now());
        let name = self.names.entry(name.to_owned()).or_insert(Name { times: 1, counted: now, last });
        name.last = last;
        let has_taken_others = self.taken_sent.is_some_and(|other| other > name.counted);
        if sent > name.counted && (name.times >= OWN_MATTER || has_taken_others) {
            name.times = name.times.saturating_add(1);
            name.counted = now;
        }
        name.times
    }
}

impl Routes {
    pub(super) fn new(count: usize, first: Duration, longest: Duration, suspicious: usize) -> Self {
        Self { all: (0..count.max(1)).map(|_| Route::default()).collect(), first, longest, suspicious }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    fn pause(&self, route: usize) -> Option<&Pause> {
        self.all.get(route)?.pause.as_ref()
    }

    /// An event may be sent: the route is open, or it is time to see whether it is.
    pub(super) fn is_usable(&self, route: usize, now: Instant) -> bool {
        self.pause(route).is_none_or(|pause| pause.probe.is_none() && pause.until <= now)
    }

    pub(super) fn is_paused(&self, route: usize) -> bool {
        self.pause(route).is_some()
    }

    /// A way that hangs leaves slots to the others: it may have three times as many as are free.
    pub(super) fn has_slot(&self, route: usize, free: usize) -> bool {
        self.all.len() == 1 || self.all.get(route).is_some_and(|route| route.in_flight < free.saturating_mul(3))
    }

    /// An event goes on its way.
    pub(super) fn sends(&mut self, route: usize, event_id: Uuid) {
        let Some(route) = self.all.get_mut(route) else { return };
        route.in_flight += 1;
        if let Some(pause) = &mut route.pause {
            pause.probe = Some(event_id);
        }
    }

    /// It has come back, whatever was said.
    pub(super) fn landed(&mut self, route: usize) {
        if let Some(route) = self.all.get_mut(route) {
            route.in_flight = route.in_flight.saturating_sub(1);
        }
    }

    /// An event that was `sent` then was acknowledged. `true`: the route is open again.
    pub(super) fn succeeded(&mut self, route: usize, key: &Key, sent: Instant) -> bool {
        let Some(route) = self.all.get_mut(route) else { return false };
        route.taken += 1;
        route.taken_sent = route.taken_sent.max(Some(sent));
        route.rejected.clear();
        route.refused.remove(key);
        route.names.remove(&*key.name);
        route.pause.take().is_some()
    }

    /// The broker was away for the next event of this aggregate. `Some`: it is for this event only, or for all of its name, since
    /// others were taken between the refusals, time and again; leave it alone for so long.
    pub(super) fn is_own_matter(&mut self, route: usize, key: &Key, sent: Instant) -> Option<Duration> {
        let waits = RetryPolicy::default().delays(self.first, self.longest);
        let route = self.all.get_mut(route)?;
        let of_name = route.refuses(&key.name, sent);
        if route.refused.len() >= MOST_REFUSED {
            route.refused.clear();
        }
        let refusals = route.refused.entry(key.clone()).or_default();
        refusals.last = route.refusals;
        if refusals.times == 0 || refusals.times >= OWN_MATTER || refusals.taken < route.taken {
            refusals.times = refusals.times.saturating_add(1);
            refusals.taken = route.taken;
        }
        let times = refusals.times.max(of_name);
        (times >= OWN_MATTER).then(|| waits.delay_forever(times - OWN_MATTER + 1))
    }

    /// The next event of this aggregate was tried while the broker takes none.
    pub(super) fn tried_in_vain(&mut self, route: usize, key: &Key, sent: Instant) {
        let Some(route) = self.all.get_mut(route) else { return };
        route.refuses(&key.name, sent);
        if route.refused.len() < MOST_REFUSED {
            route.refused.entry(key.clone()).or_default().last = route.refusals;
        }
    }

    /// Of this aggregate's name none was taken since one was refused.
    pub(super) fn has_refused(&self, route: usize, key: &Key) -> bool {
        self.all.get(route).is_some_and(|route| route.names.contains_key(&*key.name))
    }

    /// Whose turn it is when a closed route is tried: the lowest. Names take turns, since one topic may be missing and no other, and
    /// so do the aggregates of a name.
    pub(super) fn turn(&self, route: usize, key: &Key) -> (u64, u64) {
        let Some(route) = self.all.get(route) else { return (0, 0) };
        let of_name = route.names.get(&*key.name).map_or(0, |name| name.last);
        (of_name, route.refused.get(key).map_or(0, |refusals| refusals.last))
    }

    /// Aggregates whose next event found the broker away.
    pub(super) fn refused(&self, route: usize) -> usize {
        self.all.get(route).map_or(0, |route| route.refused.len())
    }

    /// Counts a rejection. `true`: too many aggregates in a row for it to be their fault.
    pub(super) fn rejected(&mut self, route: usize, key: &Key) -> bool {
        let suspicious = self.suspicious;
        let Some(route) = self.all.get_mut(route) else { return false };
        if route.rejected.len() < suspicious {
            route.rejected.insert(key.clone());
        }
        route.rejected.len() >= suspicious
    }

    /// The broker did not take an event, and may have `asked` for a pause. Failures of sends that were under way already do not
    /// lengthen the wait: `false`.
    pub(super) fn failed(&mut self, route: usize, event_id: Uuid, asked: Option<Duration>) -> bool {
        let (now, first, longest) = (Instant::now(), self.first, self.longest);
        let Some(route) = self.all.get_mut(route) else { return false };
        let is_news = route.pause.as_ref().is_none_or(|pause| pause.probe == Some(event_id));
        let pause =
            route.pause.get_or_insert_with(|| Pause { until: now, waits: Backoff::new(first, longest), probe: None });
        if is_news {
            pause.probe = None;
            pause.until = now + pause.waits.next().max(asked.unwrap_or_default().min(LONGEST_ASKED));
        }
        is_news
    }

    /// A probe ended in a way that says nothing about the route.
    pub(super) fn unsettled(&mut self, route: usize, event_id: Uuid) {
        if let Some(pause) = self.all.get_mut(route).and_then(|route| route.pause.as_mut())
            && pause.probe == Some(event_id)
        {
            pause.probe = None;
        }
    }

    /// When the next probe is due of those that were not at `seen`, when one was last looked for.
    pub(super) fn next_probe(&self, seen: Instant) -> Option<Instant> {
        let pauses = self.all.iter().filter_map(|route| route.pause.as_ref());
        pauses.filter(|pause| pause.probe.is_none() && pause.until > seen).map(|pause| pause.until).min()
    }

    pub(super) fn paused(&self) -> usize {
        self.all.iter().filter(|route| route.pause.is_some()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str, id: u32) -> Key {
        Key::new(0, name, &id.to_string())
    }

    #[test]
    fn names_of_which_none_is_taken_are_known() {
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let mut routes = Routes::new(1, second, second, 5);
        let sent = |nth: u32| began + second * nth;
        // Each time another aggregate. What was under way together counts once.
        for (nth, is_known) in [(0, false), (1, false), (2, true)] {
            assert_eq!(routes.is_own_matter(0, &key("cart", nth), sent(nth)).is_some(), is_known, "{nth}");
            assert_eq!(routes.is_own_matter(0, &key("cart", nth + 10), began).is_some(), is_known, "{nth}");
            assert!(!routes.has_refused(0, &key("order", 1)));
            routes.succeeded(0, &key("order", 1), sent(nth + 1));
        }
        assert!(routes.has_refused(0, &key("cart", 99)));
        assert!(routes.turn(0, &key("order", 1)) < routes.turn(0, &key("cart", 99)));
        assert!(routes.turn(0, &key("cart", 99)) < routes.turn(0, &key("cart", 1)));
        routes.succeeded(0, &key("cart", 99), sent(9));
        assert!(!routes.has_refused(0, &key("cart", 1)));
        assert_eq!(routes.is_own_matter(0, &key("cart", 98), sent(9)), None);
    }

    #[test]
    fn a_pause_that_is_over_hides_no_other() {
        let (seen, hour) = (Instant::now(), Duration::from_hours(1));
        let mut routes = Routes::new(2, Duration::from_nanos(1), hour, 5);
        routes.failed(0, Uuid::from_u128(1), None);
        // It ended after somebody looked: that is still to be noticed.
        assert!(routes.next_probe(seen).is_some_and(|at| at <= Instant::now() + Duration::from_millis(1)));
        routes.failed(1, Uuid::from_u128(2), Some(hour));
        let now = Instant::now() + Duration::from_millis(1);
        assert!(routes.next_probe(now).is_some_and(|at| at > now + hour / 2));
    }
}
