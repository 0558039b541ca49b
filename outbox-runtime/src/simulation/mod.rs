//! Tests a consumer's instances under random delays and faults, without a database, a broker or real time.
//!
//! The production code that makes decisions, such as `next_step`, `LoopState` and `arrival::decide`, runs against the
//! models of its I/O in the submodules. A [`Scenario`] is a script of timed actions, such as appending an event or
//! killing a process. A seed determines every random choice, so a failure can be repeated. This file has the scenarios,
//! their runner and then the tests, which use these terms:
//!
//! - The *feed* is the database transport's list of events. An instance's *cursor* is how far it has read its share.
//! - A *replica* is a series of processes, each of which replaces the last. A *canary* is one replica that runs a new
//!   release while the others do not.
//! - An idle instance without peers replaces its heartbeats with a long *promise*, which makes its rows *quiet*. A
//!   *challenge* ends the promise, so that the instance must write a heartbeat or count as dead.
//! - A *mutation* is a deliberate bug. The tests at the end enable each one, to show that the checks can fail.
//!
//! Each run must end with all events applied and acknowledged. No cursor may pass an unfinished event, and healthy work
//! must have a bounded delay. The runs do not cover SQL, the drivers, failing handlers or cleanup.
//!
//! `OUTBOX_TEST_SEED` runs one seed and prints its trace. A tenth of `OUTBOX_SIMULATION_SEEDS` is the number of seeds,
//! because a run takes longer than the relay's. A hundredth is the number with catch-ups, rebuilds and switches.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "test code with small numbers"
)]

mod clock;
mod database;
mod heartbeat;
mod lifecycle;
mod origins;
mod process;
mod source;
mod turn;
mod watch;

use std::{cell::RefCell, future::pending, panic::catch_unwind, time::Duration};

use clock::{block_on, now, sleep, sleep_until};
use database::{Database, Event, Kind, LEASE, SUBSCRIPTION};
use futures_util::{StreamExt as _, future::join, stream::FuturesUnordered};
use process::{Process, SECOND, World, chance, up_to};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::{
    consumer::base::config::Config,
    db::tick::CHORE_INTERVAL,
    fault::mutation::MUTATION,
    store::{inbox::states::Order, outbox::cursors::Cursor, quiet::Promise},
};

const FAULTY_PERIOD: Duration = Duration::from_mins(1);
const RECOVERY_PERIOD: Duration = Duration::from_mins(20);
/// By this time, an instance that has been idle and alone since the start is quiet.
const QUIET_AT: Duration = Duration::from_secs(10);
const FAST: Kind = Kind::Handled(Duration::from_millis(2));
const LONG: Kind = Kind::Handled(Duration::from_secs(28));

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The process restarts after this time.
    Kill(Duration),
    Stop,
    /// The process stops, and has no successor.
    Retire,
    Freeze(Duration),
    /// Jobs hang while the heartbeat continues.
    Starve(Duration),
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Append {
        aggregate: usize,
        kind: Kind,
    },
    Inject {
        replica: usize,
        fault: Fault,
    },
    SetPaused(bool),
    Rebuild,
    /// Challenges the quiet rows, like the commands that need a stopped consumer.
    Challenge,
    /// Asserts that one instance and one cursor are quiet, or that none is.
    ExpectQuiet(bool),
    /// Selects the version of the processes that start from now on.
    Release(u32),
    /// Selects the source of the processes that start from now on.
    Deploy {
        reads_feed: bool,
    },
}

#[derive(Debug, Default)]
struct Scenario {
    config: Config,
    replicas: usize,
    /// The probability that a message is lost, and also that it is late.
    loss: f64,
    script: Vec<(Duration, Action)>,
}

fn pick<T, const N: usize>(options: [T; N]) -> T {
    fastrand::choice(options).unwrap()
}

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

/// Returns the defaults of a consumer, or those of a projection with this order.
fn reader(is_projection: bool, order: Order) -> Config {
    if is_projection { Config::for_projection(order) } else { Config::default() }
}

impl Scenario {
    fn random() -> Self {
        Self::busy().with_idle_spell()
    }

