//! Compares the throughput of two relays with one.

use std::time::{Duration, Instant};

use anyhow::Result;
use outbox_runtime::{Relay, relay::DEFAULT_LANES, transport::Publisher};

use super::{GrowthArguments, database_with_log, drain, drain::TimestampPublisher, throughput_case};
use crate::{database::BenchDatabase, report::Side};

pub(super) async fn run(arguments: &GrowthArguments) -> Result<()> {
    let database = database_with_log(arguments.events).await?;
    let name = format!("draining {} events with two relays vs. one", arguments.events);
    let mut case = throughput_case(name, "two relays", "one relay", 0.85);
    let run_once = async |side| {
        let publisher = TimestampPublisher::default();
        let relays = if side == Side::Ours { 2 } else { 1 };
        let ended = drain_shared(&database, relays, &publisher, (arguments.events, 1_000)).await?;
        publisher.rate(arguments.events, ended)
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    database.drop().await
}

/// Starts the relays, waits until they are idle with equal shares of the lanes, then fills the queue in one commit.
/// Returns the time at which the last event was completed.
async fn drain_shared<P: Publisher + Clone>(
    database: &BenchDatabase,
    relays: usize,
    publisher: &P,
    (events, batch): (u32, usize),
) -> Result<Instant> {
    database.clear(&["outbox_pending"]).await?;
    let mut running = Vec::new();
    for _ in 0..relays {
        let relay = Relay::builder(database.conn.clone(), publisher.clone())
            .fetch_size(batch)
            .lease(Duration::from_secs(3))
            .publish_timeout(Duration::from_secs(2))
            .poll_interval(Duration::from_millis(5), Duration::from_millis(50))
            .start()
            .await?;
        running.push(relay);
    }
    let share = usize::from(DEFAULT_LANES) / relays;
    for relay in &running {
        relay.status().wait_for(|status| status.caught_up && status.lanes == share).await?;
    }
    database.queue_all().await?;
    let mut statuses: Vec<_> = running.iter().map(Relay::status).collect();
    drain::wait_for_published(&mut statuses, u64::from(events)).await?;
    let ended = Instant::now();
    for relay in running {
        relay.stop().await?;
    }
    Ok(ended)
}
