//! Establishes that a consumer has read everything that an outbox had published at some moment.
//!
//! A *barrier* is a [mark](crate::store::stats::marks) that does not wait for the outbox's queue. The verifier checks
//! for each event whether it has left that queue, so an event that stays there cannot delay the verdict on others.
//!
//! On a broker, each instance's `drained_at` must pass the barrier. Zero lag is no substitute, because RabbitMQ omits
//! prefetched messages and SQS estimates.

use std::time::Instant;

use sea_orm::DatabaseConnection;

use super::sides::Subject;
use crate::{
    db::StoreError,
    store::{
        inbox::instances,
        outbox::{debezium, route::Route, subscriptions},
        stats::{
            marks::{MarkOutcome, Marks, TransportState},
            progress::{self, Queue},
        },
    },
};

/// The successive barriers between one outbox and the consumer.
pub(super) struct Barrier<'a> {
    subject: &'a Subject,
    db: &'a DatabaseConnection,
    /// Whether the operator has stated that nothing is in transit.
    is_assumed: bool,
    marks: Marks<Instant>,
    /// When the last barrier that has passed was taken.
    passed: Option<Instant>,
    can_pass: bool,
}

impl<'a> Barrier<'a> {
    pub(super) fn new(subject: &'a Subject, db: &'a DatabaseConnection, is_assumed: bool) -> Self {
        Self { subject, db, is_assumed, marks: Marks::new(), passed: None, can_pass: false }
    }

    /// Returns whether an event that was seen published at `seen_at` can no longer arrive.
    pub(super) fn covers(&self, seen_at: Instant) -> bool {
        self.passed.is_some_and(|taken_at| taken_at >= seen_at)
    }

    /// Returns whether a running consumer can be expected to pass the next barrier.
    pub(super) fn can_pass(&self) -> bool {
        self.can_pass
    }

    /// Takes a barrier, and checks which ones the consumer has passed.
    pub(super) async fn advance(&mut self, may_drain: bool) -> Result<(), StoreError> {
        let Subject { db: inbox, name, record, .. } = self.subject;
        let taken_at = Instant::now();
        let state = if let Some(feed) = progress::of_feed(self.db, record.input().subscription()).await? {
            self.can_pass = true;
            TransportState::of_feed(self.db, feed).without_queues()
        } else if self.is_assumed {
            (self.passed, self.can_pass) = (Some(taken_at), true);
            return Ok(());
        } else if self.needs_subscription().await? {
            // The consumer has lost its subscription, and catches up when it subscribes again.
            self.can_pass = false;
            return Ok(());
        } else {
            // No row shows whether Debezium has published an event, so the barrier does wait for its queue.
            let connector = debezium::connector_state(self.db).await?;
            let can_publish = connector.as_ref().is_none_or(|state| state.sender.is_some());
            self.can_pass = may_drain && (can_publish || self.marks.has_published_mark());
            let queues: Vec<Queue> = connector.iter().map(Queue::of_connector).collect();
            let drained_at = instances::drained_at(inbox, name).await?;
            TransportState::of_broker(inbox, queues, drained_at).await?
        };
        if let MarkOutcome::Passed(time) = self.marks.update(taken_at, &state).await? {
            self.passed = Some(time);
        }
        Ok(())
    }

    /// Returns whether only the feed can deliver this outbox's events to the consumer.
    async fn needs_subscription(&self) -> Result<bool, StoreError> {
        let feed = subscriptions::feed_state(self.db).await?;
        Ok(if feed.has_fanout { self.subject.record.route() == Route::Feed } else { feed.is_in_use() })
    }
}
