//! Compares samples of the same size from a long and a short queue.

use anyhow::{Result, ensure};
use sea_orm::ConnectionTrait as _;

use super::{
    DatabaseBusArguments, EVENTS_PER_AGGREGATE, SUITE,
    setup::{CONNECTIONS, CONSUMER, Consumers, applied_rate, count_applied, wait_for},
};
use crate::{
    database::{BenchDatabase, connect_with},
    machine::{child_peak_memory, print_peak_memory},
    report::{Case, Goal, Side},
};

pub(super) async fn run(arguments: &DatabaseBusArguments) -> Result<()> {
    let &DatabaseBusArguments { large, small, ref options, .. } = arguments;
    // A consumer applies somewhat more than its sample before it has stopped.
    ensure!(small > 0 && large / small >= 2 * options.round_count, "`--large` must hold two samples per round");
    let case = |name, unit, goal| Case::pair(SUITE, name, unit, "long backlog", "short backlog", goal);
    let name = format!("draining {large} queued events vs. {small}");
    let mut memory = case(format!("memory while {name}"), "peak RSS in kB", Goal::AtMost(1.2));
    let mut rate = case(name, "events/s", Goal::AtLeast(0.8));
    let long = database_with_queue(large, small).await?;
    for round in 0..options.round_count {
        let short = database_with_queue(small, small).await?;
        for side in rate.run_order(round) {
            let database = if side == Side::Ours { &long } else { &short };
            let before = count_applied(database).await?;
            memory.record(side, child_peak_memory(&["database-bus-child", &database.url, &small.to_string()]).await?);
            rate.record(side, applied_rate(database, before, small).await?);
        }
        count_applied(&short).await?;
        short.drop().await?;
    }
    count_applied(&long).await?;
    rate.print(options);
    memory.print(options);
    long.drop().await
}

/// Creates a subscription with `events` queued events. Each run of `sample` events has its own aggregates.
async fn database_with_queue(events: u32, sample: u32) -> Result<BenchDatabase> {
    let database = Consumers::one(true).database(Side::Ours).await?;
    let aggregates = sample.div_ceil(EVENTS_PER_AGGREGATE);
    let sql = format!(
        "INSERT INTO outbox_deliveries (subscription_id, key_hash, size_bytes, envelope) \
         SELECT (SELECT subscription_id FROM outbox_subscriptions), aggregate, octet_length(envelope), envelope \
         FROM (SELECT aggregate, format('{{\"event_id\":\"%s\",\"aggregate_type\":\"order\",\"aggregate_id\":\"%s\",\
             \"aggregate_sequence\":%s,\"occurred_at\":\"2026-01-01T00:00:00Z\",\"event_type\":\"bench.raised\",\
             \"schema_version\":1,\"payload\":{{\"by\":1,\"note\":\"a payload of an ordinary size\"}}}}', \
             '00000000-0000-7000-8000-' || lpad(n::text, 12, '0'), lpad(aggregate::text, 36, '0'), \
             n % {sample} / {aggregates} + 1) AS envelope \
           FROM (SELECT n, n / {sample} * {aggregates} + n % {sample} % {aggregates} AS aggregate \
             FROM generate_series(0, {events} - 1) AS n) numbered \
           OFFSET 0) encoded"
    );
    database.conn.execute_unprepared(&sql).await?;
    database.conn.execute_unprepared("VACUUM ANALYZE outbox_deliveries").await?;
    database.checkpoint(events.into()).await?;
    Ok(database)
}

/// Runs in the child process. Applies at least `events` queued events and prints the peak resident memory in kB.
pub(crate) async fn drain_sample(url: &str, events: u32) -> Result<()> {
    let service = Consumers::one(true).start(&connect_with(url, CONNECTIONS).await?, Side::Ours).await?;
    wait_for(&service, CONSUMER, |status| status.applied >= u64::from(events)).await?;
    service.stop().await?;
    print_peak_memory()
}
