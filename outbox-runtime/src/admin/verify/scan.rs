//! Compares the sequences of one producer and name with a consumer's positions.
//!
//! A sequence that was moved has a row in several outboxes. The highest number counts, and each outbox has some events.
//!
//! The sides share no snapshot, so the order of reads prevents false reports. Each side only advances: an event is
//! missing only if the consumer lacks it after a barrier that followed its publication, and a position is ahead only if
//! the outbox lacks its number afterwards.
//!
//! Sequences have no gaps, so an ordered consumer's position accounts for all earlier events. Each consumer records the
//! settings under which that does not hold in `outbox_consumer_registry`; its events are then looked up in the inbox.

use std::{collections::HashMap, mem, time::Instant};

use chrono::{DateTime, Utc};

use super::{
    barrier::Barrier,
    classify::{Classification, Evidence, Reader},
    report::{EventState, Report},
    sides::{Origin, Prefix, Subject},
};
use crate::{
    admin::error::AdminError,
    store::{
        inbox::record::{BEGINNING, add_loss},
        outbox::{
            history::{self, Marker},
            route::Route,
        },
        stats::verify::{self as store, Located, Logged, Numbered, PAGE_ROWS},
    },
};

/// The number of events that are looked up together.
const EVENTS_PER_LOOKUP: usize = 1_000;

/// The next step of an undecided event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    Publication,
    /// The event's arrival, or a barrier.
    Barrier,
    /// The event's arrival, because no barrier is expected to pass.
    Arrival,
    Retry,
}

/// An event that the consumer may lack.
pub(super) struct Undecided {
    event: Numbered,
    /// When it was first seen to be published or deleted.
    seen_at: Option<Instant>,
    pub(super) awaited: Awaited,
}

pub(super) struct Scan<'a> {
    subject: &'a Subject,
    reader: Reader<'a>,
    origins: &'a [Origin],
    /// The outboxes that had such sequences at the start.
    holders: Vec<&'a Origin>,
    producer_id: &'a str,
    name: &'a str,
    /// Precedes the sequence ID in each ordering key.
    prefix: String,
    undecided: Vec<Undecided>,
    /// The maximum length of `undecided`.
    capacity: usize,
}

impl<'a> Scan<'a> {
    pub(super) fn new(
        subject: &'a Subject,
        origins: &'a [Origin],
        prefix: &'a Prefix,
        reader: Reader<'a>,
        capacity: usize,
    ) -> Self {
        let holders = origins.iter().filter(|origin| origin.stored.contains(prefix)).collect();
        let producer_id = prefix.0.as_str();
        let name = prefix.1.as_str();
        let prefix = format!("{producer_id}/{name}/");
        Self { subject, reader, origins, holders, producer_id, name, prefix, undecided: Vec::new(), capacity }
    }

    pub(super) fn undecided(&self) -> &[Undecided] {
        &self.undecided
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        key.starts_with(&self.prefix)
    }

    /// Returns the entry of `VerificationState::settled` that covers the scanned events.
    pub(super) fn clock(&self) -> Option<(String, DateTime<Utc>)> {
        let clock = self.holders.iter().map(|holder| holder.clock).min()?;
        Some((format!("{}/{}", self.producer_id, self.name), clock))
    }

