//! Starts the services of a test, and connects each consumer to its feed or to the broker.

use std::{
    collections::{HashMap, HashSet},
    iter::repeat,
};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;

use super::{
    error::TestError,
    outbox::Outbox,
    queue::Message,
    recorder::Recorder,
    worker::{Feed, Worker, unprocessed},
};
use crate::{
    clock::{self, test_clock::TestClock},
    consumer::{
        ConsumerError,
        stepping::stepper::{Stepper, Subscribed},
    },
    database_transport::subscribe::subscribe,
    db::StoreError,
    relay::RelayError,
    service::{Blueprint, Duty, ServiceError},
    store::{
        inbox::registry,
        migrations::check_outbox,
        outbox::{producer, route::Route, subscriptions},
        stats::database,
        stepping,
    },
};

pub(super) const TEST: &str = "the test";

/// Installs the clock, which never runs backwards for a database that an earlier deployment has used.
pub(super) async fn start_clock(
    inboxes: Vec<DatabaseConnection>,
    outboxes: Vec<DatabaseConnection>,
    start: Option<DateTime<Utc>>,
) -> Result<TestClock, TestError> {
    if start.is_some_and(|start| start.timestamp() <= 0) {
        return Err(TestError::Invalid("`start_at` must be later than the Unix epoch".into()));
    }
    let mut has_history = false;
    for db in inboxes {
        // The startup checks explain an error better.
        has_history |= registry::list(&db).await.is_ok_and(|entries| !entries.is_empty());
    }
    // If the clock exists already, as in an exploration, the fixtures have its current time.
    if clock::simulated().is_some_and(|now| start.is_none_or(|start| start == now)) {
        for db in outboxes {
            has_history |= stepping::pending(&db, Route::Relay).await.is_ok_and(|ids| !ids.is_empty());
            has_history |= stepping::published(&db, DateTime::UNIX_EPOCH).await.is_ok_and(|ids| !ids.is_empty());
        }
    }
    let test_clock = TestClock::install();
    // `StartFrom::Now` must exclude the existing events.
    let earliest = has_history.then(|| clock::now() + TimeDelta::milliseconds(1));
    test_clock.set(start.max(earliest).unwrap_or_else(clock::now));
    Ok(test_clock)
}

#[derive(Default)]
pub(super) struct Deployment {
    pub(super) outboxes: Vec<Outbox>,
    pub(super) workers: Vec<Worker>,
    pub(super) recorder: Recorder,
    /// The identities of the consumers' databases.
    pub(super) inboxes: HashSet<String>,
    /// The identity of each outbox, because several pools can reach the same one.
    identities: Vec<String>,
}

