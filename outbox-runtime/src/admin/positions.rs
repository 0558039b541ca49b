//! Resets a consumer's positions after a producer has lost commits.
//!
//! The inbox is read before the logs, so an event that the consumer has and a log lacks cannot merely be new. No lock
//! is held meanwhile, because both may share one connection.

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{consumers::find, error::AdminError, repair::Audit};
use crate::{
    db::{Dialect, StoreError, autocommit},
    event::UNREADABLE_EVENT,
    store::{
        inbox::{
            repair::{PositionReset, audit_statement},
            states::Kind,
        },
        stats::{
            coverage::{self, Trace},
            verify::{self as store, Numbered, PAGE_ROWS},
        },
    },
};

/// The result of [`reset_positions`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResetPositions {
    /// The number of positions that were lowered.
    pub positions: u64,
    /// The number of parked events that were discarded because their producer has lost them.
    pub discarded: u64,
}

/// Lets a consumer apply the events whose sequence numbers a producer reuses after a failover or restore, and records
/// this in the audit log. `logs` are the producers' databases, and must not be replicas.
///
/// Lowers each position to the last event that both sides have, discards the parked events that the log has lost, and
/// retries the sequence conflicts. Sequences of other producers, or that have moved to another log, are not changed.
/// The results of lost events that were already applied remain.
///
/// The consumer may be running, and should first receive the lost events that are still in its broker. Each sequence
/// has its own transaction, so repeat the call if it is interrupted.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Refused`], [`AdminError::Invalid`] or
/// [`AdminError::Store`].
pub async fn reset_positions(
    db: &DatabaseConnection,
    name: &str,
    logs: &[DatabaseConnection],
    audit: Audit<'_>,
) -> Result<ResetPositions, AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    let entry = find(db, name).await?;
    if !matches!(entry.record.kind(), Kind::Consumer | Kind::Index) {
        return Err(AdminError::not_for_projection(name));
    }
    let consumer = entry.name.as_str();
    let fields = ["reset_positions", audit.actor, audit.reason];
    // The entry comes first, so that a crash cannot leave a reset unrecorded.
    autocommit::execute(db, &audit_statement(Dialect::of(db)?, consumer, Uuid::nil(), None, fields)).await?;
    let mut report = ResetPositions::default();
    for (producer_id, name) in store::received_names(db, consumer).await? {
        if name != UNREADABLE_EVENT {
            let prefix = format!("{producer_id}/{name}/");
            Sequences { db, consumer, logs, producer_id, name, prefix }.reset(audit, &mut report).await?;
        }
    }
    Ok(report)
}

/// The result of looking up one number of a sequence in the logs.
#[derive(Clone, Copy)]
enum Found {
    Event {
        id: Uuid,
        recorded_at: DateTime<Utc>,
        occurred_at: DateTime<Utc>,
    },
    /// The sequence ends at this lower number.
    EndsAt(i64),
    /// The event has expired or belongs to another log.
    Unknown,
}

impl Found {
    fn new(number: i64, traces: &[Trace]) -> Self {
        let event = |trace: &Trace| {
            Some(Self::Event { id: trace.event_id?, recorded_at: trace.recorded_at?, occurred_at: trace.occurred_at? })
        };
        if let Some(found) = traces.iter().find_map(event) {
            return found;
        }
        let moved_after = traces.iter().filter_map(|trace| trace.moved_after).max();
        let last = traces.iter().filter(|trace| trace.moved_after.is_none()).map(|trace| trace.last_sequence).max();
        last.filter(|last| *last < number && moved_after <= Some(*last)).map_or(Self::Unknown, Self::EndsAt)
    }
}

/// A consumer's sequences with one producer and name.
struct Sequences<'a> {
    db: &'a DatabaseConnection,
    consumer: &'a str,
    logs: &'a [DatabaseConnection],
    producer_id: String,
    name: String,
    /// Precedes the sequence ID in each ordering key.
    prefix: String,
}

