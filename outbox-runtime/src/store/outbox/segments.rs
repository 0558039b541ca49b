//! The order in which a catch-up reads a log.
//!
//! The feed orders the events that it has delivered. A relay may have published others before the feed began, or while
//! it was closed. `outbox_feed_starts` gives each such period a place in the feed, and its events are read by time.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use serde::{Deserialize, Serialize};

use super::{
    feed::{self, END},
    history::{self, Range},
};
use crate::db::{Dialect, StoreError, autocommit};

/// How many of the feed's last positions are searched for the newest event. Only late commits can follow it.
const TAIL: i64 = 4_096;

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
    let sql = format!("SELECT first_position, moved_at, {END} FROM outbox_feed ORDER BY first_position LIMIT 1");
    let (mut next, moved_at, end): (i64, DateTime<Utc>, i64) =
        autocommit::fetch_one(db, &dialect.statement(sql, [])).await?;
    if moved_at < from {
        let sql = "SELECT next_position FROM outbox_feed WHERE moved_at < $1 ORDER BY first_position DESC LIMIT 1";
        next =
            autocommit::fetch_optional(db, &dialect.statement(sql, [dialect.timestamp(from)])).await?.unwrap_or(next);
    }
    // Position 0 has no event.
    next = next.max(1);
    let sql = "SELECT first_position, published_since, published_until FROM outbox_feed_starts
               WHERE published_until >= $1 ORDER BY first_position, published_until";
    let starts: Vec<(i64, DateTime<Utc>, DateTime<Utc>)> =
        autocommit::fetch_all(db, &dialect.statement(sql, [dialect.timestamp(from)])).await?;
    let mut segments = Vec::new();
    for (position, since, until) in starts {
        segments.extend((next < position).then_some(Segment::Feed { next, end: position }));
        segments.push(Segment::Time(Range::between(since.max(from), until)));
        next = next.max(position);
    }
    segments.extend((next < end).then_some(Segment::Feed { next, end }));
    Ok(segments)
}

/// Records a start before the first subscription, if something other than the feed has published last.
pub(super) async fn start_if_unused(db: &DatabaseConnection) -> Result<(), StoreError> {
    let sql = format!("SELECT {END}, (SELECT count(*) FROM outbox_subscriptions)");
    let (end, subscriptions): (i64, i64) = autocommit::fetch_one(db, &Dialect::of(db)?.statement(sql, [])).await?;
    if subscriptions == 0
        && let Some((newest, until)) = history::newest_published(db).await?
        && !feed::originals(db, end - TAIL, end).await?.iter().any(|(_, id)| *id == newest)
    {
        start_at(db, end, DateTime::UNIX_EPOCH, until).await?;
    }
    Ok(())
}

/// Records that the events from `since` to `until` precede the position `end`.
///
/// Does nothing if the feed has grown since it ended there. Another caller has then recorded the start, and `until` may
/// be the time of a moved event.
pub(super) async fn start_at(
    db: &DatabaseConnection,
    end: i64,
    since: DateTime<Utc>,
    until: DateTime<Utc>,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "INSERT INTO outbox_feed_starts (first_position, published_since, published_until)
         SELECT $1, $2, $3 FROM outbox_meta WHERE {END} = $1 {}",
        dialect.count_new()
    );
    let values = [end.into(), dialect.timestamp(since), dialect.timestamp(until)];
    autocommit::insert_new(db, &dialect.statement(sql, values)).await.map(drop)
}
