//! A broker that fails on demand, and two releases of a service with a local projection.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    BoxError, Envelope, Relay, Service,
    admin::repair::{Change, EventRepair, Target},
    transport::{Destination, PublishError, Publisher, Transport},
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    database_transport::{new_transport, start_relay, within},
    projection::journal::{applied, journal},
    publisher::Recorder,
    relay::fast_relay,
};

use crate::projection::journal::{IdleSource, event_of};

#[derive(Clone, Copy)]
pub enum State {
    Up,
    Down,
    /// Rejects the events with this aggregate ID.
    Rejects(i64),
}

#[derive(Clone)]
pub struct Broker {
    pub recorder: Recorder,
    state: Arc<Mutex<State>>,
}

impl Broker {
    pub fn new(state: State) -> Self {
        Self { recorder: Recorder::new(), state: Arc::new(Mutex::new(state)) }
    }

    pub fn set(&self, state: State) {
        *self.state.lock().unwrap() = state;
    }

    /// Returns the distinct aggregate IDs of the published events, in ascending order.
    pub fn users(&self) -> Vec<i64> {
        let users = self.recorder.log().into_iter().map(|event| event.context.aggregate_id.parse().unwrap());
        Vec::from_iter(users.collect::<BTreeSet<i64>>())
    }
}

impl Publisher for Broker {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let state = *self.state.lock().unwrap();
        match state {
            State::Down => Err(PublishError::unavailable("broker is down")),
            State::Rejects(id) if event.context.aggregate_id.parse::<i64>() == Ok(id) => {
                Err(PublishError::rejected("no"))
            }
            State::Up | State::Rejects(_) => {
                self.recorder.record(event);
                Ok(())
            }
        }
    }

    fn destination(&self) -> Destination {
        Destination::broker("Kafka", Some("users"))
    }
}

impl Transport for Broker {
    type Publisher = Self;
    type Source = IdleSource;

    fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    fn source(&self, _: &str) -> Result<IdleSource, BoxError> {
        Err("local readers must use the feed".into())
    }
}

/// Starts a replica with the projection `journal`. The release with a `broker` also publishes to it.
pub async fn deploy(db: &TestDb, broker: Option<&Broker>) -> Service {
    let mut service = Service::builder(db.conn.clone()).transport(new_transport(db));
    if let Some(broker) = broker {
        service = service.publish_to(broker.clone()).relay(|relay| {
            relay
                .lease(Duration::from_secs(3))
                .publish_timeout(Duration::from_secs(1))
                .backoff(Duration::from_millis(10), Duration::from_millis(100))
        });
    }
    within(service.projection("journal", |_| journal(db).allow_log_expiry()).start()).await.unwrap()
}

pub async fn start_beside_feed(db: &TestDb, broker: &Broker) -> Relay {
    within(fast_relay(&db.conn, broker.clone()).beside_feed().start()).await.unwrap()
}

/// Runs a relay until it has quarantined the pending event with this aggregate ID.
pub async fn quarantine(db: &TestDb, id: i64) {
    let relay = start_relay(db, Broker::new(State::Rejects(id))).await;
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 1).await;
    relay.stop().await.unwrap();
}

/// Repairs the first event with this aggregate ID.
pub async fn repair_for_relay(db: &TestDb, id: i64, change: Change) {
    let event_id = event_of(db, id).await;
    within(EventRepair::new(Target::Outbox, event_id, change).apply(&db.conn, AUDIT)).await.unwrap();
}

/// Counts the positions of the feed. Unlike an inbox, this reveals an event that was published twice.
pub async fn feed_length(db: &TestDb) -> i64 {
    db.count("SELECT max(next_position) - 1 FROM outbox_feed").await
}

/// Waits until the projection has applied the events with these aggregate IDs, and checks their order.
pub async fn assert_applies(db: &TestDb, expected: &str) {
    db.until("SELECT count(*) FROM ledger", expected.split(' ').count().try_into().unwrap()).await;
    assert_eq!(applied(db).await, expected);
}
