//! Decides whether a reader has read everything that was committed before some moment.
//!
//! A busy reader never has an empty backlog, so each step compares with what an earlier one saw:
//!
//! 1. A *mark* notes the queues of unpublished events. An event that commits later is not its concern.
//! 2. Once those events have been published, the mark notes the end of the transport.
//! 3. Once the reader has acknowledged everything up to that end, it has *passed* the mark. Each event is then applied
//!    or parked.
//!
//! A crash of the database can lose the last batches of the feed. Their events return to the queue and later get other
//! positions, so a mark is valid only while every batch that it has seen still exists.

use std::collections::VecDeque;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use super::{
    progress::{FeedProgress, Queue},
    verify::now,
};
use crate::{
    db::StoreError,
    store::outbox::feed::{self, BatchId},
};

const MAX_MARKS: usize = 64;

/// How far events have come on their way to one reader. Positions are those of the feed, or microseconds for a broker.
pub(crate) struct TransportState {
    queues: Vec<Queue>,
    /// Every event that has left the queues precedes this position.
    end: i64,
    acknowledged: i64,
    /// The database of the feed, and its last batch.
    feed: Option<(DatabaseConnection, BatchId)>,
}

impl TransportState {
    pub(crate) fn of_feed(db: &DatabaseConnection, progress: FeedProgress) -> Self {
        let FeedProgress { queue, last_batch, end_position: end, next_position: acknowledged, .. } = progress;
        Self { queues: vec![queue], end, acknowledged, feed: Some((db.clone(), last_batch)) }
    }

    /// Describes a reader that has acknowledged all that its broker had at `drained_at`, by the clock of `inbox`.
    pub(crate) async fn of_broker(
        inbox: &DatabaseConnection,
        queues: Vec<Queue>,
        drained_at: Option<DateTime<Utc>>,
    ) -> Result<Self, StoreError> {
        let end = now(inbox).await?.timestamp_micros() + 1;
        Ok(Self { queues, end, acknowledged: drained_at.unwrap_or_default().timestamp_micros(), feed: None })
    }

    /// Limits marks to the events that have already been published.
    pub(crate) fn without_queues(self) -> Self {
        Self { queues: Vec::new(), ..self }
    }
}

/// The result of [`Marks::update`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MarkOutcome<T> {
    /// The label of the latest mark that the reader has now passed.
    Passed(T),
    Pending,
    /// The marks were discarded, because the database may have lost transactions or the transport has changed.
    Discarded,
}

struct Mark<T> {
    label: T,
    queues: Vec<Queue>,
    last_batch: Option<BatchId>,
    end: Option<i64>,
}

/// The marks that one reader has not passed, oldest first.
pub(crate) struct Marks<T>(VecDeque<Mark<T>>);

impl<T> Marks<T> {
    pub(crate) fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Returns whether the events of a mark have been published, so that it only needs the reader.
    pub(crate) fn has_published_mark(&self) -> bool {
        self.0.iter().any(|mark| mark.end.is_some())
    }

    /// Adds a mark, and checks all marks against `state`. `label` stands for a moment before `state` was read.
    ///
    /// Runs a query only if an earlier mark is outstanding and the end of the feed has changed. Cancel safe.
    pub(crate) async fn update(&mut self, label: T, state: &TransportState) -> Result<MarkOutcome<T>, StoreError> {
        if !self.are_valid(state).await? {
            self.0.clear();
            return Ok(MarkOutcome::Discarded);
        }
        if self.0.len() >= MAX_MARKS {
            self.0 = self.0.drain(..).step_by(2).collect();
        }
        let last_batch = state.feed.as_ref().map(|(_, batch)| *batch);
        self.0.push_back(Mark { label, queues: state.queues.clone(), last_batch, end: None });
        for mark in &mut self.0 {
            if state.queues.iter().zip(&mark.queues).all(|(queue, earlier)| queue.has_passed(*earlier)) {
                mark.end.get_or_insert(state.end);
            }
        }
        let latest = self.0.iter().rposition(|mark| mark.end.is_some_and(|end| end <= state.acknowledged));
        let passed = latest.and_then(|index| self.0.drain(..=index).next_back());
        Ok(passed.map_or(MarkOutcome::Pending, |mark| MarkOutcome::Passed(mark.label)))
    }

    /// Returns whether `state` continues that of the newest mark, which has continued all earlier ones.
    async fn are_valid(&self, state: &TransportState) -> Result<bool, StoreError> {
        let Some(newest) = self.0.back() else { return Ok(true) };
        // Debezium has its own queue. Disabling it returns every event to that of the relays.
        if newest.queues.len() != state.queues.len() {
            return Ok(false);
        }
        Ok(match (newest.last_batch, &state.feed) {
            (Some(known), Some((db, last))) => known == *last || feed::has_batch(db, known).await?,
            (None, None) => true,
            _ => false,
        })
    }
}

