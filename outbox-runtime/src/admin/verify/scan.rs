//! Compares the sequences of one name with a consumer's positions.
//!
//! The sides share no snapshot, so the order of reads prevents false reports. Each side only advances: an event is
//! missing only if the consumer lacks it after the outbox has shown it, and a position is ahead only if the outbox
//! lacks its number afterwards.

use std::{collections::HashMap, mem};

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;

use super::{
    classify::{Evidence, Reader, Transit, classify},
    error::VerifyError,
    repair,
    report::{EventState, Report},
};
use crate::{
    store::stats::verify::{self as store, Numbered, PAGE_ROWS},
    transport::BoxPublisher,
};

/// The number of events that are looked up together.
const EVENTS_PER_LOOKUP: usize = 1_000;

/// The consumer's side of a verification.
pub(super) struct Subject {
    pub(super) db: DatabaseConnection,
    pub(super) name: String,
    pub(super) reader: Reader,
    /// Whether the consumer has had a live delivery of every event up to its position, or has given it up.
    pub(super) trusts_positions: bool,
    pub(super) last_rebuild: String,
}

impl Subject {
    /// Returns whether a rebuild has begun since the verification did.
    pub(super) async fn was_rebuilt(&self) -> Result<bool, VerifyError> {
        Ok(store::last_rebuild(&self.db, &self.name).await?.as_ref() != Some(&self.last_rebuild))
    }
}

/// The producer's side of a verification.
pub(super) struct Origin {
    pub(super) db: DatabaseConnection,
    pub(super) producer_id: String,
    pub(super) publisher: Option<BoxPublisher>,
    pub(super) transit: Transit,
}

pub(super) struct Scan<'a> {
    subject: &'a Subject,
    origin: &'a Origin,
    name: &'a str,
    report: &'a mut Report,
    /// Precedes the sequence ID in each ordering key.
    prefix: String,
    /// The ranges that a repair has yet to send.
    missing: Vec<(String, i64, i64)>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(subject: &'a Subject, origin: &'a Origin, name: &'a str, report: &'a mut Report) -> Self {
        let prefix = format!("{}/{name}/", origin.producer_id);
        Self { subject, origin, name, report, prefix, missing: Vec::new() }
    }

    /// Calls `on_page` with the number of sequences in the report.
    pub(super) async fn run(mut self, on_page: &(dyn Fn(u64) + Send + Sync)) -> Result<(), VerifyError> {
        let (mut after, mut matched): (Option<String>, u64) = (None, 0);
        loop {
            let mut page = store::sequences(&self.origin.db, self.name, after.as_deref()).await?;
            matched += self.compare(&page).await?;
            self.report.sequences += page.len() as u64;
            on_page(self.report.sequences);
            if page.len() < PAGE_ROWS {
                break;
            }
            after = page.pop().map(|(id, _)| id);
        }
        self.repair().await?;

        let Subject { db, name: consumer, .. } = self.subject;
        // `0` is the character after `/`.
        let end = format!("{}/{}0", self.origin.producer_id, self.name);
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

    /// Examines the events that the positions do not account for. Returns the number of positions that are above 0 and
    /// not ahead.
    async fn compare(&mut self, page: &[Numbered]) -> Result<u64, VerifyError> {
        let positions = self.read_positions(page).await?;
        let (mut matched, mut events) = (0, Vec::new());
        for ((id, last), position) in page.iter().zip(positions) {
            matched += u64::from((1..=*last).contains(&position));
            let proven = if self.subject.trusts_positions { position } else { 0 };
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
        let Subject { db, name: consumer, reader, .. } = self.subject;
        let keys: Vec<Numbered> = events.iter().map(|(id, sequence)| (self.key(id), *sequence)).collect();
        // These reads follow the path of an event, so that it cannot slip between them.
        let logged = store::logged(&self.origin.db, self.name, events).await?;
        let parked = store::parked(db, consumer, &keys).await?;
        let spans = store::spans(db, consumer, &keys).await?;
        let ids: Vec<_> = logged.iter().flatten().map(|event| event.event_id).collect();
        let processed = store::processed(db, consumer, &ids).await?;
        let inbox_cutoff = match reader.retention_ms.and_then(TimeDelta::try_milliseconds) {
            Some(retention) => store::now(db).await?.checked_sub_signed(retention),
            None => None,
        };
        let found = logged.into_iter().zip(parked).zip(spans);
        for (((id, _), (key, sequence)), ((logged, is_parked), span)) in events.iter().zip(keys).zip(found) {
            let is_history = logged.and_then(|event| processed.get(&event.event_id).copied());
            let (first, position) = span.unwrap_or((1, 0));
            let evidence = Evidence { sequence, position, logged, is_history, first, inbox_cutoff };
            let state =
                if is_parked { Some(EventState::Parked) } else { classify(reader, &self.origin.transit, &evidence) };
            let Some(state) = state else { continue };
            self.report.add(state, &key, sequence, sequence);
            if state == EventState::Missing && self.origin.publisher.is_some() {
                self.queue_repair(id, sequence).await?;
            }
        }
        Ok(())
    }

    async fn queue_repair(&mut self, id: &str, sequence: i64) -> Result<(), VerifyError> {
        if let Some((last_id, _, last)) = self.missing.last_mut()
            && last_id.as_str() == id
            && *last == sequence - 1
        {
            *last = sequence;
            return Ok(());
        }
        if self.missing.len() == repair::MAX_RANGES {
            self.repair().await?;
        }
        self.missing.push((id.to_owned(), sequence, sequence));
        Ok(())
    }

    async fn repair(&mut self) -> Result<(), VerifyError> {
        let ranges = mem::take(&mut self.missing);
        let Origin { db, publisher: Some(publisher), .. } = self.origin else { return Ok(()) };
        // A rebuild clears the positions, after which every event appears to be missing.
        if !ranges.is_empty() && !self.subject.was_rebuilt().await? {
            let sent = Box::pin(repair::redeliver(db, publisher, &self.subject.name, self.name, ranges)).await?;
            self.report.redelivered += sent;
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
            let numbers = store::last_numbers(&self.origin.db, self.name, &ids).await?;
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
