//! Scenarios for the sources that the simulation does not model, and for timings that it rarely draws.

use std::iter::from_fn;

use super::{
    clock::{block_on, now, sleep},
    database::{Database, Kind, record},
    process::SECOND,
    turn::{capacity, resources},
};
use crate::{
    consumer::{
        base::config::Config,
        scheduling::{
            scheduler::{AggregateBatch, Job, UnackedDelivery},
            state::{Command, Input, JobEnd, LoopState, Origin, Polled},
        },
    },
    transport::Incoming,
};

#[derive(Clone, Copy, Debug)]
enum ScriptStep {
    Wait(u32),
    WaitMillis(u32),
    Pause(bool),
    EndJob,
    Close,
    Shutdown,
}
use ScriptStep::{Close, EndJob, Pause, Shutdown, Wait, WaitMillis};

/// Starts the first of two events, and then compares the commands after each step.
fn check(origin: Origin, steps: &[(ScriptStep, &str)]) {
    let config = Config { concurrency: Some(1), ..Config::default() };
    let resources = resources(&config);
    let mut state = LoopState::new(&config, origin, record(), resources.clone(), now());
    let mut database = Database::default();
    for index in 0..2 {
        database.append(index, Kind::Handled(SECOND));
        let mut incoming = Incoming::new((*database.feed[index].envelope).clone(), async || Ok(()));
        incoming.read_at = Some(now());
        state.handle(Input::Received(UnackedDelivery::new(incoming, resources.memory.reserve(1))), now());
    }
    state.handle(Input::Polled(Polled { due: Vec::new(), is_paused: false, next_in: SECOND * 3_600 }), now());
    let mut running = None;
    for (step, expected) in [(Wait(0), "join start")].iter().chain(steps) {
        match *step {
            Wait(seconds) => block_on(sleep(SECOND * seconds)),
            WaitMillis(millis) => block_on(sleep(SECOND * millis / 1_000)),
            Pause(is_paused) => state.set_paused(is_paused, now()),
            EndJob => {
                let (key, _) = running.take().unwrap();
                let unprocessed = vec![AggregateBatch { key, deliveries: Vec::new() }];
                state.handle(Input::JobEnded(JobEnd { unprocessed, ..JobEnd::default() }), now());
            }
            Close => state.handle(Input::SourceClosed, now()),
            Shutdown => state.handle(Input::Shutdown, now()),
        }
        let mut names = Vec::new();
        for command in from_fn(|| state.next_command(capacity(&config), now())) {
            names.push(match command {
                Command::Join => "join",
                Command::Leave { .. } => "leave",
                Command::Start(Job::Single(key, _), permit) => {
                    running = Some((key, permit));
                    "start"
                }
                Command::Exit => "exit",
                _ => "other",
            });
            if names.contains(&"exit") {
                break;
            }
        }
        assert_eq!(names.join(" "), *expected, "after {step:?}");
    }
}

#[test]
fn paused_instance_keeps_its_broker_connection_and_queue() {
    check(Origin::Broker, &[(Pause(true), ""), (EndJob, ""), (Wait(600), ""), (Pause(false), "join start")]);
}

#[test]
fn stalled_instance_leaves_its_broker_but_keeps_its_queue() {
    check(Origin::Broker, &[(Wait(39), ""), (Wait(1), "leave"), (EndJob, "join start")]);
}

#[test]
fn stopping_instance_leaves_its_broker_while_a_job_runs() {
    check(Origin::Broker, &[(Shutdown, ""), (Wait(1), "leave"), (EndJob, "exit")]);
}

#[test]
fn shutdown_does_not_postpone_the_handover_of_a_pause() {
    check(Origin::Feed, &[(Pause(true), ""), (WaitMillis(900), ""), (Shutdown, ""), (WaitMillis(100), "leave")]);
}

#[test]
fn closed_source_is_drained() {
    check(Origin::Broker, &[(Close, ""), (EndJob, "start"), (EndJob, "exit")]);
}

#[test]
fn pause_or_stall_ends_a_catch_up_and_only_a_shutdown_aborts_its_jobs() {
    check(Origin::Logs, &[(Pause(true), ""), (Wait(1), "leave"), (Wait(600), ""), (EndJob, "exit")]);
    check(Origin::Logs, &[(Wait(40), "leave"), (Wait(600), ""), (Shutdown, ""), (Wait(30), "exit")]);
}

#[test]
fn catch_up_drops_expired_events() {
    check(Origin::Logs, &[(Close, ""), (Wait(300), ""), (EndJob, "exit")]);
}
