//! Checks that this program can decode the stored events.
//!
//! The check needs no snapshot. It reads timers before the log, so a timer that fires during the check is still
//! decoded. It reports unknown types and versions as failures.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use chrono::DateTime;
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::migrations::installed_schemas;
use crate::{
    db::StoreError,
    event::{
        DecodeError, Envelope, LOCAL_EVENT, TENANT_HEADER, UNREADABLE_EVENT, UpcasterError, chain, check_decodable,
        is_sensitive,
    },
    store::{
        migrations::Schema,
        outbox::{
            history::{self, Filter, LogRow, Range},
            repair::repaired_ids,
            route::Route,
            subscriptions::feed_state,
        },
        payload_scan,
    },
};

const PAGE_ROWS: usize = 500;
const PAGE_BYTES: usize = 16 << 20;
const MAX_FAILURES: usize = 3;

/// The result of [`check_events`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecodeReport {
    /// The counts by stored event type and version. Corrupt rows are counted as version 1 of [`UNREADABLE_EVENT`].
    pub counts: BTreeMap<(String, u16), DecodeCount>,
}

/// The part of a [`DecodeReport`] for one version of an event type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecodeCount {
    /// The number of events in the log.
    pub events: u64,
    /// The number of timers.
    pub timers: u64,
    /// The number of copies that consumers have parked.
    pub parked: u64,
    /// How many events, timers and parked copies failed the check.
    pub failed: u64,
    /// How many have a type that is not linked into this program. They also count as failed unless they are parked,
    /// because a consumer can park events for which it has no handler.
    pub unknown: u64,
    /// The first three failures: the event or timer ID, and its location, aggregate and error without redacted values.
    pub failures: Vec<(Uuid, String)>,
}

#[derive(Clone, Copy)]
enum Place<'a> {
    Log,
    Timer,
    ParkedBy(&'a str),
}

impl DecodeReport {
    /// Returns whether no entry of [`counts`](Self::counts) has a failure.
    pub fn is_ok(&self) -> bool {
        self.counts.values().all(|count| count.failed == 0)
    }

    /// Decodes and counts `event`, which is `None` if its row is corrupt.
    fn add(&mut self, place: Place<'_>, id: Uuid, event: Option<&Envelope>) {
        let (event_type, version) = match event {
            Some(event) if event.event_type.starts_with("outbox.") => return,
            Some(event) => (event.event_type.as_str(), event.schema_version),
            None => (UNREADABLE_EVENT, 1),
        };
        let count = self.counts.entry((event_type.to_owned(), version)).or_default();
        let (counter, location, consumer) = match place {
            Place::Log => (&mut count.events, "log", ""),
            Place::Timer => (&mut count.timers, "timer", ""),
            Place::ParkedBy(consumer) => (&mut count.parked, "parked by ", consumer),
        };
        *counter += 1;
        // The messages of upcasters, panics and the database driver can quote the payload.
        let problem = match event.map(|event| catch_unwind(AssertUnwindSafe(|| check_decodable(event)))) {
            Some(Ok(Ok(()))) => return,
            Some(Ok(Err(error @ DecodeError::UnknownType { .. }))) => {
                count.unknown += 1;
                if matches!(place, Place::ParkedBy(_)) {
                    return;
                }
                error.to_string()
            }
            Some(Ok(Err(error @ DecodeError::Upcast { .. })))
                if is_sensitive(event_type) && UpcasterError::cause_of(&error).is_none() =>
            {
                error.to_string()
            }
            Some(Ok(Err(error))) => chain(&error),
            Some(Err(_)) => "decoding panicked".to_owned(),
            None => "the row is corrupt".to_owned(),
        };
        count.failed += 1;
        if count.failures.len() < MAX_FAILURES {
            let erased = if event.is_some_and(Envelope::is_erased) { ", erased" } else { "" };
            let context = event.map(|event| &event.context).filter(|context| !context.aggregate_type.is_empty());
            let aggregate = context
                .map(|context| format!(", {} {}", context.aggregate_type, context.aggregate_id))
                .unwrap_or_default();
            let tenant = context.and_then(|context| context.headers.get(TENANT_HEADER));
            let tenant = tenant.map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default();
            count.failures.push((id, format!("{location}{consumer}{aggregate}{tenant}{erased}: {problem}")));
        }
    }
}

