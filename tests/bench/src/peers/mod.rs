//! Compares saves and whole pipelines with other ordered outboxes. PostgreSQL only.
//!
//! Each library, including ours, runs in its own program from `rivals/peers`. This module only coordinates them.

mod commits;
mod contender;
#[path = "../../rivals/peers/driver/src/protocol.rs"]
#[allow(unreachable_pub, reason = "the driver exports these types")]
mod protocol;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use clap::ValueEnum;

use self::{
    commits::Commits,
    contender::Contender,
    protocol::{Settings, Workload},
};
use crate::report::{Case, Goal, IS_SET, Measurement, RunOptions, Side};

const SUITE: &str = "peers";
const MAX_WRITING_COMMITS: f64 = 1.2;
/// Makes a payload of 1 kB.
const ORDER_LINES: u8 = 13;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PeerCase {
    /// Saves a new row with one event, on 8 and 32 connections.
    Save,
    /// Saves a new row whose event is a 1 kB order with lines, on 8 connections.
    Order,
    /// Locks, reads and updates a row with the same event, on 8 connections.
    Modify,
    /// Drains a backlog with default settings, with which only our projection batches.
    Drain,
    /// Drains a backlog in batches.
    DrainBatched,
    /// Drains a backlog with one multi-row insert per batch.
    DrainMultiRow,
    /// Saves with 16 writers while a consumer or projection applies the events with default settings.
    PipelineDefault,
    /// Saves with 16 writers while a consumer applies the events in batches.
    Pipeline,
    /// A pipeline with three consumers.
    ThreeConsumers,
    /// A pipeline with 1 ms of delay per round trip to the database.
    NetworkDelay,
    /// A pipeline whose handler takes 5 ms.
    SlowHandler,
    /// Measures the time from the start of a save to the handler's insert, in an idle process.
    Latency,
    /// Measures the time from a commit to a live stream, in one process and in two.
    Live,
    /// Compares a save, a modify, a drain and a pipeline with a handwritten outbox, using default settings.
    Handwritten,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PeersArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<PeerCase>,
    /// Number of events in a backlog.
    #[arg(long, default_value_t = 50_000, default_value_if("quick", IS_SET, "1000"))]
    backlog: u32,
    /// Number of events in a pipeline. The slow handler receives a quarter of them, and `latency` one in 64.
    /// `handwritten` uses ten times as many, also for its backlog.
    #[arg(long, default_value_t = 6_400, default_value_if("quick", IS_SET, "320"))]
    events: u32,
    /// Duration of each measurement of the save rate, in milliseconds.
    #[arg(long, default_value_t = 1_500, default_value_if("quick", IS_SET, "100"))]
    millis: u64,
    /// Maximum number of events per transaction, for every library that batches.
    #[arg(long, default_value_t = 100)]
    batch_size: u32,
    /// Uses the programs in this directory instead of building them.
    #[arg(long)]
    programs: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &PeersArguments) -> Result<()> {
    let cases = if arguments.cases.is_empty() { PeerCase::value_variants() } else { &arguments.cases };
    let programs = match &arguments.programs {
        Some(programs) => programs.clone(),
        None => contender::build().await?,
    };
    commits::check_latency(&arguments.options).await?;
    for case in cases {
        for commits in Commits::ALL {
            for comparison in case.comparisons(arguments, commits) {
                comparison.measure(&programs, commits, &arguments.options).await?;
            }
        }
    }
    Ok(())
}

