//! The task that publishes events to the feed and reads it for all sources of a transport.
//!
//! It runs in turns, each of which does the jobs that the `schedule` has made due:
//!
//! - `maintenance` deletes the rows that are no longer needed.
//! - `polling` publishes pending events, and finds the end of the feed.
//! - `delivery` passes the feed's events to the sources, and to the tails of live streams.
//! - `membership` stores their cursors, and divides the work with other instances.
//! - `usage` checks for the tails whether events reach the feed.
//!
//! Readers expect the feed to lose its tail. If the server or the last known row changes, they drop their buffers and
//! return to their stored cursors. Each delivery checks the server too.

mod delivery;
mod maintenance;
mod membership;
mod poll_schedule;
mod polling;
mod schedule;
mod state;
mod usage;

use std::sync::{Arc, Mutex, PoisonError};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    },
    time::{Instant, sleep, sleep_until},
};

use self::{
    delivery::PageDelivery,
    membership::ChallengeWatch,
    polling::FeedPoller,
    state::{RETRY_DELAY, ReaderState, step},
    usage::UsageWatch,
};
use super::{error::is_permanent, subscriber::Subscriber, tail::Tail};
use crate::{
    db::{ServicePool, StoreError, WatchProbe, tick},
    telemetry::chain,
    transport::SourceError,
};

pub(super) enum Member {
    Source(Box<Subscriber>),
    Tail(Box<Tail>),
}

/// Starts the task on first use. The task ends once this is dropped and every member has left.
#[derive(Debug, Default)]
pub(super) struct ReaderHandle {
    added: Mutex<Option<UnboundedSender<Member>>>,
    pub(super) wakeup: Arc<Notify>,
}

impl ReaderHandle {
    /// Drops `member` if the runtime is shutting down.
    pub(super) fn add(&self, db: &DatabaseConnection, member: Member) {
        let mut slot = self.added.lock().unwrap_or_else(PoisonError::into_inner);
        let sender = slot.take().filter(|sender| !sender.is_closed()).unwrap_or_else(|| {
            let (sender, mut added) = unbounded_channel();
            let db = db.clone();
            let wakeup = Arc::clone(&self.wakeup);
            crate::task::spawn(async move {
                while let Some(first) = added.recv().await {
                    // Its own connections keep their plans, and do not wait for the application's load.
                    Reader::new(&db).run(first, &mut added, &wakeup).await;
                }
            });
            sender
        });
        let _ = slot.insert(sender).send(member);
    }
}

struct Reader {
    pool: Arc<ServicePool>,
    state: ReaderState,
    poller: FeedPoller,
    delivery: PageDelivery,
    challenges: ChallengeWatch,
    usage: UsageWatch,
}

impl Reader {
    fn new(db: &DatabaseConnection) -> Self {
        let pool = ServicePool::of(db);
        Self {
            state: ReaderState::new(pool.idle().clone()),
            pool,
            poller: FeedPoller::new(WatchProbe::new(db, tick::PERIOD)),
            delivery: PageDelivery::default(),
            challenges: ChallengeWatch::new(WatchProbe::new(db, tick::PERIOD)),
            usage: UsageWatch::new(WatchProbe::new(db, tick::PERIOD)),
        }
    }

    /// Runs until every member has left.
    async fn run(mut self, first: Member, added: &mut UnboundedReceiver<Member>, wakeup: &Notify) {
        self.add(first);
        loop {
            if let Err(error) = self.turn().await {
                self.fail(error).await;
            }
            if self.state.is_empty() {
                return;
            }
            let now = Instant::now();
            let next_turn = self.state.schedule.next_turn(now);
            let has_work = next_turn <= now || self.delivery.demand(&self.state, 0).is_some();
            tokio::select! {
                biased;
                Some(member) = added.recv() => self.add(member),
                () = self.poller.wait(&mut self.state, now) => {}
                reading = self.challenges.next() => membership::answer_challenge(&mut self.state, reading),
                () = self.usage.wait() => {}
                () = std::future::ready(()), if has_work => {}
                () = wakeup.notified() => {}
                () = sleep_until(next_turn) => {}
            }
        }
    }

    fn add(&mut self, member: Member) {
        #[cfg(feature = "postgres")]
        if let Some(direct) = match &member {
            Member::Source(subscriber) => &subscriber.options.listen,
            Member::Tail(tail) => &tail.options.listen,
        } {
            self.poller.listen(self.pool.idle(), direct);
        }
        match member {
            Member::Source(subscriber) => self.state.subscribers.push(*subscriber),
            Member::Tail(tail) => self.state.tails.push(*tail),
        }
        let (interval, now) = (self.state.shortest(|options| options.poll_interval), Instant::now());
        self.state.schedule.polls.poll_now(now);
        self.state.schedule.polls.restart_backoff(interval);
        self.state.schedule.store_now(now);
    }

    /// Does all work that is due.
    async fn turn(&mut self) -> Result<(), StoreError> {
        let state = &mut self.state;
        state.db = if state.schedule.is_busy(Instant::now()) { self.pool.busy() } else { self.pool.idle() }.clone();
        if state.subscribers.iter().any(|subscriber| subscriber.buffer.is_closed())
            && let Err(error) = step(Box::pin(membership::leave(state))).await
        {
            tracing::warn!(error = chain(&error), "failed to leave a subscription; waiting for its lease to expire");
        }
        state.tails.retain(|tail| !tail.is_closed());
        if state.is_empty() {
            return Ok(());
        }
        membership::follow_assignments(state).await;
        if maintenance::is_due(state) {
            step(Box::pin(maintenance::run(state))).await?;
        }
        if self.usage.is_due(state) {
            step(Box::pin(self.usage.check(state))).await?;
        }
        if state.schedule.polls.is_due(Instant::now()) {
            step(Box::pin(self.poller.poll(state))).await?;
            self.usage.update_tails(state);
        }
        // Sources at similar positions share a page, and each gets one per turn.
        let mut after = 0;
        while let Some(start) = self.delivery.demand(state, after) {
            after = self.delivery.read(state, start).await? + 1;
        }
        if state.schedule.is_store_due(Instant::now()) {
            step(Box::pin(membership::synchronize(state))).await?;
            self.challenges.update(state)?;
        }
        self.delivery.report(state, self.poller.is_idle());
        Ok(())
    }

    /// Reports an error that affects every member.
    async fn fail(&mut self, error: StoreError) {
        let (state, error) = (&mut self.state, Arc::new(error));
        state.schedule.polls.record_outage(Instant::now());
        for tail in &mut state.tails {
            tail.fail(&error);
            state.schedule.polls.poll_now(Instant::now());
        }
        if is_permanent(&error) {
            state.tails.clear();
            for subscriber in state.subscribers.drain(..) {
                subscriber.buffer.set_error(SourceError::fatal(Arc::clone(&error)));
            }
            return;
        }
        if error.is_connection_lost() {
            // A crash can change the order at the end of the feed, on which an exclusive source relies.
            state.rewind(|one| one.consumer.is_exclusive);
            state.schedule.polls.poll_now(Instant::now());
        }
        for subscriber in &state.subscribers {
            subscriber.buffer.set_outage(Some(&error));
        }
        sleep(RETRY_DELAY).await;
    }
}