/// Decodes and upcasts every logged event, timer and parked event with the types that are linked into this program.
///
/// Call it from a new build before you deploy that build. It only reads and keeps no transaction open, so it can be
/// cancelled at any time. While it reads the log, `progress` receives the number of events read and their total.
///
/// Repairs are applied. Skipped events and other `outbox.*` markers are omitted. Messages in brokers and the
/// state of sagas are not checked. The feed delivers the originals of repaired events, so they are checked and counted
/// as well if it has subscriptions.
///
/// A panic in an upcaster is reported as a failure without its message, but the panic hook still prints that message.
///
/// # Errors
/// Returns [`StoreError::NotMigrated`] if the role can access neither an outbox nor an inbox, or another [`StoreError`]
/// if a query fails. Events that do not decode are listed in the report instead.
pub async fn check_events(
    db: &DatabaseConnection,
    mut progress: impl FnMut(u64, u64) + Send,
) -> Result<DecodeReport, StoreError> {
    let schemas = installed_schemas(db).await?;
    if schemas.is_empty() {
        return Err(StoreError::NotMigrated);
    }
    let mut report = DecodeReport::default();
    if schemas.contains(&Schema::Outbox) {
        // Timers are read first, so that one that fires in the meantime is found in the log.
        payload_scan::timers(db, |id, event| report.add(Place::Timer, id, event.as_ref())).await?;
        let mut range = Range::since(db, DateTime::UNIX_EPOCH).await?;
        let total = range.count(db, &Filter::default()).await?;
        let mut done = 0;
        loop {
            progress(done, total.max(done));
            let rows = history::read(db, Route::Relay, range, &Filter::default(), PAGE_ROWS, PAGE_BYTES).await?;
            let Some(last) = rows.last() else { break };
            range.after = last.cursor;
            for row in &rows {
                report.add(Place::Log, row.event_id, row.event.as_ref().ok());
                done += 1;
            }
            check_local_events(db, &rows, &mut report).await?;
        }
        check_originals(db, &mut report).await?;
    }
    if schemas.contains(&Schema::Inbox) {
        payload_scan::parked(db, |name, id, event| report.add(Place::ParkedBy(name), id, event.as_ref())).await?;
    }
    Ok(report)
}

/// Checks the local events whose markers are among `rows`.
async fn check_local_events(
    db: &DatabaseConnection,
    rows: &[LogRow],
    report: &mut DecodeReport,
) -> Result<(), StoreError> {
    let mut ids: Vec<_> = rows
        .iter()
        .filter(|row| row.event.as_ref().is_ok_and(|event| event.event_type == LOCAL_EVENT))
        .map(|row| row.event_id)
        .collect();
    while !ids.is_empty() {
        let page = history::read_ids(db, Route::Feed, &ids, PAGE_BYTES).await?;
        for row in &page.rows {
            report.add(Place::Log, row.event_id, row.event.as_ref().ok());
        }
        ids.retain(|id| page.is_truncated && page.rows.iter().all(|row| row.event_id != *id));
    }
    Ok(())
}

/// Checks the originals of repaired events, if the feed is in use.
async fn check_originals(db: &DatabaseConnection, report: &mut DecodeReport) -> Result<(), StoreError> {
    if StoreError::unless_denied(feed_state(db).await)?.is_some_and(|feed| feed.is_in_use()) {
        for id in repaired_ids(db).await? {
            for row in history::read_ids(db, Route::Feed, &[id], PAGE_BYTES).await?.rows {
                report.add(Place::Log, id, row.event.as_ref().ok());
            }
        }
    }
    Ok(())
}
