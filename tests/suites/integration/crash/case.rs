//! Runs one crash case: starts a pipeline, injects faults, waits for the pipeline to drain and checks the result.

use std::{
    collections::BTreeMap,
    fmt,
    os::unix::process::ExitStatusExt as _,
    time::{Duration, Instant},
};

use outbox_runtime::{admin::Rebuild, testing::fault::FaultPoint};
use outbox_test_support::{
    child::{Child, faketime_env},
    consumer::AUDIT,
    database_transport::{connect, new_transport},
    network::LinkState,
    signal::Signal,
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    checker,
    checker::Report,
    fault::{Role, Scenario},
    group, journal,
    stack::{Backends, Stack},
};

/// Maximum time to wait for a condition. Only a failing case reaches it.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Number of events that a replay reads per page.
const REPLAY_PAGE_SIZE: i64 = 200;

/// Number of events that a catch-up reads per page.
const CATCH_UP_PAGE_SIZE: i64 = 512;

const COUNT_LANE_OWNERS: &str = "SELECT count(DISTINCT claimed_by) FROM outbox_lanes";
const COUNT_READERS: &str =
    "SELECT count(DISTINCT instance_id) FROM outbox_subscribers WHERE heartbeat_until > now() AND slots <> 0";
const COUNT_IN_FEED: &str = "SELECT max(next_position) - 1 FROM outbox_feed";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    pub backends: Backends,
    pub scenario: Scenario,
    /// Whether the consumers apply several events per transaction.
    pub batching: bool,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.backends, self.scenario, if self.batching { "/batching" } else { "" })
    }
}

/// A child process and the settings needed to restart it.
struct Process {
    role: Role,
    instance: usize,
    clock_offset: Option<&'static str>,
    /// Whether a fault point is armed, so that the process is expected to abort.
    is_armed: bool,
    child: Child,
}

#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
struct Pipeline {
    stack: Stack,
    processes: Vec<Process>,
    kills: usize,
    /// The deliberate bug that is enabled in every process.
    mutation: Option<String>,
    /// Whether cleanup deletes old events during the case.
    short_retention: bool,
    /// Whether holds last up to a second, so that blocked events accumulate.
    long_holds: bool,
    batching: bool,
    /// Whether the consumers quarantine an event that arrives early, so that the checker counts it.
    rejects_early_events: bool,
    is_projection: bool,
    writes: bool,
    /// Set if a planned fault did not occur or a process exited unexpectedly.
    scenario_error: Option<String>,
}

impl Case {
    /// Runs the case. The seed determines the faults and their timing, but not how the processes are scheduled.
    pub async fn run(&self, seed: u64, mutation: Option<String>) -> Report {
        let mut rng = StdRng::seed_from_u64(seed);
        let stack = Stack::start(self.backends, self.scenario).await;
        let short_retention = matches!(self.scenario, Scenario::Broker | Scenario::Point(FaultPoint::DuringCleanup));
        let long_holds = self.scenario == Scenario::Point(FaultPoint::DuringRelease);
        let mut pipeline = Pipeline {
            stack,
            processes: Vec::new(),
            kills: 0,
            mutation,
            short_retention,
            long_holds,
            batching: self.batching,
            rejects_early_events: !self.backends.has_broker(),
            is_projection: self.scenario == Scenario::Rebuild,
            writes: true,
            scenario_error: None,
        };
        let scenario_error = pipeline.inject_faults(self.scenario, &mut rng).await;
        pipeline.scenario_error = scenario_error.or(pipeline.scenario_error.take());
        if self.batching && !pipeline.until_batched().await {
            pipeline.scenario_error.get_or_insert_with(|| "no transaction applied more than one event".into());
        }
        pipeline.stop_writing().await;
        pipeline.drain().await;
        let mut replayed = BTreeMap::new();
        if self.scenario == Scenario::Point(FaultPoint::DuringReplay) {
            replayed = checker::committed(&pipeline.stack.producer).await;
            pipeline.replay().await;
            // Write more events. Once they are applied, the replayed copies before them have been consumed too.
            pipeline.resume_writing().await;
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            pipeline.stop_writing().await;
            pipeline.drain().await;
        }
        for process in &mut pipeline.processes {
            process.child.kill().await;
        }
        let report = checker::check(&pipeline.stack, short_retention, &replayed).await;
        let report = Report {
            kills: pipeline.kills,
            scenario_error: pipeline.scenario_error.or(report.scenario_error.clone()),
            ..report
        };
        pipeline.stack.clean_up().await;
        report
    }
}