    /// Chooses a random configuration, and spreads events and faults over [`FAULTY_PERIOD`].
    fn busy() -> Self {
        let is_projection = chance(0.25);
        let config = Config {
            kind: reader(is_projection, Order::Feed).kind,
            concurrency: (!is_projection).then(|| pick([1, 2, 16])),
            batch_size: pick([Some(1), Some(16)]),
            rate_limit: pick([None, None, None, Some(5)]),
            // Each event counts as one byte.
            max_buffer_bytes: pick([4, 48, usize::MAX]),
            shutdown_timeout: SECOND * pick([3, 30]),
            ..Config::default()
        };
        let mut scenario = Self { config, replicas: pick([1, 2, 3]), loss: pick([0.0, 0.0, 0.05]), script: Vec::new() };
        let aggregates = pick([2, 6, 30]);
        for _ in 0..80 {
            let kind = pick([FAST, FAST, Kind::Handled(up_to(SECOND)), Kind::Unhandled, Kind::Filtered]);
            let kind = if chance(0.02) { LONG } else { kind };
            scenario.append(up_to(FAULTY_PERIOD), fastrand::usize(..aggregates), kind, 1);
        }
        scenario.append(up_to(FAULTY_PERIOD), 0, pick([FAST, Kind::Handled(SECOND / 8)]), pick([0, 0, 80, 80, 600]));
        for _ in 0..pick([0, 4, 12]) {
            let at = up_to(FAULTY_PERIOD);
            let length = up_to(SECOND * pick([3, 15, 90]));
            if chance(0.2) {
                scenario.script.extend([(at, Action::SetPaused(true)), (at + length, Action::SetPaused(false))]);
            } else {
                let fault = pick([Fault::Kill(length), Fault::Stop, Fault::Freeze(length), Fault::Starve(length * 2)]);
                scenario.inject(at, fastrand::usize(..scenario.replicas), fault);
            }
        }
        scenario
    }

    /// Adds a history, rebuilds, versions, and rollouts between the feed and a broker to a random scenario.
    fn changing() -> Self {
        let mut scenario = Self::busy();
        scenario.add_history(pick([0, 40]));
        if chance(0.4) {
            let concurrency = pick([1, 4]);
            let order = if concurrency > 1 || chance(0.5) { Order::Aggregate } else { Order::Feed };
            scenario.config =
                Config { kind: Config::for_projection(order).kind, concurrency: Some(concurrency), ..scenario.config };
        }
        for reads_feed in [false, true, false].into_iter().take(pick([1, 2, 3])) {
            if scenario.config.is_projection() && chance(0.5) {
                scenario.script.push((up_to(FAULTY_PERIOD), Action::Rebuild));
            }
            if !scenario.config.keeps_feed_order() {
                scenario.roll_out(up_to(FAULTY_PERIOD), reads_feed, up_to(SECOND * 10));
            }
        }
        if scenario.config.is_projection() {
            for version in [2, 1, 3].into_iter().take(pick([0, 1, 2, 3])) {
                scenario.release(up_to(FAULTY_PERIOD * 2), version, up_to(SECOND * 10));
            }
        }
        scenario.with_idle_spell()
    }

    /// Interrupts half of the scripts with a time without events, for part of which the first replica runs alone.
    fn with_idle_spell(mut self) -> Self {
        if chance(0.5) {
            return self;
        }
        let start = up_to(FAULTY_PERIOD * pick([0, 1])) + SECOND;
        let length = if chance(0.04) { CHORE_INTERVAL } else { SECOND * pick([15, 30]) };
        self.script.iter_mut().filter(|(at, _)| *at >= start).for_each(|(at, _)| *at += length);
        let near_end = || start + length.saturating_sub(up_to(SECOND * 10));
        (1..self.replicas)
            .for_each(|replica| self.inject(start, replica, Fault::Kill(near_end().saturating_sub(start))));
        let downtime = up_to(SECOND * pick([3, 45]));
        match fastrand::u8(..6) {
            0 => self.inject(near_end(), 0, Fault::Kill(downtime)),
            1 => self.inject(near_end(), 0, Fault::Freeze(downtime)),
            2 => self.inject(near_end(), 0, Fault::Stop),
            3 => self.script.push((near_end(), Action::Challenge)),
            4 => {
                self.script.extend([(near_end(), Action::SetPaused(true)), (start + length, Action::SetPaused(false))]);
            }
            _ => {}
        }
        self
    }

    /// Lets one instance apply an event, and asserts that it is quiet at `until`.
    fn quiet(config: Config, until: Duration) -> Self {
        let mut scenario = Self { config, replicas: 1, ..Self::default() };
        scenario.append(SECOND / 2, 0, Kind::Handled(Duration::ZERO), 1);
        scenario.script.push((until, Action::ExpectQuiet(true)));
        scenario
    }

