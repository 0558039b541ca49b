//! One trouble in one place: a line is started, disturbed, left alone and counted.

use std::{
    collections::BTreeMap,
    fmt,
    os::unix::process::ExitStatusExt as _,
    time::{Duration, Instant},
};

use outbox_runtime::testing::fault::FaultPoint;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    checker,
    checker::Found,
    fault::{Role, Trouble},
    program::REPLAY_LEASE,
    stack::{Place, Stack},
};
use crate::{
    drill::{child::Child, faked},
    support::{network::Weather, signal::Signal},
};

/// For what is expected to happen; reached only by a case that fails.
const PATIENCE: Duration = Duration::from_mins(1);

/// What a replay reads at once.
const REPLAY_PAGE: i64 = 200;

/// How many relays have lanes.
const OWNERS: &str = "SELECT count(DISTINCT claimed_by) FROM outbox_lanes";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    pub place: Place,
    pub trouble: Trouble,
    /// Whether the consumers apply several events per transaction.
    pub batching: bool,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.place, self.trouble, if self.batching { "/batching" } else { "" })
    }
}

/// A process and what it was started with.
struct Member {
    role: Role,
    part: usize,
    clock: Option<&'static str>,
    /// It is to end itself.
    is_armed: bool,
    child: Child,
}

#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
struct Line {
    stack: Stack,
    members: Vec<Member>,
    kills: usize,
    /// A mistake that all processes make.
    broken: Option<String>,
    /// Old events are deleted soon.
    cleans: bool,
    /// Holds stand for a second, so that events gather behind them.
    holds: bool,
    batching: bool,
    writes: bool,
    /// What did not take place, or should not have.
    missed: Option<String>,
}

impl Case {
    /// The same seed brings the same disturbances, as far as other processes allow.
    pub async fn run(&self, seed: u64, broken: Option<String>) -> Found {
        let mut chance = StdRng::seed_from_u64(seed);
        let stack = Stack::start(self.place, self.trouble).await;
        let cleans = matches!(self.trouble, Trouble::Broker | Trouble::Point(FaultPoint::DuringCleanup));
        let holds = self.trouble == Trouble::Point(FaultPoint::DuringRelease);
        let mut line = Line {
            stack,
            members: Vec::new(),
            kills: 0,
            broken,
            cleans,
            holds,
            batching: self.batching,
            writes: true,
            missed: None,
        };
        let missed = line.live_through(self.trouble, &mut chance).await;
        line.missed = missed.or(line.missed.take());
        let has_batched = async |line: &mut Line| {
            line.mend();
            line.stack.consumer.rows("batches").await > 0
        };
        if self.batching && !line.until(has_batched).await {
            line.missed.get_or_insert_with(|| "no transaction applied more than one event".into());
        }
        line.stop_writing().await;
        line.settle().await;
        let mut replayed = BTreeMap::new();
        if self.trouble == Trouble::Point(FaultPoint::DuringReplay) {
            replayed = checker::committed(&line.stack.producer).await;
            line.replay().await;
            // What comes after the copies is taken after them.
            line.writes = true;
            line.join(Role::Writer, 0, None, None);
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            line.stop_writing().await;
            line.settle().await;
        }
        for member in &mut line.members {
            member.child.kill().await;
        }
        let found = checker::check(&line.stack, cleans, &replayed).await;
        let found = Found { kills: line.kills, missed: line.missed.or(found.missed.clone()), ..found };
        line.stack.end().await;
        found
    }
}

impl Line {
    fn child(&self, role: Role, part: usize, more: &[(&str, &str)], clock: Option<&str>) -> Child {
        let settings = self.stack.settings();
        let mut settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let part = part.to_string();
        settings.extend([("ROLE", role.as_str()), ("PART", &part)]);
        if let Some(broken) = &self.broken {
            settings.push(("BROKEN", broken));
        }
        if self.cleans {
            settings.push(("RETENTION", "300"));
        }
        if self.holds {
            settings.push(("HELD", "1000"));
        }
        if self.batching {
            settings.push(("BATCH", "20"));
        }
        if self.writes {
            settings.push(("WRITES", "1"));
        }
        settings.extend(more);
        let environment = clock.map(faked).unwrap_or_default();
        let environment: Vec<(&str, &str)> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
        Child::of("crash::program::program", &settings, &environment)
    }

    fn join(&mut self, role: Role, part: usize, faults: Option<&str>, clock: Option<&'static str>) {
        let faults = faults.map(|faults| ("FAULTS", faults));
        let child = self.child(role, part, faults.as_slice(), clock);
        self.members.push(Member { role, part, clock, is_armed: faults.is_some(), child });
    }

