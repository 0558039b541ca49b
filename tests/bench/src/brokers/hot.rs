//! Measures ordered batches: one aggregate is published to a Redis server that is 2 ms away.

use std::time::{Duration, Instant};

use anyhow::Result;
use outbox_brokers::{RedisPublisher, redis};
use outbox_runtime::{
    Envelope, Relay,
    transport::{Destination, PublishError, Publisher},
};

use super::{BrokersArguments, server::Server};
use crate::{
    database::{BenchDatabase, DatabaseKind},
    proxy::Proxy,
    report::{Case, Goal, Side},
};

const DELAY: Duration = Duration::from_millis(2);

/// Hides the publisher's support for batches.
struct OneByOne(RedisPublisher);

impl Publisher for OneByOne {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await
    }

    fn destination(&self) -> Destination {
        self.0.destination()
    }
}

pub(super) async fn measure(BrokersArguments { events, options, .. }: &BrokersArguments) -> Result<()> {
    let events = events / 20;
    let server = Server::redis().await?;
    let proxy = Proxy::start(("127.0.0.1".to_owned(), server.port), DELAY).await?;
    let publisher = RedisPublisher::new(redis::Client::open(format!("redis://127.0.0.1:{}/", proxy.port))?);
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.fill_log(events, 1).await?;
    let name = "relaying one aggregate to Redis, 2 ms away".to_owned();
    let mut case = Case::pair("brokers", name, "events/s", "batches", "one round trip per event", Goal::AtLeast(10.0));
    let run_once = async |side| {
        database.fill_queue().await?;
        let publisher =
            if side == Side::Ours { publisher.clone().boxed() } else { OneByOne(publisher.clone()).boxed() };
        let relay = Relay::builder(database.conn.clone(), publisher).start().await?;
        let started = Instant::now();
        relay.status().wait_for(|status| status.published >= events.into()).await?;
        let rate = f64::from(events) / started.elapsed().as_secs_f64();
        relay.stop().await?;
        Ok(rate)
    };
    case.measure(options, run_once).await?;
    case.print(options);
    database.drop().await
}
