//! Performs the steps of the production [`next_step`] on the simulated database.

use std::{iter::once, time::Duration};

use super::{
    clock::{now, sleep},
    database::{Database, PRODUCER, SUBSCRIPTION},
    process::{Process, SECOND},
    turn,
};
use crate::{
    consumer::{
        lifecycle::{
            beginning::Beginning,
            step::{Action, Facts, LifecycleStep, next_step},
        },
        scheduling::state::Origin,
    },
    fault::mutation::is_mutated,
    store::{
        inbox::{
            instances::ConsumerState,
            record::{BEGINNING, Record},
            registry::ConsumerLease,
        },
        outbox::segments::Segment,
    },
};

pub(super) async fn take_turns(process: &Process<'_>) {
    let facts = Facts { reads_feed: process.reads_feed, is_registered: true, ..Facts::default() };
    let mut lifecycle = Lifecycle { process, record: Record::default(), facts };
    let live = if process.reads_feed { Origin::Feed } else { Origin::Broker };
    while !process.shutdown.is_cancelled() {
        match lifecycle.prepare().await {
            None => sleep(Duration::from_millis(50)).await,
            Some(LifecycleStep::Wait(limit)) => sleep(limit.min(SECOND)).await,
            Some(LifecycleStep::CatchUp) => turn::run(process, &lifecycle.record, Origin::Logs).await,
            Some(LifecycleStep::Live) => turn::run(process, &lifecycle.record, live).await,
            Some(step) => panic!("{step:?} is not simulated"),
        }
    }
}

struct Lifecycle<'a> {
    process: &'a Process<'a>,
    record: Record,
    facts: Facts,
}

impl Lifecycle<'_> {
    /// Returns the role, or `None` if a query has failed.
    async fn prepare(&mut self) -> Option<LifecycleStep> {
        self.update(|_| {}).await?;
        self.facts.begin_turn(&self.record);
        self.facts.was_standby = self.process.role.get() == ConsumerState::Standby;
        loop {
            let step = next_step(&self.process.config, &self.record, &self.facts);
            self.process.trace(step);
            let LifecycleStep::Do(action) = step else { return Some(step) };
            self.perform(action).await?;
            self.facts.complete(action);
        }
    }

    /// Runs a transaction that also reads the consumer's row.
    async fn update(&mut self, change: impl FnOnce(&mut Database)) -> Option<()> {
        let transaction = |db: &mut Database| {
            change(db);
            (db.record.clone(), db.lease(self.process.id), db.is_paused)
        };
        (self.record, self.facts.lease, self.facts.is_paused) = self.process.query(transaction).await?;
        self.process.is_paused.set(self.facts.is_paused);
        Some(())
    }

    async fn perform(&mut self, action: Action) -> Option<()> {
        let process @ &Process { id, world, reads_feed, .. } = self.process;
        match action {
            Action::Register => process.admit().await,
            Action::ClaimTables => self.facts.owns_tables = true,
            Action::FindVersions => {
                self.facts.lower_versions = process.query(|db| db.lower_versions(id)).await?;
                self.facts.is_steady = process.presence.covers_reset_window(now());
            }
            Action::Reset => {
                let is_steady = process.presence.covers_reset_window(now());
                self.update(|db| db.reset(id, &process.config, is_steady)).await?;
            }
            Action::ClaimLease => self.update(|db| db.claim(id)).await?,
            Action::ReleaseLease => process.query(|db| db.release(id)).await?,
            Action::Connect => {
                process.retry(|db| db.subscribe(reads_feed)).await;
                self.facts.subscription = reads_feed.then_some(SUBSCRIPTION);
            }
            Action::Report(state) => process.role.set(state),
            Action::FindFeedReader => self.facts.has_feed_reader = process.query(|db| db.has_feed_reader()).await?,
            Action::LeaveFeed => {
                let unread = process.query(|db| Segment::Feed { next: db.floor, end: db.end() }).await?;
                let leave = |db: &mut Database| {
                    if db.record.input().subscription().is_some() && process.config.has_version_of(&db.record) {
                        let unread = if is_mutated("SwitchDropsUnread") { Vec::new() } else { vec![unread] };
                        db.record.leave_feed(once(PRODUCER.into()), Some(unread), BEGINNING);
                    }
                };
                self.update(leave).await?;
            }
            Action::JoinFeed => {
                process.query(|db| db.feed_readers.insert(id)).await?;
                let join = |db: &mut Database| {
                    if process.config.has_version_of(&db.record) {
                        db.record.join_feed(PRODUCER, SUBSCRIPTION, BEGINNING);
                    }
                };
                self.update(join).await?;
                self.facts.joined_feed = Some(PRODUCER.into());
            }
            Action::Begin => {
                let beginning = Beginning {
                    feed: self.facts.joined_feed.clone().zip(self.facts.subscription),
                    is_complete: reads_feed && world.database.borrow().feed_start == Some(0),
                    logs: vec![PRODUCER.into()],
                    ..Beginning::default()
                };
                self.update(|db| beginning.apply(&process.config, &mut db.record)).await?;
            }
            Action::PlanCatchUp => self.facts.can_catch_up = self.plan().await?,
            // The model has one set of types, no failing handlers and no cleanup. Each turn has its own connection.
            Action::Unregister
            | Action::CheckReset
            | Action::Disconnect
            | Action::FindHalt
            | Action::MaintainLog
            | Action::FindUnhandled
            | Action::Activate
            | Action::FindOlderEvents
            | Action::ClearUnknownWait
            | Action::UnprotectLog
            | Action::RescheduleParked => {}
        }
        Some(())
    }

    async fn plan(&mut self) -> Option<bool> {
        let id = self.process.id;
        let before = self.record.clone();
        let mut planned = before.clone();
        assert!(planned.catch_up.has_log(PRODUCER));
        if planned.catch_up.unread(PRODUCER).is_none() {
            let end = self.process.query(|db| db.end()).await?;
            planned.catch_up.set_unread(PRODUCER, vec![Segment::Feed { next: 0, end }]);
            let store = |db: &mut Database| {
                if db.lease(id) == ConsumerLease::Own && db.record == before {
                    db.record = planned.clone();
                }
            };
            self.update(store).await?;
        }
        Some(self.record == planned)
    }
}