    /// Adds a replica that first starts at this time.
    fn add_replica(&mut self, at: Duration) {
        self.inject(Duration::ZERO, self.replicas, Fault::Kill(at));
        self.replicas += 1;
    }

    /// Appends events in neighbouring slots, so that each of two instances has some.
    fn append_to_all(&mut self, at: Duration, kind: Kind) {
        (0..2).for_each(|aggregate| self.append(at, aggregate, kind, 1));
    }

    /// Restarts one replica with this version after each `interval`.
    fn release(&mut self, at: Duration, version: u32, interval: Duration) {
        self.script.push((at, Action::Release(version)));
        (0..self.replicas).for_each(|replica| self.inject(at + interval * replica as u32, replica, Fault::Stop));
    }

    /// Appends events before the consumer subscribes.
    fn add_history(&mut self, count: usize) {
        (0..count).for_each(|index| self.append(Duration::ZERO, index % 20, Kind::Handled(SECOND / 10), 1));
    }

    /// Switches to the feed or to a broker, by restarting one replica after each `interval`.
    fn roll_out(&mut self, at: Duration, reads_feed: bool, interval: Duration) {
        self.script.push((at, Action::Deploy { reads_feed }));
        (0..self.replicas).for_each(|replica| self.inject(at + interval * replica as u32, replica, Fault::Stop));
    }

    /// Appends events of different aggregates for 20 seconds, and disturbs the first replica after about 5.
    fn steady(config: Config, replicas: usize, fault: Fault) -> Self {
        let mut scenario = Self { config, replicas, ..Self::default() };
        (10..100).for_each(|index| scenario.append(SECOND * index / 5, index as usize, FAST, 1));
        scenario.inject(SECOND * 4 + up_to(SECOND * 2), 0, fault);
        scenario
    }

    fn append(&mut self, at: Duration, aggregate: usize, kind: Kind, count: usize) {
        self.script.extend(vec![(at, Action::Append { aggregate, kind }); count]);
    }

    fn inject(&mut self, at: Duration, replica: usize, fault: Fault) {
        self.script.push((at, Action::Inject { replica, fault }));
    }

    /// Runs until the feed has drained, and returns its events.
    fn run(self) -> Vec<Event> {
        self.run_to_end().feed
    }

    fn run_to_end(mut self) -> Database {
        self.script.sort_by_key(|(at, _)| *at);
        let is_traced = env("OUTBOX_TEST_SEED").is_some();
        if is_traced {
            println!("{self:?}");
        }
        let Self { config, replicas, loss, script } = self;
        let database = RefCell::new(Database::new(&config));
        let world =
            World { config, database, reads_feed: true.into(), version: 1.into(), loss, start: now(), is_traced };
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..replicas).map(|_| unbounded_channel()).unzip();
        let play = async {
            for (at, action) in script {
                sleep_until(world.start + at).await;
                match action {
                    Action::Append { aggregate, kind } => world.database.borrow_mut().append(aggregate, kind),
                    Action::Inject { replica, fault } => senders[replica].send(fault).unwrap(),
                    Action::SetPaused(is_paused) => world.database.borrow_mut().is_paused = is_paused,
                    Action::Rebuild => world.database.borrow_mut().request_rebuild(),
                    Action::Challenge => challenge(&mut world.database.borrow_mut()),
                    Action::ExpectQuiet(is_quiet) => assert_quiet(&world.database.borrow(), is_quiet),
                    Action::Release(version) => world.version.set(version),
                    Action::Deploy { reads_feed } => world.reads_feed.set(reads_feed),
                }
            }
            let (version, played_at) = (world.version.get(), now());
            let is_done = |db: &Database| {
                db.is_drained()
                    && db.record.projection.version() == version
                    && db.record.projection.pending_request(version).is_none()
            };
            while !is_done(&world.database.borrow()) {
                // After a rollback, an operator must request a rebuild that is not atomic.
                if world.config.atomic_obstacle().is_some()
                    && world.database.borrow().record.projection.version() > version
                {
                    world.database.borrow_mut().request_rebuild();
                }
                assert!(now() - played_at < RECOVERY_PERIOD, "delay: the feed did not drain");
                sleep(SECOND).await;
            }
        };
        block_on(async {
            let mut replicas: FuturesUnordered<_> = receivers.into_iter().map(|one| supervise(&world, one)).collect();
            tokio::select! {
                biased;
                () = play => {}
                _ = replicas.next() => {}
            }
        });
        world.database.into_inner()
    }
}

