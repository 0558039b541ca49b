//! Decides when to read the pending queue, and which part of it.
//!
//! A *pass* moves a cursor through a lane in one or more scans, so that each scan skips the dead and buffered rows
//! before it. Positions imply no order: a transaction can commit a row below the cursor, and a database can hand out
//! positions from per-connection caches. Unless one snapshot covers the whole lane, an event is therefore only admitted
//! if its predecessor was admitted, or a later query shows that the predecessor is not pending. A prefetch or the next
//! pass finds whatever was skipped.
//!
//! On MariaDB, even a scan of a whole lane needs that check, because a snapshot can show a transaction without one that
//! it waited for. With 20 writers on one row, 3 of 36,000 reads did.

use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    config::RelayConfig,
    sequence_cache::LastSequenceCache,
    types::{Prefetch, Scan},
};
use crate::{
    backoff::{Backoff, FailureBackoff},
    db::Dialect,
    event::EventContext,
    store::outbox::{
        holds::SequenceKey,
        payloads::Page,
        pending::{LARGE_BACKLOG, LaneRange, PendingRow, PredecessorCheck, PrefetchQuery, ScanQuery},
    },
};

/// The row limit of a scan that expects an almost empty queue.
const SHORT_SCAN_ROWS: usize = 64;
/// Minimum time between scans triggered by commits.
const DEBOUNCE: Duration = Duration::from_micros(500);
/// Maximum number of consecutive prefetches while a scan is due.
const MAX_CONSECUTIVE_PREFETCHES: u32 = 4;
/// The number of scans after which a restart may interrupt a pass. Doubles each time, so that some pass finishes.
const MIN_SCANS_BEFORE_RESTART: u32 = 8;

#[derive(Debug)]
pub(super) struct Scanner {
    dialect: Dialect,
    schedule: PollSchedule,
    backoff: FailureBackoff,
    is_in_flight: bool,
    consecutive_prefetches: u32,

    passes: HashMap<i16, Pass>,
    last_pass_id: u64,
    admitted: LastSequenceCache,
    /// Incremented when a lane's events are evicted. A running read has excluded them, so its rows would leave gaps.
    generations: HashMap<i16, u64>,
    /// The same for single aggregates, until the next read starts.
    invalidated: HashSet<SequenceKey>,

    batch: usize,
    /// The target number of rows per read. Halved after a failure, in case the read timed out, and reduced while
    /// `read_bytes` truncates scans.
    read_size: usize,
    read_bytes: usize,
    /// The number of lanes that had rows in the last scan.
    busy_lanes: usize,
    /// Whether the last pass took a single scan.
    is_queue_short: bool,
}

impl Scanner {
    pub(super) fn new(config: &RelayConfig, dialect: Dialect, now: Instant) -> Self {
        Self {
            dialect,
            schedule: PollSchedule::new(config, now),
            backoff: FailureBackoff::default(),
            is_in_flight: false,
            consecutive_prefetches: 0,
            passes: HashMap::new(),
            last_pass_id: 0,
            admitted: LastSequenceCache::default(),
            generations: HashMap::new(),
            invalidated: HashSet::new(),
            batch: config.fetch_size,
            read_size: config.fetch_size,
            read_bytes: config.read_bytes(),
            busy_lanes: usize::MAX,
            is_queue_short: false,
        }
    }

    /// See [`scan`](crate::store::outbox::pending::scan) for the differences between databases.
    fn has_consistent_snapshots(&self) -> bool {
        self.dialect != Dialect::MySql
    }

    pub(super) fn has_large_backlog(&self) -> bool {
        self.schedule.admitted_in_pass >= LARGE_BACKLOG
    }

