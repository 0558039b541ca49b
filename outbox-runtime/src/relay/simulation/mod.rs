//! Deterministic simulation of [`RelayState`] with a simulated database, broker and clock.
//!
//! A seed determines the configuration, the workload and every delay and fault. Faults stop after [`FAULTY_PERIOD`],
//! and the outbox must then drain, even if one of several relays never reaches the broker.
//! [`database`] checks the safety invariants at each step.
//!
//! The runs cover late commits, lost and late replies, frozen and crashed relays, outages, rejections and repairs. They
//! do not cover SQL, the drivers, corrupt rows, the rejection threshold, clock drift, or a statement that executes
//! after the relay has seen it time out.
//!
//! `OUTBOX_TEST_SEED` runs one seed and prints its trace. `OUTBOX_SIMULATION_SEEDS` sets the number of seeds.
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

mod database;

use std::{collections::BTreeMap, panic::catch_unwind, time::Duration};

use database::{Database, LEASE, Loss};
use tokio::time::Instant;

use super::{
    config::{RelayConfig, Topology},
    state::RelayState,
    types::{Batch, Command, Input, Operation},
};
use crate::{
    backoff::RetryPolicy,
    db::Dialect,
    fault::mutation::{MUTATION, is_mutated},
    transport::PublishError,
};

const FAULTY_PERIOD: Duration = Duration::from_secs(12);
const RECOVERY_PERIOD: Duration = Duration::from_mins(5);
const FOREVER: Duration = Duration::from_hours(1);
/// Catches livelocks.
const MAX_STEPS: u64 = 1_000_000;

/// A scheduled step. Relays are identified by a number that is never reused.
#[derive(Debug)]
enum Action {
    Append,
    Commit { aggregate: usize },
    Repair,
    InjectFault,
    StartRelay { partition: Duration },
    Timer(usize),
    Execute(usize, Operation),
    Publish(usize, Batch),
    Deliver(usize, Input),
}

/// Fault probabilities. They vary between seeds, because a frequent fault can mask the effects of others.
#[derive(Debug, Default)]
struct Faults {
    loss: f64,
    stall: f64,
    broker_hang: f64,
    rejection: f64,
    poison: f64,
}

struct Process {
    state: RelayState,
    timer: Instant,
    frozen_until: Instant,
    /// The relay cannot reach the broker before this time.
    partitioned_until: Instant,
}

struct Simulation {
    config: RelayConfig,
    topology: Topology,
    faults: Faults,
    aggregates: usize,
    /// How far positions deviate from the order of insertion.
    disorder: i64,
    database: Database,
    relays: BTreeMap<usize, Process>,
    /// The end of the broker's outage.
    outage_until: Instant,
    start: Instant,
    now: Instant,
    /// Ordered by time, then by insertion.
    agenda: BTreeMap<(Instant, u64), Box<Action>>,
    steps: u64,
}

fn pick<T, const N: usize>(options: [T; N]) -> T {
    fastrand::choice(options).unwrap()
}

fn chance(probability: f64) -> bool {
    fastrand::f64() < probability
}

fn up_to(limit: Duration) -> Duration {
    limit.mul_f64(fastrand::f64())
}

impl Simulation {
    fn new(seed: u64) -> Self {
        // This also seeds the jitter of the relay's backoffs.
        fastrand::seed(seed);
        let [poll_min, poll_max] =
            if is_mutated("NoPolling") { [Duration::from_hours(24); 2] } else { [LEASE / 20, LEASE] };
        let config = RelayConfig {
            lease: LEASE,
            publish_timeout: LEASE / 2,
            shutdown_timeout: pick([None, Some(LEASE / 5)]),
            fetch_size: pick([1, 2, 4, 8, 16, 64]),
            max_buffer_bytes: pick([0, 4_000, 16_000, usize::MAX, usize::MAX]),
            max_in_flight: pick([1, 3, 16]),
            poll_min,
            poll_max,
            backoff_min: LEASE / 50,
            backoff_max: LEASE / 2,
            retries: RetryPolicy::default().max_attempts(pick([1, 2, 5])).backoff(LEASE / 100, LEASE / 2),
            ..RelayConfig::default()
        };
        let topology = Topology {
            dialect: pick([Dialect::Postgres, Dialect::MySql, Dialect::Sqlite]),
            lanes: pick([1, 2, 4]),
            max_batch_size: pick([1, 3]),
        };
        let faults = Faults {
            loss: pick([0.0, 0.03, 0.2]),
            stall: pick([0.0, 0.02, 0.08]),
            broker_hang: pick([0.0, 0.0, 0.2]),
            rejection: pick([0.0, 0.1, 0.4]),
            poison: pick([0.0, 0.1]),
        };
        let now = Instant::now();
        let mut simulation = Self {
            config,
            topology,
            faults,
            aggregates: pick([1, 3, 8]),
            disorder: pick([0, 0, 4, 1_000]),
            database: Database::new(topology),
            relays: BTreeMap::new(),
            outage_until: now,
            start: now,
            now,
            agenda: BTreeMap::new(),
            steps: 0,
        };
        for index in 0..pick([1, 2, 2, 3]) {
            let partition = if index == 1 && chance(0.1) { FOREVER } else { Duration::ZERO };
            simulation.schedule(up_to(LEASE), Action::StartRelay { partition });
        }
        for _ in 0..4 {
            let burst = up_to(FAULTY_PERIOD * 3 / 4);
            let length = pick([LEASE / 20, LEASE]);
            (0..8).for_each(|_| simulation.schedule(burst + up_to(length), Action::Append));
        }
        for _ in 0..pick([0, 4, 12]) {
            simulation.schedule(up_to(FAULTY_PERIOD), Action::InjectFault);
        }
        simulation.schedule(LEASE, Action::Repair);
        simulation
    }