fn challenge(database: &mut Database) {
    database.challenge_instances(None);
    database.challenge_cursors(None);
}

fn assert_quiet(database: &Database, is_quiet: bool) {
    let (rows, expected) = (database.quiet_rows(), usize::from(is_quiet));
    assert!(rows == (expected, expected), "quiet: found {rows:?} rows instead of {expected} each");
}

/// Runs the successive processes of one replica. A kill drops their futures, and a freeze stops polling them.
async fn supervise(world: &World, mut faults: UnboundedReceiver<Fault>) {
    let mut is_retired = false;
    while !is_retired {
        let process = Process::new(world);
        let consumer = async {
            process.register().await;
            tokio::select! {
                biased;
                () = lifecycle::take_turns(&process) => {}
                () = heartbeat::repeat(&process) => {}
                () = process.watch() => {}
            }
            process.buffer.close();
            process.write_heartbeat(Duration::ZERO).await;
        };
        let mut running = Box::pin(join(consumer, process.read_feed()));
        loop {
            let fault = tokio::select! {
                biased;
                Some(fault) = faults.recv() => fault,
                _ = &mut running => break,
            };
            process.trace(fault);
            match fault {
                Fault::Kill(downtime) => break sleep(downtime).await,
                Fault::Stop => process.shutdown.cancel(),
                Fault::Retire => {
                    is_retired = true;
                    process.shutdown.cancel();
                }
                Fault::Freeze(duration) => {
                    process.obstruct(duration);
                    sleep(duration).await;
                    process.resting_since.set(process.resting_since.get().map(|_| now()));
                }
                Fault::Starve(duration) => {
                    process.obstruct(duration);
                    process.starved_until.set(now() + duration);
                }
            }
        }
    }
    pending::<()>().await;
}

/// Returns the message of the first seed that fails.
fn first_failure(seeds: u64, test: fn()) -> Option<String> {
    env("OUTBOX_TEST_SEED").map_or(0..=seeds.max(1) - 1, |seed| seed..=seed).find_map(|seed| {
        fastrand::seed(seed);
        let panic = catch_unwind(test).err()?;
        let literal = panic.downcast_ref::<&str>().map(ToString::to_string);
        let message = literal.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default();
        Some(format!("{message}; reproduce with OUTBOX_TEST_SEED={seed}"))
    })
}

/// Runs `test` with this many seeds, and panics at the first failure.
fn check_seeds(seeds: u64, test: fn()) {
    if let Some(message) = first_failure(seeds, test) {
        panic!("{message}");
    }
}

fn assert_fast_events_within(limit: Duration, events: &[Event]) {
    for (index, event) in events.iter().enumerate().filter(|(_, event)| event.kind == FAST) {
        let delay = event.applied_at.unwrap() - event.appended_at;
        assert!(delay < limit, "delay: {index} took {delay:?}");
    }
}

#[test]
fn invariants_hold_under_faults() {
    check_seeds(env("OUTBOX_SIMULATION_SEEDS").map_or(40, |seeds| seeds / 10), || drop(Scenario::random().run()));
}

#[test]
fn invariants_hold_through_catch_ups_rebuilds_and_switches() {
    check_seeds(env("OUTBOX_SIMULATION_SEEDS").map_or(12, |seeds| seeds / 100), || drop(Scenario::changing().run()));
}

/// The bound is the eight seconds of the history, one lease and the polls.
#[test]
fn peer_continues_the_catch_up_of_a_killed_instance() {
    check_seeds(6, || {
        let config = Config { concurrency: Some(1), ..reader(chance(0.5), Order::Feed) };
        let mut scenario = Scenario::steady(config, 2, Fault::Kill(SECOND * 90));
        scenario.add_history(80);
        assert_fast_events_within(SECOND * 20, &scenario.run());
    });
}

