//! Compares draining a prefilled broker with the same consumer on the in-process bus.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use outbox_runtime::{
    Consumer, Envelope,
    testing::LocalBus,
    transport::{Publisher, Source, StartFrom},
};
use sea_orm::DatabaseConnection;

use super::{BrokersArguments, harness::BrokerHarness};
use crate::{
    consumer::{self, record_effect},
    database::{BenchDatabase, connect_with},
    report::{Case, Goal, Side},
};

pub(super) async fn measure<H: BrokerHarness>(
    broker: &str,
    database: &BenchDatabase,
    &BrokersArguments { events, aggregates, ref options, .. }: &BrokersArguments,
) -> Result<()> {
    let name = format!("draining a backlog from {broker}");
    let mut case = Case::pair("brokers", name, "events/s", broker, "in-process bus", Goal::AtLeast(0.6));
    let (db, log) = (connect_with(&database.url, 18).await?, consumer::generate_events(events, aggregates)?);
    let run_once = async |side| {
        database.clear(consumer::TABLES).await?;
        if side == Side::Baseline {
            let bus = LocalBus::new(["bench"])?;
            return Ok(tokio::try_join!(drain(&db, bus.source("bench")?, events), publish(&bus, &log, aggregates))?.0);
        }
        let harness = H::start().await?;
        // Connecting creates RabbitMQ's queues.
        harness.source().await?.connect(&outbox_runtime::transport::ConsumerInfo::new("bench")).await?;
        // Wait until the dropped source has unsubscribed, so that it does not receive part of the backlog.
        tokio::time::sleep(Duration::from_millis(500)).await;
        publish(&harness.publisher().await?, &log, aggregates).await?;
        let rate = drain(&db, harness.source().await?, events).await?;
        harness.teardown().await?;
        Ok(rate)
    };
    case.measure(options, run_once).await?;
    case.print(options);
    Ok(db.close().await?)
}

/// Publishes as a relay does, with up to 256 events of different aggregates in flight.
async fn publish(publisher: &impl Publisher, log: &[Envelope], aggregates: u32) -> Result<()> {
    let sends = stream::iter(log).map(|event| publisher.publish(event));
    Ok(sends.buffered(aggregates.min(256) as usize).try_collect().await?)
}

/// Returns events per second, from the first commit to the last.
async fn drain(db: &DatabaseConnection, source: impl Source + 'static, events: u32) -> Result<f64> {
    let consumer = Consumer::builder(db.clone(), "bench").start_from(StartFrom::Beginning);
    let consumer = consumer.batch_size(64).on(record_effect).start(source).await?;
    let mut status = consumer.status();
    let first = u32::try_from(status.wait_for(|status| status.applied > 0).await?.applied)?;
    let started = Instant::now();
    if status.wait_for(|status| status.applied >= events.into()).await.is_err() {
        bail!("consumer stopped: {:?}", consumer.stop().await);
    }
    let rate = f64::from(events - first) / started.elapsed().as_secs_f64();
    consumer.stop().await?;
    Ok(rate)
}