    /// Runs until the outbox has drained. Returns the number of steps and the simulated time.
    fn run(mut self, trace: bool) -> (u64, Duration) {
        if trace {
            println!("{:?}\n{:?}\n{:?}", self.config, self.topology, self.faults);
        }
        loop {
            let elapsed = self.advance(trace);
            if elapsed > FAULTY_PERIOD {
                self.faults = Faults::default();
                if self.database.is_drained() && self.relays.values().all(|relay| relay.state.buffered_events() == 0) {
                    return (self.steps, elapsed);
                }
            }
            let is_on_time = elapsed < FAULTY_PERIOD + RECOVERY_PERIOD && self.steps < MAX_STEPS;
            assert!(is_on_time, "INV-3: the outbox did not drain after the faults stopped");
        }
    }

    /// Runs the next action and returns the simulated time.
    fn advance(&mut self, trace: bool) -> Duration {
        let ((at, _), action) = self.agenda.pop_first().unwrap();
        // The clock always advances, because the versions of a hold are timestamps.
        self.now = at.max(self.now + Duration::from_nanos(1));
        let elapsed = self.now - self.start;
        self.database.set_clock(elapsed);
        if trace {
            println!("{elapsed:?} {action:?}");
        }
        self.step(*action);
        elapsed
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.advance(false);
        }
    }

    /// Starts two relays without random faults, and commits one event in a lane of the first.
    fn with_partitions(seed: u64, partitions: [Duration; 2]) -> Self {
        let mut simulation = Self::new(seed);
        simulation.agenda.clear();
        simulation.faults = Faults::default();
        simulation.topology.lanes = 4;
        simulation.database = Database::new(simulation.topology);
        for partition in partitions {
            simulation.schedule(up_to(LEASE), Action::StartRelay { partition });
            simulation.run_for(LEASE * 3);
        }
        simulation.database.append(0, 0, 0);
        simulation.database.commit(0);
        // Wait for the first failure.
        while simulation.relays.values().all(|relay| !relay.state.status(simulation.now).broker_unavailable) {
            simulation.advance(false);
        }
        simulation
    }

    fn lane_counts(&self) -> Vec<usize> {
        self.relays.values().map(|relay| relay.state.status(self.now).lanes).collect()
    }

    fn schedule(&mut self, delay: Duration, action: Action) {
        self.steps += 1;
        self.agenda.insert((self.now + delay, self.steps), Box::new(action));
    }

    /// Schedules a network message. A stall may outlast a lease, so safety cannot depend on timeouts.
    fn send(&mut self, action: Action) {
        let limit = if chance(self.faults.stall) { LEASE * 5 } else { LEASE / pick([1_000, 200, 20]) };
        self.schedule(up_to(limit), action);
    }

    fn is_partitioned(&self, relay: usize) -> bool {
        self.relays.get(&relay).is_some_and(|process| self.now < process.partitioned_until)
    }

    fn loss(&self) -> Option<Loss> {
        chance(self.faults.loss).then(|| pick([Loss::Request, Loss::Reply]))
    }

    /// Notifies some of the relays. The others rely on polling.
    fn notify(&mut self, input: fn() -> Input) {
        for relay in self.relays.keys().copied().filter(|_| chance(0.5)).collect::<Vec<_>>() {
            self.send(Action::Deliver(relay, input()));
        }
    }

    fn step(&mut self, action: Action) {
        match action {
            Action::Append => self.append(),
            Action::Commit { aggregate } => {
                self.database.commit(aggregate);
                self.notify(|| Input::Committed);
            }
            Action::Repair => {
                self.database.repair();
                self.notify(|| Input::Repaired);
                self.schedule(up_to(LEASE), Action::Repair);
            }
            Action::InjectFault => self.inject_fault(),
            Action::StartRelay { partition } => {
                let relay = self.steps as usize;
                let now = self.now;
                let state = RelayState::new(relay.to_string(), self.config.clone(), self.topology, now);
                let partitioned_until = now + partition;
                self.relays.insert(relay, Process { state, timer: now, frozen_until: now, partitioned_until });
                self.drive(relay, None);
            }
            Action::Timer(relay) => {
                if self.relays.get(&relay).is_some_and(|process| process.timer <= self.now) {
                    self.drive(relay, None);
                }
            }
            Action::Execute(relay, operation) => {
                let input = self.database.execute(relay, operation, self.loss());
                self.send(Action::Deliver(relay, input));
            }
            Action::Publish(relay, batch) if chance(self.faults.broker_hang) => {
                let timeout = Input::Published(batch, 0, Err(PublishError::unavailable("timeout")));
                self.schedule(up_to(LEASE * 8), Action::Deliver(relay, timeout));
            }
            Action::Publish(relay, batch) if self.is_partitioned(relay) => {
                let failure = Input::Published(batch, 0, Err(PublishError::unavailable("unreachable")));
                self.schedule(pick([LEASE / 1_000, self.config.publish_timeout]), Action::Deliver(relay, failure));
            }
            Action::Publish(relay, batch) => {
                let (acknowledged, result) = self.receive(&batch);
                self.send(Action::Deliver(relay, Input::Published(batch, acknowledged, result)));
            }
            Action::Deliver(relay, input) => self.drive(relay, Some(input)),
        }
    }

    /// Starts a transaction. Commit delays differ, so positions are not in commit order.
    fn append(&mut self) {
        let aggregate = fastrand::usize(..self.aggregates);
        if self.database.is_locked(aggregate) {
            return self.schedule(up_to(LEASE / 20), Action::Append);
        }
        for _ in 0..pick([1, 1, 2, 5]) {
            self.database.append(aggregate, u64::from(chance(self.faults.poison)), self.disorder);
        }
        self.schedule(up_to(LEASE / pick([1_000, 50, 5])), Action::Commit { aggregate });
    }

    fn inject_fault(&mut self) {
        let Some(&relay) = fastrand::choice(self.relays.keys()) else { return };
        let until = self.now + up_to(LEASE * 2);
        match fastrand::u8(..7) {
            0 => self.restart(relay),
            1 => self.drive(relay, Some(Input::Shutdown)),
            2 | 3 => self.relays.get_mut(&relay).unwrap().frozen_until = until,
            4 => self.relays.get_mut(&relay).unwrap().partitioned_until = until,
            _ => self.outage_until = until,
        }
    }

    /// Ends a relay's process. Requests that it has sent still take effect.
    fn restart(&mut self, relay: usize) {
        self.relays.remove(&relay);
        self.schedule(up_to(LEASE), Action::StartRelay { partition: Duration::ZERO });
    }

    /// Plays the broker.
    fn receive(&mut self, batch: &Batch) -> (usize, Result<(), PublishError>) {
        for (acknowledged, event) in batch.events.iter().enumerate() {
            let loss = if self.now < self.outage_until { Some(Loss::Request) } else { self.loss() };
            let is_transient = chance(self.faults.rejection);
            let is_accepted =
                loss != Some(Loss::Request) && self.database.record_attempt(&event.envelope, !is_transient);
            let error = match loss {
                Some(_) => PublishError::unavailable("timeout"),
                None if is_accepted => continue,
                None if is_transient => PublishError::rejected_retryable("busy"),
                None => PublishError::rejected("invalid"),
            };
            return (acknowledged, Err(error));
        }
        (batch.events.len(), Ok(()))
    }

    /// Plays one iteration of the driver's loop.
    fn drive(&mut self, relay: usize, input: Option<Input>) {
        let now = self.now;
        let Some(Process { state, timer, frozen_until, .. }) = self.relays.get_mut(&relay) else { return };
        if now < *frozen_until {
            let delay = *frozen_until - now + up_to(LEASE / 1_000);
            return self.schedule(delay, input.map_or(Action::Timer(relay), |input| Action::Deliver(relay, input)));
        }
        if let Some(input) = input {
            state.handle(input, now);
        }
        assert!(state.buffered_events() > 0 || state.buffered_bytes() == 0, "INV-3: the byte budget leaked");
        let commands: Vec<_> = std::iter::from_fn(|| state.next_command(now)).collect();
        if let Some(leases) = state.poll_exit(now) {
            self.database.deregister(relay, &leases.unwrap());
            return self.restart(relay);
        }
        let deadline = state.next_deadline(now);
        assert!(deadline > now, "the driver would spin");
        if std::mem::replace(timer, deadline) != deadline {
            self.schedule(deadline - now, Action::Timer(relay));
        }
        for command in commands {
            match command {
                Command::Database(operation) => self.send(Action::Execute(relay, operation)),
                Command::Publish(batch) => {
                    let mut previous = None;
                    for event in &batch.events {
                        self.database.check_publish(batch.lease, &event.envelope, previous.replace(&event.envelope));
                    }
                    self.send(Action::Publish(relay, batch));
                }
            }
        }
    }
}

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

