//! Detects events that keep causing each other while no time passes.
//!
//! A limit on all events would fail a large import, and a limit on depth would miss a cycle that branches. This counts
//! the descendants of one event that have the type of one of their own ancestors.
//!
//! A timer that is scheduled from the system clock moves the test's clock slightly in each round, which resets that
//! count. Chains of timers are therefore also compared with real time.

use std::{collections::HashMap, iter::successors, time::Instant};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::error::{TestError, endless_chain};
use crate::{clock, event::Envelope};

pub(super) const MAX_REPETITIONS: usize = 1_000;
const TIMER_ROUNDS: usize = 100;

/// The latest timers among the causes of an event.
#[derive(Clone, Copy)]
struct TimerChain {
    started_at: Instant,
    first_due_at: DateTime<Utc>,
    last_due_at: DateTime<Utc>,
    rounds: usize,
    /// Whether each interval was a positive number of whole milliseconds. A short period must pass on a slow machine.
    is_regular: bool,
}

impl TimerChain {
    fn new(due_at: DateTime<Utc>) -> Self {
        Self { started_at: Instant::now(), first_due_at: due_at, last_due_at: due_at, rounds: 0, is_regular: true }
    }

    /// Adds a round. Returns `None` if the due times have stalled.
    fn followed_by(mut self, due_at: DateTime<Utc>) -> Option<Self> {
        self.is_regular &= due_at > self.last_due_at && (due_at - self.last_due_at).subsec_nanos() % 1_000_000 == 0;
        self.last_due_at = due_at;
        self.rounds += 1;
        if self.rounds < TIMER_ROUNDS {
            return Some(self);
        }
        // The factor allows for the real time between scheduling and firing.
        let progress = (due_at - self.first_due_at).to_std().unwrap_or_default();
        (self.is_regular || progress > 2 * self.started_at.elapsed()).then(|| Self::new(due_at))
    }
}

#[derive(Default)]
pub(super) struct TimerChains(HashMap<Uuid, TimerChain>);

impl TimerChains {
    /// Fails if the event continues a stalled chain. `due_at` is `None` unless a timer has appended it.
    pub(super) fn add(
        &mut self,
        event: &Envelope,
        cause: Option<Uuid>,
        due_at: Option<DateTime<Utc>>,
    ) -> Result<(), TestError> {
        let chain = match (cause.and_then(|id| self.0.get(&id)).copied(), due_at) {
            (None, None) => return Ok(()),
            (None, Some(due_at)) => TimerChain::new(due_at),
            (Some(chain), None) => chain,
            (Some(chain), Some(due_at)) => chain.followed_by(due_at).ok_or_else(|| stalled(&event.event_type))?,
        };
        self.0.insert(event.context.event_id, chain);
        Ok(())
    }
}

fn stalled(event_type: &str) -> TestError {
    endless_chain(&format!(
        "the timer of `{event_type}` keeps becoming due at once; schedule it later than `outbox_runtime::now()`, \
         and do not use `Utc::now()`"
    ))
}

struct Link {
    cause: Option<Uuid>,
    root: Uuid,
    event_type: String,
    emitter: String,
}

#[derive(Default)]
pub(super) struct Chains {
    time: DateTime<Utc>,
    links: HashMap<Uuid, Link>,
    /// By root.
    repetitions: HashMap<Uuid, usize>,
}

impl Chains {
    pub(super) fn add(&mut self, event: &Envelope, cause: Option<Uuid>, emitter: &str) {
        let time = clock::now();
        if self.time != time {
            *self = Self { time, ..Self::default() };
        }
        let id = event.context.event_id;
        if self.links.contains_key(&id) {
            return;
        }
        let cause = cause.filter(|cause| self.links.contains_key(cause));
        let root = self.ancestry(cause).next().map_or(id, |parent| parent.root);
        if self.ancestry(cause).any(|link| link.event_type == event.event_type) {
            *self.repetitions.entry(root).or_default() += 1;
        }
        self.links.insert(id, Link { cause, root, event_type: event.event_type.clone(), emitter: emitter.to_owned() });
    }

    /// Fails if the event closes a cycle that has been repeated too often.
    pub(super) fn check(&self, id: Uuid) -> Result<(), TestError> {
        let is_endless = |link: &&Link| self.repetitions.get(&link.root).is_some_and(|count| *count > MAX_REPETITIONS);
        let Some(last) = self.links.get(&id).filter(is_endless) else { return Ok(()) };
        let Some(distance) = self.ancestry(last.cause).position(|link| link.event_type == last.event_type) else {
            return Ok(());
        };
        let links = self.ancestry(Some(id)).take(distance + 1);
        let mut parts: Vec<_> = links.map(|link| format!("({}) -> {}", link.emitter, link.event_type)).collect();
        parts.push(last.event_type.clone());
        parts.reverse();
        Err(endless_chain(&parts.join(" -> ")))
    }

    fn ancestry(&self, first: Option<Uuid>) -> impl Iterator<Item = &Link> {
        successors(first.and_then(|id| self.links.get(&id)), move |link| self.links.get(&link.cause?))
    }
}
