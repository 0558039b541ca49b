//! Rebuilds a projection at a much later time, compares its tables and checks what it reads and writes.

use std::slice;

use chrono::TimeDelta;

use super::{
    error::TestError,
    recorder::Recorder,
    schedule::Schedule,
    snapshot::Snapshot,
    worker::{Worker, next_work},
};
use crate::{
    aggregate::linked_tables,
    clock::{self, test_clock::TestClock},
    consumer::instance::shared::Instance,
    db::{StoreError, reads},
    store::{
        inbox::{record::Stage, states::Refusal},
        migrations::is_library_table,
    },
};

/// Changes every field of a date and time, and the weekday.
const DELAY: TimeDelta = TimeDelta::seconds(((409 * 24 + 7) * 60 + 13) * 60 + 17);

/// Returns `false` if the worker owns no tables to compare, or cannot be rebuilt.
pub(super) async fn check(worker: &mut Worker, test_clock: &TestClock, excluded: &[String]) -> Result<bool, TestError> {
    let name = worker.name().to_owned();
    let live = snapshots(worker.instance(), excluded).await?;
    let record = worker.stepper().record();
    if live.is_empty() || record.stage == Stage::New || !worker.instance().config.has_version_of(record) {
        return Ok(false);
    }
    match Box::pin(worker.stepper().reset()).await? {
        None => {}
        Some(Refusal::NoLog | Refusal::NoReset | Refusal::MissingHandler(_)) => return Ok(false),
        Some(refusal) => return Err(TestError::Rebuild { name, source: refusal.to_string().into() }),
    }
    let mut recorder = Recorder::default();
    Box::pin(worker.begin_turn(&mut recorder)).await?;
    // Only the deliveries run later, so that the projection's record has no future times afterwards.
    let now = clock::now();
    test_clock.set(now + DELAY);
    let (result, used) = reads::observe(Box::pin(deliver_history(worker, &mut recorder))).await;
    test_clock.set(now);
    result?;
    worker.update_turn(&mut recorder).await?;
    if let Some(problem) = worker.problems().first() {
        return Err(TestError::Rebuild { name, source: problem.to_string().into() });
    }
    let rebuilt = snapshots(worker.instance(), excluded).await?;
    live.iter().zip(&rebuilt).try_for_each(|(live, rebuilt)| live.compare(rebuilt))?;
    let declared = worker.instance().config.tables.iter().map(|table| &table.name);
    let allowed: Vec<_> = declared.chain(excluded).map(|table| table.to_lowercase()).collect();
    if let Some(table) = used.written.into_iter().find(|table| !is_library_table(table) && !allowed.contains(table)) {
        return Err(TestError::UndeclaredWrite { name, table });
    }
    // If the live deliveries followed an aggregate's last change, both results are equally wrong.
    let linked: Vec<_> = linked_tables().into_iter().map(str::to_lowercase).collect();
    match used.read.into_iter().find(|table| linked.contains(table) && !allowed.contains(table)) {
        Some(table) => Err(TestError::AggregateRead { name, table }),
        None => Ok(true),
    }
}

async fn deliver_history(worker: &mut Worker, recorder: &mut Recorder) -> Result<(), TestError> {
    let mut schedule = Schedule::new(0);
    while let Some((worker, work)) = next_work(slice::from_mut(worker), |_| true, &mut schedule, recorder) {
        worker.run(work, &mut schedule, recorder).await?;
    }
    Ok(())
}

async fn snapshots(instance: &Instance, excluded: &[String]) -> Result<Vec<Snapshot>, StoreError> {
    let mut snapshots = Vec::new();
    for table in &instance.config.tables {
        if !excluded.contains(&table.to_string()) {
            snapshots.push(Snapshot::read(&instance.db, table, excluded).await?);
        }
    }
    Ok(snapshots)
}
