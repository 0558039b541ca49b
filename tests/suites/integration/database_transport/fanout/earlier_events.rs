//! The advice under "Earlier events" in the guide's chapter on changing brokers.

use std::time::Duration;

use outbox_runtime::{
    Consumer,
    admin::Cleanup,
    consumer::{ConsumerBuilder, ConsumerState},
    replay::{Replay, ReplayError, Selection},
    testing::LocalTransport,
    transport::StartFrom,
};
use outbox_test_support::{
    TestDb,
    consumer::make_ledger,
    database_transport::{enable_fanout, publish_all, publish_to_feed, until_empty, within},
    projection::{Joined, join, journal::record},
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Log {
    Complete,
    /// The first event of each user has expired.
    Expired,
}

/// A producer that has just added a broker, and the database of another team's consumer.
struct Teams {
    producer: TestDb,
    finance: TestDb,
    broker: LocalTransport,
}

impl Teams {
    /// Users 1 and 2 have two earlier events each, and user 3 has one.
    async fn new(producer: TestDb, log: Log) -> Self {
        join(&producer, 1..=3).await;
        publish_to_feed(&producer).await;
        if log == Log::Expired {
            assert_eq!(within(Cleanup::older_than(Duration::ZERO).run(&producer.conn)).await.unwrap().deleted, 3);
        }
        join(&producer, 1..=2).await;
        publish_to_feed(&producer).await;
        enable_fanout(&producer).await;
        let finance = TestDb::new(producer.kind).await;
        make_ledger(&finance.conn).await;
        Self { producer, finance, broker: LocalTransport::new(["finance"]).unwrap() }
    }

    fn consumer(&self, start: StartFrom) -> ConsumerBuilder {
        Consumer::builder(self.finance.conn.clone(), "finance").start_from(start).on(record::<Joined>)
    }

    fn consumer_with_log(&self) -> ConsumerBuilder {
        self.consumer(StartFrom::Beginning).outbox(self.producer.conn.clone())
    }

    async fn start(&self, consumer: ConsumerBuilder, expected: ConsumerState) -> Consumer {
        let consumer = within(consumer.start(self.broker.source("finance").unwrap())).await.unwrap();
        within(consumer.status().wait_for(|status| status.state() == expected)).await.unwrap();
        consumer
    }

    /// Saves an event for users 2 to 4, and waits until the consumer has acknowledged them.
    async fn publish_new_events(&self) {
        join(&self.producer, 2..=4).await;
        within(publish_all(&self.producer, self.broker.clone())).await;
    }

    async fn replay(&self, accepts_gaps: bool) -> Result<(), ReplayError> {
        let selection = Selection::all().recipient("finance");
        let replay = Replay::publish(self.producer.conn.clone(), selection, self.broker.clone()).rate_limit(500);
        let replay = if accepts_gaps { replay.accept_gaps() } else { replay };
        within(replay.run()).await.map(drop)
    }

    /// Returns the applied events as `user:sequence`, by user and then in the order of their application.
    async fn applied(&self) -> String {
        self.finance.texts("SELECT aggregate || ':' || seq FROM ledger ORDER BY aggregate, id").await.join(" ")
    }

    /// Stops the consumer once no event is parked, and returns the applied events.
    async fn finish(&self, consumer: Consumer) -> String {
        until_empty(&self.finance, "outbox_consumer_parked").await;
        within(consumer.stop()).await.unwrap();
        self.applied().await
    }
}

const NEW_EVENTS: &str = "2:3 3:2 4:1";
const RETAINED_EVENTS: &str = "1:2 2:2 2:3 3:2 4:1";
const ALL_EVENTS: &str = "1:1 1:2 2:1 2:2 2:3 3:1 3:2 4:1";

#[databases(sqlite, extended(postgres, mariadb))]
async fn start_from_now_applies_only_new_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Complete)).await;
    let consumer = teams.start(teams.consumer(StartFrom::Now), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert_eq!(teams.finish(consumer).await, NEW_EVENTS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn start_from_now_is_unaffected_by_expired_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Expired)).await;
    let consumer = teams.start(teams.consumer(StartFrom::Now), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert_eq!(teams.finish(consumer).await, NEW_EVENTS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn complete_log_supplies_all_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Complete)).await;
    let consumer = teams.start(teams.consumer_with_log(), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert_eq!(teams.finish(consumer).await, ALL_EVENTS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_log_supplies_retained_events_once_the_consumer_joins_mid_stream(db: TestDb) {
    let teams = within(Teams::new(db, Log::Expired)).await;
    let consumer = teams.start(teams.consumer_with_log(), ConsumerState::Waiting).await;
    assert_eq!(teams.finish(consumer).await, "");

    let consumer = teams.start(teams.consumer_with_log().join_mid_stream(true), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert_eq!(teams.finish(consumer).await, RETAINED_EVENTS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_of_a_complete_log_supplies_all_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Complete)).await;
    let consumer = teams.start(teams.consumer(StartFrom::Beginning), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert_eq!(teams.applied().await, "4:1");
    teams.replay(false).await.unwrap();
    assert_eq!(teams.finish(consumer).await, ALL_EVENTS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn joining_mid_stream_after_the_replay_of_an_expired_log_applies_retained_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Expired)).await;
    let consumer = teams.start(teams.consumer(StartFrom::Beginning), ConsumerState::Running).await;
    teams.publish_new_events().await;
    assert!(matches!(teams.replay(false).await, Err(ReplayError::HistoryGap { .. })));
    teams.replay(true).await.unwrap();
    within(consumer.stop()).await.unwrap();
    assert_eq!(teams.applied().await, "4:1");

    let joining = teams.consumer(StartFrom::Beginning).join_mid_stream(true);
    let consumer = teams.start(joining, ConsumerState::Running).await;
    assert_eq!(teams.finish(consumer).await, RETAINED_EVENTS);
}

/// The guide warns against this order.
#[databases(sqlite, extended(postgres, mariadb))]
async fn joining_mid_stream_before_the_replay_drops_overtaken_events(db: TestDb) {
    let teams = within(Teams::new(db, Log::Expired)).await;
    let joining = teams.consumer(StartFrom::Beginning).join_mid_stream(true);
    let consumer = teams.start(joining, ConsumerState::Running).await;
    teams.publish_new_events().await;
    teams.replay(true).await.unwrap();
    assert_eq!(teams.finish(consumer).await, "1:2 2:3 3:2 4:1");
}
