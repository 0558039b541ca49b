//! Compares the sequences of one producer and name with a consumer's positions.
//!
//! A sequence that was moved has a row in several outboxes. The highest number counts, and each outbox has some events.
//!
//! The sides share no snapshot, so the order of reads prevents false reports. Each side only advances: an event is
//! missing only if the consumer lacks it after the outbox has shown it, and a position is ahead only if the outbox
//! lacks its number afterwards.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
};

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;

use super::{
    classify::{Evidence, Reader, Transit, classify},
    error::VerifyError,
    repair,
    report::{EventState, Report},
};
use crate::{
    store::{
        inbox::{
            record::{ConsumerProgress, Record, Stage},
            registry::Registry,
        },
        stats::verify::{self as store, Logged, Numbered, PAGE_ROWS},
    },
    transport::BoxPublisher,
};

/// The number of events that are looked up together.
const EVENTS_PER_LOOKUP: usize = 1_000;

/// The consumer's side of a verification.
pub(super) struct Subject {
    pub(super) db: DatabaseConnection,
    pub(super) name: String,
    /// The record when the verification began.
    pub(super) record: Record,
}

impl Subject {
    /// Returns the consumer's progress if that prevents a verification, or if it has had another catch-up.
    pub(super) async fn obstacle(&self) -> Result<Option<ConsumerProgress>, VerifyError> {
        let entry = Registry::of(&self.db, &self.name)?.load(&self.db).await?;
        let record = &entry.record;
        // A consumer that only runs in `deliver_pending` never subscribes.
        let is_blocked = (matches!(record.stage, Stage::New | Stage::Reading) && record.subscription.is_some())
            || record.waiting.is_some()
            || !record.needs_rebuild.is_empty()
            || record.catch_up.finished_at != self.record.catch_up.finished_at;
        Ok(is_blocked.then(|| entry.progress()))
    }
}

/// The producer's side of a verification.
pub(super) struct Origin {
    pub(super) db: DatabaseConnection,
    pub(super) producer_id: String,
    pub(super) publisher: Option<BoxPublisher>,
    pub(super) transit: Transit,
    /// The number of sequences by producer ID and name.
    pub(super) stored: BTreeMap<Prefix, u64>,
}

/// A producer ID and a sequence name.
pub(super) type Prefix = (String, String);