impl Deployment {
    pub(super) fn start(services: Vec<Blueprint>) -> BoxFuture<'static, Result<Self, TestError>> {
        Box::pin(async move {
            let mut deployment = Self::default();
            let mut consumers = Vec::new();
            let mut relayed = Vec::new();
            let mut live = Vec::new();
            for (index, service) in services.into_iter().enumerate() {
                if let Some(db) = &service.db
                    && check_outbox(db).await.is_ok()
                {
                    deployment.outbox(db).await?;
                }
                for (db, duty) in service.duties {
                    deployment.outbox(&db).await?.1.add_duty(duty);
                    relayed.extend((duty == Duty::Relay).then_some(db));
                }
                live.extend(service.live);
                consumers.extend(repeat(index).zip(service.consumers));
            }
            for outbox in &mut deployment.outboxes {
                outbox.start_relay().await?;
            }
            // The startup of a consumer compares the times of the fixtures with its own.
            deployment.observe().await?;
            let mut names = HashMap::new();
            for (index, (builder, feed)) in consumers {
                let name = builder.name().to_owned();
                let stepper = Stepper::start(builder, feed.clone()).await.map_err(|error| failed(&name, error))?;
                let info = stepper.info();
                let label = database::label(&stepper.instance().db).await?;
                let inbox = format!("{} {label}", info.inbox_id);
                match names.insert((inbox.clone(), info.name), index) {
                    Some(other) if other == index => return Err(failed(&name, ConsumerError::repeated_name(&name))),
                    Some(_) => return Err(replicated(&name)),
                    None => {}
                }
                deployment.inboxes.insert(inbox);
                match feed {
                    Some(db) => deployment.add_to_feed(stepper, &db).await?,
                    None => deployment.add_to_broker(stepper).await?,
                }
            }
            for live in live {
                let db = live.db().clone();
                deployment.outbox(&db).await?.1.add_live(live).await?;
            }
            for db in relayed {
                if let Some(problem) = subscriptions::feed_state(&db).await?.find_conflict() {
                    return Err(ServiceError::Relay(RelayError::OtherTransport(problem)).into());
                }
            }
            deployment.observe().await?;
            for worker in &mut deployment.workers {
                worker.begin_turn(&mut deployment.recorder).await?;
                worker.update_turn(&mut deployment.recorder).await?;
            }
            Ok(deployment)
        })
    }

    async fn observe(&mut self) -> Result<(), TestError> {
        for outbox in &mut self.outboxes {
            outbox.observe(&mut self.recorder, TEST).await?;
        }
        Ok(())
    }

    /// Returns the outbox in `db` with its index, and adds it if it is new.
    async fn outbox(&mut self, db: &DatabaseConnection) -> Result<(usize, &mut Outbox), StoreError> {
        let id = producer::id(db).await?;
        let label = database::label(db).await?;
        let identity = format!("{id} {label}");
        let index = self.identities.iter().take_while(|known| **known != identity).count();
        if index == self.identities.len() {
            self.identities.push(identity);
            self.outboxes.push(Outbox::new(db.clone()));
        }
        Ok((index, self.outboxes.get_mut(index).ok_or(StoreError::NotMigrated)?))
    }

    async fn add_to_feed(&mut self, mut stepper: Stepper, db: &DatabaseConnection) -> Result<(), TestError> {
        let info = stepper.info();
        let subscribed = subscribe(db, &info).await;
        let subscription = subscribed.map_err(|error| failed(&info.name, ConsumerError::Source(error.into())))?;
        stepper.connect(Subscribed { subscription: Some(subscription), has_backlog: false });
        let stored = subscriptions::find(db, &info.name).await?;
        let stored = stored.ok_or(StoreError::RowMissing { table: "outbox_subscriptions" })?;
        let (index, outbox) = self.outbox(db).await?;
        let backlog = outbox.open_feed(stored.next_position).await?;
        self.add_worker(stepper, Some(Feed { outbox: index, subscription: stored.id }), &backlog);
        Ok(())
    }

    /// The broker stores no offsets, so a consumer's backlog is the part of the logs that its inbox lacks.
    async fn add_to_broker(&mut self, mut stepper: Stepper) -> Result<(), TestError> {
        let mut retained = Vec::new();
        for outbox in &self.outboxes {
            retained.extend(outbox.retained().await?);
        }
        let mut backlog = unprocessed(stepper.instance(), retained).await?;
        // The inbox also lacks the events of the aggregates that an earlier release has filtered out.
        backlog.retain(|Message { event, .. }| {
            stepper.record().coverage.reads_since(event.context.ordering_key().name) <= Some(event.context.occurred_at)
                || stepper.record().coverage.is_handled_erasure(event)
        });
        let has_backlog = backlog.iter().any(|message| stepper.handles(&message.event));
        stepper.connect(Subscribed { subscription: None, has_backlog });
        self.add_worker(stepper, None, &backlog);
        Ok(())
    }

    fn add_worker(&mut self, stepper: Stepper, feed: Option<Feed>, backlog: &[Message]) {
        let mut worker = Worker::new(stepper, feed);
        for message in backlog {
            worker.offer(feed.map(|feed| feed.outbox), message, &mut self.recorder);
        }
        self.workers.push(worker);
    }
}

fn failed(name: &str, source: ConsumerError) -> TestError {
    ServiceError::Consumer { name: name.to_owned(), source }.into()
}

fn replicated(name: &str) -> TestError {
    TestError::Invalid(format!(
        "two services run consumer `{name}` on one database; one builder stands for all replicas, so add it once, \
         and start another `TestService` for a new release"
    ))
}