/// Returns the first of `seeds` that fails, and its message.
fn first_failure(mut seeds: impl Iterator<Item = u64>) -> Option<(u64, String)> {
    seeds.find_map(|seed| {
        let panic = catch_unwind(|| Simulation::new(seed).run(false)).err()?;
        let literal = panic.downcast_ref::<&str>().map(ToString::to_string);
        Some((seed, literal.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default()))
    })
}

#[test]
fn invariants_hold_under_faults() {
    if let Some(seed) = env("OUTBOX_TEST_SEED") {
        Simulation::new(seed).run(true);
    } else if let Some((seed, message)) = first_failure(0..env("OUTBOX_SIMULATION_SEEDS").unwrap_or(250)) {
        panic!("{message}\nreproduce with: tests/run simulation --seed {seed}");
    }
}

#[test]
fn idle_relay_takes_over_from_a_partitioned_one_within_two_leases() {
    for seed in 0..30 {
        let mut simulation = Simulation::with_partitions(seed, [FOREVER, Duration::ZERO]);
        simulation.run_for(LEASE * 2);
        assert_eq!(simulation.lane_counts(), [0, 4], "seed {seed}");
        simulation.run_for(LEASE * 6);
        assert!(simulation.database.is_drained(), "seed {seed}");
        assert_eq!(simulation.lane_counts(), [2, 2], "seed {seed}");
    }
}

