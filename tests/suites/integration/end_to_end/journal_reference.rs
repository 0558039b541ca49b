//! The operations on a default projection, and an in-memory model of their results.
//!
//! Its rows are always the result of a prefix of the feed, which ends at the first event that it cannot apply.

use std::collections::BTreeSet;

use outbox_test_support::fixtures::journal::{Fault, Release};
use proptest::strategy::BoxedStrategy;

use super::reference::{REPLACED_CENTS, Repair, operation, pairs, pick};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    Sold,
    Priced,
    Discounted,
    Launched,
}

impl EventType {
    const ALL: [Self; 4] = [Self::Sold, Self::Priced, Self::Discounted, Self::Launched];

    /// Returns the first release that has a handler.
    fn release(self) -> Release {
        match self {
            Self::Sold | Self::Priced => Release::Old,
            Self::Discounted | Self::Launched => Release::New,
        }
    }

    fn aggregate(self) -> &'static str {
        match self {
            Self::Sold => "sale",
            Self::Priced | Self::Discounted => "tariff",
            Self::Launched => "campaign",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Commits an event between two sales, in one transaction.
    Save(EventType, Option<Fault>),
    /// Saves an event in a transaction that stays open during the next steps.
    Begin(EventType),
    Commit,
    Rollback,
    Start(Release),
    Stop(Release),
    /// Repairs the event that halts the projection. Also fixes the handler, unless the event is skipped.
    Repair(Repair),
    /// Rebuilds with the newest release that was ever started.
    Rebuild,
    /// Waits for the projection to catch up, which must time out if it lacks events.
    Wait,
}

#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub event_type: EventType,
    pub key: i64,
    /// The price, which a sale does not use.
    pub cents: i64,
    pub fault: Option<Fault>,
    pub repair: Option<Repair>,
}

impl Event {
    fn needs_repair(&self) -> bool {
        matches!(self.fault, Some(Fault::UntilFixed | Fault::Permanent)) && self.repair.is_none()
    }
}

#[derive(Clone, Debug)]
pub struct Reference {
    /// The committed events. Each transaction is published to the feed before the next one commits.
    pub feed: Vec<Event>,
    /// The length of the prefix that the projection has passed.
    pub applied: usize,
    /// The event of the open transaction.
    pub uncommitted: Option<Event>,
    pub running: BTreeSet<Release>,
    pub newest: Release,
    /// Whether the database can have several open write transactions.
    allows_overlap: bool,
    saved: i64,
}

impl Reference {
    pub fn new(allows_overlap: bool) -> Self {
        let running = BTreeSet::from([Release::Old]);
        Self {
            feed: Vec::new(),
            applied: 0,
            uncommitted: None,
            running,
            newest: Release::Old,
            allows_overlap,
            saved: 0,
        }
    }

    pub fn next_step(&self) -> BoxedStrategy<Step> {
        let releases = [Release::Old, Release::New];
        let failing = pairs(&EventType::ALL, &[Fault::Once, Fault::UntilFixed, Fault::Permanent]);
        let operations = [
            operation(10, &EventType::ALL, |event_type| Step::Save(event_type, None)),
            operation(6, &failing, |(event_type, fault)| Step::Save(event_type, Some(fault))),
            operation(8, &EventType::ALL, Step::Begin),
            operation(6, &[Step::Commit], |step| step),
            operation(1, &[Step::Rollback], |step| step),
            operation(8, &releases, Step::Start),
            operation(3, &releases, Step::Stop),
            operation(12, &[Repair::Retry, Repair::Replace, Repair::Skip], Step::Repair),
            operation(3, &[Step::Rebuild], |step| step),
            operation(2, &[Step::Wait], |step| step),
        ];
        pick(operations, |step| self.allows(step))
    }

    pub fn allows(&self, step: Step) -> bool {
        match step {
            // A handler is deployed before the code that emits its type.
            Step::Save(event_type, _) => event_type.release() <= self.newest,
            Step::Begin(event_type) => {
                self.allows_overlap && self.uncommitted.is_none() && event_type.release() <= self.newest
            }
            Step::Commit | Step::Rollback => self.uncommitted.is_some(),
            Step::Start(release) => !self.running.contains(&release),
            Step::Stop(release) => self.running.contains(&release),
            Step::Repair(repair) => self.feed.get(self.applied).is_some_and(|event| {
                let has_failed = self.running.last().is_some_and(|release| event.event_type.release() <= *release);
                has_failed && (repair == Repair::Retry || event.fault == Some(Fault::Permanent))
            }),
            Step::Rebuild => true,
            Step::Wait => !self.running.is_empty() || !self.is_drained(),
        }
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Save(event_type, fault) => {
                for (event_type, fault) in [(EventType::Sold, None), (event_type, fault), (EventType::Sold, None)] {
                    let event = self.new_event(event_type, fault);
                    self.feed.push(event);
                }
            }
            // No other transaction uses this key, so none waits for its lock.
            Step::Begin(event_type) => self.uncommitted = Some(Event { key: 0, ..self.new_event(event_type, None) }),
            Step::Commit => self.feed.extend(self.uncommitted.take()),
            Step::Rollback => self.uncommitted = None,
            Step::Start(release) => {
                self.running.insert(release);
                self.newest = self.newest.max(release);
            }
            Step::Stop(release) => {
                self.running.remove(&release);
            }
            Step::Repair(repair) => self.feed[self.applied].repair = Some(repair),
            Step::Rebuild => self.advance(self.newest),
            Step::Wait => {}
        }
        if let Some(&release) = self.running.last() {
            self.advance(release);
        }
    }

    /// Returns the next step towards applying every event, or `None` once that is done.
    pub fn next_repair(&self) -> Option<Step> {
        [Step::Commit, Step::Start(self.newest), Step::Repair(Repair::Retry)]
            .into_iter()
            .find(|step| self.allows(*step))
    }

    pub fn is_drained(&self) -> bool {
        self.applied == self.feed.len()
    }

    /// Returns the rows that result from the first `events` of the feed.
    pub fn rows(&self, events: usize) -> Vec<String> {
        let mut price = 0;
        let mut revenue = 0;
        let mut rows = Vec::new();
        for event in &self.feed[..events] {
            match (event.event_type, event.repair) {
                (_, Some(Repair::Skip)) => continue,
                (EventType::Sold, _) => revenue += price,
                (_, Some(Repair::Replace)) => price = REPLACED_CENTS,
                _ => price = event.cents,
            }
            rows.push(format!("{}/{} {price} {revenue}", event.event_type.aggregate(), event.key));
        }
        rows
    }

    fn new_event(&mut self, event_type: EventType, fault: Option<Fault>) -> Event {
        self.saved += 1;
        Event { event_type, key: 1 + self.saved % 4, cents: self.saved, fault, repair: None }
    }

    fn advance(&mut self, release: Release) {
        let can_apply = |event: &&Event| event.event_type.release() <= release && !event.needs_repair();
        self.applied += self.feed[self.applied..].iter().take_while(can_apply).count();
    }
}
