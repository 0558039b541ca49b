//! Counts the events that a consumer has passed in the week before it gained their handler.
//!
//! An event of an aggregate that the consumer was reading has an inbox row with its type. An event of any other
//! aggregate was only acknowledged, so it is in the log and not in the inbox. The same is true of a backlog, so such an
//! event counts only once the consumer has read everything from before the handler.
//!
//! Both tables are read in pages of their index by time. The cost therefore depends on one week's events, and not on
//! the length of the history. The conditions are those under which a verification can run an event.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, SubsecRound as _, TimeDelta, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::verify;
use crate::{
    db::{
        Dialect, FromRow, StoreError,
        autocommit::{self, Plan},
    },
    event::{ANY_EVENT_TYPE, Erased, Payload as _},
    store::{
        inbox::{
            lookup,
            record::{Record, covers_type},
            registry::Entry,
        },
        outbox::history::{Filter, MAX_CLOCK_SKEW, Range},
    },
};

/// How far a search goes back.
pub(crate) const PERIOD: TimeDelta = TimeDelta::weeks(1);
/// About how many inbox rows one statement examines.
const PAGE_ROWS: usize = 5_000;
const EVENTS_PER_LOOKUP: usize = 1_000;

/// The searches of a consumer, by event type.
pub(crate) type Searches = BTreeMap<String, Search>;

/// The search for the events of one type, and its result.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// When the handler was registered.
    pub(crate) added_at: DateTime<Utc>,
    /// Whether the consumer is known to have read all events from before `added_at`.
    pub(crate) is_drained: bool,
    pub(crate) count: u64,
    /// How many of the events are not in the log. Their time is that of their inbox row.
    pub(crate) unlogged: u64,
    pub(crate) first: DateTime<Utc>,
    pub(crate) last: DateTime<Utc>,
    /// Whether the consumer may have passed others, for which the evidence is missing.
    pub(crate) is_incomplete: bool,
    /// The sequence names of the events that the consumer still filters out.
    pub(crate) unread: BTreeSet<String>,
}

impl Search {
    pub(crate) fn new(added_at: DateTime<Utc>) -> Self {
        Self { added_at, ..Self::default() }
    }

    /// Returns the start of its period, in whole seconds so that a command can select the same events.
    pub(crate) fn since(&self) -> DateTime<Utc> {
        (self.added_at - PERIOD).trunc_subsecs(0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0 && !self.is_incomplete
    }

    fn add(&mut self, time: DateTime<Utc>, is_logged: bool) {
        self.first = if self.count == 0 { time } else { self.first.min(time) };
        self.last = self.last.max(time);
        self.count += 1;
        self.unlogged += u64::from(!is_logged);
    }
}

/// Runs new `searches`. Only `log` shows the events that were filtered out.
pub(crate) async fn count(
    db: &DatabaseConnection,
    entry: &Entry,
    log: Option<&DatabaseConnection>,
    searches: &mut Searches,
) -> Result<(), StoreError> {
    count_unhandled(db, entry, log, searches).await?;
    let record = &entry.record;
    if let Some(log) = log.filter(|_| record.coverage.has_filter()) {
        count_filtered(db, entry, log, searches).await?;
    }
    for (handled, search) in searches {
        let since = search.since();
        let mut expired = record.verification.expired_with_handler(&record.coverage);
        search.is_incomplete |= expired.any(|(name, events)| covers_type(handled, name) && events.until >= since);
    }
    Ok(())
}

async fn count_unhandled(
    db: &DatabaseConnection,
    entry: &Entry,
    log: Option<&DatabaseConnection>,
    searches: &mut Searches,
) -> Result<(), StoreError> {
    let mut next = searches.values().map(|search| search.since() - MAX_CLOCK_SKEW).min();
    while let Some(from) = next {
        let (mut rows, until) = unhandled_page(db, entry, from).await?;
        next = (until < entry.now).then(|| until + TimeDelta::microseconds(1));
        rows.retain(|row| searches.keys().any(|handled| covers_type(handled, &row.unhandled_type)));
        for rows in rows.chunks(EVENTS_PER_LOOKUP) {
            let ids: Vec<Uuid> = rows.iter().map(|row| row.event_id).collect();
            let mut recorded = BTreeMap::new();
            if let Some(log) = log {
                for event in verify::locate(log, &ids).await? {
                    recorded.insert(event.event_id, event.recorded_at);
                }
            }
            for row in rows {
                let recorded_at = recorded.get(&row.event_id).copied();
                let time = recorded_at.unwrap_or(row.processed_at);
                for (handled, search) in &mut *searches {
                    if covers_type(handled, &row.unhandled_type) && time >= search.since() {
                        search.add(time, recorded_at.is_some());
                    }
                }
            }
        }
    }
    Ok(())
}

#[derive(FromRow)]
struct InboxRow {
    event_id: Uuid,
    unhandled_type: String,
    processed_at: DateTime<Utc>,
}

/// Returns the unhandled events of the page that begins at `from`, and the last time of that page. Omits those that an
/// operator has skipped or queued.
async fn unhandled_page(
    db: &DatabaseConnection,
    entry: &Entry,
    from: DateTime<Utc>,
) -> Result<(Vec<InboxRow>, DateTime<Utc>), StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = format!(
        "FROM outbox_consumer_processed e {} WHERE e.consumer_name = $1 AND e.processed_at BETWEEN $2 AND $3",
        dialect.force_index("outbox_consumer_processed_age")
    );
    let statement = |sql: String, until| {
        dialect.statement(sql, [entry.name.as_str().into(), dialect.timestamp(from), dialect.timestamp(until)])
    };
    let boundary = statement(format!("SELECT e.processed_at {rows} ORDER BY 1 LIMIT 1 OFFSET {PAGE_ROWS}"), entry.now);
    let until = autocommit::fetch_optional::<DateTime<Utc>>(Plan::Custom(db), &boundary).await?.unwrap_or(entry.now);
    // `COALESCE` makes the index of unhandled events inapplicable.
    let sql = format!(
        "SELECT e.event_id, e.unhandled_type, e.processed_at {rows}
           AND COALESCE(e.unhandled_type, '') <> '' AND NOT e.skipped
           AND (SELECT 1 FROM outbox_consumer_parked q WHERE q.consumer_name = $1 AND q.event_id = e.event_id) IS NULL"
    );
    Ok((autocommit::fetch_all(Plan::Custom(db), &statement(sql, until)).await?, until))
}