#[test]
fn idle_instances_finish_an_abandoned_rebuild_after_one_lease() {
    check_seeds(4, || {
        let concurrency = pick([1, 4]);
        let order = if concurrency > 1 { Order::Aggregate } else { Order::Feed };
        let config = Config { concurrency: Some(concurrency), ..Config::for_projection(order) };
        let mut scenario = Scenario { config, replicas: 2, loss: 0.0, script: vec![(SECOND * 10, Action::Rebuild)] };
        scenario.append(SECOND * 3, 0, Kind::Handled(SECOND * 2), 1);
        (0..10).for_each(|aggregate| scenario.append(SECOND * 3, aggregate, FAST, 2));
        // The first replica serves the request unnoticed, and dies during the slow event.
        scenario.inject(SECOND * 19 / 2, 1, Fault::Freeze(SECOND * 2));
        scenario.inject(SECOND * 23 / 2, 0, Fault::Kill(SECOND * 90));
        assert_fast_events_within(SECOND * 23, &scenario.run());
    });
}

#[test]
fn aborted_rollout_clears_nothing() {
    check_seeds(2, || {
        let mut scenario = Scenario::steady(Config::for_projection(Order::Feed), 2, Fault::Stop);
        scenario.script.extend([(SECOND * 3, Action::Release(2)), (SECOND * 80, Action::Release(1))]);
        scenario.inject(SECOND * 81, 0, Fault::Stop);
        assert!(!scenario.run_to_end().record.projection.was_reset());
    });
}

#[test]
fn rollout_and_rollback_rebuild_the_tables() {
    check_seeds(4, || {
        let mut scenario = Scenario::steady(Config::for_projection(Order::Feed), 2, Fault::Kill(SECOND));
        scenario.release(SECOND * 10, 2, SECOND * 3);
        scenario.release(SECOND * 60, pick([1, 3]), SECOND * 3);
        assert!(scenario.run_to_end().record.projection.was_reset());
    });
}

/// A random freeze rarely falls between the read of the record and the claim.
#[test]
fn claim_that_arrives_after_a_change_of_version_fails() {
    block_on(async {
        let mut database = Database::new(&Config::for_projection(Order::Feed));
        database.write_heartbeat(1, 1, SECOND, false);
        database.record.projection.keep_tables(2);
        database.claim(1);
        assert_eq!(database.record.generation(), 0);
    });
}

#[test]
fn switch_to_a_broker_and_back_delays_events_by_less_than_six_seconds() {
    check_seeds(6, || {
        let config = reader(chance(0.5), Order::Aggregate);
        // Without a second replica, the events of the downtime precede the broker's queue.
        let mut scenario = Scenario::steady(config, pick([1, 2]), Fault::Kill(SECOND));
        scenario.script.push((SECOND * 3, Action::Deploy { reads_feed: false }));
        scenario.inject(SECOND * 9, scenario.replicas - 1, Fault::Stop);
        scenario.roll_out(SECOND * 16, true, SECOND);
        let database = scenario.run_to_end();
        assert_fast_events_within(SECOND * 6, &database.feed);
        assert!(database.record.is_on_feed() && !database.broker.lock().unwrap().is_empty());
    });
}

#[test]
fn canary_on_a_broker_takes_no_events_while_a_peer_reads_the_feed() {
    check_seeds(2, || {
        let mut scenario = Scenario::steady(Config::default(), 2, Fault::Stop);
        scenario.script.push((SECOND * 3, Action::Deploy { reads_feed: false }));
        let database = scenario.run_to_end();
        assert!(database.broker.lock().unwrap().is_empty(), "canary has taken events");
        assert_fast_events_within(SECOND * 4, &database.feed);
    });
}

#[test]
fn restart_after_a_kill_delays_events_by_less_than_four_seconds() {
    check_seeds(12, || {
        let config = reader(chance(0.5), Order::Feed);
        assert_fast_events_within(SECOND * 4, &Scenario::steady(config, 1, Fault::Kill(Duration::ZERO)).run());
    });
}

#[test]
fn graceful_stop_during_a_long_call_neither_repeats_it_nor_delays_other_aggregates() {
    check_seeds(6, || {
        let mut scenario = Scenario::steady(Config::default(), 2, Fault::Stop);
        (0..2).for_each(|aggregate| scenario.append(SECOND * 3, aggregate, LONG, 1));
        let events = scenario.run();
        assert_fast_events_within(SECOND * 4, &events);
        assert!(events.iter().all(|event| event.calls == 1), "a call was repeated");
    });
}

#[test]
fn peer_takes_over_from_a_stalled_or_frozen_instance() {
    check_seeds(8, || {
        let config = Config { concurrency: Some(1), ..reader(chance(0.5), Order::Feed) };
        let (fault, seconds) = pick([(Fault::Starve(SECOND * 90), 45), (Fault::Freeze(SECOND * 90), 12)]);
        assert_fast_events_within(SECOND * seconds, &Scenario::steady(config, 2, fault).run());
    });
}

