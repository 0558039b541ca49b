//! The grammar of the command line.

use std::{fmt, path::PathBuf, time::Duration};

use chrono::{DateTime, Utc};
use clap::{Args, Parser, Subcommand, ValueEnum};
use uuid::Uuid;

use crate::{
    store::DEFAULT_LANES,
    transport::{BoxPublisher, Publisher},
};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed: the message says why, and nothing was changed unless it says so
  2  the command was not understood
  3  `doctor` or `schema check` found a problem
  4  not confirmed, so nothing was changed";

/// Looks after an outbox: what is stuck, since when, why; and frees it.
///
/// In a program of your own it is a command like any other, and then knows your event types:
///
/// ```
/// use clap::{Parser, Subcommand};
/// use outbox_runtime::{clap, cli};
///
/// #[derive(Parser)]
/// struct Service {
///     #[command(subcommand)]
///     command: Command,
/// }
///
/// #[derive(Subcommand)]
/// enum Command {
///     /// Serves.
///     Serve,
///     /// Looks after the outbox.
///     Outbox(cli::Cli),
/// }
///
/// async fn run(service: Service) -> std::process::ExitCode {
///     match service.command {
///         Command::Serve => std::process::ExitCode::SUCCESS,
///         Command::Outbox(cli) => cli::run(cli).await,
///     }
/// }
/// # let parsed = Service::try_parse_from(["service", "outbox", "status", "--database-url", "sqlite::memory:"]);
/// # assert!(parsed.is_ok());
/// ```
#[derive(Parser)]
#[command(
    name = "outbox",
    version,
    about = "Looks after an outbox: what is stuck, since when, why; and frees it",
    long_about = None,
    after_help = EXIT_CODES,
    max_term_width = 100
)]
pub struct Cli {
    /// The database: postgres://…, mysql://… or sqlite://…
    #[arg(long, env = "DATABASE_URL", hide_env_values = true, value_name = "URL", global = true, display_order = 100)]
    pub(super) database_url: Option<String>,
    /// Prints JSON instead of tables
    #[arg(long, global = true, display_order = 101)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) command: Command,
    #[arg(skip)]
    pub(super) publishers: Vec<(String, BoxPublisher)>,
}

impl Cli {
    /// A broker that `replay --to NAME` may be told, set up as the program does it.
    ///
    /// ```
    /// use outbox_runtime::{LocalBus, clap::Parser as _, cli::Cli};
    ///
    /// let cli = Cli::parse_from(["outbox", "replay", "--to", "bus", "--dry-run"]);
    /// let cli = cli.publisher("bus", LocalBus::new(["billing"])?);
    /// # let _ = cli;
    /// # Ok::<(), outbox_runtime::LocalBusError>(())
    /// ```
    pub fn publisher(mut self, name: impl Into<String>, publisher: impl Publisher) -> Self {
        self.publishers.push((name.into(), publisher.boxed()));
        self
    }
}