impl Sequences<'_> {
    async fn reset(&self, audit: Audit<'_>, report: &mut ResetPositions) -> Result<(), StoreError> {
        // `0` is the character after `/`.
        let mut from = self.prefix.clone();
        let end = format!("{}/{}0", self.producer_id, self.name);
        loop {
            let mut page = store::positions_between(self.db, self.consumer, &from, &end).await?;
            let mut next = if page.len() == PAGE_ROWS { page.pop().map(|(key, _)| key) } else { None };
            let mut lost = self.lost_events(&from, next.as_ref().unwrap_or(&end)).await?;
            let mut lowered = self.lowered(page.clone()).await?;
            for (key, position) in page {
                let (target, unapplied) = lowered.remove(&key).unwrap_or((position, None));
                let lost = lost.remove(&key).unwrap_or_default();
                if target == position && lost.is_empty() {
                    continue;
                }
                let reset = PositionReset { key, position, target, unapplied, lost };
                let Some(discarded) = reset.apply(self.db, self.consumer, audit.actor, audit.reason).await? else {
                    next = Some(reset.key);
                    break;
                };
                report.positions += u64::from(target < position);
                report.discarded += discarded;
            }
            let Some(key) = next else { return Ok(()) };
            from = key;
        }
    }

    /// Returns the parked events that the logs have lost, by their key in `from..=through`.
    async fn lost_events(&self, from: &str, through: &str) -> Result<HashMap<String, Vec<Uuid>>, StoreError> {
        let mut lost = HashMap::<_, Vec<_>>::new();
        let parked = store::parked_between(self.db, self.consumer, from, through).await?;
        for chunk in parked.chunks(PAGE_ROWS) {
            let events: Vec<Numbered> = chunk.iter().map(|(event, _)| event.clone()).collect();
            let found = self.look_up(&events).await?;
            for (((key, _), event_id), found) in chunk.iter().zip(found) {
                if matches!(found, Found::EndsAt(_)) || matches!(found, Found::Event { id, .. } if id != *event_id) {
                    lost.entry(key.clone()).or_default().push(*event_id);
                }
            }
        }
        Ok(lost)
    }

    /// Returns the target of each position that is too high, and the logged event that follows the target.
    async fn lowered(&self, mut open: Vec<Numbered>) -> Result<HashMap<String, (i64, Option<Uuid>)>, StoreError> {
        let mut lowered = HashMap::new();
        while !open.is_empty() {
            let found = self.look_up(&open).await?;
            let ids: Vec<Uuid> = found
                .iter()
                .filter_map(|found| if let Found::Event { id, .. } = found { Some(*id) } else { None })
                .collect();
            let processed = store::processed(self.db, self.consumer, &ids).await?;
            let expired_before = store::expired_before(self.db, self.consumer).await?;
            let spans = store::spans(self.db, self.consumer, &open).await?;
            let stored = spans.into_iter().zip(store::latest_events(self.db, self.consumer, &open).await?);
            for (((key, number), found), (span, latest)) in std::mem::take(&mut open).into_iter().zip(found).zip(stored)
            {
                let is_needed = span.is_some_and(|(first, _)| number >= first);
                let (target, unapplied) = match found {
                    Found::EndsAt(last) => (last, None),
                    Found::Event { id, recorded_at, occurred_at }
                        if is_needed
                            && !processed.contains(&id)
                            && (expired_before <= Some(recorded_at)
                                || latest < Some(occurred_at.timestamp_micros())) =>
                    {
                        (number - 1, Some(id))
                    }
                    _ => continue,
                };
                lowered.insert(key.clone(), (target, unapplied));
                open.push((key, target));
            }
        }
        Ok(lowered)
    }

    async fn look_up(&self, keys: &[Numbered]) -> Result<Vec<Found>, StoreError> {
        let events: Vec<Numbered> =
            keys.iter().map(|(key, number)| (key.replacen(&self.prefix, "", 1), *number)).collect();
        let mut all = vec![Vec::new(); events.len()];
        for log in self.logs {
            let found = coverage::traces(log, &self.name, &events, false).await?;
            for (traces, trace) in all.iter_mut().zip(found) {
                traces.extend((trace.producer_id == self.producer_id).then_some(trace));
            }
        }
        Ok(events.iter().zip(all).map(|((_, number), traces)| Found::new(*number, &traces)).collect())
    }
}