#[cfg(all(test, feature = "sqlite"))]
mod tests {
    use sea_orm::{ConnectionTrait as _, Database};

    use super::{
        MarkOutcome::{Discarded, Passed, Pending},
        *,
    };
    use crate::{MigrateOptions, event::BoxError, store::stats::progress};

    fn on_broker(queue: Option<(i64, i64)>, end: i64, acknowledged: i64) -> TransportState {
        let (lowest, highest) = queue.unzip();
        TransportState { queues: vec![Queue { lowest, highest }], end, acknowledged, feed: None }
    }

    /// Runs `change`, and reads the state of subscription 7.
    async fn on_feed(db: &DatabaseConnection, change: &str) -> Result<TransportState, BoxError> {
        db.execute_unprepared(change).await?;
        Ok(TransportState::of_feed(db, progress::of_feed(db, Some(7)).await?.ok_or("no subscription")?))
    }

    fn append(position: i64, stamp: i64) -> String {
        format!(
            "INSERT INTO outbox_feed (first_position, next_position, stamp, event_ids)
             VALUES ({position}, {position} + 1, {stamp}, zeroblob(16))"
        )
    }

    /// Creates a feed whose subscription has not read the batch at position 1, and takes mark 1.
    async fn marked_feed() -> Result<(DatabaseConnection, Marks<i64>), BoxError> {
        let db = Database::connect("sqlite::memory:").await?;
        MigrateOptions::default().outbox_only().lanes(1).run(&db).await?;
        let subscribe =
            "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position) VALUES ('billing', 7, 1)";
        let state = on_feed(&db, &format!("{}; {}; {subscribe}", append(0, 10), append(1, 11))).await?;
        let mut marks = Marks::new();
        assert_eq!(marks.update(1, &state).await?, Pending);
        Ok((db, marks))
    }

    const ACKNOWLEDGE: &str = "UPDATE outbox_subscriptions SET next_position = 2";

    #[tokio::test]
    async fn mark_waits_for_unpublished_and_then_for_unacknowledged_events() -> Result<(), BoxError> {
        let mut marks = Marks::new();
        assert_eq!(marks.update(1, &on_broker(None, 1, 1)).await?, Passed(1));
        assert_eq!(marks.update(2, &on_broker(Some((1, 5)), 1, 1)).await?, Pending);
        assert_eq!(marks.update(3, &on_broker(Some((5, 8)), 5, 5)).await?, Pending);
        assert!(!marks.has_published_mark());
        assert_eq!(marks.update(4, &on_broker(Some((6, 9)), 6, 5)).await?, Pending);
        assert!(marks.has_published_mark());
        assert_eq!(marks.update(5, &on_broker(Some((9, 12)), 9, 6)).await?, Passed(2));
        assert_eq!(marks.update(6, &on_broker(None, 13, 13)).await?, Passed(6));
        Ok(())
    }

    #[tokio::test]
    async fn long_backlog_keeps_its_oldest_mark_in_bounded_memory() -> Result<(), BoxError> {
        let mut marks = Marks::new();
        for second in 1..1_000 {
            assert_eq!(marks.update(second, &on_broker(None, second, 0)).await?, Pending);
        }
        assert!(marks.0.len() <= MAX_MARKS);
        assert_eq!(marks.update(1_000, &on_broker(None, 1_000, 1)).await?, Passed(1));
        Ok(())
    }

    #[tokio::test]
    async fn mark_stays_valid_while_the_feed_grows() -> Result<(), BoxError> {
        let (db, mut marks) = marked_feed().await?;
        let state = on_feed(&db, &format!("{}; {ACKNOWLEDGE}", append(2, 12))).await?;
        assert_eq!(marks.update(2, &state).await?, Passed(1));
        Ok(())
    }

    #[tokio::test]
    async fn mark_is_discarded_if_another_batch_has_taken_its_position() -> Result<(), BoxError> {
        let (db, mut marks) = marked_feed().await?;
        let crash = format!("DELETE FROM outbox_feed WHERE first_position = 1; {}; {ACKNOWLEDGE}", append(1, 21));
        let state = on_feed(&db, &crash).await?;
        assert_eq!(marks.update(2, &state).await?, Discarded);
        assert_eq!(marks.update(3, &state).await?, Passed(3));
        Ok(())
    }

    #[tokio::test]
    async fn mark_is_discarded_if_the_transport_or_its_publishers_change() -> Result<(), BoxError> {
        let (_db, mut marks) = marked_feed().await?;
        assert_eq!(marks.update(2, &on_broker(None, 9, 5)).await?, Discarded);
        assert_eq!(marks.update(3, &on_broker(None, 9, 5)).await?, Pending);
        assert_eq!(marks.update(4, &on_broker(None, 9, 9).without_queues()).await?, Discarded);
        Ok(())
    }
}