    /// Everybody; `faults` wait for those of this role.
    fn start(&mut self, faults: Option<(Role, &str)>) {
        let is_one_process = self.stack.place == Place::SqliteLocal;
        let mut join = |role, part| {
            let faults = faults.filter(|(of, _)| *of == role).map(|(_, faults)| faults);
            self.join(role, part, faults, None);
        };
        if is_one_process {
            return join(Role::All, 0);
        }
        join(Role::Writer, 0);
        for part in 0..2 {
            join(Role::Relay, part);
            join(Role::Consumer, part);
        }
    }

    /// Starts those again that have ended.
    fn mend(&mut self) {
        for nth in 0..self.members.len() {
            let Some(status) = self.members[nth].child.end() else { continue };
            if self.members[nth].is_armed && status.signal() == Some(Signal::ABORT.as_raw()) {
                self.kills += 1;
            } else {
                let role = self.members[nth].role.as_str();
                self.missed.get_or_insert_with(|| format!("a {role} has ended by itself: {status}"));
            }
            self.restart(nth);
        }
    }

    fn restart(&mut self, nth: usize) {
        let Member { role, part, clock, .. } = self.members[nth];
        self.members[nth].is_armed = false;
        self.members[nth].child = self.child(role, part, &[], clock);
    }

    async fn kill(&mut self, nth: usize) {
        self.members[nth].child.kill().await;
        self.kills += 1;
        self.restart(nth);
    }