    fn has_shared_cursor(&self) -> bool {
        self.dialect == Dialect::Sqlite
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    pub(super) fn scan_at(&self) -> Instant {
        self.schedule.due
    }

    pub(super) fn backoff(&self) -> &FailureBackoff {
        &self.backoff
    }

    /// Returns whether the last scan covered the whole queue and nothing has requested another.
    pub(super) fn has_seen_everything(&self) -> bool {
        self.is_queue_short && !self.schedule.is_requested
    }

    pub(super) fn generation(&self, lane: i16) -> u64 {
        self.generations.get(&lane).copied().unwrap_or(0)
    }

    pub(super) fn is_invalidated(&self, key: &SequenceKey) -> bool {
        self.invalidated.contains(key)
    }

    /// Requests a scan as soon as possible, in addition to any that is running.
    pub(super) fn wake(&mut self, now: Instant) {
        self.schedule.wake(now);
    }

    /// Resets the poll interval to its minimum because a commit is expected.
    pub(super) fn expect_commit(&mut self, now: Instant) {
        self.schedule.reset_interval();
        self.schedule.due = self.schedule.due.min(now + self.schedule.min);
    }

    /// Requests a new pass, because rows that the current one skipped can be admitted now.
    pub(super) fn rescan(&mut self, lane: i16, now: Instant) {
        if let Some(pass) = self.passes.get_mut(&lane) {
            pass.needs_restart = true;
        }
        self.wake(now);
    }

    /// Abandons the lane's pass and the lane's rows in a running read.
    pub(super) fn reset_lane(&mut self, lane: i16) {
        self.passes.remove(&lane);
        *self.generations.entry(lane).or_default() += 1;
    }

    /// Discards the aggregate's rows in a running read.
    pub(super) fn invalidate(&mut self, key: SequenceKey) {
        self.invalidated.insert(key);
    }

    /// Returns whether a prefetch may go ahead of the next scan.
    pub(super) fn may_prefetch(&self, now: Instant) -> bool {
        if self.scan_at() <= now {
            self.consecutive_prefetches < MAX_CONSECUTIVE_PREFETCHES
        } else {
            !self.backoff.is_failing()
        }
    }

    pub(super) fn start_prefetch(&mut self, key: SequenceKey, mut query: PrefetchQuery) -> Prefetch {
        self.start_read();
        self.consecutive_prefetches = self.consecutive_prefetches.saturating_add(1);
        query.has_large_backlog = self.has_large_backlog();
        query.limit = query.limit.min(self.read_size);
        query.max_bytes = self.read_bytes;
        Prefetch { generation: self.generation(key.lane), key, query }
    }

    /// Plans a scan of `lanes`, each given with its number of buffered events. `known` yields those events.
    pub(super) fn start_scan(
        &mut self,
        lanes: &[(i16, usize)],
        known: impl Iterator<Item = (Uuid, i16)>,
        now: Instant,
    ) -> Scan {
        self.start_read();
        self.consecutive_prefetches = 0;
        self.schedule.on_started(now);

        let rows_per_lane = self.rows_per_lane(lanes.len().max(1));
        let meets_known = |lane| self.passes.get(&lane).is_none_or(|pass| pass.cursor == 0 || pass.has_prefetched);
        let range = |&(lane, buffered): &(i16, usize)| {
            let depth = rows_per_lane.saturating_add(if meets_known(lane) { buffered } else { 0 });
            let after = self.passes.get(&lane).map_or(0, |pass| pass.cursor);
            LaneRange { lane, after, depth: i64::try_from(depth).unwrap_or(i64::MAX) }
        };
        let lanes: Vec<_> = lanes.iter().map(range).collect();
        let generations = lanes.iter().map(|range| self.generation(range.lane)).collect();
        let exclude =
            known.filter(|(_, lane)| self.has_shared_cursor() || meets_known(*lane)).map(|(id, _)| id).collect();
        let is_short = self.is_queue_short && !self.has_shared_cursor() && lanes.iter().all(|range| range.after == 0);
        let limit = self.read_size.saturating_mul(2).min(if is_short { SHORT_SCAN_ROWS } else { usize::MAX });
        let has_large_backlog = self.has_large_backlog();
        Scan {
            query: ScanQuery { lanes, exclude, limit, max_bytes: self.read_bytes, is_short, has_large_backlog },
            generations,
            rows_per_lane,
            started_at: now,
        }
    }

    fn start_read(&mut self) {
        self.is_in_flight = true;
        self.invalidated.clear();
    }

    fn rows_per_lane(&self, lanes: usize) -> usize {
        // Request several rows even from quiet lanes, because only a partial result shows that a lane is exhausted.
        let minimum = (self.read_size.saturating_mul(8) / self.batch).min(self.read_size.saturating_mul(2) / lanes + 1);
        self.read_size.div_ceil(self.busy_lanes.clamp(1, lanes)).max(minimum)
    }

    /// Returns the lanes in which `page` may lack a pending predecessor of one of its events.
    fn incomplete_lanes(&self, scan: &Scan, page: &Page<PendingRow>) -> HashSet<i16> {
        let mut lanes = HashSet::new();
        let mut counts = HashMap::<i16, usize>::new();
        let has_lane_limit = !scan.query.is_short && !self.has_shared_cursor();
        for row in &page.rows {
            let count = counts.entry(row.lane).or_default();
            *count += 1;
            // A corrupt row could be the predecessor of any other.
            if row.event.is_err() || (has_lane_limit && *count >= scan.rows_per_lane) {
                lanes.insert(row.lane);
            }
        }
        let affects_all = has_hit_limit(scan, page) || !self.has_consistent_snapshots();
        lanes.extend(scan.query.lanes.iter().filter(|range| affects_all || range.after > 0).map(|range| range.lane));
        lanes
    }

    /// Returns the scanned events whose predecessor could be pending without having been read. The rows must be in
    /// [sequence order](sort_sequences).
    pub(super) fn predecessor_checks(&self, scan: &Scan, page: &Page<PendingRow>) -> Vec<PredecessorCheck> {
        let lanes = self.incomplete_lanes(scan, page);
        let mut last_scanned = HashMap::new();
        let mut checks = Vec::new();
        for row in page.rows.iter().filter(|row| !row.is_held && lanes.contains(&row.lane)) {
            let Ok(envelope) = &row.event else { continue };
            let event = &envelope.context;
            let predecessor = event.aggregate_sequence - 1;
            let key = event.ordering_key();
            let previous = last_scanned.insert((key.name, key.id), event.aggregate_sequence);
            let was_admitted =
                || self.passes.get(&row.lane).is_some_and(|pass| self.admitted.has_predecessor(pass.id, event));
            if predecessor > 0 && !previous.map_or_else(was_admitted, |previous| previous == predecessor) {
                checks.push(PredecessorCheck {
                    event_id: row.event_id,
                    lane: row.lane,
                    sequence_name: key.name.to_owned(),
                    sequence_id: key.id.to_owned(),
                    predecessor,
                });
            }
        }
        checks
    }

    /// Advances the cursors past `page`, and removes the rows of lanes that were reset during the scan.
    pub(super) fn advance(&mut self, scan: &Scan, page: &mut Page<PendingRow>, now: Instant) -> ScanProgress {
        let hit_limit = has_hit_limit(scan, page);
        if page.is_truncated {
            self.read_size = (self.read_size / 2).max(page.rows.len() * 2).clamp(1, self.read_size);
        }
        let rows = &mut page.rows;
        let mut found = HashMap::<i16, (usize, i64)>::new();
        for row in &*rows {
            let (count, position) = found.entry(row.lane).or_default();
            *count += 1;
            *position = row.position.max(*position);
        }
        self.busy_lanes = found.len();
        let elapsed = now - scan.started_at;
        for pass in self.passes.values_mut() {
            pass.scan_time += elapsed;
        }
        // With a shared cursor, all lanes advance, linger and restart together.
        let shared_position =
            self.has_shared_cursor().then(|| found.values().map(|(_, position)| *position).max().unwrap_or(0));
        let all_linger = self.has_shared_cursor().then(|| {
            !self.passes.values().any(|pass| pass.needs_restart)
                && self.passes.values_mut().fold(false, |any, pass| pass.try_linger(now) | any)
        });

        let mut has_more = false;
        for (range, generation) in scan.query.lanes.iter().zip(&scan.generations) {
            if self.generation(range.lane) != *generation {
                rows.retain(|row| row.lane != range.lane);
                continue;
            }
            self.last_pass_id += 1;
            let new_pass = Pass { id: self.last_pass_id, ..Pass::default() };
            let pass = self.passes.entry(range.lane).or_insert(Pass { scan_time: elapsed, ..new_pass });
            pass.scans = pass.scans.saturating_add(1);
            let (count, position) = found.get(&range.lane).copied().unwrap_or_default();
            let cursor = pass.cursor.max(shared_position.unwrap_or(position));
            if hit_limit || (shared_position.is_none() && count >= scan.rows_per_lane) {
                has_more = true;
                pass.cursor = cursor;
                if pass.needs_restart && pass.scans >> pass.interruptions >= MIN_SCANS_BEFORE_RESTART {
                    *pass = Pass { interruptions: pass.interruptions + 1, ..new_pass };
                }
            } else if all_linger.unwrap_or_else(|| pass.try_linger(now)) {
                (pass.cursor, pass.interruptions) = (cursor, 0);
            } else {
                has_more |= pass.needs_restart && range.after > 0;
                *pass = new_pass;
            }
        }
        if has_more {
            ScanProgress::Partial
        } else if scan.query.lanes.iter().all(|range| range.after == 0) {
            ScanProgress::WholeQueue
        } else {
            ScanProgress::EndOfPass
        }
    }

    pub(super) fn on_admitted(&mut self, lane: i16, event: &EventContext) {
        if let Some(pass) = self.passes.get(&lane).filter(|pass| pass.cursor > 0) {
            self.admitted.insert(pass.id, event);
        }
    }

    /// Records that an aggregate's `last` admitted event left the buffer unpublished, so its successor needs a check.
    pub(super) fn on_evicted(&mut self, lane: i16, last: &EventContext) {
        if let Some(pass) = self.passes.get(&lane) {
            self.admitted.remove(pass.id, last);
        }
    }

    /// Records that a row was skipped because the broker is unavailable.
    pub(super) fn on_unavailable_row(&mut self, lane: i16) {
        if let Some(pass) = self.passes.get_mut(&lane) {
            pass.has_unavailable_rows = true;
        }
    }

    pub(super) fn finish_scan(&mut self, progress: ScanProgress, admitted: usize, now: Instant) {
        self.is_in_flight = false;
        self.backoff.reset();
        self.read_size = self.read_size.saturating_add(self.read_size / 8 + 1).min(self.batch);
        self.is_queue_short = progress == ScanProgress::WholeQueue;
        self.schedule.on_finished(progress, admitted, now);
    }

    pub(super) fn finish_prefetch(&mut self, lane: i16, admitted: usize) {
        self.is_in_flight = false;
        if let Some(pass) = self.passes.get_mut(&lane) {
            pass.has_prefetched |= admitted > 0;
        }
    }

    pub(super) fn on_failure(&mut self, now: Instant) {
        self.is_in_flight = false;
        self.backoff.record_failure(now);
        self.schedule.due = self.backoff.delay(now);
        self.read_size = (self.read_size / 2).max(1);
        self.is_queue_short = false;
    }
}

fn has_hit_limit(scan: &Scan, page: &Page<PendingRow>) -> bool {
    page.is_truncated || page.rows.len() >= scan.query.limit
}

/// Puts the rows of each sequence in order. Usually they already are, and then the oldest rows stay first.
pub(super) fn sort_sequences(rows: &mut [PendingRow]) {
    let is_sorted = {
        let mut last = HashMap::with_capacity(rows.len());
        rows.iter().filter_map(|row| row.event.as_ref().ok()).all(|event| {
            let key = event.context.ordering_key();
            let sequence = event.context.aggregate_sequence;
            last.insert((key.name, key.id), sequence) < Some(sequence)
        })
    };
    if !is_sorted {
        rows.sort_by_key(|row| row.event.as_ref().map_or(0, |event| event.context.aggregate_sequence));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanProgress {
    /// Some lane has more rows.
    Partial,
    /// Every lane was read to its end, but rows may have committed below a cursor.
    EndOfPass,
    /// The scan covered every lane from start to end.
    WholeQueue,
}

/// One traversal of a lane.
#[derive(Clone, Copy, Debug, Default)]
struct Pass {
    /// Unique, so that cache entries of earlier passes never match.
    id: u64,
    /// The highest position read.
    cursor: i64,
    scans: u32,
    scan_time: Duration,
    /// Whether events above the cursor may be buffered.
    has_prefetched: bool,
    needs_restart: bool,
    /// The number of consecutive earlier passes that were restarted before their end.
    interruptions: u32,
    has_unavailable_rows: bool,
    linger_until: Option<Instant>,
}

impl Pass {
    /// Keeps the cursor at the end of the lane for a while if the pass skipped a backlog that cannot be published.
    /// Otherwise every commit would cause a scan of that backlog. A late commit waits at most a minute as a result.
    fn try_linger(&mut self, now: Instant) -> bool {
        let duration = (self.scan_time * 4).min(Duration::from_mins(1));
        self.has_unavailable_rows
            && !self.needs_restart
            && self.cursor > 0
            && now < *self.linger_until.get_or_insert(now + duration)
    }
}

/// Scans continuously while there is a backlog, and backs off exponentially while the queue is empty.
#[derive(Debug)]
struct PollSchedule {
    min: Duration,
    max: Duration,
    interval: Backoff,
    due: Instant,
    debounce_until: Instant,
    /// Whether a scan was requested since the last one started.
    is_requested: bool,
    admitted_in_pass: usize,
}

impl PollSchedule {
    fn new(config: &RelayConfig, now: Instant) -> Self {
        let (min, max) = (config.poll_min, config.poll_max);
        let interval = Backoff::new(min, max);
        Self { min, max, interval, due: now, debounce_until: now, is_requested: false, admitted_in_pass: 0 }
    }

    fn wake(&mut self, now: Instant) {
        self.is_requested = true;
        self.due = now.max(self.debounce_until);
    }

    fn reset_interval(&mut self) {
        self.interval = Backoff::new(self.min, self.max);
    }

    fn on_started(&mut self, now: Instant) {
        self.is_requested = false;
        self.debounce_until = now + DEBOUNCE;
    }

    fn on_finished(&mut self, progress: ScanProgress, admitted: usize, now: Instant) {
        self.admitted_in_pass = self.admitted_in_pass.saturating_add(admitted);
        self.due = now;
        if progress == ScanProgress::Partial {
            return;
        }
        let found_events = std::mem::take(&mut self.admitted_in_pass) > 0;
        if found_events {
            self.reset_interval();
        }
        if self.is_requested {
            self.wake(now);
        } else if !found_events || progress == ScanProgress::WholeQueue {
            self.due += self.interval.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{event::Envelope, relay::sequence_cache::tests::order};

    #[test]
    fn sequence_gap_is_checked_unless_one_snapshot_covers_the_lane() {
        let row = |(position, sequence)| {
            let context = order(7, sequence);
            let event_id = context.event_id;
            let event = Ok(Envelope { context, event_type: "paid".into(), schema_version: 1, payload: ().into() });
            PendingRow { lane: 3, position, event_id, event, is_held: false, omitted_bytes: None }
        };
        let checked = |dialect, cursor, batch, is_truncated| {
            let now = Instant::now();
            let mut scanner = Scanner::new(&RelayConfig { fetch_size: batch, ..RelayConfig::default() }, dialect, now);
            scanner.passes.insert(3, Pass { cursor, ..Pass::default() });
            let scan = scanner.start_scan(&[(3, 0)], std::iter::empty(), now);
            let mut page = Page { rows: Vec::from([(11, 4), (12, 2), (13, 1)].map(row)), is_truncated };
            sort_sequences(&mut page.rows);
            scanner.predecessor_checks(&scan, &page).iter().map(|check| check.predecessor).collect::<Vec<_>>()
        };
        for dialect in [Dialect::Postgres, Dialect::Sqlite] {
            assert_eq!(checked(dialect, 0, 100, false).len(), 0);
            for (cursor, batch, is_truncated) in [(9, 100, false), (0, 1, false), (0, 100, true)] {
                assert_eq!(checked(dialect, cursor, batch, is_truncated), [3]);
            }
        }
        for cursor in [0, 9] {
            assert_eq!(checked(Dialect::MySql, cursor, 100, false), [3]);
        }
    }
}