impl PeerCase {
    /// Returns the workloads and their bounds for one kind of commit.
    fn comparisons(self, arguments: &PeersArguments, commits: Commits) -> Vec<Comparison> {
        let &PeersArguments { backlog, events, millis, batch_size, .. } = arguments;
        let base = Settings {
            url: String::new(),
            workload: Workload::Save { millis, lines: 0 },
            writers: 1,
            consumers: 1,
            batch_size,
            multi_row: false,
            handler_millis: 0,
            projections: false,
        };
        let save = |name: &str, writers: u32| {
            let settings = Settings { writers, consumers: 0, ..base.clone() };
            Comparison::new(format!("{name}, {writers} connections"), settings)
        };
        let order = |name: &str, workload: Workload| {
            let settings = Settings { workload, writers: 8, consumers: 0, ..base.clone() };
            vec![Comparison::new(format!("{name} of a 1 kB order, 8 connections"), settings).report_peers()]
        };
        let drain = |name: &str, settings: Settings| {
            let aggregates = backlog.div_ceil(25);
            let settings = Settings { workload: Workload::Drain { events: backlog, aggregates }, ..settings };
            Comparison::new(format!("drain of {backlog} events over {aggregates} aggregates, {name}"), settings)
        };
        let pipeline = |name: &str, events: u32, settings: Settings| {
            let workload = Workload::Pipeline { events, aggregates: events.div_ceil(4) };
            Comparison::new(format!("16 writers end to end, {name}"), Settings { workload, writers: 16, ..settings })
        };
        let batches = format!("batches of {batch_size}");
        let floor = |instant, slow| Goal::AtLeast(if commits == Commits::Instant { instant } else { slow });
        match self {
            Self::Save => Vec::from([8, 32].map(|writers| save("default save", writers).against_peers(0.6, 0.55))),
            Self::Order => order("default save", Workload::Save { millis, lines: ORDER_LINES }),
            Self::Modify => order("modify", Workload::Modify { millis, lines: ORDER_LINES }),
            Self::Drain => {
                let settings = Settings { batch_size: 1, ..base.clone() };
                let comparison = drain("default settings", settings).against(Contender::Obix, Goal::AtLeast(0.7));
                vec![comparison.projections_against(Contender::Obix, floor(1.85, 14.0))]
            }
            Self::DrainBatched => {
                let comparison = drain(&batches, base.clone())
                    .against_peers(0.65, 0.75)
                    .projections_against(Contender::Gears, Goal::AtLeast(0.15))
                    .projections_against(Contender::Obix, Goal::AtLeast(0.4));
                vec![comparison]
            }
            Self::DrainMultiRow => {
                let comparison = drain("one insert per batch", Settings { multi_row: true, ..base.clone() });
                vec![comparison.report_peers().with_projections()]
            }
            Self::PipelineDefault => {
                let settings = Settings { batch_size: 1, ..base.clone() };
                let comparison = pipeline("default settings", events, settings)
                    .against(Contender::Obix, Goal::AtLeast(0.7))
                    .projections_against(Contender::Obix, floor(1.15, 4.6));
                vec![comparison]
            }
            Self::Pipeline => {
                let comparison = pipeline(&batches, events, base.clone()).against_peers(0.65, 0.5);
                vec![Comparison { max_wal_bytes: Some(2_300.0), ..comparison.with_projections() }]
            }
            Self::ThreeConsumers => {
                let settings = Settings { consumers: 3, ..base.clone() };
                let comparison = pipeline("3 consumers", events, settings).against_peers(0.8, 0.45);
                vec![Comparison { max_wal_bytes: Some(3_400.0), ..comparison.with_projections() }]
            }
            Self::NetworkDelay => {
                let comparison = pipeline("1 ms of network delay", events, base.clone()).report_peers();
                vec![Comparison { network_delay: Some(Duration::from_millis(1)), ..comparison }]
            }
            Self::SlowHandler => {
                let settings = Settings { handler_millis: 5, ..base.clone() };
                vec![pipeline("5 ms handler", events.div_ceil(4), settings).report_peers().with_projections()]
            }
            Self::Latency => {
                let workload = Workload::Latency { events: events.div_ceil(64) };
                let settings = Settings { workload, batch_size: 1, ..base.clone() };
                let comparison = Comparison::new("median idle latency from save to handler".to_owned(), settings);
                vec![comparison.against(Contender::Obix, Goal::AtMost(2.5))]
            }
            Self::Live => live_comparisons(events, &base),
            Self::Handwritten => handwritten_comparisons(arguments, &base),
        }
    }
}

/// Returns the workloads that are compared with obix's live stream, which always listens. They have no bounds.
fn live_comparisons(events: u32, base: &Settings) -> Vec<Comparison> {
    let compare = |name: &str, workload: Workload| {
        let settings = Settings { workload, writers: 8, consumers: 0, ..base.clone() };
        let name = format!("median delay from commit to live stream, {name}");
        Comparison::new(name, settings).against(Contender::Obix, Goal::ReportOnly)
    };
    let busy =
        |is_remote, listens| Workload::Live { events: events.div_ceil(64), pause_millis: 15, is_remote, listens };
    let idle =
        |listens| Workload::Live { events: events.div_ceil(1_280), pause_millis: 1_500, is_remote: true, listens };
    vec![
        compare("one process", busy(false, false)),
        compare("one process, with `listen`", busy(false, true)),
        compare("two processes", busy(true, false)),
        compare("two processes, with `listen`", busy(true, true)),
        compare("two idle processes", idle(false)),
        compare("two idle processes, with `listen`", idle(true)),
    ]
}