#[test]
fn slow_burst_does_not_delay_other_aggregates() {
    check_seeds(1, || {
        let mut scenario = Scenario { replicas: 1, ..Scenario::default() };
        scenario.append(SECOND, 0, Kind::Handled(SECOND / 8), 1_000);
        scenario.append(SECOND, 1, FAST, 1);
        assert_fast_events_within(SECOND * 4, &scenario.run());
    });
}

/// An erasure must not be outlived by a buffered copy.
#[test]
fn backlog_of_a_busy_rate_limited_or_paused_instance_is_read_again_without_a_stall() {
    for (rate_limit, kind, count, pause) in [(None, LONG, 14, 0), (Some(1), FAST, 400, 0), (None, LONG, 3, 310)] {
        fastrand::seed(0);
        let config = Config { rate_limit, concurrency: Some(1), ..Config::default() };
        let script = vec![(SECOND * 2, Action::SetPaused(true)), (SECOND * (2 + pause), Action::SetPaused(false))];
        let mut scenario = Scenario { config, replicas: 1, loss: 0.0, script };
        scenario.append(SECOND, 0, kind, count);
        scenario.run();
    }
}

#[test]
fn idle_instance_that_runs_alone_writes_only_its_renewals() {
    check_seeds(1, || {
        let mut scenario = Scenario::quiet(Config::default(), QUIET_AT);
        scenario.script.push((CHORE_INTERVAL * 2 + QUIET_AT, Action::ExpectQuiet(true)));
        let quiet_at = now() + QUIET_AT;
        let writes = scenario.run_to_end().writes;
        assert_eq!(writes.iter().filter(|at| **at > quiet_at).count(), 4, "each of two rows has two renewals");
    });
}

#[test]
fn restart_after_a_kill_while_quiet_delays_events_by_less_than_four_seconds() {
    check_seeds(8, || {
        let at = QUIET_AT + up_to(SECOND * 2);
        let mut scenario = Scenario::quiet(reader(chance(0.5), Order::Feed), at);
        scenario.inject(at, 0, Fault::Kill(Duration::ZERO));
        scenario.append_to_all(at, FAST);
        assert_fast_events_within(SECOND * 4, &scenario.run());
    });
}

/// The bound is one lease and the time until the next heartbeat, with which the peer challenges.
#[test]
fn peer_takes_over_from_an_instance_that_becomes_quiet_after_its_start_and_dies() {
    check_seeds(8, || {
        let mut scenario = Scenario { config: reader(chance(0.5), Order::Feed), replicas: 1, ..Scenario::default() };
        // The freeze hides the peer, so the promises arrive after its liveness probes.
        scenario.inject(SECOND * 9 / 2, 0, Fault::Freeze(SECOND * 7 / 2));
        scenario.add_replica(SECOND * 61 / 10 + up_to(SECOND * 17 / 10));
        let at = SECOND * 8 + SECOND / 100;
        scenario.script.push((at, Action::ExpectQuiet(true)));
        scenario.inject(at, 0, Fault::Kill(RECOVERY_PERIOD));
        scenario.append_to_all(at, FAST);
        assert_fast_events_within(LEASE + SECOND * 5 / 2, &scenario.run());
    });
}

#[test]
fn instance_that_thaws_after_a_challenge_answers_it_although_its_renewal_is_due() {
    check_seeds(1, || {
        let (frozen_at, thawed_at) = (CHORE_INTERVAL.saturating_sub(SECOND * 2), CHORE_INTERVAL + SECOND * 2);
        let mut scenario = Scenario::quiet(Config::default(), frozen_at);
        scenario.inject(frozen_at, 0, Fault::Freeze(SECOND * 4));
        scenario.script.extend([
            (CHORE_INTERVAL, Action::Challenge),
            (thawed_at + SECOND / 10, Action::ExpectQuiet(false)),
            (thawed_at + QUIET_AT, Action::ExpectQuiet(true)),
        ]);
        scenario.run();
    });
}

