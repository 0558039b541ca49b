//! Plays `consumer::instance::heartbeat` around the production [`Quietness`].

use std::mem;

use super::{
    clock::{now, sleep_until, timeout},
    database::LEASE,
    process::{Process, SECOND},
    watch::SimulatedProbe,
};
use crate::{
    db::tick::CHORE_INTERVAL,
    fault::mutation::is_mutated,
    store::{
        inbox::instances::{ConsumerState, HEARTBEAT_INTERVAL},
        quiet::{Company, Promise, Quietness},
    },
};

/// Writes heartbeats, promises and challenges until it is dropped.
pub(super) async fn repeat(process: &Process<'_>) {
    let Process { id, presence, .. } = process;
    let mut probe = process.probe();
    probe.set();
    let mut quietness = Quietness::new(LEASE);
    let (mut written, mut processed, mut must_challenge) = (None, 0, false);
    let mut due_at = process.next_write(HEARTBEAT_INTERVAL);
    loop {
        let wake_at = due_at.min(now() + SECOND).min(quietness.renew_at().unwrap_or(due_at));
        tokio::select! {
            biased;
            () = sleep_until(wake_at) => {}
            reading = probe.next() => {
                let company = reading.map(|reading| reading.company);
                must_challenge |= Company::needs_challenge(company) && !is_mutated("ChallengeOnlyAtStart");
                if quietness.observe(company) {
                    written = None;
                }
                if let Some(reading) = reading.filter(|_| quietness.is_quiet()) {
                    presence.record_heartbeat(reading.sent_at);
                }
            }
        }
        let state = if process.is_paused.get() { ConsumerState::Paused } else { process.role.get() };
        let has_work = presence.has_work() || process.role.get() == ConsumerState::CatchingUp;
        let has_work = quietness.has_lasting_work(has_work, now());
        let summary = Some((state, presence.is_withdrawn()));
        let has_progressed = mem::replace(&mut processed, process.ended_jobs.get()) != processed;
        let is_at_rest = matches!(state, ConsumerState::Running | ConsumerState::Paused);
        let has_news = summary != written || has_progressed || presence.is_withdrawn();
        quietness.set_idle(process.reads_feed && is_at_rest && !has_work && !has_news, now());
        if summary == written && now() < due_at.min(quietness.renew_at().unwrap_or(due_at)) {
            continue;
        }
        written = summary;
        due_at = process.next_write(HEARTBEAT_INTERVAL);
        if let Some(due) = quietness.next_promise(now()) {
            promise(process, due, &mut quietness, &mut probe).await;
        }
        if !quietness.is_quiet() {
            process.write_heartbeat(LEASE).await;
            if mem::take(&mut must_challenge) {
                process.trace("challenge");
                timeout(HEARTBEAT_INTERVAL / 2, process.query(|db| db.challenge_instances(Some(*id)))).await;
            }
        }
        check_rest(process);
    }
}

async fn promise(process: &Process<'_>, promise: Promise, quietness: &mut Quietness, probe: &mut SimulatedProbe) {
    let write = process.query(|db| db.promise_instance(process.id, promise));
    let is_written = timeout(SECOND, write).await.flatten().unwrap_or(false);
    process.trace((promise, is_written));
    quietness.finish_promise(is_written.then(|| process.next_write(CHORE_INTERVAL)));
    if is_written {
        process.presence.record_heartbeat(now());
    }
    probe.clear();
    probe.set();
}

fn check_rest(process: &Process<'_>) {
    // After a lost handover, the slots remain until their heartbeat expires. A promise lasts until a peer challenges it.
    let is_lossy = process.world.loss > 0.0;
    let limit = if is_lossy { LEASE * 2 } else { SECOND * 3 / 2 };
    if process.resting_since.get().is_some_and(|since| now() - since > limit) {
        let db = process.world.database.borrow();
        assert!(
            db.rows_with_slots(process.id).all(|row| is_lossy && row.was_promised),
            "assignment kept without taking work"
        );
    }
}
