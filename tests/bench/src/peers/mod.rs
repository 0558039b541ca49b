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
use crate::report::{Case, Goal, IS_SET, Measurement, RunOptions, Side, median, selected_or_all};

const SUITE: &str = "peers";
const MAX_WRITING_COMMITS: f64 = 1.2;
/// Makes a payload of 1 kB.
const ORDER_LINES: u8 = 13;
/// The default size of a pool in sqlx.
const DEFAULT_POOL: u32 = 10;
const LOAD_DELAY: Duration = Duration::from_micros(500);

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
    /// Compares our defaults and grouped writes with all three peers, on equal pools. `--load` selects workloads.
    Load,
}

/// The workloads of [`PeerCase::Load`]. The writers share ten connections, except in `full-pool`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    /// 64 writers save new rows.
    Save,
    /// The same with 0.5 ms of network delay.
    Delay,
    /// 32 writers modify one row.
    HotRow,
    /// 32 writers modify their own rows.
    OwnRows,
    /// Each number of `--writers` saves new rows, and modifies its own rows.
    FewWriters,
    /// 16 writers save on a pool of 16, with 0.5 ms of network delay.
    FullPool,
    /// 64 writers save new rows while a consumer applies the events in batches.
    Pipeline,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PeersArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<PeerCase>,
    /// Workloads of the case `load`. Defaults to all.
    #[arg(long = "load", value_enum, value_delimiter = ',')]
    loads: Vec<Load>,
    /// Numbers of writers in the workload `few-writers`.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8,16")]
    writers: Vec<u32>,
    /// Contenders to run, if they take part in a case. Defaults to all.
    #[arg(long = "contender", value_enum, value_delimiter = ',')]
    contenders: Vec<Contender>,
    /// Kinds of commit to run each case with. Defaults to both.
    #[arg(long, value_enum, value_delimiter = ',')]
    commits: Vec<Commits>,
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
    let programs = match &arguments.programs {
        Some(programs) => programs.clone(),
        None => contender::build().await?,
    };
    commits::check_latency(&arguments.options).await?;
    for case in selected_or_all(&arguments.cases) {
        for &commits in selected_or_all(&arguments.commits) {
            for comparison in case.comparisons(arguments, commits) {
                comparison.measure(&programs, commits, arguments).await?;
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
            groups_writes: false,
            pool: None,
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
            Self::Load => load_comparisons(arguments, &base),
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

/// Returns the workloads that also run with grouped writes. They have no bounds.
fn load_comparisons(arguments: &PeersArguments, base: &Settings) -> Vec<Comparison> {
    let &PeersArguments { events, millis, .. } = arguments;
    let compare = |writers: u32, (action, workload): (&str, Workload), pool: u32| {
        let consumers = u32::from(matches!(workload, Workload::Pipeline { .. }));
        let settings = Settings { workload, writers, consumers, pool: Some(pool), ..base.clone() };
        let name = format!("under load: {writers} writers {action}, pool of {}", settings.connections());
        let baselines = Contender::PEERS.map(|peer| (peer, Goal::ReportOnly)).into();
        Comparison { baselines, has_grouped_writes: true, ..Comparison::new(name, settings) }
    };
    let delay = |comparison: Comparison| Comparison {
        name: format!("{}, 0.5 ms of network delay", comparison.name),
        network_delay: Some(LOAD_DELAY),
        ..comparison
    };
    let save = ("save", Workload::Save { millis, lines: 0 });
    let own_rows = ("modify their own rows", Workload::Modify { millis, lines: 0 });
    let hot_row = ("modify one row", Workload::Hot { millis, lines: 0 });
    // Each event has a new row, because our pipelines update in `transact`, which never shares a transaction.
    let pipeline = ("save, end to end", Workload::Pipeline { events, aggregates: events });
    let comparisons = |load: &Load| match load {
        Load::Save => vec![compare(64, save, DEFAULT_POOL)],
        Load::Delay => vec![delay(compare(64, save, DEFAULT_POOL))],
        Load::HotRow => vec![compare(32, hot_row, DEFAULT_POOL)],
        Load::OwnRows => vec![compare(32, own_rows, DEFAULT_POOL)],
        Load::FewWriters => {
            let both = |&writers: &u32| [save, own_rows].map(|work| compare(writers, work, DEFAULT_POOL));
            arguments.writers.iter().flat_map(both).collect()
        }
        Load::FullPool => vec![delay(compare(16, save, 16))],
        Load::Pipeline => vec![compare(64, pipeline, DEFAULT_POOL)],
    };
    selected_or_all(&arguments.loads).iter().flat_map(comparisons).collect()
}

/// Returns the measurements of one contender, in the order of the rounds.
fn runs_of(contender: Contender, runs: &[(Contender, Measurement)]) -> impl Iterator<Item = Measurement> {
    runs.iter().filter(move |(other, _)| *other == contender).map(|&(_, measurement)| measurement)
}

/// Returns the peer with the highest median rate, unless no peer has run.
fn best_peer(runs: &[(Contender, Measurement)]) -> Option<Contender> {
    let rates = Contender::PEERS.into_iter().filter_map(|peer| {
        let rates: Vec<f64> = runs_of(peer, runs).map(|run| run.value).collect();
        (!rates.is_empty()).then(|| (peer, median(&rates)))
    });
    rates.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(peer, _)| peer)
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
    /// Whether grouped writes run too. Both of our results are then also compared with the best peer.
    has_grouped_writes: bool,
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
            has_grouped_writes: false,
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

    async fn measure(&self, programs: &Path, commits: Commits, arguments: &PeersArguments) -> Result<()> {
        let options = &arguments.options;
        let selected = selected_or_all(&arguments.contenders);
        let mut ours = vec![Contender::Ours];
        if !self.projection_baselines.is_empty() {
            ours.push(Contender::Projections);
        }
        if self.has_grouped_writes {
            ours.push(Contender::Grouped);
        }
        ours.retain(|contender| selected.contains(contender));
        if ours.is_empty() {
            return Ok(());
        }
        let mut contenders = ours.clone();
        let mut runs = Vec::new();
        contenders.extend(self.baselines.iter().map(|&(peer, _)| peer).filter(|peer| selected.contains(peer)));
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
            Workload::Save { .. } | Workload::Modify { .. } | Workload::Hot { .. } => "saves/s",
            Workload::Drain { .. } | Workload::Pipeline { .. } => "events/s",
            Workload::Latency { .. } | Workload::Live { .. } => "µs",
        };
        let (suffix, mut baselines) = match ours {
            Contender::Projections => (", as projections", self.projection_baselines.clone()),
            Contender::Grouped => (", grouped", self.baselines.clone()),
            _ => ("", self.baselines.clone()),
        };
        if ours == Contender::Grouped {
            baselines.push((Contender::Ours, Goal::ReportOnly));
        }
        baselines.retain(|&(contender, _)| runs_of(contender, runs).next().is_some());
        let name = format!("{}{suffix}, {}", self.name, commits.name());
        // The variant `None` repeats the runs of the best peer.
        let mut case = Case::new(SUITE, name.clone(), unit, Some(ours), ours.name());
        for (contender, goal) in baselines {
            case = case.against(Some(contender), contender.name(), goal);
        }
        for &(contender, measurement) in runs {
            case.record(Some(contender), measurement);
        }
        if let Some(best) = best_peer(runs).filter(|_| self.has_grouped_writes) {
            case = case.against(None, "best peer", Goal::ReportOnly);
            for measurement in runs_of(best, runs) {
                case.record(None, measurement);
            }
        }
        case.print(options);

        let Some(max_wal_bytes) = self.max_wal_bytes else { return };
        let [mut wal, mut writes] = ["WAL bytes", "writing commits"].map(|count| {
            Case::pair(SUITE, format!("{count}: {name}"), "per event", ours.name(), "limit", Goal::AtMost(1.0))
        });
        for cost in runs_of(ours, runs).filter_map(|run| run.cost) {
            wal.record(Side::Ours, cost.wal_bytes);
            wal.record(Side::Baseline, max_wal_bytes);
            writes.record(Side::Ours, cost.writing_commits);
            writes.record(Side::Baseline, MAX_WRITING_COMMITS);
        }
        wal.print(options);
        writes.print(options);
    }
}