pub(super) struct Scan<'a> {
    subject: &'a Subject,
    reader: Reader,
    origins: &'a [Origin],
    /// The outboxes that had such sequences at the start.
    holders: Vec<&'a Origin>,
    producer_id: &'a str,
    name: &'a str,
    report: &'a mut Report,
    /// Precedes the sequence ID in each ordering key.
    prefix: String,
    /// The ranges that a repair has yet to send, by the index of their outbox.
    missing: BTreeMap<usize, Vec<(String, i64, i64)>>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(subject: &'a Subject, origins: &'a [Origin], prefix: &'a Prefix, report: &'a mut Report) -> Self {
        let holders = origins.iter().filter(|origin| origin.stored.contains_key(prefix)).collect();
        let (producer_id, name) = (prefix.0.as_str(), prefix.1.as_str());
        let prefix = format!("{producer_id}/{name}/");
        let reader = Reader::new(&subject.record, name);
        Self { subject, reader, origins, holders, producer_id, name, report, prefix, missing: BTreeMap::new() }
    }

    /// Calls `on_page` with the number of sequences in the report.
    pub(super) async fn run(mut self, on_page: &(dyn Fn(u64) + Send + Sync)) -> Result<(), VerifyError> {
        let (holders, mut matched) = (self.holders.clone(), 0_u64);
        for (index, holder) in holders.iter().enumerate() {
            let mut after: Option<String> = None;
            loop {
                let page = store::sequences(&holder.db, self.producer_id, self.name, after.as_deref()).await?;
                after = page.last().filter(|_| page.len() == PAGE_ROWS).map(|(id, _)| id.clone());
                let page = self.merge_copies(index, page).await?;
                matched += self.compare(&page).await?;
                self.report.sequences += page.len() as u64;
                on_page(self.report.sequences);
                if after.is_none() {
                    break;
                }
            }
        }
        self.repair().await?;

        let Subject { db, name: consumer, .. } = self.subject;
        // `0` is the character after `/`.
        let end = format!("{}/{}0", self.producer_id, self.name);
        // Positions are never deleted, so equal counts show that each one has been compared and none is ahead.
        if store::count_positions(db, consumer, &self.prefix, &end).await? != matched {
            self.find_ahead(&end).await?;
        }
        let conflicts = store::count_conflicts(db, consumer, &self.prefix, &end).await?;
        self.report.add_count(EventState::Conflict, conflicts);
        Ok(())
    }

    fn key(&self, id: &str) -> String {
        [self.prefix.as_str(), id].concat()
    }

    /// Removes the sequences that an earlier holder than `index` has, and raises the others to their highest number.
    async fn merge_copies(&self, index: usize, mut page: Vec<Numbered>) -> Result<Vec<Numbered>, VerifyError> {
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
    async fn find_logged(&self, events: &[Numbered]) -> Result<Vec<Option<(usize, Logged)>>, VerifyError> {
        let mut found: Vec<Option<(usize, Logged)>> = vec![None; events.len()];
        for (index, origin) in self.origins.iter().enumerate() {
            if found.iter().all(Option::is_some) {
                break;
            }
            let logged = store::logged(&origin.db, self.producer_id, self.name, events).await?;
            for (slot, event) in found.iter_mut().zip(logged) {
                *slot = slot.or(event.map(|event| (index, event)));
            }
        }
        Ok(found)
    }

    /// Returns the outbox that can best explain an event that is in no log.
    fn weakest_holder(&self) -> Option<&'a Origin> {
        self.holders.iter().copied().max_by_key(|holder| holder.transit.outlasts_log || holder.transit.is_interrupted)
    }

    /// Examines the events that the positions do not account for. Returns the number of positions that are above 0 and
    /// not ahead.
    async fn compare(&mut self, page: &[Numbered]) -> Result<u64, VerifyError> {
        let positions = self.read_positions(page).await?;
        let (mut matched, mut events) = (0, Vec::new());
        for ((id, last), position) in page.iter().zip(positions) {
            matched += u64::from((1..=*last).contains(&position));
            let proven = if self.reader.is_ordered && !self.reader.may_join { position } else { 0 };
            for previous in proven..*last {
                events.push((id.clone(), previous + 1));
                if events.len() == EVENTS_PER_LOOKUP {
                    self.examine(&events).await?;
                    events.clear();
                }
            }
        }
        if !events.is_empty() {
            self.examine(&events).await?;
        }
        Ok(matched)
    }

    /// Returns the position of each sequence. One range has them all if the databases sort alike. The others are looked
    /// up by key.
    async fn read_positions(&self, page: &[Numbered]) -> Result<Vec<i64>, VerifyError> {
        let Subject { db, name: consumer, .. } = self.subject;
        let (Some((first, _)), Some((last, _))) = (page.iter().min(), page.iter().max()) else { return Ok(Vec::new()) };
        let range = store::positions_between(db, consumer, &self.key(first), &self.key(last)).await?;
        let mut known: HashMap<&str, i64> = HashMap::with_capacity(range.len());
        for (key, position) in &range {
            known.extend(key.strip_prefix(&self.prefix).map(|id| (id, *position)));
        }
        let (mut found, mut others) = (Vec::with_capacity(page.len()), Vec::new());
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

    /// Classifies events, which must be in order within each sequence.
    async fn examine(&mut self, events: &[Numbered]) -> Result<(), VerifyError> {
        let Subject { db, name: consumer, .. } = self.subject;
        let reader = self.reader;
        let keys: Vec<Numbered> = events.iter().map(|(id, sequence)| (self.key(id), *sequence)).collect();
        // These reads follow the path of an event, so that it cannot slip between them.
        let logged = self.find_logged(events).await?;
        let parked = store::parked(db, consumer, &keys).await?;
        let spans = store::spans(db, consumer, &keys).await?;
        let ids: Vec<_> = logged.iter().flatten().map(|(_, event)| event.event_id).collect();
        let processed = store::processed(db, consumer, &ids).await?;
        let inbox_cutoff = match reader.retention_ms.and_then(TimeDelta::try_milliseconds) {
            Some(retention) => store::now(db).await?.checked_sub_signed(retention),
            None => None,
        };
        let found = logged.into_iter().zip(parked).zip(spans);
        for (((id, _), (key, sequence)), ((logged, is_parked), span)) in events.iter().zip(keys).zip(found) {
            let (index, logged) = logged.unzip();
            let (origins, weakest) = (self.origins, self.weakest_holder());
            let Some(origin) = index.and_then(|index| origins.get(index)).or(weakest) else { continue };
            let is_processed = logged.is_some_and(|event| processed.contains(&event.event_id));
            let (first, position) = span.unwrap_or((1, 0));
            let evidence = Evidence { sequence, position, logged, is_processed, first, inbox_cutoff };
            let state =
                if is_parked { Some(EventState::Parked) } else { classify(&reader, &origin.transit, &evidence) };
            let Some(state) = state else { continue };
            self.report.add(state, &key, sequence, sequence);
            if let Some(index) = index.filter(|_| state == EventState::Missing && origin.publisher.is_some()) {
                self.queue_repair(index, id, sequence).await?;
            }
        }
        Ok(())
    }

    async fn queue_repair(&mut self, origin: usize, id: &str, sequence: i64) -> Result<(), VerifyError> {
        let ranges = self.missing.entry(origin).or_default();
        if let Some((last_id, _, last)) = ranges.last_mut()
            && last_id.as_str() == id
            && *last == sequence - 1
        {
            *last = sequence;
            return Ok(());
        }
        if ranges.len() == repair::MAX_RANGES {
            self.repair().await?;
        }
        self.missing.entry(origin).or_default().push((id.to_owned(), sequence, sequence));
        Ok(())
    }

    async fn repair(&mut self) -> Result<(), VerifyError> {
        let origins = self.origins;
        for (index, ranges) in mem::take(&mut self.missing) {
            let Some(Origin { db, publisher: Some(publisher), .. }) = origins.get(index) else { continue };
            // A rebuild clears the positions, after which every event appears to be missing.
            if !ranges.is_empty() && self.subject.obstacle().await?.is_none() {
                let sent = Box::pin(repair::redeliver(db, publisher, &self.subject.name, self.name, ranges)).await?;
                self.report.redelivered += sent;
            }
        }
        Ok(())
    }

    /// Compares each position up to the key `end` with its sequence, which may not exist.
    async fn find_ahead(&mut self, end: &str) -> Result<(), VerifyError> {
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
                    self.report.add(EventState::Ahead, &key, last + 1, position);
                }
            }
            let Some((key, _)) = next else { return Ok(()) };
            from = key;
        }
    }
}