impl fmt::Debug for Cli {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URL may hold a password, and so may the broker's.
        f.debug_struct("Cli").field("command", &self.command).finish_non_exhaustive()
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Makes the tables, where no migrator of your own does
    Migrate {
        /// Which tables
        #[arg(long, value_enum, default_value_t = Part::Both)]
        part: Part,
        /// How many lanes; fixed once the tables are there
        #[arg(long, default_value_t = DEFAULT_LANES)]
        lanes: u16,
        #[command(flatten)]
        dry: Dry,
    },
    /// Shows who publishes what, what waits, and what consumers have parked
    Status,
    /// Shows the status again and again, with what changes
    Top {
        /// Pause between two looks, such as 5s
        #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
        every: Duration,
        /// Ends after so many looks, instead of at Ctrl-C
        #[arg(long)]
        times: Option<u32>,
    },
    /// Looks at the log
    #[command(subcommand)]
    Events(Events),
    /// Repairs events that the broker refuses, or with --consumer those that a consumer could not apply
    #[command(subcommand)]
    Quarantine(Quarantine),
    /// Tries everything in quarantine again, in order for each aggregate: after an outage or a fix
    Release {
        /// What this consumer has in quarantine
        #[arg(long, value_name = "NAME")]
        consumer: Option<String>,
        /// Only of aggregates with this name
        #[arg(long, value_name = "NAME")]
        aggregate_type: Option<String>,
        /// Only events of this type
        #[arg(long, value_name = "TYPE", conflicts_with = "consumer")]
        event_type: Option<String>,
        #[command(flatten)]
        dry: Dry,
    },
    /// Sends events of the log once more, to all who listen
    Replay(Replay),
    /// Deletes published events from the log
    Cleanup {
        /// How long ago they were recorded at least, such as 30d. `m` is minutes, `M` months
        #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
        older_than: Duration,
        /// Does not ask
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        dry: Dry,
    },
    /// Compares the events of this program with their locked schemas
    #[cfg(feature = "testing")]
    #[command(subcommand)]
    Schema(Schema),
    /// Examines the database and says what is wrong, and what to do
    Doctor,
    /// Prints a script that completes commands in a shell
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Writes manual pages
    Man {
        /// Into this folder
        directory: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// What a producer and its relay need
    Outbox,
    /// What a consumer needs
    Inbox,
    /// All
    Both,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Dry {
    /// Says what would be done, and changes nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Events {
    /// Lists events, the newest first, or with --unpublished the oldest first
    List {
        /// Only of aggregates with this name
        #[arg(long, value_name = "NAME")]
        aggregate_type: Option<String>,
        /// Only of the aggregate with this id
        #[arg(long, value_name = "ID")]
        aggregate_id: Option<String>,
        /// Only of this type
        #[arg(long, value_name = "TYPE")]
        event_type: Option<String>,
        /// Only those not published, the oldest first
        #[arg(long)]
        unpublished: bool,
        /// Only of these, and in this state
        #[arg(long, value_enum)]
        state: Option<State>,
        #[command(flatten)]
        page: Page,
    },
    /// Shows one event: where it stands, its headers and its payload
    Show {
        /// Its id
        event_id: Uuid,
        #[command(flatten)]
        reveal: Reveal,
    },
}

/// Of an event that is not published.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum State {
    /// A relay will take it
    Pending,
    /// Behind an earlier event of its aggregate that is held
    Waiting,
    /// Rejected, until the next attempt
    Retrying,
    /// Until the time it was scheduled for
    Scheduled,
    /// Until somebody repairs it
    Quarantined,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Page {
    /// How many at most
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) limit: u32,
    /// Goes on behind this event of the last list
    #[arg(long, value_name = "EVENT_ID")]
    pub(super) behind: Option<Uuid>,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Reveal {
    /// Shows the payload as it is. Else fields that are marked as private are hidden, and all values of types that this program
    /// does not know
    #[arg(long)]
    pub(super) reveal: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct Which {
    /// The event
    pub(super) event_id: Uuid,
    /// In what this consumer has parked
    #[arg(long, value_name = "NAME")]
    pub(super) consumer: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct Signed {
    /// The reason, for those who ask later
    #[arg(long)]
    pub(super) why: String,
    /// Who does it
    #[arg(long, env = "USER", hide_env_values = true)]
    pub(super) who: String,
    /// Does not ask
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) dry: Dry,
}

#[derive(Debug, Subcommand)]
pub(super) enum Quarantine {
    /// Lists what waits for a repair
    List {
        /// What this consumer has parked
        #[arg(long, value_name = "NAME")]
        consumer: Option<String>,
        #[command(flatten)]
        page: Page,
    },
    /// Shows one of them with its error and payload
    Show {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        reveal: Reveal,
    },
    /// Tries it again as it is
    Retry {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        dry: Dry,
    },
    /// Puts another payload in its place. The event's type must be linked into this program, which checks it
    Replace {
        #[command(flatten)]
        which: Which,
        /// A file with the payload as JSON, in the shape of today's version; `-` is standard input
        #[arg(long, value_name = "FILE")]
        payload: PathBuf,
        #[command(flatten)]
        signed: Signed,
    },
    /// Gives it up: consumers get a marker in its place
    Skip {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        signed: Signed,
    },
    /// Goes on at this event, though an earlier one has never arrived
    AcceptGap {
        /// The event behind the gap
        event_id: Uuid,
        /// The consumer
        #[arg(long, value_name = "NAME")]
        consumer: String,
        #[command(flatten)]
        signed: Signed,
    },
}

#[derive(derive_more::Debug, Args)]
pub(super) struct Replay {
    /// The broker: its URL, or a name that this program gives it
    #[arg(long, value_name = "URL")]
    #[debug(skip)]
    pub(super) to: String,
    /// Only of aggregates with this name
    #[arg(long, value_name = "NAME")]
    pub(super) aggregate_type: Option<String>,
    /// Only of the aggregate with this id
    #[arg(long, value_name = "ID", requires = "aggregate_type")]
    pub(super) aggregate_id: Option<String>,
    /// Only of this type. Consumers that keep order miss the others
    #[arg(long, value_name = "TYPE")]
    pub(super) event_type: Option<String>,
    /// Only what was recorded at this time or later, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    pub(super) from: Option<DateTime<Utc>>,
    /// Only what was recorded before this time
    #[arg(long, value_name = "TIME")]
    pub(super) until: Option<DateTime<Utc>>,
    /// At most so many events a second
    #[arg(long, value_name = "EVENTS")]
    pub(super) rate: Option<u32>,
    /// Also where the log has lost the beginning of an aggregate
    #[arg(long)]
    pub(super) accept_gaps: bool,
    /// Goes on behind events that cannot be read or that the broker rejects. The latter are left out
    #[arg(long)]
    pub(super) go_on: bool,
    /// Goes on with a replay that was stopped
    #[arg(long, value_name = "REPLAY_ID", conflicts_with_all = ["aggregate_type", "event_type", "from", "until", "dry_run"])]
    pub(super) resume: Option<Uuid>,
    /// Does not ask
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) dry: Dry,
}

#[cfg(feature = "testing")]
#[derive(Debug, Subcommand)]
pub(super) enum Schema {
    /// Compares, and changes nothing
    Check {
        #[command(flatten)]
        files: Files,
        /// Also with the files of this git revision, such as origin/main
        #[arg(long, value_name = "REVISION")]
        against: Option<String>,
    },
    /// Adds the versions that are missing. What is locked is never overwritten
    Add {
        #[command(flatten)]
        files: Files,
    },
    /// Shows the locked schemas of an event type, or which types there are
    Show {
        #[command(flatten)]
        files: Files,
        /// The event's type
        event_type: Option<String>,
    },
    /// Tells what has changed between two versions
    Diff {
        #[command(flatten)]
        files: Files,
        /// The event's type
        event_type: String,
        /// The one version
        old: u16,
        /// The other
        new: u16,
    },
}

#[cfg(feature = "testing")]
#[derive(Clone, Debug, Args)]
pub(super) struct Files {
    /// The folder with the files
    #[arg(long, default_value = "schemas", value_name = "FOLDER")]
    pub(super) schemas: PathBuf,
}