/// The simulated connection never executes a statement after its timeout.
#[test]
fn promise_that_arrives_after_a_challenge_or_a_stop_changes_nothing() {
    let cursor = Cursor { subscription_id: SUBSCRIPTION, instance_id: 1, slots: -1, next_position: 0 };
    let promise = |database: &mut Database, promise| {
        database.promise_instance(1, promise);
        database.promise_cursor(cursor, promise);
    };
    let stop: fn(&mut Database) = |database| {
        database.write_heartbeat(1, 1, Duration::ZERO, true);
        database.expire_cursors(Duration::ZERO, |_| true);
    };
    for (end, late) in [(stop, Promise::Renewal), (stop, Promise::First), (challenge, Promise::Renewal)] {
        let mut database = Database::default();
        database.write_heartbeat(1, 1, LEASE, false);
        database.store_cursor(cursor, LEASE);
        promise(&mut database, Promise::First);
        assert_quiet(&database, true);
        end(&mut database);
        promise(&mut database, late);
        assert_quiet(&database, false);
    }
}

#[test]
fn last_of_two_replicas_does_the_work_of_the_other_and_becomes_quiet() {
    check_seeds(8, || {
        let mut scenario = Scenario { config: reader(chance(0.5), Order::Feed), replicas: 2, ..Scenario::default() };
        let at = QUIET_AT + up_to(SECOND * 2);
        let (fault, seconds) = pick([(Fault::Retire, 4), (Fault::Kill(RECOVERY_PERIOD), 12)]);
        scenario.script.push((at, Action::ExpectQuiet(false)));
        scenario.inject(at, pick([0, 1]), fault);
        scenario.append_to_all(at, FAST);
        scenario.script.push((at + LEASE + SECOND * 2 + QUIET_AT, Action::ExpectQuiet(true)));
        assert_fast_events_within(SECOND * seconds, &scenario.run());
    });
}

#[test]
fn replica_does_not_repeat_a_long_call_that_began_under_a_quiet_row() {
    check_seeds(4, || {
        let mut scenario = Scenario::quiet(Config { handler_timeout: SECOND * 90, ..Config::default() }, QUIET_AT);
        scenario.append_to_all(QUIET_AT, Kind::Handled(SECOND * 60));
        scenario.add_replica(QUIET_AT + SECOND / 4 + up_to(SECOND * pick([1, 20])));
        assert!(scenario.run()[1..].iter().all(|event| event.calls == 1), "a call was repeated");
    });
}

/// Each delivery checks the lease and the order, so an unfenced write of the thawed instance would fail the run.
#[test]
fn quiet_instance_that_freezes_is_replaced_and_fenced() {
    check_seeds(4, || {
        let mut scenario = Scenario::quiet(Config::for_projection(Order::Feed), QUIET_AT);
        let length = SECOND * pick([5, 35]) + up_to(SECOND);
        scenario.inject(QUIET_AT, 0, Fault::Freeze(length));
        scenario.add_replica(QUIET_AT);
        for at in [QUIET_AT, QUIET_AT + length, QUIET_AT + length + SECOND * 3] {
            scenario.append_to_all(at, FAST);
        }
        assert_fast_events_within(SECOND * 4, &scenario.run());
    });
}

#[test]
fn successor_on_a_broker_replaces_a_killed_quiet_instance_within_six_seconds() {
    check_seeds(4, || {
        let at = QUIET_AT + up_to(SECOND * 2);
        let mut scenario = Scenario::quiet(reader(chance(0.5), Order::Aggregate), at);
        scenario.script.push((at, Action::Deploy { reads_feed: false }));
        scenario.inject(at, 0, Fault::Kill(SECOND / 10));
        scenario.append_to_all(at, FAST);
        let database = scenario.run_to_end();
        assert_fast_events_within(SECOND * 6, &database.feed);
        assert!(!database.record.is_on_feed());
    });
}

#[test]
fn canary_does_not_reset_the_tables_of_a_quiet_version_that_freezes() {
    check_seeds(2, || {
        // The promise is older than the time for which a lower version must be silent.
        let at = QUIET_AT + LEASE * 3 + up_to(SECOND * 2);
        let mut scenario = Scenario::quiet(Config::for_projection(Order::Feed), at);
        scenario.script.extend([(QUIET_AT, Action::Release(2)), (at + SECOND * 45, Action::Release(1))]);
        scenario.inject(at, 0, Fault::Freeze(SECOND * 20));
        scenario.add_replica(at + up_to(SECOND));
        scenario.inject(at + SECOND * 45, 1, Fault::Retire);
        assert!(!scenario.run_to_end().record.projection.was_reset(), "reset beside a running version");
    });
}