impl Pipeline {
    fn child(&self, role: Role, instance: usize, extra_settings: &[(&str, &str)], clock_offset: Option<&str>) -> Child {
        let settings = self.stack.settings();
        let mut settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
        // The stored setting must also apply to the other relay.
        if self.stack.backends.has_fanout() && instance == 0 {
            settings.push(("BESIDE_FEED", "1"));
        }
        let instance = instance.to_string();
        settings.extend([("ROLE", role.as_str()), ("INSTANCE", &instance)]);
        if let Some(mutation) = &self.mutation {
            settings.push(("MUTATION", mutation));
        }
        if self.short_retention {
            settings.push(("RETENTION", "300"));
        }
        if self.long_holds {
            settings.push(("MAX_RETRY_DELAY", "1000"));
        }
        if self.batching {
            settings.push(("BATCH", "20"));
        }
        if self.rejects_early_events {
            settings.push(("REJECT", "1"));
        }
        if self.is_projection {
            settings.push(("PROJECTION", "1"));
        }
        if self.writes {
            settings.push(("WRITES", "1"));
        }
        settings.extend(extra_settings);
        let environment = clock_offset.map(faketime_env).unwrap_or_default();
        let environment: Vec<(&str, &str)> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
        Child::start_program("crash::program::child_process", &settings, &environment)
    }

    fn spawn(&mut self, role: Role, instance: usize, faults: Option<&str>, clock_offset: Option<&'static str>) {
        let faults = faults.map(|faults| ("FAULTS", faults));
        let child = self.child(role, instance, faults.as_slice(), clock_offset);
        self.processes.push(Process { role, instance, clock_offset, is_armed: faults.is_some(), child });
    }

    /// Starts all processes and arms `faults` in those with the given role.
    fn start(&mut self, faults: Option<(Role, &str)>) {
        let is_one_process = self.stack.backends == Backends::SqliteDatabase;
        let has_broker = self.stack.backends.has_broker();
        let has_fanout = self.stack.backends.has_fanout();
        let mut spawn = |role, instance| {
            let faults = faults.filter(|(target, _)| is_one_process || *target == role).map(|(_, faults)| faults);
            self.spawn(role, instance, faults, None);
        };
        if is_one_process {
            return spawn(Role::All, 0);
        }
        spawn(Role::Writer, 0);
        for instance in 0..2 {
            if has_broker {
                spawn(Role::Relay, instance);
            }
            spawn(Role::Consumer, instance);
            if has_fanout {
                spawn(Role::Reader, instance);
            }
        }
    }

    /// Restarts the processes that have exited, and records any unexpected exit.
    fn restart_exited(&mut self) {
        for index in 0..self.processes.len() {
            let Some(status) = self.processes[index].child.exit_status() else { continue };
            if self.processes[index].is_armed && status.signal() == Some(Signal::ABORT.as_raw()) {
                self.kills += 1;
            } else {
                let role = self.processes[index].role.as_str();
                self.scenario_error.get_or_insert_with(|| format!("{role} process exited unexpectedly: {status}"));
            }
            self.restart(index);
        }
    }

    fn restart(&mut self, index: usize) {
        let Process { role, instance, clock_offset, .. } = self.processes[index];
        self.processes[index].is_armed = false;
        self.processes[index].child = self.child(role, instance, &[], clock_offset);
    }

    async fn kill(&mut self, index: usize) {
        self.processes[index].child.kill().await;
        self.kills += 1;
        self.restart(index);
    }