    /// Examines the undecided events again. `barriers` has one element per outbox.
    pub(super) async fn recheck(&mut self, barriers: &[Barrier<'_>], report: &mut Report) -> Result<(), AdminError> {
        let undecided = mem::take(&mut self.undecided);
        for chunk in undecided.chunks(EVENTS_PER_LOOKUP) {
            self.examine(chunk, barriers, report).await?;
        }
        Ok(())
    }

    pub(super) async fn run(&mut self, report: &mut Report) -> Result<(), AdminError> {
        let holders = self.holders.clone();
        let mut matched = 0_u64;
        for (index, holder) in holders.iter().enumerate() {
            let mut after: Option<String> = None;
            loop {
                let page = store::sequences(&holder.db, self.producer_id, self.name, after.as_deref()).await?;
                after = page.last().filter(|_| page.len() == PAGE_ROWS).map(|(id, _)| id.clone());
                let page = self.merge_copies(index, page).await?;
                matched += self.compare(&page, report).await?;
                report.sequences += page.len() as u64;
                if after.is_none() {
                    break;
                }
            }
        }

        let Subject { db, name: consumer, .. } = self.subject;
        // `0` is the character after `/`.
        let end = format!("{}/{}0", self.producer_id, self.name);
        // Positions are never deleted, so equal counts show that each one has been compared and none is ahead.
        if store::count_positions(db, consumer, &self.prefix, &end).await? != matched {
            self.find_ahead(&end, report).await?;
        }
        let conflicts = store::count_conflicts(db, consumer, &self.prefix, &end).await?;
        report.add_count(EventState::Unrecoverable, conflicts);
        Ok(())
    }

    /// Returns whether the consumer filters out these sequences, and needs only their erasures.
    pub(super) fn is_filtered(&self) -> bool {
        !self.subject.record.coverage.reads(self.name)
    }

    /// Examines those of `markers` that belong to these sequences, in place of [`run`](Self::run).
    pub(super) async fn run_on_erasures(&mut self, markers: &[Marker], report: &mut Report) -> Result<(), AdminError> {
        let mut events = Vec::new();
        for marker in markers {
            let key = marker.key();
            if key.producer_id == self.producer_id && key.name == self.name {
                events.push((key.id.to_owned(), marker.aggregate_sequence));
            }
        }
        events.sort_unstable();
        events.dedup();
        self.undecided =
            events.into_iter().map(|event| Undecided { event, seen_at: None, awaited: Awaited::Publication }).collect();
        self.recheck(&[], report).await
    }

    fn key(&self, id: &str) -> String {
        [self.prefix.as_str(), id].concat()
    }

    /// Removes the sequences that an earlier holder than `index` has, and raises the others to their highest number.
    async fn merge_copies(&self, index: usize, mut page: Vec<Numbered>) -> Result<Vec<Numbered>, AdminError> {
        for (other, holder) in self.holders.iter().enumerate() {
            if other == index {
                continue;
            }
            let mut copies = store::last_numbers(&holder.db, self.producer_id, self.name, &page).await?.into_iter();
            page.retain_mut(|(_, last)| {
                let Some(copy) = copies.next().flatten() else { return true };
                *last = copy.max(*last);
                other > index
            });
        }
        Ok(page)
    }

    /// Returns each event that is in a log, with the index of that outbox.
    async fn find_logged(&self, events: &[Numbered]) -> Result<Vec<Option<(usize, Logged)>>, AdminError> {
        let mut found: Vec<Option<(usize, Logged)>> = vec![None; events.len()];
        for (index, origin) in self.origins.iter().enumerate() {
            if found.iter().all(Option::is_some) {
                break;
            }
            let logged =
                store::logged(&origin.db, self.subject.record.route(), self.producer_id, self.name, events).await?;
            for (slot, event) in found.iter_mut().zip(logged) {
                *slot = slot.take().or(event.map(|event| (index, event)));
            }
        }
        Ok(found)
    }

    /// Examines the events that the positions do not account for. Returns the number of positions that are above 0 and
    /// not ahead.
    async fn compare(&mut self, page: &[Numbered], report: &mut Report) -> Result<u64, AdminError> {
        let positions = self.read_positions(page).await?;
        let mut matched = 0;
        let mut events = Vec::new();
        for ((id, last), position) in page.iter().zip(positions) {
            matched += u64::from((1..=*last).contains(&position));
            let proven = if self.reader.has_exact_positions() { position } else { 0 };
            for previous in proven..*last {
                let event = (id.clone(), previous + 1);
                events.push(Undecided { event, seen_at: None, awaited: Awaited::Publication });
                if events.len() == EVENTS_PER_LOOKUP {
                    self.examine(&events, &[], report).await?;
                    events.clear();
                }
            }
        }
        if !events.is_empty() {
            self.examine(&events, &[], report).await?;
        }
        Ok(matched)
    }

    /// Returns the position of each sequence. One range has them all if the databases sort alike. The others are looked
    /// up by key.
    async fn read_positions(&self, page: &[Numbered]) -> Result<Vec<i64>, AdminError> {
        let Subject { db, name: consumer, .. } = self.subject;
        let (Some((first, _)), Some((last, _))) = (page.iter().min(), page.iter().max()) else { return Ok(Vec::new()) };
        let range = store::positions_between(db, consumer, &self.key(first), &self.key(last)).await?;
        let mut known: HashMap<&str, i64> = HashMap::with_capacity(range.len());
        for (key, position) in &range {
            known.extend(key.strip_prefix(&self.prefix).map(|id| (id, *position)));
        }
        let mut found = Vec::with_capacity(page.len());
        let mut others = Vec::new();
        for (id, _) in page {
            let position = known.get(id.as_str()).copied();
            if position.is_none() {
                others.push((self.key(id), 0));
            }
            found.push(position);
        }
        let mut looked_up =
            store::spans(db, consumer, &others).await?.into_iter().map(|span| span.map(|(_, last)| last));
        Ok(found.into_iter().map(|position| position.or_else(|| looked_up.next().flatten()).unwrap_or(0)).collect())
    }

    /// Reports the events that can be decided, and keeps the others. They must be in order within each sequence.
    async fn examine(
        &mut self,
        candidates: &[Undecided],
        barriers: &[Barrier<'_>],
        report: &mut Report,
    ) -> Result<(), AdminError> {
        let Subject { db, name: consumer, .. } = self.subject;
        let events: Vec<Numbered> = candidates.iter().map(|candidate| candidate.event.clone()).collect();
        let keys: Vec<Numbered> = events.iter().map(|(id, sequence)| (self.key(id), *sequence)).collect();
        // These reads follow the path of an event, so that it cannot slip between them. Cleanup records each cutoff
        // before it deletes.
        let logged = self.find_logged(&events).await?;
        let now = Instant::now();
        let parked = store::parked(db, consumer, &keys).await?;
        let spans = store::spans(db, consumer, &keys).await?;
        let ids: Vec<_> = logged.iter().flatten().map(|(_, event)| event.event_id).collect();
        let processed = store::processed(db, consumer, &ids).await?;
        let inbox_cutoff = store::expired_before(db, consumer).await?;
        let mut log_cutoff = None;
        let mut has_expired_loss = false;
        if ids.len() < events.len() {
            for holder in &self.holders {
                let expired = history::expired(&holder.db, BEGINNING).await?;
                log_cutoff = self.reader.log_cutoff(&expired).max(log_cutoff);
                has_expired_loss |= self.reader.has_expired_loss(&expired);
            }
        }
        let found = logged.iter().zip(parked).zip(spans);
        for ((candidate, (key, sequence)), ((logged, is_late), span)) in candidates.iter().zip(keys).zip(found) {
            let (index, logged) = logged.as_ref().map(|(index, event)| (*index, event)).unzip();
            // Late events and marked inbox rows are counted separately, because positions can hide them.
            if is_late == Some(true) || logged.is_some_and(|event| processed.contains(&event.event_id)) {
                continue;
            }
            let seen_at = logged.is_none_or(|event| !event.is_pending).then_some(candidate.seen_at.unwrap_or(now));
            let is_drained = seen_at.is_some_and(|at| self.all_barriers(barriers, index, |barrier| barrier.covers(at)));
            let (first, position) = span.unwrap_or((1, 0));
            let evidence =
                Evidence { sequence, position, first, logged, is_drained, inbox_cutoff, log_cutoff, has_expired_loss };
            match if is_late.is_some() { Some(Classification::Undecided) } else { self.reader.classify(&evidence) } {
                Some(Classification::Undecided) if self.undecided.len() < self.capacity => {
                    let awaited = match seen_at {
                        _ if is_late.is_some() => Awaited::Retry,
                        None => Awaited::Publication,
                        Some(_) if self.all_barriers(barriers, index, Barrier::can_pass) => Awaited::Barrier,
                        Some(_) => Awaited::Arrival,
                    };
                    self.undecided.push(Undecided { event: candidate.event.clone(), seen_at, awaited });
                }
                Some(finding) => {
                    let is_early = index.zip(logged).is_some_and(|(index, event)| self.precedes_relay(index, event));
                    report.missing_before_relay += u64::from(is_early && finding == Classification::Lost);
                    if let (Classification::Lost | Classification::Unhandled, Some(event)) = (finding, logged)
                        && !self.reader.is_gap(&evidence)
                    {
                        let prefix = self.prefix.trim_end_matches('/');
                        add_loss(&mut report.candidates.losses, prefix, &event.event_type, event.recorded_at);
                    }
                    self.add(finding, (key, sequence), logged, report);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Returns whether the consumer depends on a relay that was added to the outbox at `index` after the event.
    fn precedes_relay(&self, index: usize, event: &Logged) -> bool {
        let since = self.origins.get(index).and_then(|origin| origin.relay_since);
        self.subject.record.route() == Route::Relay && since.is_some_and(|since| event.recorded_at < since)
    }

    /// Tests the barrier of the outbox at `index`. Any holder may have published an event that is in no log.
    fn all_barriers<'b>(
        &self,
        barriers: &[Barrier<'b>],
        index: Option<usize>,
        test: impl Fn(&Barrier<'b>) -> bool,
    ) -> bool {
        self.origins.iter().enumerate().all(|(other, origin)| {
            let is_holder = || self.holders.iter().any(|holder| holder.producer_id == origin.producer_id);
            !index.map_or_else(is_holder, |index| index == other) || barriers.get(other).is_some_and(&test)
        })
    }

    fn add(&self, finding: Classification, (key, sequence): Numbered, logged: Option<&Logged>, report: &mut Report) {
        match (finding, logged) {
            (Classification::Undecided, _) => report.add_count(EventState::Pending, 1),
            (Classification::Unchecked, _) => report.unchecked += 1,
            (Classification::Expired, _) => {
                report.add_count(EventState::Unknown, 1);
                report.candidates.expired += 1;
                report.candidates.clocks.extend(self.clock());
            }
            (Classification::Lost | Classification::Unhandled, None) => report.add_gap(key, sequence),
            (
                Classification::Lost | Classification::Unhandled,
                Some(&Logged { event_id, recorded_at, ref event_type, .. }),
            ) => {
                let event = Located { key, sequence, event_id, recorded_at };
                if finding == Classification::Lost {
                    report.add_logged(EventState::Missing, event);
                } else if self.subject.selects(recorded_at) && self.subject.selects_type(event_type, false) {
                    report.add_logged(EventState::Unhandled, event);
                }
            }
        }
    }

    /// Compares each position up to the key `end` with its sequence, which may not exist.
    async fn find_ahead(&self, end: &str, report: &mut Report) -> Result<(), AdminError> {
        let Subject { db, name: consumer, .. } = self.subject;
        let mut from = self.prefix.clone();
        loop {
            let mut page = store::positions_between(db, consumer, &from, end).await?;
            // The last row of a full page starts the next one.
            let next = if page.len() == PAGE_ROWS { page.pop() } else { None };
            let mut ids: Vec<Numbered> = Vec::new();
            for (key, position) in page {
                ids.extend(key.strip_prefix(&self.prefix).map(|id| (id.to_owned(), position)));
            }
            // A sequence may have moved to any outbox since the start.
            let mut numbers: Vec<Option<i64>> = vec![None; ids.len()];
            for origin in self.origins {
                let copies = store::last_numbers(&origin.db, self.producer_id, self.name, &ids).await?;
                for (last, copy) in numbers.iter_mut().zip(copies) {
                    *last = copy.max(*last);
                }
            }
            for ((id, position), last) in ids.into_iter().zip(numbers) {
                let last = last.unwrap_or(0);
                if position > last {
                    let key = self.key(&id);
                    report.add_range(EventState::Unrecoverable, &key, last + 1, position);
                }
            }
            let Some((key, _)) = next else { return Ok(()) };
            from = key;
        }
    }
}
