//! Generates the load and measures it.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tokio::{task::JoinSet, time::sleep};
use uuid::Uuid;

use crate::{
    Change, Contender,
    handler::progress,
    protocol::{Outcome, Settings, Workload},
};

/// Longer than any library waits for a missed wakeup.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn prepare<C: Contender>(settings: &Settings) -> Result<()> {
    C::install(settings).await?;
    if let Workload::Drain { events, aggregates } = settings.workload {
        let contender = C::open(settings).await?;
        for chunk in changes(0..aggregates, events).chunks(1_000) {
            contender.append(chunk).await?;
        }
    }
    Ok(())
}

pub(crate) async fn run<C: Contender>(settings: &Settings) -> Result<Outcome> {
    if let Workload::Live { .. } = settings.workload {
        return crate::live::run::<C>(settings).await;
    }
    let started = Instant::now();
    let contender = if settings.consumers == 0 { C::open(settings).await? } else { C::start(settings).await? };
    let contender = Arc::new(contender);
    let outcome = match settings.workload {
        Workload::Save { millis, lines } | Workload::Modify { millis, lines } | Workload::Hot { millis, lines } => {
            let duration = Duration::from_millis(millis);
            // Warm up: open every connection and prepare its statements.
            let warm_up = save_for(&contender, settings, lines, duration / 3).await?;
            let started = Instant::now();
            let saved = save_for(&contender, settings, lines, duration).await?;
            Outcome { value: rate(saved, started), events: warm_up + saved }
        }
        Workload::Drain { events, .. } => {
            wait_until_applied(&*contender, events).await?;
            Outcome { value: rate(events, started), events }
        }
        Workload::Pipeline { events, aggregates } => {
            let warm_up = settings.writers * 8;
            let other_aggregates = aggregates..aggregates + settings.writers * 2;
            save_each(&contender, settings.writers, changes(other_aggregates, warm_up)).await?;
            wait_until_applied(&*contender, warm_up * settings.consumers).await?;
            let measured = changes(0..aggregates, events);
            let started = Instant::now();
            save_each(&contender, settings.writers, measured).await?;
            wait_until_applied(&*contender, (warm_up + events) * settings.consumers).await?;
            Outcome { value: rate(events, started), events: warm_up + events }
        }
        Workload::Latency { events } => Outcome { value: median_latency(&*contender, events).await?, events },
        Workload::Live { .. } => unreachable!("handled above"),
    };
    Arc::into_inner(contender).context("a writer is still running")?.stop().await?;
    Ok(outcome)
}

fn rate(events: u32, started: Instant) -> f64 {
    f64::from(events) / started.elapsed().as_secs_f64()
}

/// Returns `events` changes, assigned round-robin to new aggregates.
fn changes(aggregates: Range<u32>, events: u32) -> Vec<Change> {
    let rows: Vec<(u32, Uuid)> = aggregates.map(|aggregate| (aggregate, Uuid::now_v7())).collect();
    (1..=events)
        .flat_map(|sequence| rows.iter().map(move |&(aggregate, id)| Change::new(id, aggregate, sequence)))
        .take(events as usize)
        .collect()
}

/// Inserts or modifies rows concurrently, and returns the number of saves.
async fn save_for<C: Contender>(contender: &Arc<C>, settings: &Settings, lines: u8, duration: Duration) -> Result<u32> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    let modifies = matches!(settings.workload, Workload::Modify { .. });
    let shared_row = matches!(settings.workload, Workload::Hot { .. }).then(Uuid::now_v7);
    if let Some(id) = shared_row {
        contender.save(Change::new(id, 0, 1).with_lines(lines)).await?;
    }
    for _ in 0..settings.writers {
        let contender = Arc::clone(contender);
        tasks.spawn(async move {
            let mut saved = 0_u32;
            let mut row = shared_row;
            while Instant::now() < deadline {
                if let Some(id) = row {
                    contender.modify(Change::new(id, 0, saved + 1).with_lines(lines)).await?;
                } else {
                    let id = Uuid::now_v7();
                    row = modifies.then_some(id);
                    contender.save(Change::new(id, saved, 1).with_lines(lines)).await?;
                }
                saved += 1;
            }
            anyhow::Ok(saved)
        });
    }
    tasks.join_all().await.into_iter().chain([Ok(u32::from(shared_row.is_some()))]).sum()
}

/// Saves the changes concurrently. Each aggregate has one writer, so its changes commit in order.
async fn save_each<C: Contender>(contender: &Arc<C>, writers: u32, changes: Vec<Change>) -> Result<()> {
    let mut shares: Vec<Vec<Change>> = vec![Vec::new(); writers as usize];
    for change in changes {
        let writer = change.event.aggregate as usize % shares.len();
        shares[writer].push(change);
    }
    let mut tasks = JoinSet::new();
    for share in shares {
        let contender = Arc::clone(contender);
        tasks.spawn(async move {
            for change in share {
                contender.save(change).await?;
            }
            anyhow::Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

async fn median_latency<C: Contender>(contender: &C, events: u32) -> Result<f64> {
    let mut latencies = Vec::new();
    for index in 0..events {
        // Jitter prevents saves from synchronizing with a poll interval.
        sleep(Duration::from_millis(15 + u64::from(index * 8 % 21))).await;
        let change = Change::new(Uuid::now_v7(), index, 1);
        let started = Instant::now();
        contender.save(change).await?;
        latencies.push(wait_until_applied(contender, index + 1).await?.duration_since(started));
    }
    latencies.sort();
    Ok(latencies.get(latencies.len() / 2).context("no events were saved")?.as_secs_f64() * 1e6)
}

/// Waits until the handlers have committed `rows` rows, and returns the time of the last insert.
async fn wait_until_applied<C: Contender>(contender: &C, rows: u32) -> Result<Instant> {
    let started = Instant::now();
    loop {
        let (inserted, last_insert) = progress();
        let last_insert = last_insert.unwrap_or(started);
        // The query would slow the run down, so it waits for the counter in memory.
        if inserted >= rows as usize && contender.count_applied().await? >= i64::from(rows) {
            return Ok(last_insert);
        }
        ensure!(last_insert.max(started).elapsed() < STALL_TIMEOUT, "stalled after {inserted} of {rows} inserts");
        sleep(Duration::from_millis(5)).await;
    }
}
