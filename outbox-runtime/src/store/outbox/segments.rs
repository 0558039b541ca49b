//! The order in which a catch-up reads a log.
//!
//! A rebuilt projection must see events in the order in which it saw them live. No timestamp can reproduce the order of
//! overlapping transactions, so the feed is kept as long as its events, and a catch-up reads its positions. Consumers
//! of a broker or of several logs have no such order, and like replays they read by time.
//!
//! The feed orders the events that it has delivered. A relay may have published others before the feed began, or while
//! it was retired. `outbox_feed_starts` gives each such period a place in the feed, and its events are read by time.
//!
//! The table `outbox_feed_starts` has the column `published_until`, and also:
//!
//! - `first_position`: the offset in the feed that follows a part of the log.
//!
//! Its rows are the parts that were published without the feed, which catch-ups read by time.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    feed::{self, END, HAS_FANOUT},
    history::{self, Range},
    route::Route,
};
use crate::db::{
    Decode as _, Dialect, StoreError, TransactionGuard,
    autocommit::{self, Plan},
};

/// How many of the feed's last positions are searched for the newest event. Only late commits can follow it.
const TAIL: i64 = 4_096;

const INSERT: &str = "INSERT INTO outbox_feed_starts (first_position, published_until)";

/// A part of a log. Segments can overlap, because the inbox drops duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Segment {
    Time(Range),
    /// The positions from `next` until before `end`.
    Feed {
        next: i64,
        end: i64,
    },
}

impl Segment {
    /// Returns the number of events, if that is known without counting them.
    pub(crate) fn size(&self) -> Option<u64> {
        match self {
            Self::Time(_) => None,
            Self::Feed { next, end } => Some(end.abs_diff(*next)),
        }
    }
}

/// Returns segments that contain every published event that was recorded since `from`, in the feed's order.
pub(crate) async fn since(db: &DatabaseConnection, from: DateTime<Utc>) -> Result<Vec<Segment>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT first_position, published_at, {END} FROM outbox_feed ORDER BY first_position LIMIT 1");
    let (mut next, published_at, end): (i64, DateTime<Utc>, i64) =
        autocommit::fetch_one(db, &dialect.statement(sql, [])).await?;
    if published_at < from {
        next = position_at(db, from, next, end).await?;
    }
    // Position 0 has no event.
    next = next.max(1);
    let sql = "SELECT first_position, published_until FROM outbox_feed_starts
               WHERE published_until >= $1 ORDER BY first_position, published_until";
    let starts: Vec<(i64, DateTime<Utc>)> =
        autocommit::fetch_all(db, &dialect.statement(sql, [dialect.timestamp(from)])).await?;
    let mut segments = Vec::new();
    for (position, until) in starts {
        segments.extend((next < position).then_some(Segment::Feed { next, end: position }));
        segments.push(Segment::Time(Range::between(from, until)));
        next = next.max(position);
    }
    segments.extend((next < end).then_some(Segment::Feed { next, end }));
    Ok(segments)
}

/// Returns the end of the last batch that was published before `time`, or else `start`. Searches backwards from `end`.
async fn position_at(
    db: &DatabaseConnection,
    time: DateTime<Utc>,
    start: i64,
    mut end: i64,
) -> Result<i64, StoreError> {
    const PAGE: i64 = 4 * TAIL;
    let dialect = Dialect::of(db)?;
    let sql = "SELECT next_position FROM outbox_feed
               WHERE first_position > $1 AND first_position <= $2 AND published_at < $3
               ORDER BY first_position DESC LIMIT 1";
    while end >= start {
        let statement = dialect.statement(sql, [(end - PAGE).into(), end.into(), dialect.timestamp(time)]);
        if let Some(position) = autocommit::fetch_optional::<i64>(Plan::Custom(db), &statement).await? {
            return Ok(position);
        }
        end -= PAGE;
    }
    Ok(start)
}

/// Records a start before the first subscription, if something other than the feed has published last.
pub(super) async fn start_if_unused(db: &DatabaseConnection) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT {END}, {HAS_FANOUT} OR EXISTS (SELECT 1 FROM outbox_subscriptions)");
    let (end, is_used): (i64, bool) = autocommit::fetch_one(db, &dialect.statement(sql, [])).await?;
    if !is_used
        && let Some((newest, until)) =
            autocommit::fetch_optional::<(Uuid, DateTime<Utc>)>(db, &history::newest_published(dialect)).await?
        && !feed::originals(db, end - TAIL, end).await?.iter().any(|(_, id)| *id == newest)
    {
        // If the feed has grown, another caller has recorded the start, and `until` may be the time of an event in the
        // feed.
        let sql = format!("{INSERT} SELECT $1, $2 FROM outbox_meta WHERE {END} = $1 {}", dialect.count_new());
        autocommit::insert_new(db, &dialect.statement(sql, [end.into(), dialect.timestamp(until)])).await?;
    }
    Ok(())
}

/// Records a start after the published events, if there are any. `tx` must exclude completions and feed writers.
pub(super) async fn start_beside_relay(tx: &TransactionGuard) -> Result<(), StoreError> {
    let dialect = Dialect::of(tx)?;
    let newest = tx.query_one_raw(history::newest_published(dialect)).await?;
    if let Some((_, until)) = newest.decode::<(Uuid, DateTime<Utc>)>()? {
        let sql = format!(
            "{INSERT} SELECT {END}, $1 WHERE NOT EXISTS (SELECT 1 FROM outbox_feed_starts s
                                                         WHERE s.first_position = {END} AND s.published_until = $1)"
        );
        tx.execute_raw(dialect.statement(sql, [dialect.timestamp(until)])).await?;
    }
    Ok(())
}

/// Returns segments that contain every committed event that a subscription at `position` has yet to read.
///
/// They are read by time, because a relay can publish an event before it is in the feed.
pub(crate) async fn unread(db: &DatabaseConnection, position: i64) -> Result<Vec<Segment>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT (SELECT min((SELECT e.recorded_at FROM outbox_events e WHERE e.event_id = p.event_id)) FROM {}),
                (SELECT min(oldest_at) FROM outbox_feed
                 WHERE first_position >= $2 AND next_position > $1 AND headers IS NULL)",
        Route::Feed.queue(dialect)
    );
    let values = [position.into(), position.saturating_sub_unsigned(feed::MAX_EVENTS as u64).into()];
    let (not_in_feed, in_feed): (Option<DateTime<Utc>>, Option<DateTime<Utc>>) =
        autocommit::fetch_one(db, &dialect.statement(sql, values)).await?;
    let Some(from) = not_in_feed.into_iter().chain(in_feed).min() else { return Ok(Vec::new()) };
    Ok(vec![Segment::Time(Range::since(db, from).await?)])
}