/// Returns the workloads that are compared with the handwritten outbox. They have no bounds.
fn handwritten_comparisons(arguments: &PeersArguments, base: &Settings) -> Vec<Comparison> {
    let millis = arguments.millis;
    // Short deliveries would mostly measure query planning.
    let events = arguments.events.saturating_mul(10);
    let compare = |name: &str, workload: Workload, writers: u32, consumers: u32| {
        let settings = Settings { workload, writers, consumers, batch_size: 1, ..base.clone() };
        Comparison::new(format!("handwritten: {name}"), settings).against(Contender::Handwritten, Goal::ReportOnly)
    };
    vec![
        compare("save, 8 connections", Workload::Save { millis, lines: 0 }, 8, 0),
        compare("modify of a 1 kB order, 8 connections", Workload::Modify { millis, lines: ORDER_LINES }, 8, 0),
        compare("backlog", Workload::Drain { events, aggregates: events.div_ceil(25) }, 1, 1),
        compare("end to end", Workload::Pipeline { events, aggregates: events.div_ceil(4) }, 16, 1),
    ]
}

/// A workload, and the contenders that our result is compared with.
#[derive(Debug)]
struct Comparison {
    name: String,
    settings: Settings,
    network_delay: Option<Duration>,
    /// Limit per event. If set, the WAL and the writing commits of these runs are reported as cases too.
    max_wal_bytes: Option<f64>,
    baselines: Vec<(Contender, Goal)>,
    /// The baselines whose runs are also compared with projections. If there are none, projections do not run.
    projection_baselines: Vec<(Contender, Goal)>,
}

impl Comparison {
    fn new(name: String, settings: Settings) -> Self {
        Self {
            name,
            settings,
            network_delay: None,
            max_wal_bytes: None,
            baselines: Vec::new(),
            projection_baselines: Vec::new(),
        }
    }

    /// Also measures projections, with the same bounds as consumers.
    fn with_projections(mut self) -> Self {
        self.projection_baselines.clone_from(&self.baselines);
        self
    }

    fn projections_against(mut self, contender: Contender, goal: Goal) -> Self {
        self.projection_baselines.push((contender, goal));
        self
    }

    fn against(mut self, contender: Contender, goal: Goal) -> Self {
        self.baselines.push((contender, goal));
        self
    }

    /// Adds both peers, with the minimum ratio for each.
    fn against_peers(self, gears: f64, obix: f64) -> Self {
        self.against(Contender::Gears, Goal::AtLeast(gears)).against(Contender::Obix, Goal::AtLeast(obix))
    }

    /// Adds both peers without bounds.
    fn report_peers(self) -> Self {
        self.against(Contender::Gears, Goal::ReportOnly).against(Contender::Obix, Goal::ReportOnly)
    }

    async fn measure(&self, programs: &Path, commits: Commits, options: &RunOptions) -> Result<()> {
        let mut ours = vec![Contender::Ours];
        if !self.projection_baselines.is_empty() {
            ours.push(Contender::Projections);
        }
        let mut contenders = ours.clone();
        let mut runs = Vec::new();
        contenders.extend(self.baselines.iter().map(|&(contender, _)| contender));
        for _ in 0..options.round_count {
            for &contender in &contenders {
                let run = contender.measure(programs, self.settings.clone(), commits, self.network_delay);
                runs.push((contender, run.await?));
            }
            contenders.rotate_left(1);
        }
        for contender in ours {
            self.print(contender, commits, &runs, options);
        }
        Ok(())
    }

    fn print(&self, ours: Contender, commits: Commits, runs: &[(Contender, Measurement)], options: &RunOptions) {
        let unit = match self.settings.workload {
            Workload::Save { .. } | Workload::Modify { .. } => "saves/s",
            Workload::Drain { .. } | Workload::Pipeline { .. } => "events/s",
            Workload::Latency { .. } | Workload::Live { .. } => "µs",
        };
        let (suffix, baselines) = if ours == Contender::Ours {
            ("", &self.baselines)
        } else {
            (", as projections", &self.projection_baselines)
        };
        let name = format!("{}{suffix}, {}", self.name, commits.name());
        let mut case = Case::new(SUITE, name.clone(), unit, ours, ours.name());
        for &(contender, goal) in baselines {
            case = case.against(contender, contender.name(), goal);
        }
        for &(contender, measurement) in runs {
            case.record(contender, measurement);
        }
        case.print(options);

        let Some(max_wal_bytes) = self.max_wal_bytes else { return };
        let [mut wal, mut writes] = ["WAL bytes", "writing commits"].map(|count| {
            Case::pair(SUITE, format!("{count}: {name}"), "per event", ours.name(), "limit", Goal::AtMost(1.0))
        });
        for cost in runs.iter().filter(|(contender, _)| *contender == ours).filter_map(|(_, run)| run.cost) {
            wal.record(Side::Ours, cost.wal_bytes);
            wal.record(Side::Baseline, max_wal_bytes);
            writes.record(Side::Ours, cost.writing_commits);
            writes.record(Side::Baseline, MAX_WRITING_COMMITS);
        }
        wal.print(options);
        writes.print(options);
    }
}