    /// Nobody tells when another process has done something.
    async fn until(&mut self, mut is_so: impl AsyncFnMut(&mut Self) -> bool) -> bool {
        let began = Instant::now();
        while !is_so(self).await {
            if began.elapsed() > PATIENCE {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        true
    }

    /// What did not take place.
    async fn live_through(&mut self, trouble: Trouble, chance: &mut StdRng) -> Option<String> {
        let mut pause = async |from: u64, to: u64| {
            // The rhythm of the disturbances; nothing is waited for.
            tokio::time::sleep(Duration::from_millis(chance.random_range(from..=to))).await;
            chance.random::<u32>() as usize
        };
        match trouble {
            Trouble::Point(FaultPoint::DuringMigration) => {
                // On every database the outbox migration has at least 18 statements, and both together at least 29.
                // The first kill leaves both unrecorded, so the second can hit either.
                for statements in [18, 29] {
                    let faults = format!("{}@{}", FaultPoint::DuringMigration, 1 + pause(0, 0).await % statements);
                    let mut child = self.child(Role::Migrator, 0, &[("FAULTS", &faults)], None);
                    child.hear_all().await;
                    self.kills += usize::from(!child.said.iter().any(|line| line == "done"));
                }
                self.child(Role::Migrator, 0, &[], None).hear(|line| line == "done").await;
                self.start(None);
                pause(1_000, 1_000).await;
                return (self.kills < 2).then(|| "the migration was not killed".into());
            }
            Trouble::Point(FaultPoint::DuringReplay) => {
                self.start(None);
                // Three pages: the one that is killed sends two of them.
                let committed = async |line: &mut Self| {
                    checker::committed(&line.stack.producer).await.values().sum::<i64>() > 3 * REPLAY_PAGE
                };
                return (!self.until(committed).await).then(|| "too little was written to replay".into());
            }
            Trouble::Point(point) => {
                let nth = 1 + pause(0, 0).await % if is_rare(point) { 1 } else { 20 };
                let role = Role::of(point, self.stack.place);
                let faults = format!("{point}@{nth}");
                if point == FaultPoint::DuringHandover && role == Role::Relay {
                    // The second takes half of what the first has.
                    self.join(role, 0, Some(&faults), None);
                    self.members[0].child.relay().await;
                    self.join(role, 1, None, None);
                    self.join(Role::Writer, 0, None, None);
                    self.join(Role::Consumer, 0, None, None);
                    self.join(Role::Consumer, 1, None, None);
                } else {
                    self.start(Some((role, &faults)));
                }
                let was_reached = self
                    .until(async |line| {
                        line.mend();
                        line.kills > 0
                    })
                    .await;
                if role == Role::Writer {
                    // What a relay finds when it starts says nothing about how it hears of the rest.
                    self.until(async |line| line.stack.producer.count(OWNERS).await == 2).await;
                }
                pause(500, 1_000).await;
                return (!was_reached).then(|| format!("{point} was never reached"));
            }
            Trouble::Kills => {
                self.start(None);
                for _ in 0..8 {
                    let any = pause(200, 1_500).await % self.members.len();
                    self.kill(any).await;
                }
            }
            Trouble::Frozen => {
                self.start(None);
                let have_shared = self.until(async |line| line.stack.producer.count(OWNERS).await == 2).await;
                pause(1_000, 2_000).await;
                // Of each two the first.
                let stopped: Vec<usize> = (0..self.members.len())
                    .filter(|nth| self.members[*nth].part == 0 && self.members[*nth].role != Role::Writer)
                    .collect();
                for nth in &stopped {
                    self.members[*nth].child.signal(Signal::STOP);
                }
                let was_replaced = self.until(async |line| line.stack.producer.count(OWNERS).await == 1).await;
                for nth in &stopped {
                    self.members[*nth].child.signal(Signal::CONT);
                }
                pause(4_000, 4_000).await;
                return (!have_shared || !was_replaced).then(|| "nobody took the lanes over".into());
            }
            Trouble::Database => {
                self.start(None);
                for _ in 0..2 {
                    pause(1_000, 2_000).await;
                    let server = self.stack.server.as_ref().unwrap();
                    server.kill().await;
                    self.kills += 1;
                    server.restart().await;
                }
            }
            Trouble::Broker => {
                self.start(None);
                for _ in 0..2 {
                    pause(1_000, 2_000).await;
                    self.stack.broker.interrupt().await;
                    pause(1_000, 1_500).await;
                    for nth in 0..self.members.len() {
                        if self.members[nth].role == Role::Relay {
                            self.kill(nth).await;
                        }
                    }
                    self.stack.broker.restore().await;
                }
            }
            Trouble::Network => {
                self.start(None);
                pause(500, 500).await;
                for weather in [Weather::Cut, Weather::Slow, Weather::HalfClosed].repeat(3) {
                    let nth = pause(100, 500).await % self.stack.links.len();
                    self.stack.links[nth].turns(weather).await;
                    pause(200, 1_000).await;
                    self.stack.links[nth].turns(Weather::Fair).await;
                }
            }
            Trouble::Clocks => {
                self.join(Role::Writer, 0, None, Some("+10m"));
                self.join(Role::Writer, 1, None, Some("-10m"));
                // There is something to be put in order when they begin.
                pause(2_000, 2_000).await;
                self.join(Role::Relay, 0, None, Some("+10m"));
                self.join(Role::Relay, 1, None, None);
                self.join(Role::Consumer, 0, None, Some("-10m"));
                self.join(Role::Consumer, 1, None, None);
                pause(2_000, 2_000).await;
            }
        }
        None
    }

    async fn stop_writing(&mut self) {
        self.writes = false;
        let mut members = std::mem::take(&mut self.members);
        for member in &mut members {
            if matches!(member.role, Role::Writer | Role::All) {
                member.child.kill().await;
            }
        }
        members.retain(|member| member.role != Role::Writer);
        self.members = members;
        for nth in 0..self.members.len() {
            if self.members[nth].role == Role::All {
                self.restart(nth);
            }
        }
    }

    /// Until nothing waits any more, or for long enough.
    async fn settle(&mut self) {
        let (mut last, mut changed) = ((0, 0), Instant::now());
        while changed.elapsed() < PATIENCE {
            self.mend();
            let committed: i64 = checker::committed(&self.stack.producer).await.values().sum();
            let now = (checker::effects(&self.stack.consumer).await, checker::waiting(&self.stack).await);
            if now.0 >= committed && now.1 == 0 {
                break;
            }
            // As long as something moves, there is hope.
            if now != last {
                (last, changed) = (now, Instant::now());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // What comes once more comes soon.
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    /// Everything is sent once more, by a process that is killed on the way and another that goes on.
    async fn replay(&mut self) {
        let faults = format!("{}@2", FaultPoint::DuringReplay);
        let mut child = self.child(Role::Replayer, 0, &[("FAULTS", &faults)], None);
        child.hear_all().await;
        assert!(!child.said.iter().any(|line| line == "done"), "{:?}", child.said);
        self.kills += 1;
        let id = child.all_that("replay").remove(0);
        // Nobody may go on with it before.
        tokio::time::sleep(REPLAY_LEASE + Duration::from_millis(500)).await;
        self.child(Role::Replayer, 0, &[("RESUME", &id)], None).hear(|line| line == "done").await;
    }
}

/// It is reached a few times in a case.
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
