//! Reads the pages of a catch-up: one log in the order of its feed, or several logs merged by time.

use std::collections::VecDeque;

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::logs::Logs;
use crate::{
    consumer::base::config::Config,
    db::{Dialect, StoreError},
    event::{ANY_EVENT_TYPE, stands_for_erasure},
    store::{
        MAX_BUFFER_AGE,
        inbox::record::{CatchUp, Record},
        outbox::{
            feed,
            history::{self, Filter, LogRow, LogSelection, Range},
            route::Route,
            segments::Segment,
        },
    },
};

const PAGE_ROWS: usize = 512;
pub(crate) const PAGE_BYTES: usize = 4 << 20;

/// The next events to deliver. A page can be empty without being the last.
pub(crate) struct Page {
    pub(crate) rows: Vec<LogRow>,
    /// The number of events, including those of the feed that were not selected.
    pub(crate) passed: u64,
    pub(crate) read_at: Instant,
}

/// One log.
struct LogInput<'a> {
    id: &'a str,
    db: &'a DatabaseConnection,
    route: Route,
    /// The events that have been on no page. They begin with `rows`.
    unread: Vec<Segment>,
    rows: VecDeque<LogRow>,
    read_at: Instant,
}

pub(crate) struct History<'a> {
    inputs: Vec<LogInput<'a>>,
    /// `None` if the consumer needs every event.
    selection: Option<LogSelection>,
}

impl<'a> History<'a> {
    pub(crate) fn new(logs: &'a Logs, record: &Record, config: &Config) -> Self {
        let input = |(id, db): (&'a String, _)| {
            let unread = record.catch_up.unread(id)?.to_vec();
            Some(LogInput { id, db, route: logs.route(), unread, rows: VecDeque::new(), read_at: Instant::now() })
        };
        let inputs: Vec<_> = logs.by_id().iter().filter_map(input).collect();
        // In a merge, the buffered rows of one log would lack an aggregate that another log adds to the selection.
        let may_select = inputs.len() == 1 && !config.has_unlisted_types && !record.coverage.handles(ANY_EVENT_TYPE);
        let select = |sequence_names| LogSelection {
            sequence_names,
            event_types: record.coverage.event_types().keys().cloned().collect(),
        };
        Self { inputs, selection: record.coverage.sequence_names().filter(|_| may_select).map(select) }
    }

    /// Stores the position after the last page.
    pub(crate) fn save(&self, checkpoint: &mut CatchUp) {
        for input in &self.inputs {
            checkpoint.set_unread(input.id, input.unread.clone());
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.inputs.iter().all(|input| input.unread.is_empty())
    }

    pub(crate) async fn next_page(&mut self) -> Result<Page, StoreError> {
        for input in &mut self.inputs {
            match input.unread.first().copied() {
                Some(Segment::Feed { next, end }) => return input.read_feed(next, end, &mut self.selection).await,
                // The rows of one log can wait indefinitely for the older events of another.
                Some(Segment::Time(range)) if input.rows.is_empty() || input.read_at.elapsed() > MAX_BUFFER_AGE / 5 => {
                    input.fill(range, &mut self.selection).await?;
                }
                _ => {}
            }
        }
        Ok(self.merge())
    }

    /// Takes the oldest rows until an input is empty, because its next row may precede those of the others.
    fn merge(&mut self) -> Page {
        let mut inputs: Vec<_> = self.inputs.iter_mut().filter(|input| !input.unread.is_empty()).collect();
        let mut rows = Vec::new();
        while let Some(input) = inputs.iter_mut().min_by_key(|input| input.rows.front().map(|row| row.cursor.timestamp))
            && let Some(Segment::Time(range)) = input.unread.first_mut()
            && let Some(row) = input.rows.pop_front()
        {
            range.after = row.cursor;
            rows.push(row);
        }
        history::sort_sequences(&mut rows);
        let read_at = inputs.iter().map(|input| input.read_at).min().unwrap_or_else(Instant::now);
        Page { passed: rows.len() as u64, rows, read_at }
    }
}

impl LogInput<'_> {
    async fn read_feed(
        &mut self,
        start: i64,
        end: i64,
        selection: &mut Option<LogSelection>,
    ) -> Result<Page, StoreError> {
        let mut next = end.min(start.saturating_add_unsigned(PAGE_ROWS as u64));
        let events = feed::originals(self.db, start, next).await?;
        let ids: Vec<_> = events.iter().map(|(_, id)| *id).collect();
        let page = loop {
            let page = history::read_selected(self.db, Route::Feed, &ids, selection.as_ref(), PAGE_BYTES).await?;
            if !widen(selection, &page.rows) {
                break page;
            }
        };
        if page.is_truncated {
            let last = page.rows.last().and_then(|row| events.iter().find(|(_, id)| *id == row.event_id));
            next = last.map_or(start, |(position, _)| position + 1);
        }
        self.continue_with((next < end).then_some(Segment::Feed { next, end }));
        Ok(Page { rows: page.rows, passed: next.abs_diff(start), read_at: Instant::now() })
    }

    /// Buffers the first rows of `range`, or passes a part of it that has none.
    async fn fill(&mut self, range: Range, selection: &mut Option<LogSelection>) -> Result<(), StoreError> {
        let dialect = Dialect::of(self.db)?;
        // One query could otherwise search the whole log for a rare aggregate.
        let part = if selection.is_some() { range.prefix(self.db, 4 * PAGE_ROWS).await? } else { range };
        let rows = loop {
            let filter = selection.as_ref().map_or_else(Filter::default, |selection| selection.filter(dialect));
            let rows = history::read(self.db, self.route, part, &filter, PAGE_ROWS, PAGE_BYTES).await?;
            if !widen(selection, &rows) {
                break rows;
            }
        };
        if rows.is_empty() {
            let rest = Range::between(part.until + TimeDelta::microseconds(1), range.until);
            self.continue_with((part.until < range.until).then_some(Segment::Time(rest)));
        }
        self.rows = rows.into();
        self.read_at = Instant::now();
        Ok(())
    }

    /// Replaces the current segment with its remainder.
    fn continue_with(&mut self, rest: Option<Segment>) {
        self.unread.splice(..1, rest);
    }
}

/// Adds the sequences of `rows` to the selection. Returns whether one was new, so that the rows must be read again.
///
/// If an unexpected aggregate emits a handled type, the consumer begins to read it, and needs its other events too.
/// An erasure is applied without them.
fn widen(selection: &mut Option<LogSelection>, rows: &[LogRow]) -> bool {
    let Some(LogSelection { sequence_names, .. }) = selection else { return false };
    let before = sequence_names.len();
    for event in rows.iter().filter_map(|row| row.event.as_ref().ok()).filter(|event| !stands_for_erasure(event)) {
        sequence_names.insert(event.context.ordering_key().name.to_owned());
    }
    sequence_names.len() > before
}