    /// Polls until `condition` holds. Returns `false` on timeout.
    async fn until(&mut self, mut condition: impl AsyncFnMut(&mut Self) -> bool) -> bool {
        let started = Instant::now();
        while !condition(self).await {
            if started.elapsed() > TIMEOUT {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        true
    }

    /// Waits until the writer has committed `events` events. Returns `false` on timeout.
    async fn until_committed(&mut self, events: i64) -> bool {
        let committed = async |pipeline: &mut Self| {
            checker::committed(&pipeline.stack.producer).await.values().sum::<i64>() >= events
        };
        self.until(committed).await
    }

    /// Waits until the feed's readers have applied every committed event. Returns `false` on timeout.
    async fn until_read_locally(&mut self) -> bool {
        // On a busy machine, the writer holds SQLite's write lock so often that the handlers rarely get it.
        let pauses_writer = self.stack.backends == Backends::SqliteFeedNats;
        if pauses_writer {
            self.stop_writing().await;
        }
        let committed = self.stack.producer.rows("changes").await;
        let is_read = self.until(async |pipeline| checker::effects(&pipeline.stack.producer).await >= committed).await;
        if pauses_writer {
            self.resume_writing().await;
        }
        is_read
    }

    /// Waits until a transaction has applied several events. Returns `false` on timeout.
    async fn until_batched(&mut self) -> bool {
        let has_batched = async |pipeline: &mut Self| {
            pipeline.restart_exited();
            pipeline.stack.consumer.rows("batches").await > 0
        };
        if !has_batched(self).await {
            // A backlog can leave parked events in every aggregate. Parked events are not batched, so stop the writer
            // until the consumer has applied them.
            self.stop_writing().await;
            self.drain().await;
            self.resume_writing().await;
        }
        self.until(has_batched).await
    }

    /// Waits until another process has aborted at its fault point, and restarts it. Returns `false` on timeout.
    async fn until_killed(&mut self) -> bool {
        let before = self.kills;
        self.until(async |pipeline| {
            pipeline.restart_exited();
            pipeline.kills > before
        })
        .await
    }

    /// Starts the processes and runs the scenario. Returns an error message if a planned fault did not occur.
    async fn inject_faults(&mut self, scenario: Scenario, rng: &mut StdRng) -> Option<String> {
        let mut pause = async |from: u64, to: u64| {
            // This sleep only spaces out the faults. Callers use the random number to pick a target.
            tokio::time::sleep(Duration::from_millis(rng.random_range(from..=to))).await;
            rng.random::<u32>() as usize
        };
        match scenario {
            Scenario::Point(FaultPoint::DuringMigration) => {
                // On every database the outbox migration has at least 17 statements, and both together at least 28.
                // The first kill leaves both unrecorded, so the second can hit either.
                for statements in [16, 28] {
                    let faults = format!("{}@{}", FaultPoint::DuringMigration, 1 + pause(0, 0).await % statements);
                    let mut child = self.child(Role::Migrator, 0, &[("FAULTS", &faults)], None);
                    child.read_to_end().await;
                    self.kills += usize::from(!child.output.iter().any(|line| line == "done"));
                }
                self.child(Role::Migrator, 0, &[], None).wait_for_line(|line| line == "done").await;
                self.stack.subscribe(scenario).await;
                self.start(None);
                self.until_committed(1).await;
                pause(1_000, 1_000).await;
                return (self.kills < 2).then(|| "the migration was not killed".into());
            }
            Scenario::Point(FaultPoint::DuringReplay) => {
                self.start(None);
                // Wait for three pages, because the first replay process is killed after sending two.
                let mut is_enough = true;
                for pages in 1..=3 {
                    is_enough &= self.until_committed(pages * REPLAY_PAGE_SIZE + 1).await;
                }
                return (!is_enough).then(|| "too few events were committed for the replay".into());
            }
            Scenario::Point(point) if scenario.catches_up() => {
                self.spawn(Role::Writer, 0, None, None);
                let (role, _feed_writer) = if self.stack.backends.has_fanout() {
                    self.spawn(Role::Relay, 0, None, None);
                    self.spawn(Role::Consumer, 0, None, None);
                    self.spawn(Role::Consumer, 1, None, None);
                    (Role::Reader, None)
                } else {
                    (Role::Consumer, Some(connect(&new_transport(&self.stack.producer), journal::SUBSCRIPTION).await))
                };
                // Kill a catch-up on its second page, so that it has progress to resume from.
                let (history, occurrence) =
                    if point == FaultPoint::DuringCatchUp { (CATCH_UP_PAGE_SIZE + 50, 2) } else { (50, 1) };
                let mut has_history = true;
                // The writer is slow on a busy machine, so each step gets its own timeout.
                for step in 1..=5 {
                    let rows = history * step / 5;
                    has_history &=
                        self.until(async |pipeline| pipeline.stack.producer.count(COUNT_IN_FEED).await > rows).await;
                }
                let faults = format!("{point}@{occurrence}");
                self.spawn(role, 0, Some(&faults), None);
                let was_reached = self.until_killed().await;
                self.spawn(role, 1, None, None);
                pause(500, 1_000).await;
                return (!has_history || !was_reached).then(|| format!("{point} was never reached with history"));
            }
            Scenario::Point(point @ FaultPoint::DuringFeedWrite) if self.stack.backends.has_fanout() => {
                // The readers start later, so that the first process to abort is a relay.
                let faults = format!("{point}@{}", 1 + pause(0, 0).await % 5);
                self.spawn(Role::Writer, 0, None, None);
                self.spawn(Role::Relay, 0, Some(&faults), None);
                self.until_killed().await;
                for instance in 0..2 {
                    self.spawn(Role::Reader, instance, Some(&faults), None);
                    self.spawn(Role::Consumer, instance, None, None);
                }
                let was_reached = self.kills > 0 && self.until_killed().await;
                pause(500, 1_000).await;
                return (!was_reached).then(|| format!("{point} was not reached on both sides"));
            }
            Scenario::Point(point) => {
                let occurrence = 1 + pause(0, 0).await % if is_rare(point) { 1 } else { 20 };
                let role = match Role::for_point(point) {
                    Role::Consumer if self.stack.backends.has_fanout() => Role::Reader,
                    role => role,
                };
                let faults = format!("{point}@{occurrence}");
                if point == FaultPoint::DuringHandover {
                    // Start one relay first, so that it has to hand half of its lanes to the second.
                    self.spawn(role, 0, Some(&faults), None);
                    self.processes[0].child.wait_for_relay_id().await;
                    self.spawn(role, 1, None, None);
                    self.spawn(Role::Writer, 0, None, None);
                    self.spawn(Role::Consumer, 0, None, None);
                    self.spawn(Role::Consumer, 1, None, None);
                } else {
                    self.start(Some((role, &faults)));
                }
                let was_reached = self.until_killed().await;
                if role == Role::Writer && self.stack.backends.has_broker() {
                    // A relay always scans newly claimed lanes. Keep writing until after that, to test how it detects
                    // later commits.
                    self.until(async |pipeline| pipeline.stack.producer.count(COUNT_LANE_OWNERS).await == 2).await;
                }
                pause(500, 1_000).await;
                return (!was_reached).then(|| format!("{point} was never reached"));
            }
            Scenario::Group(point) => {
                let kills = group::kill_writer(&self.stack, point).await;
                self.start(None);
                match kills {
                    Ok(kills) => self.kills += kills,
                    Err(error) => return Some(error),
                }
            }
            Scenario::Rebuild => return self.interrupt_rebuild().await,
            Scenario::Kills => {
                self.start(None);
                for _ in 0..8 {
                    let victim = pause(200, 1_500).await % self.processes.len();
                    self.kill(victim).await;
                }
            }
            Scenario::Frozen => {
                self.start(None);
                let owners = if self.stack.backends.has_broker() { COUNT_LANE_OWNERS } else { COUNT_READERS };
                let was_shared = self.until(async |pipeline| pipeline.stack.producer.count(owners).await == 2).await;
                pause(1_000, 2_000).await;
                // Freeze the first relay and the first consumer.
                let stopped: Vec<usize> = (0..self.processes.len())
                    .filter(|index| self.processes[*index].instance == 0 && self.processes[*index].role != Role::Writer)
                    .collect();
                for index in &stopped {
                    self.processes[*index].child.signal(Signal::STOP);
                }
                let was_replaced = self.until(async |pipeline| pipeline.stack.producer.count(owners).await == 1).await;
                for index in &stopped {
                    self.processes[*index].child.signal(Signal::CONT);
                }
                pause(4_000, 4_000).await;
                return (!was_shared || !was_replaced).then(|| "the frozen process was not replaced".into());
            }
            Scenario::Database => {
                self.start(None);
                for _ in 0..2 {
                    pause(1_000, 2_000).await;
                    let server = self.stack.server.as_ref().unwrap();
                    server.kill().await;
                    self.kills += 1;
                    server.restart().await;
                }
            }
            Scenario::Broker => {
                self.start(None);
                // Joining a Kafka group takes longer than the pause, so the outages could precede every delivery.
                if !self.until(async |pipeline| checker::effects(&pipeline.stack.consumer).await > 0).await {
                    return Some("no event was applied before the outage".into());
                }
                for _ in 0..2 {
                    pause(1_000, 2_000).await;
                    self.stack.broker.interrupt().await;
                    pause(1_000, 1_500).await;
                    for index in 0..self.processes.len() {
                        if self.processes[index].role == Role::Relay {
                            self.kill(index).await;
                        }
                    }
                    let has_waited = self.stack.backends.has_fanout() && !self.until_read_locally().await;
                    self.stack.broker.restore().await;
                    if has_waited {
                        return Some("the feed waited for the broker".into());
                    }
                }
            }
            Scenario::Network => {
                self.start(None);
                pause(500, 500).await;
                for link_state in [LinkState::Down, LinkState::Slow, LinkState::HalfClosed].repeat(3) {
                    let index = pause(100, 500).await % self.stack.links.len();
                    self.stack.links[index].set_state(link_state).await;
                    pause(200, 1_000).await;
                    self.stack.links[index].set_state(LinkState::Up).await;
                }
            }
            Scenario::Clocks => {
                self.spawn(Role::Writer, 0, None, Some("+10m"));
                self.spawn(Role::Writer, 1, None, Some("-10m"));
                // Build a backlog, so that the relays have to order events from both writers.
                pause(2_000, 2_000).await;
                self.spawn(Role::Relay, 0, None, Some("+10m"));
                self.spawn(Role::Relay, 1, None, None);
                self.spawn(Role::Consumer, 0, None, Some("-10m"));
                self.spawn(Role::Consumer, 1, None, None);
                pause(2_000, 2_000).await;
            }
        }
        None
    }

    /// Aborts the rebuilding instance before its second checkpoint, which leaves the catch-up to another one.
    async fn interrupt_rebuild(&mut self) -> Option<String> {
        self.start(None);
        for step in 1..=5 {
            let rows = 3 * CATCH_UP_PAGE_SIZE * step / 5;
            if !self.until(async |pipeline| checker::effects(&pipeline.stack.consumer).await > rows).await {
                return Some("too few events were applied for the rebuild".into());
            }
        }
        let faults = format!("{}@2", FaultPoint::DuringCatchUp);
        // The fault is armed only now, because the first catch-up could have reached it too.
        for mut process in std::mem::take(&mut self.processes) {
            if process.role == Role::Consumer {
                process.child.kill().await;
                self.spawn(Role::Consumer, process.instance, Some(&faults), None);
            } else {
                self.processes.push(process);
            }
        }
        let rebuild = Rebuild::new("orders");
        if !self.until(async |pipeline| rebuild.request(&pipeline.stack.consumer.conn, AUDIT).await.is_ok()).await {
            return Some("the rebuild was refused".into());
        }
        let kills = self.kills;
        let was_killed = async |pipeline: &mut Self| {
            pipeline.restart_exited();
            pipeline.kills > kills
        };
        (!self.until(was_killed).await).then(|| "the rebuild was not killed".into())
    }

    async fn stop_writing(&mut self) {
        self.writes = false;
        let mut processes = std::mem::take(&mut self.processes);
        for process in &mut processes {
            if matches!(process.role, Role::Writer | Role::All) {
                process.child.kill().await;
            }
        }
        processes.retain(|process| process.role != Role::Writer);
        self.processes = processes;
        for index in 0..self.processes.len() {
            if self.processes[index].role == Role::All {
                self.restart(index);
            }
        }
    }

    async fn resume_writing(&mut self) {
        self.writes = true;
        if let Some(index) = self.processes.iter().position(|process| process.role == Role::All) {
            self.processes[index].child.kill().await;
            self.restart(index);
        } else {
            self.spawn(Role::Writer, 0, None, None);
        }
    }

    /// Waits until every committed event is applied, or until there has been no progress for [`TIMEOUT`].
    async fn drain(&mut self) {
        let mut last = (0, 0);
        let mut changed = Instant::now();
        while changed.elapsed() < TIMEOUT {
            self.restart_exited();
            let committed: i64 = checker::committed(&self.stack.producer).await.values().sum();
            let mut missing = 0;
            for inbox in self.stack.inboxes() {
                missing += (committed - checker::effects(inbox).await).max(0);
            }
            let now = (missing, checker::backlog(&self.stack).await);
            if now.0 == 0 && now.1 == 0 {
                break;
            }
            if now != last {
                (last, changed) = (now, Instant::now());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // Allow time for late duplicates to arrive.
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    /// Replays all events, killing the first replay process partway and resuming in a second one.
    async fn replay(&mut self) {
        let faults = format!("{}@2", FaultPoint::DuringReplay);
        let mut child = self.child(Role::Replayer, 0, &[("FAULTS", &faults)], None);
        child.read_to_end().await;
        assert!(!child.output.iter().any(|line| line == "done"), "{:?}", child.output);
        self.kills += 1;
        let point = child.lines_with_prefix("replay").pop().unwrap();
        self.child(Role::Replayer, 0, &[("RESUME", &point)], None).wait_for_line(|line| line == "done").await;
    }
}

/// Returns whether a case reaches `point` only a few times.
fn is_rare(point: FaultPoint) -> bool {
    matches!(
        point,
        FaultPoint::BeforeClaim
            | FaultPoint::AfterClaim
            | FaultPoint::DuringHandover
            | FaultPoint::DuringCleanup
            | FaultPoint::DuringRelease
    )
}
