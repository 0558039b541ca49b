//! Establishes that a consumer has read everything that an outbox had published at some moment.
//!
//! After seeing that an event was published, the verifier takes a barrier: the feed's end, or the current time, which
//! each instance's `drained_at` must pass. An instance advances that stamp once its group has acknowledged the
//! partition ends that it measured then. Zero lag is no substitute, because RabbitMQ omits prefetched messages and SQS
//! estimates.

use std::time::Instant;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use super::sides::Subject;
use crate::{
    db::StoreError,
    store::{
        inbox::instances,
        outbox::{debezium, feed, route::Route, subscriptions},
        stats::verify as store,
    },
};

/// The progress that passes a barrier.
#[derive(Clone, Copy)]
enum Goal {
    /// The subscription reaches this position of the feed.
    Feed(i64),
    /// Debezium confirms this position of the write-ahead log. A goal for the broker follows.
    Slot(i64),
    /// The consumer acknowledges all that its broker had at this time of the consumer's database.
    Broker(DateTime<Utc>),
    /// The operator has stated that nothing is in transit.
    Assumed,
    /// The consumer has lost its subscription to the feed, and catches up when it subscribes again.
    Unreachable,
}

/// The successive barriers between one outbox and the consumer.
pub(super) struct Barrier<'a> {
    subject: &'a Subject,
    db: &'a DatabaseConnection,
    is_assumed: bool,
    /// The barrier that has not passed, and when it was taken.
    current: Option<(Instant, Goal)>,
    /// When the last barrier that has passed was taken.
    passed: Option<Instant>,
    can_pass: bool,
}

impl<'a> Barrier<'a> {
    pub(super) fn new(subject: &'a Subject, db: &'a DatabaseConnection, is_assumed: bool) -> Self {
        Self { subject, db, is_assumed, current: None, passed: None, can_pass: false }
    }

    /// Returns whether an event that was seen published at `seen_at` can no longer arrive.
    pub(super) fn covers(&self, seen_at: Instant) -> bool {
        self.passed.is_some_and(|taken_at| taken_at >= seen_at)
    }

    /// Returns whether a running consumer can be expected to pass the next barrier.
    pub(super) fn can_pass(&self) -> bool {
        self.can_pass
    }

    /// Takes a barrier unless one is outstanding, and checks whether it has passed.
    pub(super) async fn advance(&mut self, may_drain: bool) -> Result<(), StoreError> {
        let Subject { db: inbox, name, .. } = self.subject;
        let (taken_at, mut goal) = match self.current {
            Some(current) => current,
            None => (Instant::now(), self.next_goal().await?),
        };
        let (has_passed, can_pass) = match goal {
            Goal::Feed(end) => {
                let position = self.feed_position().await?;
                (position >= Some(end), position.is_some())
            }
            Goal::Slot(end) => {
                // During its snapshot, a connector does not stream, and its slot is ahead of what it has published.
                let state = debezium::connector_state(self.db).await?.filter(|state| state.sender.is_some());
                if state.as_ref().is_some_and(|state| state.confirmed >= Some(end)) {
                    goal = Goal::Broker(store::now(inbox).await?);
                }
                (false, may_drain && state.is_some())
            }
            Goal::Broker(time) => (instances::drained_at(inbox, name).await? > Some(time), may_drain),
            Goal::Assumed => (true, true),
            Goal::Unreachable => (false, false),
        };
        (self.current, self.can_pass) = ((!has_passed).then_some((taken_at, goal)), can_pass);
        if has_passed {
            self.passed = Some(taken_at);
        }
        Ok(())
    }

    async fn next_goal(&self) -> Result<Goal, StoreError> {
        if self.feed_position().await?.is_some()
            && let Some(last) = feed::last(self.db).await?
        {
            return Ok(Goal::Feed(last.end));
        }
        Ok(if self.is_assumed {
            Goal::Assumed
        } else if self.needs_subscription().await? {
            Goal::Unreachable
        } else if let Some(state) = debezium::connector_state(self.db).await? {
            Goal::Slot(state.position)
        } else {
            Goal::Broker(store::now(&self.subject.db).await?)
        })
    }

    /// Returns whether only the feed can deliver this outbox's events to the consumer.
    async fn needs_subscription(&self) -> Result<bool, StoreError> {
        let feed = subscriptions::feed_state(self.db).await?;
        Ok(if feed.has_fanout { self.subject.record.route() == Route::Feed } else { feed.is_in_use() })
    }

    /// A subscription with another ID belongs to another inbox, or began after events that the consumer still needs.
    async fn feed_position(&self) -> Result<Option<i64>, StoreError> {
        let found = subscriptions::find(self.db, &self.subject.name).await?;
        Ok(found
            .filter(|found| Some(found.id) == self.subject.record.input().subscription())
            .map(|found| found.next_position))
    }
}