#[test]
fn lanes_settle_in_a_total_outage_although_one_relay_is_idle() {
    for seed in 0..30 {
        let mut simulation = Simulation::with_partitions(seed, [FOREVER; 2]);
        simulation.run_for(LEASE * 6);
        let claims = simulation.database.claims();
        simulation.run_for(LEASE * 24);
        assert_eq!((simulation.database.claims(), simulation.lane_counts()), (claims, vec![2, 2]), "seed {seed}");
    }
}

#[test]
fn idle_relay_that_recovers_alone_takes_over_once_its_failure_expires() {
    for seed in 0..30 {
        let mut simulation = Simulation::with_partitions(seed, [FOREVER; 2]);
        simulation.run_for(LEASE * 6);
        let idle = simulation.relays.values_mut().min_by_key(|relay| relay.state.buffered_events()).unwrap();
        idle.partitioned_until = simulation.now;
        simulation.run_for(LEASE * 36);
        assert!(simulation.database.is_drained(), "seed {seed}");
    }
}

#[test]
fn a_seed_determines_the_whole_run() {
    for seed in 0..30 {
        assert_eq!(Simulation::new(seed).run(false), Simulation::new(seed).run(false), "seed {seed}");
    }
}

/// Checks that some seed violates an invariant while the deliberate bug is enabled, and passes without it.
fn assert_detects(mutation: &'static str) {
    MUTATION.set(Some(mutation));
    let Some((seed, message)) = first_failure(0..10_000) else { panic!("{mutation} was not detected") };
    println!("{mutation}: seed {seed}: {message}");
    assert!(message.starts_with("INV-"), "{mutation}: {message}");
    MUTATION.set(None);
    assert_eq!(first_failure(seed..=seed), None, "the seed also fails without {mutation}");
}

mod stage_extended {
    use super::*;

    #[test]
    #[ignore = "use `tests/run extended`"]
    fn bug_in_a_model_violates_an_invariant() {
        assert_detects("NoPolling");
        assert_detects("NoPredecessorCheck");
    }
}

mod stage_mutations {
    use super::*;

    #[test]
    #[ignore = "use `tests/run mutations`"]
    fn removing_a_rule_violates_an_invariant() {
        assert_detects("CompleteBeforePublish");
        assert_detects("NoFence");
        assert_detects("AcceptStaleResults");
        assert_detects("ClaimWhilePublishing");
        assert_detects("DeadlineFromResponse");
        assert_detects("NoScanInvalidation");
        assert_detects("AcceptStaleScan");
    }
}
