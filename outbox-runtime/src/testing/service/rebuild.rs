//! Rebuilds a projection at a much later time, compares its tables and checks what it reads and writes.

use std::{collections::BTreeMap, slice};

use anyhow::{anyhow, bail};
use chrono::TimeDelta;

use super::{
    error::cannot_check,
    recorder::Recorder,
    schedule::Schedule,
    snapshot::Snapshot,
    worker::{Worker, next_work},
};
use crate::{
    aggregate::linked_tables,
    clock::test_clock::ClockShift,
    consumer::instance::shared::Instance,
    db::{
        StoreError,
        reads::{self, UsedTables},
    },
    store::{
        inbox::{record::Stage, states::Refusal, tables::Table},
        migrations::is_library_table,
        stepping,
    },
};

/// Changes every field of a date and time, and the weekday.
const DELAY: TimeDelta = TimeDelta::seconds(((409 * 24 + 7) * 60 + 13) * 60 + 17);

/// Does nothing if the projection has no tables to compare.
pub(super) async fn check(worker: &mut Worker, excluded: &[String]) -> anyhow::Result<()> {
    let mut tables = find_tables(worker).await?;
    if tables.is_empty() {
        // Only an earlier deployment may have applied events. A rebuild shows which tables this one writes.
        let cleared = reset(worker).await?.written;
        catch_up(worker).await?;
        tables = find_tables(worker).await?;
        // If its reset clears a table, the test's events may correctly have changed no row.
        let clears_a_table = cleared.iter().any(|write| !is_library_table(&write.table));
        if tables.is_empty() && !clears_a_table && worker.instance().status.current().applied > 0 {
            let reason = "neither its handlers nor its reset write a table through their transaction";
            return Err(cannot_check(worker.name(), reason));
        }
    }
    let names = tables.keys().map(|table| &table.name);
    let allowed: Vec<_> = names.chain(excluded).map(|table| table.to_lowercase()).collect();
    tables.retain(|table, _| !excluded.contains(&table.to_string()) && !excluded.contains(&table.name));
    if tables.is_empty() {
        return Ok(());
    }
    compare(worker, &tables, excluded).await?;

    let name = worker.name();
    let used = worker.used_tables();
    let mut written = used.written.iter().map(|write| &write.table);
    if let Some(table) = written.find(|table| !is_library_table(table) && !allowed.contains(table))
        && !worker.instance().config.has_unmanaged_tables()
    {
        bail!(
            "projection `{name}` writes the undeclared table `{table}`, which a rebuild does not clear; declare it \
             with `table`, or exclude \"{table}\" if the writes can be repeated"
        );
    }
    // If the live deliveries followed an aggregate's last change, both results are equally wrong.
    let linked: Vec<_> = linked_tables().into_iter().map(str::to_lowercase).collect();
    match used.read.iter().find(|table| linked.contains(table) && !allowed.contains(table)) {
        Some(table) => {
            bail!(
                "projection `{name}` reads the aggregate table `{table}`, whose rows can be newer than the event; \
                 put the values in the event, or exclude \"{table}\" if they never change"
            )
        }
        None => Ok(()),
    }
}

/// The tables of a projection. The value is `true` for an unmanaged table into which it has inserted rows.
type Tables = BTreeMap<Table, bool>;

/// Returns the declared tables, and the unmanaged ones that the handlers have written.
async fn find_tables(worker: &Worker) -> Result<Tables, StoreError> {
    let Instance { db, config, .. } = worker.instance();
    let mut tables: Tables = config.tables().iter().map(|table| (table.clone(), false)).collect();
    for write in &worker.used_tables().written {
        if config.has_unmanaged_tables()
            && !is_library_table(&write.table)
            && let Some(table) = stepping::find_table(db, write.schema.as_deref(), &write.table).await?
        {
            *tables.entry(table).or_default() |= write.is_insert;
        }
    }
    Ok(tables)
}

async fn compare(worker: &mut Worker, tables: &Tables, excluded: &[String]) -> anyhow::Result<()> {
    let db = worker.instance().db.clone();
    let mut snapshots = Vec::new();
    for (table, has_inserted) in tables {
        snapshots.push((table, *has_inserted, Snapshot::read(&db, table, excluded).await?));
    }
    let cleared = reset(worker).await?.written;
    // Upserts would reproduce the rows of a forgotten table. The snapshot accounts for `TRUNCATE` and cascades.
    for (table, has_inserted, live) in &snapshots {
        let is_cleared = cleared.iter().any(|write| write.table == table.name.to_lowercase());
        if *has_inserted && !is_cleared && !live.is_empty() && Snapshot::read(&db, table, excluded).await? == *live {
            let name = worker.name();
            bail!(
                "the reset of projection `{name}` leaves its rows in `{table}`; delete them in the function passed \
                 to `reset`, or exclude \"{table}\" if they must survive a rebuild"
            );
        }
    }
    catch_up(worker).await?;
    for (table, _, live) in &snapshots {
        live.compare(&Snapshot::read(&db, table, excluded).await?)?;
    }
    Ok(())
}

/// Begins a rebuild. Returns the tables that the reset has used.
pub(super) async fn reset(worker: &Worker) -> anyhow::Result<UsedTables> {
    let name = worker.name();
    let record = worker.stepper().record();
    if !worker.is_drained() || record.stage() == Stage::New || !worker.instance().config.has_version_of(record) {
        return Err(cannot_check(name, "this version of the projection is not live"));
    }
    let (refusal, used) = reads::observe(worker.stepper().reset()).await;
    match refusal? {
        None => Ok(used),
        Some(refusal @ (Refusal::NoLog | Refusal::NoReset | Refusal::MissingHandler(_))) => {
            Err(cannot_check(name, &refusal.to_string()))
        }
        Some(refusal) => Err(failed(name, refusal.to_string())),
    }
}

/// Finishes a rebuild. Fails if the projection stops at an event.
pub(super) async fn catch_up(worker: &mut Worker) -> anyhow::Result<()> {
    let mut recorder = Recorder::default();
    worker.begin_turn(&mut recorder).await?;
    // Only the deliveries run later, so that the projection's record has no future times afterwards.
    let shift = ClockShift::new(DELAY);
    deliver_history(worker, &mut recorder).await?;
    drop(shift);
    worker.update_turn(&mut recorder).await?;
    match worker.problems().first() {
        Some(problem) => Err(failed(worker.name(), problem.to_string())),
        None => Ok(()),
    }
}

fn failed(name: &str, cause: String) -> anyhow::Error {
    anyhow!(cause).context(format!(
        "failed to rebuild projection `{name}`; fix the cause, or mark it as `unchecked` if it is never rebuilt"
    ))
}

async fn deliver_history(worker: &mut Worker, recorder: &mut Recorder) -> anyhow::Result<()> {
    let mut schedule = Schedule::for_rebuild();
    while let Some((worker, work)) = next_work(slice::from_mut(worker), |_| true, &mut schedule, recorder) {
        worker.run(work, &mut schedule, recorder).await?;
    }
    Ok(())
}