#[test]
fn new_version_resets_the_tables_of_a_killed_quiet_one_after_30_to_40_seconds() {
    check_seeds(2, || {
        let at = QUIET_AT + LEASE * 3;
        let mut scenario = Scenario::quiet(Config::for_projection(Order::Feed), at);
        let downtime = up_to(SECOND * 60);
        scenario.script.push((at, Action::Release(2)));
        scenario.inject(at, 0, Fault::Kill(downtime));
        let started_at = now() + at + downtime;
        // The rebuild applies the only event again.
        let delay = scenario.run()[0].applied_at.unwrap() - started_at;
        assert!((SECOND * 30..SECOND * 40).contains(&delay), "delay: the reset took {delay:?}");
    });
}

#[test]
fn a_seed_determines_the_whole_run() {
    let delays = |seed| -> Vec<_> {
        fastrand::seed(seed);
        Scenario::changing().run().iter().map(|event| Some(event.applied_at? - event.appended_at)).collect()
    };
    (0..3).for_each(|seed| assert_eq!(delays(seed), delays(seed), "seed {seed}"));
}

/// Checks that `test` fails with a message that starts with `expected` while the deliberate bug is enabled.
fn assert_detects(mutation: &'static str, test: fn(), expected: &str) {
    MUTATION.set(Some(mutation));
    let message = first_failure(100, test).unwrap_or_default();
    MUTATION.set(None);
    assert!(message.starts_with(expected), "{mutation} was not detected as expected: {message}");
}

mod stage_extended {
    use super::*;

    #[test]
    #[ignore = "use `tests/run extended`"]
    fn bug_in_a_model_violates_an_invariant() {
        let switch = switch_to_a_broker_and_back_delays_events_by_less_than_six_seconds;
        let canary_on_a_broker = canary_on_a_broker_takes_no_events_while_a_peer_reads_the_feed;
        let late_promise = peer_takes_over_from_an_instance_that_becomes_quiet_after_its_start_and_dies;
        let frozen_beside_canary = canary_does_not_reset_the_tables_of_a_quiet_version_that_freezes;
        let late_renewal = instance_that_thaws_after_a_challenge_answers_it_although_its_renewal_is_due;
        assert_detects("ClaimIgnoresVersion", claim_that_arrives_after_a_change_of_version_fails, "version");
        assert_detects("ResetIgnoresLowerVersions", aborted_rollout_clears_nothing, "version");
        assert_detects("SwitchDropsUnread", switch, "delay");
        assert_detects("SwitchIgnoresFeedReaders", canary_on_a_broker, "canary");
        assert_detects("ChallengeOnlyAtStart", late_promise, "delay");
        assert_detects("ChallengeKeepsDate", frozen_beside_canary, "silence");
        for test in [late_renewal, promise_that_arrives_after_a_challenge_or_a_stop_changes_nothing] {
            assert_detects("UnconditionalRenewal", test, "quiet");
        }
    }
}

mod stage_mutations {
    use super::*;

    #[test]
    #[ignore = "use `tests/run mutations`"]
    fn removing_a_rule_violates_an_invariant() {
        let random: fn() = || drop(Scenario::random().run());
        let backlog = backlog_of_a_busy_rate_limited_or_paused_instance_is_read_again_without_a_stall;
        let abandoned_rebuild = idle_instances_finish_an_abandoned_rebuild_after_one_lease;
        assert_detects("CursorIgnoresDelivered", random, "cursor");
        assert_detects("LeaveKeepsAssignment", random, "assignment");
        assert_detects("LeaveKeepsWaits", random, "waits");
        assert_detects("NoBufferExpiry", backlog, "expired");
        assert_detects("NoStall", peer_takes_over_from_a_stalled_or_frozen_instance, "delay");
        assert_detects("JoinKeepsAssignmentId", backlog, "the driver would spin");
        assert_detects("NoCatchUp", peer_continues_the_catch_up_of_a_killed_instance, "order");
        assert_detects("NoLease", peer_takes_over_from_a_stalled_or_frozen_instance, "lease");
        assert_detects("NoTakeover", peer_continues_the_catch_up_of_a_killed_instance, "delay");
        assert_detects("ResetStaysLive", abandoned_rebuild, "delay");
        assert_detects("TurnIgnoresGeneration", abandoned_rebuild, "delay");
        assert_detects("IgnoreChallenge", canary_does_not_reset_the_tables_of_a_quiet_version_that_freezes, "reset");
    }
}