#[derive(FromRow)]
struct LogEvent {
    event_id: Uuid,
    sequence_name: String,
    event_type: String,
    occurred_at: DateTime<Utc>,
    recorded_at: DateTime<Utc>,
}

impl LogEvent {
    /// Returns whether it follows the consumer's start, and precedes the reading of its aggregate.
    fn may_be_filtered(&self, record: &Record) -> bool {
        !record.coverage.has_always_read(&self.sequence_name)
            && record.coverage.reads_since(&self.sequence_name).is_none_or(|since| self.recorded_at <= since)
            && record.start().is_none_or(|start| self.occurred_at >= start)
            && !record.precedes_partial_history(self.recorded_at)
    }
}

async fn count_filtered(
    db: &DatabaseConnection,
    Entry { name, record, .. }: &Entry,
    log: &DatabaseConnection,
    searches: &mut Searches,
) -> Result<(), StoreError> {
    let from = searches.values().map(Search::since).min();
    let until = searches.values().map(|search| search.added_at).max();
    let mut next = from.zip(until).map(|(from, until)| Range::between(from, until));
    let dialect = Dialect::of(log)?;
    let mut filter = Filter::default();
    if !searches.contains_key(ANY_EVENT_TYPE) {
        filter.sql = format!("AND {}", dialect.in_list("e.event_type", "$4"));
        filter.values.push(dialect.list(searches.keys().cloned()));
    }
    filter.sql = format!("{} AND NOT {}", filter.sql, record.route().is_pending("e.event_id"));
    let columns = "e.event_id, e.sequence_name, e.event_type, e.occurred_at, e.recorded_at";
    while let Some(range) = next {
        let (mut events, rest) = range.scan_page::<LogEvent>(log, columns, &filter).await?;
        next = rest;
        events.retain(|event| event.may_be_filtered(record));
        for events in events.chunks(EVENTS_PER_LOOKUP) {
            let ids: Vec<Uuid> = events.iter().map(|event| event.event_id).collect();
            let inbox = lookup::find_all(db, name, &ids).await?;
            // Cleanup records its cutoff before it deletes.
            let cutoff = verify::expired_before(db, name).await?;
            for event in events {
                if inbox.get(&event.event_id).is_some_and(|found| found.is_processed || found.parked.is_some()) {
                    continue;
                }
                for (handled, search) in &mut *searches {
                    if !covers_type(handled, &event.event_type)
                        || !(search.since()..=search.added_at).contains(&event.recorded_at)
                    {
                        continue;
                    }
                    if search.is_drained && cutoff <= Some(event.occurred_at.min(event.recorded_at)) {
                        search.add(event.recorded_at, true);
                    } else {
                        search.is_incomplete = true;
                    }
                    // A consumer receives erasures without reading their aggregates.
                    if event.event_type != Erased::TYPE && !record.coverage.reads(&event.sequence_name) {
                        search.unread.insert(event.sequence_name.clone());
                    }
                }
            }
        }
    }
    Ok(())
}
